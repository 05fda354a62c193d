"""Kinds of the group ``storage.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.kind import Kind
from controlplane.api.rules import storage as storage_rules
from controlplane.api.stored_columns import AGE, CREATED, Values, count, field, listed, text
from controlplane.kube import volumes
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass

__all__ = ["KINDS"]


def _audiences(values: Values) -> str:
    found = at(values, "spec", "tokenRequests")
    return "<unset>" if found is None else ",".join(one.get("audience", "") for one in found)


KINDS: Final = (
    Kind(
        *names_of("storage.k8s.io/v1", "CSIDriver"),
        returns_deleted=True,
        versioned_updates=True,
        fill=storage_rules.fill_csi_driver,
        acted_on=False,
        columns=(
            field("AttachRequired", "spec", "attachRequired", absent=True, type="boolean"),
            field("PodInfoOnMount", "spec", "podInfoOnMount", absent=False, type="boolean"),
            field("StorageCapacity", "spec", "storageCapacity", absent=False, type="boolean"),
            text("TokenRequests", _audiences),
            field("RequiresRepublish", "spec", "requiresRepublish", absent=False, type="boolean"),
            text("Modes", listed("spec", "volumeLifecycleModes", absent="<none>")),
            AGE,
        ),
    ),
    Kind(
        *names_of("storage.k8s.io/v1", "CSINode"),
        returns_deleted=True,
        versioned_updates=True,
        acted_on=False,
        columns=(count("Drivers", "spec", "drivers"), AGE),
    ),
    Kind(
        *names_of("storage.k8s.io/v1", "CSIStorageCapacity"),
        versioned_updates=True,
        acted_on=False,
        columns=(CREATED,),
    ),
    Kind(
        *names_of("storage.k8s.io/v1", "StorageClass"),
        returns_deleted=True,
        model=StorageClass,
        default=volumes.default_storage_class,
        validate=storage_rules.validate_storage_class,
        validate_update=storage_rules.validate_storage_class_update,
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
        returns_deleted=True,
        with_status=True, versioned_updates=True,
        status_metadata=(),
        acted_on=False,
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
        returns_deleted=True,
        acted_on=False,
        columns=(field("DriverName", "driverName"), AGE),
    ),
)  # fmt: skip
