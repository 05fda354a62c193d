"""Parses untrusted JSON with a limit on its nesting depth.

``json.loads`` accepts any depth that fits the C stack, which is tens of thousands of levels. Comparing, printing or
encoding such a value later may raise RecursionError.
"""

from __future__ import annotations

import json
from array import array
from itertools import accumulate
from typing import Any, Final

__all__ = ["INPUT_DEPTH_MAX", "STORED_DEPTH_MAX", "parse_json"]

INPUT_DEPTH_MAX: Final = 900
#: Stored objects get more levels, because they enclose the input. Earlier releases could store almost this many.
STORED_DEPTH_MAX: Final = 1_000

#: Turns opening brackets into the signed byte 1, and closing ones into -1.
_TO_STEPS: Final = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")
_OTHERS: Final = bytes(byte for byte in range(256) if byte not in b'"[]{}')


def parse_json(text: str | bytes | bytearray, *, depth_max: int = INPUT_DEPTH_MAX, **options: Any) -> Any:
    """Parse a text with ``json.loads`` and its options. Raises ValueError, also if the text is nested too deeply."""
    if len(text) > depth_max:
        _check_depth(text, depth_max)
    return json.loads(text, **options)


def _check_depth(text: str | bytes | bytearray, depth_max: int) -> None:
    """Raise ValueError if the brackets outside of strings are nested too deeply. The syntax is not checked."""
    if not isinstance(text, str):
        text = text.decode(json.detect_encoding(text), "surrogatepass")
    if text.count("[") + text.count("{") <= depth_max:
        return
    unescaped = text.encode(errors="replace").replace(b"\\\\", b"").replace(b'\\"', b"")
    outside_strings = unescaped.translate(_TO_STEPS, _OTHERS).split(b'"')[::2]
    if max(accumulate(array("b", b"".join(outside_strings)), initial=0)) > depth_max:
        raise ValueError(f"nested deeper than {depth_max} levels")
