"""Turns the output of ``kubectl get -o yaml`` into manifests for another cluster. This module does no I/O."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from controlplane.kube.encoding.values import at

__all__ = ["is_derived", "is_exported", "strip_assigned"]

_RECORDS: Final = (
    "ControllerRevision", "CSINode", "Endpoints", "EndpointSlice", "Event", "Lease", "Node", "NodeMetrics",
    "PodMetrics", "VolumeAttachment",
)  # fmt: skip
_OF_EVERY_CLUSTER: Final = (("Service", "kubernetes"), ("ConfigMap", "kube-root-ca.crt"))
#: Prefixes of the labels and annotations that a cluster sets.
_ASSIGNED_KEYS: Final = (
    "kubectl.kubernetes.io/last-applied", "deployment.kubernetes.io/", "pv.kubernetes.io/", "volume.kubernetes.io/",
    "volume.beta.kubernetes.io/storage-provisioner", "controller-uid", "batch.kubernetes.io/controller-uid",
    "kubernetes.io/service-account.uid",
)  # fmt: skip
_ASSIGNED_FIELDS: Final = {
    "Service": ("clusterIPs", "ipFamilies", "ipFamilyPolicy"),
    "Pod": ("nodeName", "priority", "preemptionPolicy", "overhead", "ephemeralContainers"),
    "Job": ("selector", "manualSelector"),
}


def is_exported(manifest: Any) -> bool:
    """Report whether an object comes from a cluster."""
    return any(at(manifest, "metadata", field) for field in ("uid", "resourceVersion", "creationTimestamp"))


def is_derived(manifest: Any, applied: Collection[tuple[str, str]]) -> bool:
    """Report whether the new cluster creates an exported object by itself. ``applied`` has the kind and the name of
    each object that is applied."""
    kind, meta = manifest.get("kind"), manifest["metadata"]
    owners = [(str(at(one, "kind")), str(at(one, "name"))) for one in _list(meta.get("ownerReferences"))]
    return bool(
        kind in _RECORDS
        or (kind, meta.get("name")) in _OF_EVERY_CLUSTER
        or meta.get("deletionTimestamp")
        or at(meta, "annotations", "pv.kubernetes.io/provisioned-by")
        or any(kind in ("Pod", "Job") or owner in applied for owner in owners)
    )


def strip_assigned(manifest: Any, applied: Collection[tuple[str, str]]) -> None:
    """Remove the values that the former cluster has assigned to an object."""
    kind, spec, kept = manifest.get("kind"), manifest.get("spec"), ("name", "namespace", "labels", "annotations")
    meta = manifest["metadata"] = {field: value for field, value in manifest["metadata"].items() if field in kept}
    _remove(manifest, "status")
    for keys in (meta.get("labels"), meta.get("annotations"), at(spec, "template", "metadata", "labels")):
        if isinstance(keys, dict):
            _remove(keys, *(key for key in keys if str(key).startswith(_ASSIGNED_KEYS)))
    if "." in str(manifest.get("apiVersion")):  # a custom kind may have the name of a built-in one
        return
    _remove(spec, *_ASSIGNED_FIELDS.get(str(kind), ()))
    _remove(at(spec, "claimRef"), "uid", "resourceVersion")
    if kind == "Service":
        if at(spec, "clusterIP") != "None":
            _remove(spec, "clusterIP")
        for port in _list(at(spec, "ports")):
            _remove(port, "nodePort")
    elif kind == "PersistentVolumeClaim" and ("PersistentVolume", str(at(spec, "volumeName"))) not in applied:
        _remove(spec, "volumeName")
        if not at(spec, "storageClassName"):  # the empty class provisions nothing
            _remove(spec, "storageClassName")
    elif manifest.get("type") == "kubernetes.io/service-account-token":
        _remove(manifest, "data")


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else []


def _remove(values: Any, *fields: str) -> None:
    """The manifest is not validated yet, so ``values`` can have any type."""
    for field in fields if isinstance(values, dict) else ():
        values.pop(field, None)
