"""Kinds of the group ``storage.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, CREATED, Column, count, field
from controlplane.api.kind import Kind
from controlplane.api.rules import storage as rules
from controlplane.kube import volumes
from controlplane.kube.kinds import names_of
from controlplane.kube.validation import immutable_fields
from controlplane.pb.k8s import storage_v1_pb2 as storage

__all__ = ["KINDS"]


def _audiences(obj: storage.CSIDriver) -> str:
    return ",".join(one.audience for one in obj.spec.tokenRequests) if obj.spec.tokenRequests else "<unset>"


KINDS: Final = (
    Kind(
        *names_of("storage.k8s.io/v1", "CSIDriver"),
        default=rules.default_csi_driver,
        fill=rules.default_csi_driver,
        on_update=rules.prepare_csi_driver_update,
        validate=rules.validate_csi_driver,
        validate_update=rules.validate_csi_driver_update,
        warnings=rules.csi_driver_warnings,
        returns_deleted=True,
        versioned_updates=True,
        columns=(
            field("AttachRequired", "spec", "attachRequired", absent=True, type="boolean"),
            field("PodInfoOnMount", "spec", "podInfoOnMount", absent=False, type="boolean"),
            field("StorageCapacity", "spec", "storageCapacity", absent=False, type="boolean"),
            Column("TokenRequests", _audiences),
            field("RequiresRepublish", "spec", "requiresRepublish", absent=False, type="boolean"),
            Column("Modes", lambda o: ",".join(o.spec.volumeLifecycleModes) or "<none>"),
            AGE,
        ),
    ),
    Kind(
        *names_of("storage.k8s.io/v1", "CSINode"),
        on_status=rules.prepare_csi_node,
        status_metadata=(),
        validate=rules.validate_csi_node,
        validate_update=rules.validate_csi_node_update,
        returns_deleted=True,
        versioned_updates=True,
        acted_on=False,
        columns=(count("Drivers", "spec", "drivers"), AGE),
    ),
    Kind(
        *names_of("storage.k8s.io/v1", "CSIStorageCapacity"),
        validate=rules.validate_capacity,
        validate_update=rules.validate_capacity_update,
        warnings=rules.capacity_warnings,
        versioned_updates=True,
        acted_on=False,
        columns=(CREATED,),
    ),
    Kind(
        *names_of("storage.k8s.io/v1", "StorageClass"),
        default=volumes.default_storage_class,
        validate=rules.validate_storage_class,
        validate_update=immutable_fields("provisioner", "parameters", "reclaimPolicy", "volumeBindingMode"),
        warnings=rules.storage_class_warnings,
        returns_deleted=True,
        columns=(
            field("Provisioner", "provisioner"),
            field("ReclaimPolicy", "reclaimPolicy", absent="Delete"),
            field("VolumeBindingMode", "volumeBindingMode", absent="Immediate"),
            field("AllowVolumeExpansion", "allowVolumeExpansion", absent=False),
            AGE,
        ),
    ),
    Kind(
        *names_of("storage.k8s.io/v1", "VolumeAttachment"),
        default=rules.default_attachment,
        validate=rules.validate_attachment,
        validate_update=immutable_fields("spec"),
        validate_status=rules.validate_attachment_status,
        returns_deleted=True,
        versioned_updates=True,
        status_metadata=(),
        columns=(
            field("Attacher", "spec", "attacher"),
            field("PV", "spec", "source", "persistentVolumeName"),
            field("Node", "spec", "nodeName"),
            field("Attached", "status", "attached", absent=False, type="boolean"),
            AGE,
        ),
    ),
    Kind(
        *names_of("storage.k8s.io/v1", "VolumeAttributesClass"),
        validate=rules.validate_attributes_class,
        validate_update=rules.validate_attributes_class_update,
        returns_deleted=True,
        acted_on=False,
        columns=(field("DriverName", "driverName"), AGE),
    ),
)  # fmt: skip
