"""Record the owners of fields after a create, an update or a patch. The writer gets the fields that it changed.

As in Kubernetes, the change is what the client sent, with its defaults. So the writer does not own what admission or
the server adds afterwards, such as the token volume of a pod or the address of a Service.

A client may send entries of its own, which replace the stored ones. An empty entry clears them. An object without
entries gets new ones only from server-side apply.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from controlplane.api.codec import as_answered, filled
from controlplane.api.kind import Kind
from controlplane.api.ownership import upgrade
from controlplane.api.ownership.entries import PATH_BYTES, UPDATE, OwnerEntry, after_update, read_entries, write_entries
from controlplane.api.ownership.fields import ChangedFields, Fields, Path, compare, path_of, up_to_atomic
from controlplane.api.ownership.go_values import empty_values, go_values, schema_of
from controlplane.api.ownership.managers import API_SERVER
from controlplane.api.ownership.reset_fields import ownable, reset_fields
from controlplane.api.ownership.shapes import shape_of
from controlplane.base.byte_limited_cache import ByteLimitedCache
from controlplane.base.limits import MIB
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.schema import published_kinds

__all__ = [
    "FieldWriter",
    "copy_entries",
    "in_current_schema",
    "keep_times",
    "record_accepted_definition",
    "record_create",
    "record_update",
]

_METADATA: Final = path_of("metadata")
_SPEC: Final = path_of("spec")
_STATUS: Final = path_of("status")
#: The fields of the metadata that a client can change, and so can own.
_OWNED_METADATA: Final = ("annotations", "finalizers", "generateName", "labels", "ownerReferences")
#: Larger objects rarely share their shape with others.
_SHAPED_BYTES_MAX: Final = 64 * 1024

_CREATED_BY_SHAPE: Final = ByteLimitedCache[ChangedFields](8 * MIB, "created_fields")
_IN_CURRENT_SCHEMA: Final = ByteLimitedCache[Fields](4 * MIB, "upgraded_field_sets")


class FieldWriter(NamedTuple):
    """The manager of a write, the time, and the subresource through which the manager writes."""

    manager: str
    now_s: int
    subresource: str = ""

    def entry(self, api_version: str, operation: str = UPDATE) -> OwnerEntry:
        """The writer's entry, without fields."""
        return OwnerEntry(self.manager, operation, api_version, self.subresource, self.now_s)


def record_create(kind: Kind, obj: Any, writer: FieldWriter) -> None:
    """Set the entries of a new object, which has its defaults and has not passed admission."""
    entries = read_entries(obj.metadata)
    if _has_malformed_version(entries):
        entries = []
    else:
        entries = after_update(in_current_schema(kind, entries), writer.entry(kind.api_version), _created(kind, obj))
    write_entries(obj.metadata, entries)


def _has_malformed_version(entries: Iterable[OwnerEntry]) -> bool:
    """With such an entry, Kubernetes does not record the write."""
    return any(entry.api_version.count("/") > 1 for entry in entries)


def _created(kind: Kind, obj: Any) -> ChangedFields:
    schema, size_bytes = schema_of(kind), obj.ByteSize()
    # Kinds that are stored as JSON may have embedded objects, whose fields are not part of a shape.
    has_shape = not (kind.stored_kind or kind).is_json and size_bytes <= _SHAPED_BYTES_MAX
    key = (kind.qualified, shape_of(obj, schema)) if has_shape else None
    created = _CREATED_BY_SHAPE.get(key)
    if created is None:
        values = go_values(obj)
        values["metadata"] = {name: value for name, value in values["metadata"].items() if name in _OWNED_METADATA}
        created = ownable(compare(empty_values(kind), values, schema), reset_fields(kind, ""))
        if key is not None:
            _CREATED_BY_SHAPE.keep(key, created, 2 * size_bytes + PATH_BYTES * len(created.changed))
    return created


def record_update(kind: Kind, new: Any, sent: Any, old: Any, writer: FieldWriter) -> None:
    """Set the entries of ``new``, the next state of ``old``. ``sent`` is the object that the client sent or that its
    patch made, without defaults."""
    stored = entries = read_entries(old.metadata)
    given = sent.metadata.managedFields
    if given and not writer.subresource and given != old.metadata.managedFields:
        if len(given) == 1 and not any(value for _, value in given[0].ListFields()):
            new.metadata.ClearField("managedFields")
            return
        entries = read_entries(sent.metadata) or stored
        if _has_malformed_version(entries):
            copy_entries(new, old)
            return
    is_unrecorded = upgrade.has_unknown_owners(old, stored)
    if entries or is_unrecorded:
        reset = reset_fields(kind, writer.subresource)
        before, after = _changed_parts(kind, new, sent, old, reset)
        difference = ownable(compare(before, after, schema_of(kind)), reset)
        if is_unrecorded and (any(difference) or entries != stored):
            entries = upgrade.with_first_owners(kind, old, stored, entries)
        if entries:
            entries = after_update(in_current_schema(kind, entries), writer.entry(kind.api_version), difference)
    if stored and entries == stored:
        copy_entries(new, old)
    else:
        write_entries(new.metadata, entries)


def record_accepted_definition(kind: Kind, new: Any, old: Any) -> None:
    """Give the server the accepted names and the conditions that it has set in a CustomResourceDefinition. In
    Kubernetes, controllers write them through the subresource ``status``."""
    if entries := read_entries(new.metadata):
        before, after = (
            {"status": {"acceptedNames": status.get("acceptedNames", {}), "conditions": status.get("conditions")}}
            for status in (json.loads(obj.status.text or b"{}") for obj in (old, new))
        )
        server = FieldWriter(API_SERVER, new.metadata.creationTimestamp.seconds, "status").entry(kind.api_version)
        write_entries(new.metadata, after_update(entries, server, compare(before, after, schema_of(kind))))


def _changed_parts(
    kind: Kind, new: Any, sent: Any, old: Any, reset: Sequence[Path]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """The stored and the sent object as plain values. Parts that are equal in both are left out, because most writes
    change only the status or the metadata."""
    # The result of a write of the status is the sent status with its defaults, so they need not be computed again.
    is_status = _SPEC in reset and _STATUS not in reset
    fields = [
        field.name
        for field in (() if is_status and kind.has_go_type else sent.DESCRIPTOR.fields)
        if field.name not in ("metadata", "api_version", "kind")
        and path_of(field.name) not in reset
        and not (is_status and field.name == "status")
    ]
    names = _differing(fields, sent, old)
    if not is_status and (
        names
        or sent.metadata.labels != old.metadata.labels  # some labels have defaults
        or (kind.qualified == "pods" and sent.metadata.annotations != old.metadata.annotations)  # some are dropped
    ):
        sent = _with_defaults(kind, sent)
        if names and kind.is_json and kind.is_typed:  # a default may change another field, as `stringData` does
            old = filled(kind, old)
            names = _differing(fields, sent, old)
    before, after = ({name: _value_of(obj, name) for name in names} for obj in (old, sent))
    if is_status and new.status != old.status:
        before["status"], after["status"] = old.status, new.status
    # Without a resource version, a write of the status may have left the metadata alone.
    meta = new.metadata if is_status and not sent.metadata.resourceVersion else sent.metadata
    owned = () if meta == old.metadata else _OWNED_METADATA  # whole messages are compared much faster than maps
    changed = [name for name in owned if getattr(meta, name) != getattr(old.metadata, name)]
    if changed and _METADATA not in reset:
        for parts, source in ((before, old.metadata), (after, meta)):
            parts["metadata"] = type(source)(**{name: getattr(source, name) for name in changed})
    values = _values_of(kind, after)
    if is_status and sent.status != new.status:  # the writer also owns the fields that the server has dropped
        before["status"] = old.status
        given, kept = (_values_of(kind, {"status": obj.status}).get("status", {}) for obj in (sent, new))
        values["status"] = given | kept
    return _values_of(kind, before), values


def _differing(names: Iterable[str], one: Any, other: Any) -> list[str]:
    return [name for name in names if _value_of(one, name) != _value_of(other, name)]


def _value_of(obj: Any, name: str) -> Any:
    """A top-level field of an object. None if it is absent, because Go's pointers tell that from false or empty."""
    is_optional = name != "status" and obj.DESCRIPTOR.fields_by_name[name].has_presence
    return None if is_optional and not obj.HasField(name) else getattr(obj, name)


def _with_defaults(kind: Kind, sent: Any) -> Any:
    copy = kind.message()
    copy.CopyFrom(sent)
    kind.default(copy)
    return copy


def _values_of(kind: Kind, parts: dict[str, Any]) -> dict[str, Any]:
    if kind.is_typed:
        if len(parts) == 1 and "status" in parts:  # the most frequent write needs no empty object around it
            return {"status": answer_json(parts["status"])}
        return answer_json(kind.message(**parts))
    if "status" in parts and not parts["status"].text:
        del parts["status"]
    return as_answered(kind.message(api_version=kind.api_version, kind=kind.kind, **parts))


def in_current_schema(kind: Kind, entries: Iterable[OwnerEntry]) -> list[OwnerEntry]:
    """Drop the entries of versions that do not exist. If the definition of a custom kind has made a mapping or list
    atomic, the owners of its content get the whole value."""
    known = [one for one in entries if one.api_version == kind.api_version or _is_version_of(kind, one.api_version)]
    if kind.has_go_type or (schema := schema_of(kind)) is None:
        return known
    for index, entry in enumerate(known):
        if entry.api_version == kind.api_version:
            key = schema.digest, entry.fields
            fields = _IN_CURRENT_SCHEMA.get(key) or _IN_CURRENT_SCHEMA.keep(
                key, up_to_atomic(entry.fields, schema), 2 * PATH_BYTES * len(entry.fields)
            )
            known[index] = entry._replace(fields=fields)
    return known


def _is_version_of(kind: Kind, api_version: str) -> bool:
    if kind.has_go_type:
        return f"{api_version}/{kind.kind}" in published_kinds()  # `published` would cache each version of a client
    if kind.conversion is not None:
        return api_version in kind.conversion.versions
    return api_version.rpartition("/")[0] == kind.group


def copy_entries(to: Any, source: Any) -> None:
    """Give an object the entries of another one."""
    if to.metadata.managedFields != source.metadata.managedFields:
        to.metadata.ClearField("managedFields")
        to.metadata.managedFields.extend(source.metadata.managedFields)


def keep_times(new: Any, old: Any) -> None:
    """Give ``new`` the entries of ``old`` if the two objects differ only in the times of their entries. That happens if
    admission or a default undoes a client's change. Then nothing is written."""
    ours, theirs = new.metadata.managedFields, old.metadata.managedFields
    if len(ours) != len(theirs) or ours == theirs:
        return
    probe = type(new)()
    probe.CopyFrom(new)
    copy_entries(probe, old)
    probe.metadata.resourceVersion = old.metadata.resourceVersion
    if probe == old and _without_times(new) == _without_times(old):
        copy_entries(new, old)


def _without_times(obj: Any) -> set[OwnerEntry]:
    return {entry._replace(time_s=0) for entry in read_entries(obj.metadata)}
