"""Edit objects in Kubernetes' protobuf format without decoding their values, so that no code under test is needed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from google.protobuf.descriptor import Descriptor

from tests.api_diff.values import Object, Place

#: The number of a field, its wire type, and its encoded value.
Field = tuple[int, int, bytes]

_MAGIC: Final = b"k8s\0"
_VARINT, _DOUBLE, _BYTES = 0, 1, 2
_TYPE, _RAW, _METADATA, _ITEMS, _UID, _RESOURCE_VERSION = 1, 2, 1, 2, 5, 6
#: Messages that stand for one value, or that no client edits.
_WHOLE: Final = ("Quantity", "Time", "MicroTime", "IntOrString", "RawExtension", "JSON", "ManagedFieldsEntry")


def _varint(number: int) -> bytes:
    return bytes((number,)) if number < 0x80 else bytes((number & 0x7F | 0x80,)) + _varint(number >> 7)


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the number, and the position after it."""
    number = shift = 0
    while data[at] & 0x80:
        number, shift, at = number | (data[at] & 0x7F) << shift, shift + 7, at + 1
    return number | data[at] << shift, at + 1


def _fields(message: bytes) -> list[Field]:
    found, at = [], 0
    while at < len(message):
        tag, start = _read_varint(message, at)
        if tag & 7 == _BYTES:
            size, start = _read_varint(message, start)
            at = start + size
        else:
            at = start + 8 if tag & 7 == _DOUBLE else _read_varint(message, start)[1]
        found.append((tag >> 3, tag & 7, message[start:at]))
    return found


def _joined(fields: Sequence[Field]) -> bytes:
    return b"".join(
        _varint(number << 3 | kind) + (_varint(len(value)) if kind == _BYTES else b"") + value
        for number, kind, value in fields
    )


def _get(message: bytes, number: int) -> bytes:
    return next((value for one, _, value in _fields(message) if one == number), b"")


def _set(message: bytes, number: int, value: bytes) -> bytes:
    return _joined([*(field for field in _fields(message) if field[0] != number), (number, _BYTES, value)])


def _message(envelope: bytes) -> bytes:
    return _get(envelope.removeprefix(_MAGIC), _RAW)


def _with_message(envelope: bytes, message: bytes) -> bytes:
    return _MAGIC + _set(envelope.removeprefix(_MAGIC), _RAW, message)


def as_stored(envelope: bytes, stored: Object) -> bytes:
    """Give an encoded object the uid and the resource version of a stored one, so that it can replace that object."""
    message = _message(envelope)
    # The labels of a Job repeat its uid. All uids have the same length.
    message = message.replace(_get(_get(message, _METADATA), _UID), stored["metadata"]["uid"].encode())
    metadata = _set(_get(message, _METADATA), _RESOURCE_VERSION, stored["metadata"]["resourceVersion"].encode())
    return _with_message(envelope, _set(message, _METADATA, metadata))


def first_item(envelope: bytes) -> bytes:
    """Return the first object of an encoded list."""
    inner = envelope.removeprefix(_MAGIC)
    head = _get(inner, _TYPE)
    head = _set(head, 2, _get(head, 2).removesuffix(b"List"))
    return _with_message(_MAGIC + _set(inner, _TYPE, head), _get(_message(envelope), _ITEMS))


def omissions(envelope: bytes, descriptor: Descriptor) -> Iterator[tuple[str, Place, bytes]]:
    """Yield the object with one field left out or empty, as from a client that has not set it.

    The descriptor only names the fields, and tells messages from strings.
    """
    for mistake, place, message in _omissions(_message(envelope), descriptor):
        yield mistake, place, _with_message(envelope, message)


def _omissions(message: bytes, descriptor: Descriptor) -> Iterator[tuple[str, Place, bytes]]:
    fields = _fields(message)
    for index, (number, kind, value) in enumerate(fields):
        known = descriptor.fields_by_number.get(number)
        if known is None or not value.strip(b"\0"):
            continue
        before, after, inner = _joined(fields[:index]), _joined(fields[index + 1 :]), known.message_type
        place: Place = (known.name, sum(one[0] == number for one in fields[:index]))[: 1 + known.is_repeated]
        yield "removed", place, before + after
        if inner is None:
            empty = {_VARINT: b"\0", _DOUBLE: bytes(8), _BYTES: b""}[kind]
            yield "empty", place, before + _joined([(number, kind, empty)]) + after
        elif inner.name not in _WHOLE and not inner.GetOptions().map_entry:
            for mistake, rest, edited in _omissions(value, inner):
                yield mistake, (*place, *rest), before + _joined([(number, kind, edited)]) + after
