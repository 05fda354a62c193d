"""Pure functions for Kubernetes resource quantities, such as ``100m``, ``1.5Gi`` and ``12e6``.

The precision is one billionth (``n``). As in Kubernetes, finer values are rounded away from zero, and amounts above the
maximum count as the maximum. The canonical form has no fraction and uses the largest suffix that represents the value
exactly. It keeps the suffix family of the input (binary, decimal or exponent). Source: Quantity in k8s.io/apimachinery.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Final

__all__ = ["QuantityError", "canonical", "to_milli", "to_nano", "to_whole"]

_NANO: Final = 10**9
#: Largest value that Kubernetes represents: 2^63 - 1 whole units.
_NANO_MAX: Final = ((1 << 63) - 1) * _NANO
_SYNTAX: Final = re.compile(
    r"(?a)(?P<sign>[+-]?)(?P<whole>\d{0,100})(?:\.(?P<fraction>\d{0,100}))?"
    r"(?P<suffix>[eE][+-]?\d{1,3}|[KMGTPE]i|[numkMGTPE]|)"
)
_BINARY: Final = {"Ki": 10, "Mi": 20, "Gi": 30, "Ti": 40, "Pi": 50, "Ei": 60}
_DECIMAL: Final = {"n": -9, "u": -6, "m": -3, "": 0, "k": 3, "M": 6, "G": 9, "T": 12, "P": 15, "E": 18}
_BINARY_DOWN: Final = tuple((suffix, 1 << bits) for suffix, bits in sorted(_BINARY.items(), key=lambda i: -i[1]))
_DECIMAL_DOWN: Final = tuple((suffix, exponent) for suffix, exponent in sorted(_DECIMAL.items(), key=lambda i: -i[1]))


class QuantityError(ValueError):
    """The text is not a quantity. The message describes the format."""


def to_nano(text: str) -> int:
    """Return the quantity in billionths of a unit. Finer values are rounded away from zero.

    Raises:
        QuantityError: the text is not a quantity.
    """
    return max(-_NANO_MAX, min(_parse(text)[0], _NANO_MAX))


def to_milli(text: str) -> int:
    """Return the quantity in thousandths, rounded up. This is the unit for CPU."""
    return -(-to_nano(text) // 10**6)


def to_whole(text: str) -> int:
    """Return the quantity in whole units, rounded up. This is the unit for bytes and pods."""
    return -(-to_nano(text) // _NANO)


def canonical(text: str) -> str:
    """Return the canonical form, which Kubernetes prints.

    For example, ``0.5`` becomes ``500m``, ``1024Mi`` becomes ``1Gi``, and ``1000`` becomes ``1k``. Kubernetes
    keeps some other spellings, such as ``1.500`` and ``1E3``, and so does this function.

    Raises:
        QuantityError: the text is not a quantity.
    """
    nano, family, is_kept = _parse(text)
    return text if is_kept else _canonical(nano, family)


@lru_cache(4_096)
def _canonical(nano: int, family: str) -> str:
    if nano == 0:
        return "0"
    if family == "binary" and nano % _NANO == 0 and abs(nano) >= 1024 * _NANO:
        whole = nano // _NANO
        for suffix, unit in _BINARY_DOWN:
            if whole % unit == 0:
                return f"{whole // unit}{suffix}"
        return str(whole)
    if family == "exponent":
        exponent = -9
        while nano % 1000 == 0:
            nano, exponent = nano // 1000, exponent + 3
        return f"{nano}e{exponent}" if exponent else str(nano)
    for suffix, exponent in _DECIMAL_DOWN:
        unit = 10 ** (exponent + 9)
        if nano % unit == 0:
            return f"{nano // unit}{suffix}"
    raise AssertionError("every integer is a multiple of one nano")


def _parse(text: str) -> tuple[int, str, bool]:
    # Cache short quantities: most pods use the same few, and a write parses each of them about eight times.
    return _parsed_once(text) if len(text) <= _SHORT else _parsed(text)


def _parsed(text: str) -> tuple[int, str, bool]:
    """Return the billionths, the family of the suffix, and whether Kubernetes prints the text as it is."""
    match = _SYNTAX.fullmatch(text)
    if match is None or not text:
        raise _malformed(text)
    fraction, suffix = match["fraction"] or "", match["suffix"]
    digits = (match["whole"].lstrip("0") or "0") + fraction
    # Kubernetes reads a number that surely fits into 64 bits in another way, and then remembers texts that look
    # canonical. Only this way accepts a suffix without a number.
    if suffix in _BINARY:
        family, bits = "binary", _BINARY[suffix]
        nano = min(-(-(int(digits) * _NANO << bits) // 10 ** len(fraction)), _NANO_MAX)
        is_short = not fraction and len(digits) + bits * 3 // 10 <= 14
        looks_canonical = int(digits) % 8 != 0
    else:
        family = "decimal" if suffix in _DECIMAL else "exponent"
        power = (_DECIMAL[suffix] if family == "decimal" else int(suffix[1:])) + 9 - len(fraction)
        nano = -(-int(digits) * 10 ** max(power, 0) // 10 ** max(-power, 0))
        is_short = len(digits) <= 18 and power >= 0
        looks_canonical = power % 3 == 0 and not digits.endswith("000") and digits[0] != "0"
    if not (is_short or match["whole"] or fraction):
        raise _malformed(text)
    return (-nano if match["sign"] == "-" else nano), family, is_short and looks_canonical


def _malformed(text: str) -> QuantityError:
    return QuantityError(
        f"{text[:64]!r} is not a quantity: want a number with an optional suffix of n u m k M G T P E, "
        "Ki Mi Gi Ti Pi Ei, or eN"
    )


#: Maximum length of a quantity that is cached.
_SHORT: Final = 16
_parsed_once: Final = lru_cache(4_096)(_parsed)
