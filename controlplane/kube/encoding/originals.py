"""Hold the JSON of an object in Kubernetes' message without loss.

JSON that a release before 0.6.0 or a client of the etcd API has stored may have more than the message can hold: unknown
fields, empty lists, or values of a wrong type. The message then carries the original JSON in an unknown protobuf field,
which copies and comparisons include. The status has an original of its own, because it is written separately.

An original counts until the message is changed. An original with values of a wrong type always counts, because the
message lacks these values.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

from google.protobuf.unknown_fields import UnknownFieldSet

from controlplane.base.formats.encoding import varint
from controlplane.kube.encoding.documents import sorted_json
from controlplane.kube.encoding.jsonpb import MessageReader, to_json
from controlplane.kube.encoding.values import at
from controlplane.kube.errors import FieldCause

__all__ = [
    "copy_of",
    "fits",
    "has_original",
    "message_fields",
    "message_from",
    "type_errors",
    "with_empty_lists",
    "without_metadata",
]

#: The field numbers of an original, and of one with values of a wrong type. They never leave the API server.
_ORIGINAL: Final = 2**29 - 1
_MISTYPED: Final = 2**29 - 2
_HEAD: Final = ("apiVersion", "kind", "metadata")


def message_from(message: type[Any], values: Mapping[str, Any]) -> Any:
    """Convert the fields and the status of an object to a new message without metadata. A status that is not a mapping
    is dropped.

    Raises:
        ApiError: a value cannot be written as JSON.
    """
    made, fields = message(), {name: value for name, value in values.items() if name not in _HEAD}
    status = fields.pop("status", None)
    if not isinstance(status, dict):
        _read(fields, made)
    elif hasattr(made, "status"):
        _read(fields, made)
        made.status.SetInParent()
        _read(status, made.status)
    else:
        _read({**fields, "status": status}, made)
    return made


def with_empty_lists(obj: Any, paths: Iterable[Sequence[str]]) -> Any:
    """Return a copy of a message whose JSON has empty lists at these paths of fields."""
    values = message_fields(obj)
    for *parent, name in paths:
        at(values, *parent)[name] = []
    made = message_from(type(obj), values)
    made.metadata.CopyFrom(obj.metadata)
    return made


def _read(values: dict[str, Any], part: Any) -> None:
    reader = MessageReader(unknown=[], as_stored=True)
    reader.read(values, part)
    if reader.faults or to_json(part) != values:
        number, text = _MISTYPED if reader.faults else _ORIGINAL, sorted_json(values)
        part.MergeFromString(b"".join((varint(number << 3 | 2), varint(len(text)), text)))


def message_fields(obj: Any) -> dict[str, Any]:
    """Return all fields of a message except its metadata, as plain values."""
    fields = without_metadata(obj)
    if not hasattr(obj, "status") or not obj.HasField("status"):
        return _values(fields)
    fields.ClearField("status")
    return {**_values(fields), "status": _values(obj.status)}


def _values(part: Any) -> dict[str, Any]:
    values = to_json(part)
    for field in _unknown_fields(part):
        if field.field_number not in (_ORIGINAL, _MISTYPED):  # a newer release has stored it
            continue
        original: dict[str, Any] = json.loads(field.data)
        MessageReader(unknown=[], as_stored=True).read(original, before := type(part)())
        if field.field_number == _MISTYPED or to_json(before) == values:
            return original
    return values


_unknown_fields: Final[Any] = UnknownFieldSet  # its stub has no __iter__


def _originals(obj: Any) -> list[Any]:
    return [*_unknown_fields(obj), *(_unknown_fields(obj.status) if hasattr(obj, "status") else ())]


def has_original(obj: Any) -> bool:
    """Return whether a message was made from JSON that it cannot reproduce."""
    return bool(_originals(obj))


def fits(obj: Any) -> bool:
    """Return whether all values in the JSON of a message have the types of their fields."""
    return _MISTYPED not in map(attrgetter("field_number"), _originals(obj))


def type_errors(obj: Any) -> list[FieldCause]:
    """Return the errors of the values that do not fit their fields."""
    reader = MessageReader(unknown=[])
    if not fits(obj):
        reader.read(message_fields(obj), type(obj)())
    return reader.faults


def copy_of(obj: Any) -> Any:
    """Return a copy of a message without its originals."""
    copy = type(obj)()
    copy.CopyFrom(obj)
    copy.DiscardUnknownFields()
    return copy


def without_metadata(obj: Any) -> Any:
    """Return a copy of a message with its originals, but without its metadata."""
    copy = type(obj)()
    copy.CopyFrom(obj)
    copy.ClearField("metadata")
    return copy
