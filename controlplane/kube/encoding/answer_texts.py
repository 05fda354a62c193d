"""Write the JSON text of ``answers.answer_json`` directly from the encoded message.

The pods of one controller, and the versions of one object, have mostly equal fields. So the text of each field is
remembered by its bytes. ``answers`` still defines the form: this module converts only strings, nested messages and
sets of managed fields.
"""

from __future__ import annotations

import json
from json.encoder import encode_basestring_ascii
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from controlplane.kube.encoding.answers import absent_fields, answer_json, present_fields
from controlplane.kube.encoding.field_sets import is_compact_field_set
from controlplane.kube.encoding.jsonpb import special_writer
from controlplane.kube.encoding.presence import is_inlined
from controlplane.kube.encoding.wire import DELIMITED, FIXED_64, VARINT, after_field, after_varint, varint_at
from controlplane.pb.k8s.meta_v1_pb2 import FieldsV1

__all__ = ["answer_text"]

_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False)
#: All texts are forgotten when they need more memory than this.
_REMEMBERED_BYTES_MAX: Final = 4 * 1024 * 1024
#: The memory that a text needs besides its bytes.
_ENTRY_BYTES: Final = 200
_FIELD_BYTES_MAX: Final = 8 * 1024
#: After this many new values in a row, a field is taken to differ in all objects, as a name does. Then only one in
#: this many of its texts is remembered, until a value is repeated.
_MISSES_MAX: Final = 32


class _FieldText:
    """The members that a field adds to a JSON object. ``replaced`` has a bit for each absent field among them."""

    def __init__(self, text: bytes, replaced: int) -> None:
        self.text = text
        self.replaced = replaced


class _Field:
    def __init__(self, field: FieldDescriptor, bits: dict[str, int]) -> None:
        message = field.message_type
        is_plain = message is not None and not (
            is_inlined(field) or message.GetOptions().map_entry or special_writer(message, answer_json)
        )
        self.head: bytes = f'"{field.json_name}":'.encode()
        self.bit: int = bits.get(field.json_name, 0)
        self.is_repeated: bool = bool(field.is_repeated)
        self.is_string: bool = field.type == FieldDescriptor.TYPE_STRING and not field.is_repeated
        self.is_field_set: bool = message is FieldsV1.DESCRIPTOR and not field.is_repeated
        self.misses = 0
        self.nested: Descriptor | None = message if is_plain else None
        self.wire_type: int = VARINT
        if field.cpp_type in (FieldDescriptor.CPPTYPE_STRING, FieldDescriptor.CPPTYPE_MESSAGE):
            self.wire_type = DELIMITED
        elif field.cpp_type == FieldDescriptor.CPPTYPE_DOUBLE:
            self.wire_type = FIXED_64


class _Writer:
    """Writes the messages of one type."""

    def __init__(self, descriptor: Descriptor) -> None:
        absent = absent_fields(descriptor)
        self._message: Any = GetMessageClass(descriptor)
        self._bits: dict[str, int] = {name: 1 << number for number, name in enumerate(absent)}
        self._absent: list[bytes] = [_members({name: value}) for name, value in absent.items()]
        fields = [(one.number, _Field(one, self._bits)) for one in descriptor.fields]
        self._by_tag: dict[int, _Field] = {number << 3 | field.wire_type: field for number, field in fields}
        self.remembered: dict[bytes, _FieldText] = {}

    def write(self, data: bytes, at: int, end: int) -> bytes:
        parts: list[bytes] = []
        replaced = 0
        while at < end:
            tag = varint_at(data, at)
            field = self._by_tag.get(tag)
            if field is None:  # protobuf writes unknown fields last
                break
            start, at = at, after_field(data, at, tag)
            while field.is_repeated and at < end and varint_at(data, at) == tag:
                at = after_field(data, at, tag)
            encoded = data[start:at]
            known = self.remembered.get(encoded)
            if known is None:
                known = self._converted(field, encoded)
                field.misses += 1
                if at - start <= _FIELD_BYTES_MAX and (field.misses < _MISSES_MAX or not field.misses % _MISSES_MAX):
                    _MEMORY.reserve(at - start + len(known.text))
                    self.remembered[encoded] = known
            else:
                field.misses = 0
            if len(known.text):
                parts.append(known.text)
                replaced |= known.replaced
        for number, text in enumerate(self._absent):
            if not replaced >> number & 1:
                parts.append(text)
        return b"{" + b",".join(parts) + b"}"

    def _converted(self, field: _Field, encoded: bytes) -> _FieldText:
        if field.nested is not None:
            writer, at = _writer_of(field.nested), 0
            items: list[bytes] = []
            while at < len(encoded):
                start, at = after_varint(encoded, after_varint(encoded, at)), after_field(encoded, at, DELIMITED)
                items.append(writer.write(encoded, start, at))
            return _FieldText(
                field.head + (b"[" + b",".join(items) + b"]" if field.is_repeated else items[0]), field.bit
            )
        if field.is_string:
            value = encoded[after_varint(encoded, after_varint(encoded, 0)) :]
            if value and value.isascii():
                return _FieldText(field.head + encode_basestring_ascii(value.decode()).encode(), field.bit)
        if field.is_field_set:
            raw: bytes = FieldsV1.FromString(encoded[after_varint(encoded, after_varint(encoded, 0)) :]).Raw
            if is_compact_field_set(raw):
                return _FieldText(field.head + raw, field.bit)
        values = present_fields(self._message.FromString(encoded))
        return _FieldText(_members(values), sum([self._bits.get(name, 0) for name in values]))


class _Memory:
    """Counts the bytes of all remembered texts."""

    def __init__(self) -> None:
        self._bytes = 0

    def reserve(self, size_bytes: int) -> None:
        self._bytes += size_bytes + _ENTRY_BYTES
        if self._bytes > _REMEMBERED_BYTES_MAX:
            self._bytes = 0
            for writer in _WRITERS.values():
                writer.remembered.clear()


_WRITERS: Final[dict[Descriptor, _Writer]] = {}
_MEMORY: Final = _Memory()


def answer_text(message: Any) -> bytes:
    """Return ``answer_json(message)`` as compact JSON in ASCII."""
    data: bytes = message.SerializeToString(deterministic=True)
    return _writer_of(message.DESCRIPTOR).write(data, 0, len(data))


def _writer_of(descriptor: Descriptor) -> _Writer:
    writer = _WRITERS.get(descriptor)
    if writer is None:
        writer = _WRITERS[descriptor] = _Writer(descriptor)
    return writer


def _members(values: dict[str, Any]) -> bytes:
    return _ENCODER.encode(values)[1:-1].encode()
