"""Shortens the texts of gRPC errors. By default, clients accept 8 KiB of trailers. They report a longer error as
RESOURCE_EXHAUSTED, and its code and text are lost."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

__all__ = ["fitting_text", "text_room", "wire_bytes"]

#: The rest of the 8 KiB is for the status, the content type and other short fields.
_TRAILERS_BYTES_MAX: Final = 7_500
#: HTTP/2 adds this to the size of each field.
_FIELD_BYTES: Final = 32
_CUT: Final = "..."


def wire_bytes(text: str) -> int:
    """Return the size of a text in ``grpc-message``, where every byte but printable ASCII is percent-encoded."""
    return sum(1 if 0x20 <= byte <= 0x7E and byte != 0x25 else 3 for byte in text.encode("utf-8", "replace"))


def text_room(trailers: Iterable[tuple[str, str | bytes]]) -> int:
    """Return how many bytes these trailers leave for the text. Binary values are sent in base64."""
    sizes = (len(key) + (len(value) if isinstance(value, str) else len(value) * 4 // 3 + 2) for key, value in trailers)
    return _TRAILERS_BYTES_MAX - sum(size + _FIELD_BYTES for size in sizes)


def fitting_text(text: str, bytes_max: int) -> str:
    """Cut a text between two characters, so that its :func:`wire_bytes` fit. Lone surrogates are replaced."""
    text = text[: max(0, bytes_max) + 1].encode("utf-8", "replace").decode()
    if 12 * len(text) <= bytes_max or wire_bytes(text) <= bytes_max:
        return text
    room, end = bytes_max - len(_CUT), 0
    while (room := room - wire_bytes(text[end])) >= 0:
        end += 1
    return text[:end] + _CUT
