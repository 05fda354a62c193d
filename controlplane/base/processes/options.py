"""Parses the values of settings: addresses, durations, and the retention of history."""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.formats.times import LONG_UNITS_NS, duration_ns, sum_of_parts_ns

_TIMEOUT_CHARS_MAX = 400


def split_address(address: str) -> tuple[str, int]:
    """Convert ``"127.0.0.1:7401"`` to ``("127.0.0.1", 7401)``.

    Raises:
        ConfigError: the text is not ``host:port`` with a port of 0..65535.
    """
    host, separator, port = address.rpartition(":")
    if not separator or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise ConfigError(f"address {address!r}: want HOST:PORT with a port of 0..65535, such as 127.0.0.1:7401")
    return host.strip("[]"), int(port)


_YEARS_MAX: Final = 1_000


def parse_duration_s(text: str) -> float:
    """Parse a duration in the format of Go, such as ``1m30s`` or ``0.5s``, to seconds. Kubernetes' objects use it.

    Raises:
        ValueError: the text is not a duration, or is negative.
    """
    if (total_ns := duration_ns(text)) < 0:
        raise ValueError(f"{text[:40]!r} is negative; write a duration such as 30s or 1m30s")
    return total_ns / 10**9


@lru_cache(maxsize=64)  # clients repeat a few values; a text that is refused is not kept
def parse_timeout_s(text: str) -> float | None:
    """Parse the parameter ``timeout`` of a URL. Returns None unless it is positive. Raises ValueError."""
    try:
        total_ns = duration_ns(text if len(text) <= _TIMEOUT_CHARS_MAX else "") if text else 0
    except ValueError as error:
        raise ValueError(
            f"invalid timeout specified in the request URL: {text[:64]!r} is not a duration such as 30s"
        ) from error
    return total_ns / 10**9 if total_ns > 0 else None


def parse_seconds(value: str | float, unit_s: float = 1) -> float:
    """Parse the duration of an option: Go's format with days and weeks, or a plain number of ``unit_s``.

    Raises:
        ValueError: the value is not a duration, is negative, or is longer than 1,000 years.
    """
    text = str(value).strip()
    try:
        seconds = float(text) * unit_s
    except ValueError:
        total_ns = sum_of_parts_ns(re.sub(r" ?([a-z]+) ?", r"\1", text), LONG_UNITS_NS)
        seconds = -1 if total_ns is None else total_ns / 10**9
    if not 0 <= seconds <= _YEARS_MAX * 365 * 86_400:
        raise ValueError(
            f"{text[:40]!r} is not a duration between 0 and {_YEARS_MAX} years; write 90, 500ms, 1m30s, 2h or 7d"
        )
    return seconds


#: The default of ``--auto-compaction-retention``.
RETENTION_DEFAULT_S: Final = 300


@dataclass(frozen=True, slots=True)
class Retention:
    """The amount of history to keep: a number of seconds, or a number of revisions. If both are None, all history is
    kept."""

    seconds: float | None = None
    revisions: int | None = None


def parse_retention(mode: str, text: str) -> Retention:
    """Parse etcd's two settings for automatic compaction. The mode ``periodic`` takes a duration (1h30m, 10s; a number
    without unit is in hours), and ``revision`` takes a number. 0 turns compaction off.

    Raises:
        ConfigError: names the invalid setting and the allowed values.
    """
    if mode == "revision":
        if not text.isdecimal():
            raise ConfigError(f"auto-compaction retention {text!r}: want a number of revisions, such as 1000")
        return Retention(revisions=int(text) or None)
    if mode != "periodic":
        raise ConfigError(f"auto-compaction mode {mode!r}: want periodic or revision")
    try:
        seconds = parse_seconds(text, unit_s=3_600)
    except ValueError:
        raise ConfigError(
            f"auto-compaction retention {text!r}: want a duration such as 5m or 1h30m, or a number of hours"
        ) from None
    if 0 < seconds < 1:
        raise ConfigError(f"auto-compaction retention {text!r}: want at least 1s, or 0 to keep all history")
    return Retention(seconds=seconds or None)
