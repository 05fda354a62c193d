"""Defaults and validation of PersistentVolumes and their claims."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_subdomain
from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.kube.volumes import CLAIM_FINALIZER, LOCAL_PROVISIONER, VOLUME_FINALIZER, requested, storage_in
from controlplane.pb.k8s.core_v1_pb2 import (
    PersistentVolumeClaim,
    PersistentVolumeClaimSpec,
    PersistentVolumeSpec,
)
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "check_driver_name",
    "default_volume",
    "new_claim",
    "new_volume",
    "validate_claim",
    "validate_claim_spec",
    "validate_claim_update",
    "validate_volume",
    "validate_volume_update",
]


_MODES: Final = ("ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod")
_SOURCES: Final = ("csi", "hostPath", "local")
#: The fields of a volume's spec that are not volume sources.
_NO_SOURCE: Final = frozenset(
    field.name for field in PersistentVolumeSpec.DESCRIPTOR.fields if field.name != "persistentVolumeSource"
)


def new_claim(claim: PersistentVolumeClaim) -> None:
    """Add the finalizer and the first status of a new claim."""
    _protect(claim, CLAIM_FINALIZER)
    claim.status.phase = "Pending"


def _protect(obj: Any, finalizer: str) -> None:
    if finalizer not in obj.metadata.finalizers:
        obj.metadata.finalizers.append(finalizer)


def validate_claim(claim: PersistentVolumeClaim, faults: FieldErrors) -> None:
    validate_claim_spec(claim.spec, "spec", faults)


def validate_claim_spec(spec: PersistentVolumeClaimSpec, path: str, faults: FieldErrors) -> None:
    """Validate the spec of a claim or of a claim template."""
    _validate_modes(spec.accessModes, path, faults)
    if "storage" not in spec.resources.requests:
        faults.required(f"{path}.resources[storage]")
    else:
        _validate_size(spec.resources.requests["storage"].string, f"{path}.resources[storage]", faults)
    if spec.storageClassName:
        faults.check(f"{path}.storageClassName", spec.storageClassName, check_name_subdomain(spec.storageClassName))
    _validate_volume_mode(spec.volumeMode, path, faults)
    for name in ("dataSource", "dataSourceRef"):
        if spec.HasField(name):
            faults.forbidden(f"{path}.{name}", "not served: volumes begin empty")


def _validate_modes(modes: Iterable[str], path: str, faults: FieldErrors) -> None:
    said = list(modes)
    if not said:
        faults.required(f"{path}.accessModes", "at least 1 access mode is required")
    for mode in said:
        faults.one_of(f"{path}.accessModes", mode, _MODES)
    if "ReadWriteOncePod" in said and len(said) > 1:
        faults.forbidden(f"{path}.accessModes", "may not use ReadWriteOncePod with other access modes")


def _validate_size(text: str, path: str, faults: FieldErrors) -> None:
    try:
        if to_nano(text) <= 0:
            faults.invalid(path, text, "must be greater than zero")
    except QuantityError as error:
        faults.invalid(path, text, str(error))


def _validate_volume_mode(mode: str, path: str, faults: FieldErrors) -> None:
    if mode == "Block":
        faults.forbidden(f"{path}.volumeMode", "block devices are not served: use Filesystem")
    else:
        faults.one_of(f"{path}.volumeMode", mode, ("Filesystem",))


def validate_claim_update(new: PersistentVolumeClaim, old: PersistentVolumeClaim, faults: FieldErrors) -> None:
    """The volume and the storage class of a claim can be set only once. Once the claim is bound, it may request more
    storage if its class allows that."""
    wanted, stored = PersistentVolumeClaimSpec(), PersistentVolumeClaimSpec()
    wanted.CopyFrom(new.spec)
    stored.CopyFrom(old.spec)
    if not stored.volumeName:
        wanted.ClearField("volumeName")
        stored.ClearField("volumeName")
    if not stored.HasField("storageClassName"):
        wanted.ClearField("storageClassName")
    size, before = requested(new), requested(old)
    if size == before or old.status.phase == "Bound":
        for spec in (wanted, stored):
            spec.resources.requests["storage"].Clear()
    if wanted != stored:
        except_ = "except resources.requests and volumeAttributesClassName for bound claims"
        faults.forbidden("spec", f"spec is immutable after creation {except_}")
    elif size < before and size <= storage_in(old.status.capacity):
        faults.forbidden("spec.resources.requests.storage", "field can not be less than status.capacity")


def default_volume(volume: Unstructured) -> None:
    """Set the defaults: a volume is kept when its claim is deleted, and it contains a file system."""
    fields = fields_of(volume)
    spec = fields.get("spec")
    if isinstance(spec, dict):
        spec.setdefault("persistentVolumeReclaimPolicy", "Retain")
        spec.setdefault("volumeMode", "Filesystem")
        if isinstance(spec.get("hostPath"), dict):
            spec["hostPath"].setdefault("type", "")
        set_fields(volume, fields)


def new_volume(volume: Unstructured) -> None:
    """Add the finalizer and the first status of a new volume."""
    _protect(volume, VOLUME_FINALIZER)
    volume.status.text = b'{"phase":"Pending"}'


def validate_volume(volume: Unstructured, faults: FieldErrors) -> None:
    """Validate size, access modes and source of a volume. The schema has already been checked."""
    spec = fields_of(volume).get("spec")
    if not isinstance(spec, dict):
        faults.required("spec")
        return
    _validate_modes(spec.get("accessModes") or (), "spec", faults)
    capacity = spec.get("capacity") or {}
    if "storage" not in capacity:
        faults.required("spec.capacity")
    else:
        _validate_size(str(capacity["storage"]), "spec.capacity[storage]", faults)
    _validate_volume_mode(str(spec.get("volumeMode", "")), "spec", faults)
    policy = str(spec.get("persistentVolumeReclaimPolicy", ""))
    if policy == "Recycle":
        faults.forbidden("spec.persistentVolumeReclaimPolicy", "Recycle is not served: use Retain or Delete")
    else:
        faults.one_of("spec.persistentVolumeReclaimPolicy", policy, ("Delete", "Retain"))
    for field, why in _of_source(spec):
        faults.forbidden(f"spec.{field}", why)


def check_driver_name(name: str) -> str | None:
    """Return why a text is not the name of a CSI driver, or None if it is one."""
    return "must have at most 63 characters" if len(name) > 63 else check_name_subdomain(name.lower())


def _of_source(spec: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    sources = sorted(name for name, value in spec.items() if name not in _NO_SOURCE and value is not None)
    if len(sources) != 1:
        yield (
            (sources[1], "may not specify more than 1 volume type")
            if sources
            else (
                "hostPath",
                f"must specify a volume type: one of {', '.join(_SOURCES)}",
            )
        )
        return
    name, source = sources[0], spec[sources[0]]
    if name not in _SOURCES:
        yield name, f"not served: volumes here are {', '.join(_SOURCES)}"
    elif name == "csi" and source.get("driver") != LOCAL_PROVISIONER:
        if (problem := check_driver_name(str(source.get("driver") or ""))) is not None:
            yield "csi.driver", problem
        if not source.get("volumeHandle"):
            yield "csi.volumeHandle", "must be set"
        return
    elif name == "csi":
        if (problem := check_name_subdomain(str(source.get("volumeHandle", "")))) is not None:
            yield "csi.volumeHandle", problem
        elif not (source.get("volumeAttributes") or {}).get("node"):
            yield "csi.volumeAttributes[node]", "must name the node that has the volume"
    elif not str(source.get("path") or "").startswith("/") or ".." in str(source["path"]).split("/"):
        yield f"{name}.path", "must be an absolute path without '..'"
    if name != "hostPath" and not _terms(spec):
        yield "nodeAffinity", "must say which nodes have the volume"


def _terms(spec: Mapping[str, Any]) -> Any:
    required = (spec.get("nodeAffinity") or {}).get("required") or {}
    return required.get("nodeSelectorTerms")


def validate_volume_update(new: Unstructured, old: Unstructured, faults: FieldErrors) -> None:
    """The source, node affinity and volume mode of a volume are immutable."""
    wanted, stored = (fields_of(one).get("spec") or {} for one in (new, old))
    for name in {*wanted, *stored} - _NO_SOURCE:
        if wanted.get(name) != stored.get(name):
            faults.forbidden("spec.persistentvolumesource", "spec.persistentvolumesource is immutable after creation")
    if _terms(stored) and wanted.get("nodeAffinity") != stored.get("nodeAffinity"):
        faults.invalid("spec.nodeAffinity", "(changed)", "field is immutable")
    if wanted.get("volumeMode") != stored.get("volumeMode") and "volumeMode" in stored:
        faults.invalid("spec.volumeMode", str(wanted.get("volumeMode", "")), "field is immutable")
