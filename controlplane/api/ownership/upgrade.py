"""The first owners of objects that releases before 0.5.0 stored. Those releases recorded no owners until a client used
server-side apply, and then gave all existing fields to ``before-first-apply``.

That name is dangerous: Flux takes over its fields, and removes those that are not in the manifest. On Kubernetes this
is harmless, because controllers own their fields. So the first write that changes such an object splits its fields:

- ``kubectl-client-side-apply`` gets the fields that still have the value from the last ``kubectl apply``, or its
  default. kubectl and Flux take them over, as on Kubernetes.
- ``before-upgrade`` gets all others. No tool takes over that manager, so no apply removes them.

An object whose entries a client has cleared must still get ``before-first-apply``. The uid tells the two cases apart,
because it is the only field that no client can write and that every release keeps: since 0.5.0, it ends in a checksum.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any, Final

from controlplane.api.codec import load_json, read_inner
from controlplane.api.kind import Kind
from controlplane.api.ownership.entries import BEFORE_FIRST_APPLY, UPDATE, OwnerEntry
from controlplane.api.ownership.fields import Fields, Path, compare, path_of
from controlplane.api.ownership.go_values import empty_values, go_values, schema_of
from controlplane.api.ownership.reset_fields import ownable, reset_fields
from controlplane.base.rand import Rand, new_uuid
from controlplane.kube.errors import ApiError

__all__ = ["BEFORE_UPGRADE", "LAST_APPLIED", "before_apply", "has_unknown_owners", "new_uid", "with_first_owners"]

#: The annotation in which ``kubectl apply`` without ``--server-side`` stores the applied manifest.
LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
BEFORE_UPGRADE: Final = "before-upgrade"

_CLIENT_SIDE: Final = "kubectl-client-side-apply"
_LAST_APPLIED_FIELDS: Final = frozenset({path_of("metadata", "annotations", LAST_APPLIED)})
_HELM_RELEASE: Final = "meta.helm.sh/release-name"
#: Immutable fields that the server sets. If an apply removed one, Flux would delete the claim and create it again.
_CLAIM_FIELDS: Final = frozenset({path_of("spec", "volumeName"), path_of("spec", "storageClassName")})
_CHECKSUM_CHARS: Final = 8


def new_uid(rand: Rand) -> str:
    """The uid of a new object: a UUID of version 4 whose last digits are a checksum of the others."""
    return _with_checksum(new_uuid(rand))


def _with_checksum(uid: str) -> str:
    start = uid[:-_CHECKSUM_CHARS]
    return f"{start}{zlib.crc32(start.encode()):08x}"


def _is_from_earlier_release(obj: Any) -> bool:
    uid: str = obj.metadata.uid
    return uid != _with_checksum(uid)


def has_unknown_owners(obj: Any, entries: Sequence[OwnerEntry]) -> bool:
    """Whether an earlier release stored the object, and did not record who wrote its fields."""
    return (not entries or any(map(_is_before_first_apply, entries))) and _is_from_earlier_release(obj)


def _is_before_first_apply(entry: OwnerEntry) -> bool:
    return entry.manager == BEFORE_FIRST_APPLY and not entry.subresource


def with_first_owners(
    kind: Kind, old: Any, stored: Sequence[OwnerEntry], given: Sequence[OwnerEntry]
) -> list[OwnerEntry]:
    """Complete the entries of an object that :func:`has_unknown_owners`.

    ``given`` are the stored entries, or those with which the client replaces them. In the second case, the client may
    already have taken over ``before-first-apply``. It then shares those fields, and so cannot remove them.
    """
    live = go_values(old)
    client_side = _client_side_fields(kind, old, live)
    entries = [entry for entry in given if not _is_before_first_apply(entry)]
    if stored:
        unknown = frozenset[Path]().union(*(entry.fields for entry in stored if _is_before_first_apply(entry)))
    else:
        unknown = _all_fields(kind, live)
        entries = _with_fields(entries, _first_entry(kind, old, _CLIENT_SIDE), client_side)
    unknown -= client_side - _set_by_controllers(kind)
    return _with_fields(entries, _first_entry(kind, old, BEFORE_UPGRADE), unknown)


def before_apply(
    kind: Kind, old: Any, stored: Sequence[OwnerEntry], manager: str, config: dict[str, Any]
) -> list[OwnerEntry]:
    """The entries with which a server-side apply begins."""
    if not _is_from_earlier_release(old):
        return list(stored)
    entries = with_first_owners(kind, old, stored, stored) if has_unknown_owners(old, stored) else list(stored)
    if kind.qualified == "persistentvolumeclaims":  # Flux may have taken over these fields before the upgrade
        updated = frozenset[Path]().union(*(entry.fields for entry in entries if entry.operation == UPDATE))
        present = _all_fields(kind, go_values(old)) & _CLAIM_FIELDS
        entries = _with_fields(entries, _first_entry(kind, old, BEFORE_UPGRADE), present - updated)
    if manager.startswith("helm") and _HELM_RELEASE in old.metadata.annotations:
        entries = _handed_to_helm(kind, old, entries, config)
    return entries


def _handed_to_helm(kind: Kind, old: Any, entries: list[OwnerEntry], config: dict[str, Any]) -> list[OwnerEntry]:
    """Release the fields of a chart. On Kubernetes, Helm takes over what it wrote before it used server-side apply, so
    that it can change and remove those fields without a conflict."""
    if not any(entry.manager == BEFORE_UPGRADE for entry in entries):
        return entries
    chart = _with_defaults(kind, config)
    same = _same_fields(kind, chart, go_values(old))
    released = _all_fields(kind, chart) - (same & _set_by_controllers(kind))
    # A default stands for no wish of the chart. If the stored value is another one, a controller may have set it.
    released -= released - same - _all_fields(kind, config)
    left = (one._replace(fields=one.fields - released) if one.manager == BEFORE_UPGRADE else one for one in entries)
    return [entry for entry in left if entry.fields]


def _first_entry(kind: Kind, old: Any, manager: str) -> OwnerEntry:
    return OwnerEntry(manager, UPDATE, kind.api_version, time_s=old.metadata.creationTimestamp.seconds)


def _with_fields(entries: list[OwnerEntry], owner: OwnerEntry, fields: Fields) -> list[OwnerEntry]:
    if not fields:
        return entries
    earlier = next((entry for entry in entries if entry.identity == owner.identity), owner)
    return [*(entry for entry in entries if entry is not earlier), earlier._replace(fields=earlier.fields | fields)]


def _set_by_controllers(kind: Kind) -> Fields:
    """Fields that a controller may have set to the very value that the manifest has."""
    if kind.scale is not None:
        return frozenset({path_of(*kind.scale.replicas)})
    return _CLAIM_FIELDS if kind.qualified == "persistentvolumeclaims" else frozenset()


def _client_side_fields(kind: Kind, old: Any, live: dict[str, Any]) -> Fields:
    text = old.metadata.annotations.get(LAST_APPLIED)
    if not text:
        return frozenset()
    try:
        manifest = load_json(text.encode())
        if not isinstance(manifest, dict) or manifest.get("apiVersion") != kind.api_version:
            return _LAST_APPLIED_FIELDS
        return _same_fields(kind, _with_defaults(kind, manifest), live) | _LAST_APPLIED_FIELDS
    except ApiError:  # any client may write this annotation, so it tells nothing if it is no valid manifest
        return _LAST_APPLIED_FIELDS


def _with_defaults(kind: Kind, manifest: dict[str, Any]) -> dict[str, Any]:
    obj = read_inner(kind, manifest, [])
    kind.default(obj)
    return go_values(obj)


def _all_fields(kind: Kind, values: dict[str, Any]) -> Fields:
    return ownable(compare(empty_values(kind), values, schema_of(kind)), reset_fields(kind, "")).changed


def _same_fields(kind: Kind, manifest: dict[str, Any], live: dict[str, Any]) -> Fields:
    """The fields of a manifest that have the same value in the object."""
    changed, removed = compare(manifest, live, schema_of(kind))
    return _all_fields(kind, manifest) - changed - removed
