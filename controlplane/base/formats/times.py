"""Parse the durations and times of Kubernetes. Each format has one parser, which gives the same result as Go's.

- :func:`duration_ns` reads ``1h30m`` or ``-1.5s``, as ``time.ParseDuration`` does.
- :func:`schema_duration_ns` also reads ``1d12h`` or ``5 millis``, as ``strfmt.ParseDuration`` does for custom kinds.
- :func:`parse_time` reads ``2026-01-31T08:00:00Z``, as ``time.Parse`` does with ``time.RFC3339``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

__all__ = ["LONG_UNITS_NS", "Time", "duration_ns", "parse_time", "schema_duration_ns", "sum_of_parts_ns", "time_s"]

_SECOND: Final = 10**9
_UNITS_NS: Final = {
    "ns": 1, "us": 10**3, "µs": 10**3, "μs": 10**3, "ms": 10**6, "s": _SECOND, "m": 60 * _SECOND, "h": 3_600 * _SECOND,
}  # fmt: skip
#: Go's units, and days and weeks.
LONG_UNITS_NS: Final = {**_UNITS_NS, "d": 86_400 * _SECOND, "w": 604_800 * _SECOND}
_PART: Final = re.compile(r"(?=\.?[0-9])0*+([0-9]{0,20})(?:\.([0-9]*+))?([^0-9.]++)")
_WORDED_PART: Final = re.compile(r"(?<![0-9])([0-9]++)[\t\n\f\r ]*+([A-Za-zµ]++)")
#: In a schema's duration, a unit is one of these abbreviations, or a word that begins with one of these stems.
_ABBREVIATIONS: Final = {**{unit: unit for unit in LONG_UNITS_NS}, "hr": "h", "wk": "w"}
_STEMS: Final = {
    "nano": "ns", "micro": "us", "milli": "ms", "sec": "s", "min": "m", "hour": "h", "day": "d", "week": "w",
}  # fmt: skip
#: Go counts nanoseconds in 64 bits, with a sign.
_HALF_RANGE: Final = 1 << 63
_TIME: Final = re.compile(
    r"(?a)(\d{4})-(\d\d)-(\d\d)T(\d\d?):(\d\d):(\d\d)(?:[.,](\d++))?(?:Z|([+-])([01]\d|2[0-4]):([0-5]\d|60))"
)
#: Python has no year 0, so it is read as the year 400, which has the same calendar.
_CYCLE_YEARS, _CYCLE_S = 400, 146_097 * 86_400
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


def sum_of_parts_ns(text: str, units_ns: Mapping[str, int]) -> int | None:
    """Add up numbers with units, such as ``1h30m``. Return None for any other text."""
    total_ns = position = 0
    while (part := _PART.match(text, position)) and (unit_ns := units_ns.get(part[3])):
        fraction = (part[2] or "")[:18]
        total_ns += int(part[1] or 0) * unit_ns + int(int(fraction or 0) * (unit_ns / 10 ** len(fraction)))
        position = part.end()
    return total_ns if text == "0" or 0 < position == len(text) else None


def duration_ns(text: str) -> int:
    """Parse a duration in the format of Go. Raises ValueError, also for more than 292 years."""
    is_negative = text.startswith("-")
    total_ns = sum_of_parts_ns(text[1:] if text.startswith(("+", "-")) else text, _UNITS_NS)
    if total_ns is None or total_ns >= _HALF_RANGE + is_negative:
        raise ValueError(f"{text[:40]!r} is not a duration such as 30s or 1m30s")
    return -total_ns if is_negative else total_ns


def schema_duration_ns(text: str) -> int:
    """Parse a duration in the format of Go, or else add up each whole number that a unit follows. As in Kubernetes,
    all other characters are ignored, and the sum wraps around. Raises ValueError."""
    with suppress(ValueError):
        return duration_ns(text)
    parts_ns = []
    for part in _WORDED_PART.finditer(text):
        number = int(part[1].lstrip("0")[:20] or 0)
        if number >= _HALF_RANGE:
            raise ValueError(f"{text[:40]!r} has a number that is too large")
        word = part[2].lower()
        unit = _ABBREVIATIONS.get(word) or next((_STEMS[stem] for stem in _STEMS if word.startswith(stem)), None)
        if unit is not None:
            parts_ns.append(number * LONG_UNITS_NS[unit])
    if not parts_ns:
        raise ValueError(f"{text[:40]!r} is not a duration such as 30s or 2 days")
    return (sum(parts_ns) + _HALF_RANGE) % (2 * _HALF_RANGE) - _HALF_RANGE


class Time(NamedTuple):
    """The seconds since 1970, the nanoseconds after them, and the offset of the zone in which the time was written."""

    seconds: int
    nanos: int
    offset_s: int


def parse_time(text: str) -> Time:
    """Parse a time in the format of RFC 3339. Raises ValueError."""
    match = _TIME.fullmatch(text)
    if match is None:
        raise ValueError("want an RFC 3339 time such as 2006-01-02T15:04:05Z")
    year, month, day, hour, minute, second = map(int, match.groups()[:6])
    fraction, sign, hours, minutes = match.groups("0")[6:]
    at = datetime(year or _CYCLE_YEARS, month, day, hour, minute, second, tzinfo=UTC)
    offset_s = (int(hours) * 60 + int(minutes)) * (-60 if sign == "-" else 60)
    seconds = (at - _EPOCH) // timedelta(seconds=1) - offset_s - (0 if year else _CYCLE_S)
    return Time(seconds, int(fraction[:9].ljust(9, "0")), offset_s)


def time_s(text: str) -> float:
    """Parse a time of an object to seconds since 1970. Earlier releases also stored a lower-case ``t`` or ``z``.

    Raises:
        ValueError: the text is not a time.
    """
    time = parse_time(text.upper())
    return time.seconds + time.nanos / _SECOND
