"""The subresource ``scale``: an ``autoscaling/v1`` Scale, which shows and changes the replicas of an object. This
module does no I/O and reads no clock.

A write works on a Scale whose only owned field is ``spec.replicas``. The managers that own the replicas of the object
own that field. Afterwards, its owners are carried back to the object.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from controlplane.api.codec import as_answered, load_json, read_inner, to_dict
from controlplane.api.columns import selector as label_selector
from controlplane.api.columns import selector_text
from controlplane.api.kind import Kind, invalid
from controlplane.api.lifecycle import conflict
from controlplane.api.options import Patch, PatchType
from controlplane.api.ownership import upgrade
from controlplane.api.ownership.entries import APPLY, OwnerEntry, after_update, read_entries, write_entries
from controlplane.api.ownership.fields import compare, path_of
from controlplane.api.ownership.recording import FieldWriter
from controlplane.api.patches.applying import first_entries, read_configuration
from controlplane.api.patches.patch import merge_patch
from controlplane.api.patches.patching import check_identity, patched_values, undecodable
from controlplane.api.patches.server_side_apply import server_side_apply
from controlplane.api.request_warnings import RequestWarnings
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.encoding.schema import published
from controlplane.kube.encoding.values import at
from controlplane.kube.errors import bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.autoscaling_v1_pb2 import Scale

__all__ = ["read_scale", "scale_of", "scaled"]

_SCALE: Final = Kind("autoscaling/v1", "Scale", "scale")
_METADATA: Final = ("name", "namespace", "uid", "resourceVersion", "creationTimestamp")
_REPLICAS: Final = frozenset({path_of("spec", "replicas")})
#: Stands for the replicas of a custom resource that has none, so that a write of 0 is a change.
_NOT_SET: Final = -(1 << 31)

Values = dict[str, Any]


def scale_of(kind: Kind, whole: Mapping[str, Any]) -> Values:
    """The Scale of an object, which is given as plain values."""
    assert kind.scale is not None  # other kinds have no scale subresource
    selector = at(whole, *kind.scale.selector) if kind.scale.selector else ""
    if isinstance(selector, dict):
        # A ReplicationController has plain labels in place of a LabelSelector.
        is_plain = kind.qualified == "replicationcontrollers"
        selector = selector_text(selector, ()) if is_plain else label_selector(*kind.scale.selector)(whole)
    return {
        "kind": _SCALE.kind,
        "apiVersion": _SCALE.api_version,
        "metadata": {name: value for name, value in whole["metadata"].items() if name in _METADATA},
        "spec": _spec(at(whole, *kind.scale.replicas)),
        "status": {"replicas": at(whole, *kind.scale.status_replicas) or 0}
        | ({"selector": selector} if selector else {}),
    }


def _spec(replicas: Any) -> Values:
    return {"replicas": replicas} if replicas else {}


def read_scale(values: Any, warnings: RequestWarnings) -> Scale:
    """Decode a Scale. Raises DecodingError."""
    if not isinstance(values, dict):
        raise undecodable("the body is not a valid Scale")
    for name, wanted in (("apiVersion", _SCALE.api_version), ("kind", _SCALE.kind)):
        if values.get(name) not in (None, "", wanted):
            raise undecodable(f"the body is not a valid Scale: its {name} must be {wanted}")
    scale, reader = Scale(), MessageReader(unknown=warnings.unknown)
    reader.read({name: value for name, value in values.items() if name not in ("apiVersion", "kind")}, scale)
    if reader.faults:
        raise undecodable(f"the body is not a valid Scale: {reader.faults[0].field}: {reader.faults[0].message}")
    warnings.check(_SCALE)
    return scale


def scaled(kind: Kind, old: Any, patch: Patch, writer: FieldWriter, warnings: RequestWarnings) -> Any:
    """Apply a patch of any type to the Scale of ``old``. Returns the object with its new replicas and entries.

    Raises:
        ConflictError: another manager owns the replicas, or the Scale is for another state of the object.
        ApiError: the patch is malformed, or the replicas are invalid.
    """
    assert kind.scale is not None
    whole, path = as_answered(old), path_of(*kind.scale.replicas)
    live = scale_of(kind, whole)
    if not kind.has_go_type and at(whole, *kind.scale.replicas) is None:
        live["spec"] = _spec(_NOT_SET)
    stored = entries = read_entries(old.metadata)
    if upgrade.has_unknown_owners(old, stored):
        entries = upgrade.with_first_owners(kind, old, stored, stored)
    owners = [one._replace(api_version=_SCALE.api_version, fields=_REPLICAS) for one in entries if path in one.fields]
    write = _applied if patch.type is PatchType.APPLY else _patched
    scale, after = write(live, owners, patch, writer, warnings)
    _check(kind, scale, old)
    change: Any = scale.spec.replicas
    for name in reversed(kind.scale.replicas):
        change = {name: change}
    new = read_inner(kind, merge_patch(to_dict(old), change), [])
    if _spec(scale.spec.replicas) != live["spec"] or patch.type is PatchType.APPLY:
        write_entries(new.metadata, _carried_back(kind, entries, after))
    return new


def _patched(
    live: Values, owners: list[OwnerEntry], patch: Patch, writer: FieldWriter, warnings: RequestWarnings
) -> tuple[Scale, list[OwnerEntry]]:
    values = patched_values(live, load_json(patch.body, warnings.repeated), patch, None)
    scale = read_scale(values, warnings)
    # As for other objects, an update does not begin to record owners. And Go omits 0, so nobody owns that number.
    difference = compare({"spec": live["spec"]}, {"spec": _spec(scale.spec.replicas)}, None)
    return scale, after_update(owners, writer.entry(_SCALE.api_version), difference) if owners else []


def _applied(
    live: Values, owners: list[OwnerEntry], patch: Patch, writer: FieldWriter, warnings: RequestWarnings
) -> tuple[Scale, list[OwnerEntry]]:
    schema = published(_SCALE.api_version, _SCALE.kind)
    config = read_configuration(patch, _SCALE.api_version, _SCALE.kind, schema, warnings)
    owners = owners or first_entries({"spec": {}}, {"spec": live["spec"]}, writer, _SCALE.api_version, schema)
    applier = writer.entry(_SCALE.api_version, APPLY)
    values, after = server_side_apply(live, config, owners, applier, schema, force=patch.force)
    return read_scale(values, warnings), after


def _check(kind: Kind, scale: Scale, old: Any) -> None:
    assert kind.scale is not None
    name, uid, replicas = old.metadata.name, scale.metadata.uid, scale.spec.replicas
    if uid not in ("", old.metadata.uid):
        why = f"Precondition failed: UID in precondition: {uid}, UID in object meta: {old.metadata.uid}"
        raise conflict(kind, name, why)
    check_identity(kind, scale, old)
    faults = FieldErrors()
    if kind.has_go_type:  # the replicas of a custom resource are validated with the resource
        faults.at_least("spec.replicas", replicas, 0)
    elif replicas == _NOT_SET:
        raise bad_request(f'the spec replicas field ".{".".join(kind.scale.replicas)}" cannot be empty')
    if faults.causes:
        raise invalid(_SCALE, name, faults)


def _carried_back(kind: Kind, entries: Sequence[OwnerEntry], of_scale: Sequence[OwnerEntry]) -> list[OwnerEntry]:
    """The entries of the object, given those of its Scale. As in Kubernetes, no entry gets a new time."""
    assert kind.scale is not None
    replicas = frozenset({path_of(*kind.scale.replicas)})
    owners = {_in_any_version(one): one for one in of_scale if one.fields >= _REPLICAS}
    kept = [one if _in_any_version(one) in owners else one._replace(fields=one.fields - replicas) for one in entries]
    for one in kept:
        if one.fields >= replicas:
            owners.pop(_in_any_version(one), None)
    added = [one._replace(api_version=kind.api_version, fields=replicas, time_s=0) for one in owners.values()]
    return list({one.identity: one for one in (*kept, *added) if one.fields}.values())


def _in_any_version(entry: OwnerEntry) -> tuple[str, str, str]:
    return entry.manager, entry.operation, entry.subresource
