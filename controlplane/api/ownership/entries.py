"""The entries of ``metadata.managedFields``: their stored form, and how they change in a write.

Most objects share their sets of fields with many others. So the conversions between a set and its text are cached, and
a write that leaves an entry alone neither parses nor encodes it.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from controlplane.api.ownership.fields import ChangedFields, Fields, Path, path_of, step_text
from controlplane.base.byte_limited_cache import ByteLimitedCache
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.limits import MIB
from controlplane.kube.encoding.documents import DEPTH_MAX
from controlplane.pb.k8s.meta_v1_pb2 import ManagedFieldsEntry, ObjectMeta

__all__ = [
    "APPLY",
    "BEFORE_FIRST_APPLY",
    "NEVER_OWNED",
    "PATH_BYTES",
    "UPDATE",
    "OwnerEntry",
    "after_update",
    "read_entries",
    "taken_from",
    "write_entries",
]

APPLY: Final = "Apply"
UPDATE: Final = "Update"
#: The manager that gets the existing fields when a client applies to an object without entries.
BEFORE_FIRST_APPLY: Final = "before-first-apply"
#: Fields that the server sets, or that identify the object.
NEVER_OWNED: Final = frozenset(
    {
        *map(path_of, ("apiVersion", "kind", "metadata")),
        *(path_of("metadata", name) for name in (
            "creationTimestamp", "generation", "managedFields", "name", "namespace", "resourceVersion", "selfLink",
            "uid",
        )),
    }
)  # fmt: skip
#: The memory that one path of a cached set needs, roughly.
PATH_BYTES: Final = 200

#: Maximum number of entries of updates. Beyond it, the oldest entries are merged into one.
_UPDATES_MAX: Final = 10
_OLDEST: Final = "ancient-changes"
_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), sort_keys=True, check_circular=False)

_FIELDS_BY_TEXT: Final = ByteLimitedCache[Fields](4 * MIB, "decoded_field_sets")
_TEXT_BY_FIELDS: Final = ByteLimitedCache[bytes](4 * MIB, "encoded_field_sets")
#: Whole entries, which are equal only for writes of the same second.
_DECODED: Final = ByteLimitedCache["OwnerEntry"](8 * MIB, "decoded_managed_fields")
_ENCODED: Final = ByteLimitedCache[bytes](8 * MIB, "encoded_managed_fields")


class OwnerEntry(NamedTuple):
    """The fields that a manager owns through one operation and subresource. ``time_s`` is 0 if there is no time."""

    manager: str
    operation: str
    api_version: str
    subresource: str = ""
    time_s: int = 0
    fields: Fields = frozenset()

    @property
    def identity(self) -> tuple[str, str, str, str]:
        """The key of an entry within its object. A manager that applies has one entry for all versions."""
        return self.manager, self.operation, self.api_version if self.operation == UPDATE else "", self.subresource

    def __str__(self) -> str:
        """The entry as in the message of a conflict."""
        through = f' with subresource "{self.subresource}"' if self.subresource else ""
        return f'"{self.manager}"{through}{f" using {self.api_version}" if self.operation == UPDATE else ""}'


# -- changes --------------------------------------------------------------------------------------------------------


def taken_from(entries: Iterable[OwnerEntry], difference: ChangedFields) -> list[OwnerEntry]:
    """Take the changed and the removed fields from their owners. Entries that have no fields left are dropped."""
    changed, removed = difference
    left = (
        entry
        if entry.fields.isdisjoint(changed) and entry.fields.isdisjoint(removed)
        else entry._replace(fields=entry.fields - changed - removed)
        for entry in entries
    )
    return [entry for entry in left if entry.fields]


def after_update(entries: Sequence[OwnerEntry], writer: OwnerEntry, difference: ChangedFields) -> list[OwnerEntry]:
    """The entries after a create, update or patch. ``writer`` gets the changed fields; its time changes only then."""
    left = taken_from(entries, difference)
    if difference.changed:
        identity, fields = writer.identity, difference.changed
        for index, entry in enumerate(left):
            if entry.identity == identity:
                fields |= left.pop(index).fields
                break
        left.append(writer._replace(fields=fields))
    return left if len(left) <= _UPDATES_MAX else _with_oldest_merged(left)


def _with_oldest_merged(entries: Sequence[OwnerEntry]) -> list[OwnerEntry]:
    """Merge the oldest entries of updates, separately for each version, until few enough are left."""
    kept = {entry.identity: entry for entry in entries}
    updates = sorted((entry for entry in entries if entry.operation == UPDATE), key=_order)
    firsts: dict[str, OwnerEntry] = {}
    merged: dict[str, list[OwnerEntry]] = {}
    excess = len(updates) - _UPDATES_MAX
    for entry in updates:
        if excess <= 0:
            break
        if firsts.setdefault(entry.api_version, entry) is not entry:
            merged.setdefault(entry.api_version, []).append(entry)
            excess -= 1
    for version, parts in merged.items():
        oldest = OwnerEntry(_OLDEST, UPDATE, version, time_s=parts[-1].time_s)
        parts.append(kept.get(oldest.identity, firsts[version]))
        for part in parts:
            kept.pop(part.identity, None)
        kept[oldest.identity] = oldest._replace(fields=frozenset[Path]().union(*(part.fields for part in parts)))
    return list(kept.values())


def _order(entry: OwnerEntry) -> tuple[str, int, str, str, str]:
    return entry.operation, entry.time_s, entry.manager, entry.api_version, entry.subresource


# -- the stored form ------------------------------------------------------------------------------------------------


def read_entries(meta: Any) -> list[OwnerEntry]:
    """The entries of an ObjectMeta. If one of them is invalid, the result is empty: Kubernetes does not refuse such an
    object, because some clients damage fields that they do not know."""
    found: dict[tuple[str, str, str, str], OwnerEntry] = {}
    for message in meta.managedFields[:]:  # a slice is faster than an iterator
        encoded = message.SerializeToString()
        entry = _DECODED.get(encoded)
        if entry is None:
            try:
                entry = _decoded(message)
            except ValueError:
                return []
            _DECODED.keep(encoded, entry, len(encoded) + PATH_BYTES * len(entry.fields))
        found[entry.identity] = entry
    return list(found.values())


def _decoded(one: ManagedFieldsEntry) -> OwnerEntry:
    if one.operation not in (APPLY, UPDATE) or one.fieldsType != "FieldsV1" or not one.apiVersion:
        raise ValueError("an entry must have an operation, a version and the type FieldsV1")
    if not all(isinstance(text, str) for text in (one.manager, one.apiVersion, one.subresource)):
        raise ValueError("a string is not UTF-8")
    fields = _fields_of(one.fieldsV1.Raw)
    return OwnerEntry(one.manager, one.operation, one.apiVersion, one.subresource, one.time.seconds, fields)


def write_entries(meta: Any, entries: Iterable[OwnerEntry]) -> None:
    """Set the entries of an ObjectMeta, in Kubernetes' order: those of applies first, then by time."""
    meta.ClearField("managedFields")
    meta.MergeFromString(b"".join([_ENCODED.get(entry) or _encoded(entry) for entry in sorted(entries, key=_order)]))


def _encoded(entry: OwnerEntry) -> bytes:
    """An ObjectMeta that has only this entry."""
    meta = ObjectMeta()
    one = meta.managedFields.add(
        manager=entry.manager, operation=entry.operation, apiVersion=entry.api_version, fieldsType="FieldsV1"
    )
    one.fieldsV1.Raw = _text_of(entry.fields)
    if entry.time_s:
        one.time.seconds = entry.time_s
    if entry.subresource:
        one.subresource = entry.subresource
    encoded = meta.SerializeToString()
    size_bytes = len(encoded) + PATH_BYTES * len(entry.fields)
    _DECODED.keep(one.SerializeToString(), entry, size_bytes)  # the next write of the object reads it
    return _ENCODED.keep(entry, encoded, size_bytes)


def _fields_of(text: bytes) -> Fields:
    """Parse ``fieldsV1``, a tree of steps in which ``.`` stands for a node itself. Raises ValueError."""
    fields = _FIELDS_BY_TEXT.get(text)
    if fields is None:
        found: list[Path] = []
        _collect(parse_json(text or b"{}"), (), found)
        fields = _FIELDS_BY_TEXT.keep(text, frozenset(found), len(text) + PATH_BYTES * len(found))
    return fields


def _collect(node: Any, path: Path, found: list[Path]) -> None:
    if not isinstance(node, dict | None) or len(path) > DEPTH_MAX:
        raise ValueError("fieldsV1 must consist of mappings, and have a limited depth")
    let_others_run()
    if path and (not node or "." in node):
        found.append(path)
    for step, inner in (node or {}).items():
        if step != "." and (known := _known_step(step)):
            _collect(inner, (*path, known), found)


def _known_step(step: str) -> str:
    """A step in its canonical form. Empty for a form that a later release may add."""
    form, text = step[:2], step[2:]
    if form[1:] != ":":
        raise ValueError("a step must have a prefix such as f:")
    if form in ("k:", "v:"):
        value = parse_json(text)
        if form == "k:" and not isinstance(value, dict):
            raise ValueError("the keys of a list item must be a mapping")
        return form + step_text(value)
    return f"i:{int(text)}" if form == "i:" else step if form == "f:" else ""


def _text_of(fields: Fields) -> bytes:
    text = _TEXT_BY_FIELDS.get(fields)
    if text is None:
        text = _ENCODER.encode(_tree_of(fields)).encode()
        _TEXT_BY_FIELDS.keep(fields, text, len(text) + PATH_BYTES * len(fields))
    return text


def _tree_of(fields: Fields) -> dict[str, Any]:
    root: dict[str, Any] = {}
    members = []
    for number, path in enumerate(fields):
        if number % 256 == 255:
            let_others_run()
        node = root
        for step in path:
            node = node.setdefault(step, {})
        members.append(node)
    for node in members:
        if node:
            node["."] = {}
    return root
