"""Parses the values of settings: addresses, durations, and the retention of history."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from controlplane.base.errors import ConfigError


def split_address(address: str) -> tuple[str, int]:
    """Convert ``"127.0.0.1:7401"`` to ``("127.0.0.1", 7401)``.

    Raises:
        ConfigError: the text is not ``host:port`` with a port of 0..65535.
    """
    host, separator, port = address.rpartition(":")
    if not separator or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise ConfigError(f"address {address!r}: want HOST:PORT with a port of 0..65535, such as 127.0.0.1:7401")
    return host.strip("[]"), int(port)


_DURATION_UNITS_S: Final = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "μs": 1e-6, "ms": 1e-3, "s": 1, "m": 60, "h": 3_600}
_DURATION_PART: Final = re.compile(r"([0-9]{1,18}(?:\.[0-9]{0,18})?|\.[0-9]{1,18})(ns|us|µs|μs|ms|s|m|h)")


def parse_duration_s(text: str) -> float:
    """Parse a duration in the format of Go, such as ``1m30s`` or ``0.5s``, to seconds.

    Raises:
        ValueError: the text is not a duration, or is negative.
    """
    if text != "0" and (not text or _DURATION_PART.sub("", text)):
        raise ValueError(f"{text[:40]!r} is not a duration such as 30s or 1m30s")
    return float(sum(float(number) * _DURATION_UNITS_S[unit] for number, unit in _DURATION_PART.findall(text)))


#: The default of ``--auto-compaction-retention``.
RETENTION_DEFAULT_S: Final = 300
_UNITS_S: Final = {"s": 1, "m": 60, "h": 3_600}
_PART = re.compile(r"(\d+)([smh])")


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
    if text.isdecimal():
        return Retention(seconds=float(text) * 3_600 or None)
    if not text or _PART.sub("", text):
        raise ConfigError(
            f"auto-compaction retention {text!r}: want a duration such as 5m or 1h30m, or a number of hours"
        )
    return Retention(seconds=float(sum(int(n) * _UNITS_S[unit] for n, unit in _PART.findall(text))) or None)
