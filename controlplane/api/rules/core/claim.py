"""Rules for PersistentVolumeClaims, and for the claim templates of pods and StatefulSets."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Final

from controlplane.api.rules.core.quantities import is_native, round_up, validate_amount
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_name_label, check_name_subdomain
from controlplane.kube.validation import validate_label_selector
from controlplane.kube.volumes import CLASS_ANNOTATION, default_claim_spec, requested, storage_in
from controlplane.pb.k8s.core_v1_pb2 import (
    PersistentVolumeClaim,
    PersistentVolumeClaimSpec,
    TypedLocalObjectReference,
    TypedObjectReference,
)
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = [
    "VOLUME_MODES",
    "claim_spec_warnings",
    "claim_warnings",
    "class_annotation_warnings",
    "default_claim",
    "default_claim_spec",
    "prepare_claim_status",
    "prepare_claim_update",
    "prepare_new_claim",
    "validate_access_modes",
    "validate_claim",
    "validate_claim_spec",
    "validate_claim_status",
    "validate_claim_update",
]

VOLUME_MODES: Final = ("Block", "Filesystem")
_ACCESS_MODES: Final = ("ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod")
#: The groups and kinds that ``dataSource`` may name without a ``dataSourceRef``.
_FIRST_DATA_SOURCES: Final = (("", "PersistentVolumeClaim"), ("snapshot.storage.k8s.io", "VolumeSnapshot"))
_RESIZE_STATES: Final = (
    "ControllerResizeInProgress", "ControllerResizeInfeasible", "NodeResizeInProgress", "NodeResizeInfeasible",
    "NodeResizePending",
)  # fmt: skip


def default_claim(claim: PersistentVolumeClaim) -> None:
    default_claim_spec(claim.spec)
    round_up(claim.spec.resources.limits)
    round_up(claim.spec.resources.requests)


def prepare_new_claim(claim: PersistentVolumeClaim) -> None:
    claim.status.phase = "Pending"
    _align_data_sources(claim.spec, PersistentVolumeClaimSpec())


def prepare_claim_update(new: PersistentVolumeClaim, old: PersistentVolumeClaim) -> None:
    _align_data_sources(new.spec, old.spec)


def _align_data_sources(spec: PersistentVolumeClaimSpec, stored: PersistentVolumeClaimSpec) -> None:
    """Drop the data sources that Kubernetes drops, and copy a source that only one of the two fields has."""
    if spec.dataSourceRef.namespace and not stored.HasField("dataSourceRef"):
        spec.ClearField("dataSourceRef")  # the feature gate CrossNamespaceVolumeDataSource is off
    is_new = not stored.HasField("dataSource") and not stored.HasField("dataSourceRef")
    if not spec.HasField("dataSourceRef"):
        if is_new and (spec.dataSource.apiGroup, spec.dataSource.kind) not in _FIRST_DATA_SOURCES:
            spec.ClearField("dataSource")
        elif spec.HasField("dataSource"):
            spec.dataSourceRef.CopyFrom(TypedObjectReference(**_source_fields(spec.dataSource)))
    elif not spec.HasField("dataSource") and not spec.dataSourceRef.namespace:
        spec.dataSource.CopyFrom(TypedLocalObjectReference(**_source_fields(spec.dataSourceRef)))


def _source_fields(source: TypedLocalObjectReference | TypedObjectReference) -> dict[str, str]:
    group = {"apiGroup": source.apiGroup} if source.HasField("apiGroup") else {}
    return {**group, "kind": source.kind, "name": source.name}


def prepare_claim_status(new: PersistentVolumeClaim, old: PersistentVolumeClaim) -> None:
    new.status.phase = new.status.phase or "Pending"
    round_up(new.status.capacity)
    round_up(new.status.allocatedResources)
    if not old.status.HasField("healthStatus"):
        new.status.ClearField("healthStatus")  # the feature gate CSIVolumeHealth is off


def validate_claim(claim: PersistentVolumeClaim, faults: FieldErrors) -> None:
    validate_claim_spec(claim.spec, "spec", faults)


def validate_claim_spec(spec: PersistentVolumeClaimSpec, path: str, faults: FieldErrors) -> None:
    validate_access_modes(spec.accessModes, f"{path}.accessModes", faults)
    validate_label_selector(spec.selector, f"{path}.selector", faults)
    at, requests = f"{path}.resources[storage]", spec.resources.requests
    if faults.present(at, "storage" in requests) and storage_in(requests) <= 0:
        faults.invalid(at, requests["storage"].string, "must be greater than zero")
    for field in ("storageClassName", "volumeAttributesClassName"):
        if name := getattr(spec, field):
            faults.check(f"{path}.{field}", name, check_name_subdomain(name))
    if spec.HasField("volumeMode"):
        faults.one_of(f"{path}.volumeMode", spec.volumeMode, VOLUME_MODES)
    _validate_data_sources(spec, path, faults)


def validate_access_modes(modes: Collection[str], path: str, faults: FieldErrors) -> None:
    faults.present(path, modes, "at least 1 access mode is required")
    for mode in modes:
        faults.one_of(path, mode, _ACCESS_MODES)
    if "ReadWriteOncePod" in modes and len(set(modes).intersection(_ACCESS_MODES)) > 1:
        faults.forbidden(path, "may not use ReadWriteOncePod with other access modes")


def _validate_data_sources(spec: PersistentVolumeClaimSpec, path: str, faults: FieldErrors) -> None:
    if spec.HasField("dataSource"):
        _validate_data_source(spec.dataSource, f"{path}.dataSource", faults)
    if not spec.HasField("dataSourceRef"):
        return
    _validate_data_source(spec.dataSourceRef, f"{path}.dataSourceRef", faults)
    if namespace := spec.dataSourceRef.namespace:
        faults.check(f"{path}.dataSourceRef.namespace", namespace, check_name_label(namespace))
        if spec.HasField("dataSource"):
            faults.invalid(path, "dataSource", "may not be specified when dataSourceRef.namespace is specified")
    elif spec.HasField("dataSource") and _source_fields(spec.dataSource) != _source_fields(spec.dataSourceRef):
        faults.invalid(path, "dataSource", "must match dataSourceRef")


def _validate_data_source(
    source: TypedLocalObjectReference | TypedObjectReference, path: str, faults: FieldErrors
) -> None:
    if source.apiGroup:
        faults.check(f"{path}.apiGroup", source.apiGroup, check_name_subdomain(source.apiGroup))
    elif source.kind != "PersistentVolumeClaim":
        faults.invalid(path, source.kind, "must be 'PersistentVolumeClaim' when apiGroup is empty")
    faults.present(f"{path}.kind", source.kind)
    faults.present(f"{path}.name", source.name)


def validate_claim_update(new: PersistentVolumeClaim, old: PersistentVolumeClaim, faults: FieldErrors) -> None:
    """The volume and the class of a claim can be set once. A bound claim may also change its size and its
    VolumeAttributesClass."""
    annotated, stored_class = (one.metadata.annotations.get(CLASS_ANNOTATION) for one in (new, old))
    sets_class = not old.spec.HasField("storageClassName") and stored_class in (None, new.spec.storageClassName)
    moves_class = sets_class and annotated is None and new.spec.HasField("storageClassName")
    if (annotated or "") != (stored_class or "") and not moves_class:
        faults.invalid(f"metadata.annotations.{CLASS_ANNOTATION}", annotated or "", "field is immutable")
    if not same(_fixed_part(new.spec, old, sets_class=sets_class), _fixed_part(old.spec, old, sets_class=sets_class)):
        mutable = "resources.requests and volumeAttributesClassName for bound claims"
        faults.forbidden("spec", f"spec is immutable after creation except {mutable}")
    if requested(new) < requested(old) and requested(new) <= storage_in(old.status.capacity):
        faults.forbidden("spec.resources.requests.storage", "field can not be less than status.capacity")
    if new.spec.volumeMode != old.spec.volumeMode:
        faults.invalid("volumeMode", new.spec.volumeMode, "field is immutable")
    had_attributes = old.spec.volumeAttributesClassName and old.status.HasField("currentVolumeAttributesClassName")
    if had_attributes and not new.spec.volumeAttributesClassName:
        why = "may not be removed while status.currentVolumeAttributesClassName is set"
        faults.forbidden("spec.volumeAttributesClassName", why)


def _fixed_part(
    spec: PersistentVolumeClaimSpec, old: PersistentVolumeClaim, *, sets_class: bool
) -> PersistentVolumeClaimSpec:
    """A copy of a spec without the fields that an update of the stored claim may change."""
    fixed = PersistentVolumeClaimSpec()
    fixed.CopyFrom(spec)
    _align_data_sources(fixed, old.spec)
    if not old.spec.volumeName:
        fixed.ClearField("volumeName")
    if sets_class:
        fixed.ClearField("storageClassName")
    if old.status.phase == "Bound":
        fixed.ClearField("volumeAttributesClassName")
        if fixed.resources.requests:
            fixed.resources.requests["storage"].Clear()
    return fixed


def validate_claim_status(claim: PersistentVolumeClaim, faults: FieldErrors) -> None:
    status = claim.status
    for name, quantity in status.capacity.items():
        validate_amount("storage", quantity, f"status.capacity[{name}]", faults)
    for name, quantity in status.allocatedResources.items():
        if _validate_allocated_name(name, "status.allocatedResources", faults):
            validate_amount("storage", quantity, f"status.allocatedResources[{name}]", faults)
    for name, state in status.allocatedResourceStatuses.items():
        _validate_allocated_name(name, "status.allocatedResourceStatuses", faults)
        faults.one_of("status.allocatedResourceStatuses", state, _RESIZE_STATES)


def _validate_allocated_name(name: str, path: str, faults: FieldErrors) -> bool:
    if problem := check_label_key(name):
        faults.invalid(path, name, problem)
    elif is_native(name) and name != "storage":
        faults.unsupported(path, name, ("storage",))
    else:
        return True
    return False


def claim_warnings(claim: PersistentVolumeClaim, _old: PersistentVolumeClaim | None) -> Iterator[str]:
    yield from class_annotation_warnings(claim.metadata)
    yield from claim_spec_warnings(claim.spec, "spec")


def class_annotation_warnings(meta: ObjectMeta) -> Iterator[str]:
    if CLASS_ANNOTATION in meta.annotations:
        yield f"metadata.annotations[{CLASS_ANNOTATION}]: deprecated since v1.8; use spec.storageClassName"


def claim_spec_warnings(spec: PersistentVolumeClaimSpec, path: str) -> Iterator[str]:
    for part in ("requests", "limits"):
        sizes = getattr(spec.resources, part)
        if storage_in(sizes) % 10**9:
            yield f"{path}.resources.{part}[storage]: {sizes['storage'].string} is not a whole number of bytes"
