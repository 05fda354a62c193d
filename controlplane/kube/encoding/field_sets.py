"""Tell whether a stored set of managed fields can go into an answer as it is, without parsing its JSON.

The sets of two pods differ in a few names and addresses. But letters and digits do not matter for the syntax, so the
result is remembered by the set's *shape*, in which all of them are the same letter.
"""

from __future__ import annotations

import re
import string
from typing import Final

from controlplane.base.byte_limited_cache import ByteLimitedCache
from controlplane.base.limits import MIB
from controlplane.kube.encoding.jsonpb import fields_v1_values

__all__ = ["is_compact_field_set"]

_ALPHANUMERIC: Final = (string.ascii_letters + string.digits).encode()
_TO_SHAPE: Final = bytes.maketrans(_ALPHANUMERIC, b"a" * len(_ALPHANUMERIC))
#: Braces, commas, and keys in printable ASCII. Only quotes and backslashes are escaped.
_TOKENS: Final = re.compile(rb'(?:[{},]|"(?:[ !#-\[\]-~]|\\["\\])*+":)*+')
_SHAPES: Final = ByteLimitedCache[bool](MIB, "field_set_shapes")


def is_compact_field_set(raw: bytes) -> bool:
    """Return True only for valid JSON in ASCII without white space, which has only objects and at least one key."""
    shape = raw.translate(_TO_SHAPE)
    if (known := _SHAPES.get(shape)) is None:
        known = _SHAPES.keep(shape, bool(_TOKENS.fullmatch(shape) and fields_v1_values(shape)), len(shape))
    return known
