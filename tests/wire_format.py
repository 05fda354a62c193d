"""Find fields that an encoded message has more often than its definition allows."""

from __future__ import annotations

from collections import Counter

from google.protobuf.descriptor import Descriptor
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet


def duplicates(message: Descriptor, data: bytes, path: str = "") -> list[str]:
    """Return the paths of the singular fields, oneofs and map keys that occur more than once, at any depth."""
    path = path or message.name
    found: list[str] = []
    counts: Counter[str] = Counter()
    for number, value in _fields(data):
        field = message.fields_by_number.get(number)
        if field is None:
            continue
        inner = field.message_type
        if not field.is_repeated:
            counts[(field.containing_oneof or field).name] += 1
        if inner is not None and isinstance(value, bytes):
            if inner.GetOptions().map_entry:
                counts[f"{field.name}[{dict(_fields(value)).get(1, b'')!r}]"] += 1
            found += duplicates(inner, value, f"{path}.{field.name}")
    return found + [f"{path}.{name}" for name, count in counts.items() if count > 1]


def _fields(data: bytes) -> list[tuple[int, object]]:
    fields = UnknownFieldSet(Empty.FromString(data))
    return [(fields[index].field_number, fields[index].data) for index in range(len(fields))]
