"""Find the fields in bytes that protobuf has written. The bytes are not checked. Positions are indexes into them."""

from __future__ import annotations

from typing import Final

__all__ = ["DELIMITED", "FIXED_64", "VARINT", "after_field", "after_varint", "varint_at"]

#: The wire types that Kubernetes' messages use. They are the last three bits of a tag.
VARINT: Final = 0
FIXED_64: Final = 1
DELIMITED: Final = 2


def varint_at(data: bytes, at: int) -> int:
    if (first := data[at]) < 0x80:
        return first
    number = shift = 0
    while data[at] >= 0x80:
        number |= (data[at] & 0x7F) << shift
        at, shift = at + 1, shift + 7
    return number | data[at] << shift


def after_varint(data: bytes, at: int) -> int:
    while data[at] >= 0x80:
        at += 1
    return at + 1


def after_field(data: bytes, at: int, tag: int) -> int:
    """Return the end of the field that begins with ``tag`` at ``at``."""
    at = at + 1 if data[at] < 0x80 else after_varint(data, at)  # most tags and lengths have one byte
    if tag & 7 == DELIMITED:
        size = data[at]
        return at + 1 + size if size < 0x80 else after_varint(data, at) + varint_at(data, at)
    return at + 8 if tag & 7 == FIXED_64 else after_varint(data, at)
