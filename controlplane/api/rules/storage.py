"""Defaults and validation of the kinds of the group ``storage.k8s.io``."""

from __future__ import annotations

from typing import Any

from controlplane.kube.encoding.values import at, fill_in
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass

__all__ = ["fill_csi_driver", "validate_storage_class", "validate_storage_class_update"]


def validate_storage_class(storage_class: StorageClass, faults: FieldErrors) -> None:
    if not storage_class.provisioner:
        faults.required("provisioner")
    if storage_class.provisioner == LOCAL_PROVISIONER:
        for name in sorted(storage_class.parameters):
            faults.forbidden(f"parameters[{name}]", f"{LOCAL_PROVISIONER} has no parameters")
    faults.one_of("reclaimPolicy", storage_class.reclaimPolicy, ("Delete", "Retain"))
    faults.one_of("volumeBindingMode", storage_class.volumeBindingMode, ("Immediate", "WaitForFirstConsumer"))


def validate_storage_class_update(new: StorageClass, old: StorageClass, faults: FieldErrors) -> None:
    """All fields that affect claims are immutable."""
    if dict(new.parameters) != dict(old.parameters):
        faults.forbidden("parameters", "updates to parameters are forbidden.")
    if new.provisioner != old.provisioner:
        faults.forbidden("provisioner", "updates to provisioner are forbidden.")
    if new.reclaimPolicy != old.reclaimPolicy:
        faults.forbidden("reclaimPolicy", "updates to reclaimPolicy are forbidden.")
    if new.volumeBindingMode != old.volumeBindingMode:
        faults.invalid("volumeBindingMode", new.volumeBindingMode, "field is immutable")


def fill_csi_driver(values: dict[str, Any]) -> None:
    defaults = {
        "attachRequired": True,
        "fsGroupPolicy": "ReadWriteOnceWithFSType",
        "podInfoOnMount": False,
        "preventPodSchedulingIfMissing": False,
        "requiresRepublish": False,
        "seLinuxMount": False,
        "storageCapacity": False,
    }
    fill_in(values.get("spec"), defaults)
    if not at(values, "spec", "volumeLifecycleModes"):
        fill_in(values.get("spec"), {"volumeLifecycleModes": ["Persistent"]})
