"""The settings of a replica's backups, checked once at start.

This module does not import the backup code: every replica reads these settings, and most replicas are not backed up.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self
from urllib.parse import urlsplit

from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import parse_seconds


def parse_age_s(text: str) -> int:
    """Convert a duration such as ``30d`` or ``1h30m`` to seconds, rounded up. Raises ConfigError."""
    if text[-1:].isalpha():  # a plain number may mean days
        with suppress(ValueError):
            return math.ceil(parse_seconds(text))
    raise ConfigError(f"age {text!r}: want a duration such as 30d, 12h or 1h30m")


def require_local(location: str, remedy: str) -> None:
    """Raise ConfigError unless a location for plain backups is a local path. ``remedy`` says how to give a key."""
    if "://" in location and (scheme := urlsplit(location).scheme) != "file":
        raise ConfigError(
            f"backups in {scheme}://… must be encrypted, because they contain all Secrets. Make a key with `qd "
            "snapshot keygen KEY > RECIPIENTS`, and keep the file KEY outside the cluster, because every restore needs "
            f"it. Then {remedy}"
        )


@dataclass(frozen=True, slots=True)
class KeepRules:
    """Rules that choose which snapshots to keep. A snapshot is kept if at least one rule applies. If only
    ``older_than_s`` is set, all snapshots up to that age are kept.

    Attributes:
        last: keep this many of the newest snapshots.
        hourly, daily: keep the newest snapshot of each of the last N hours or days (UTC) that have a snapshot.
        older_than_s: keep every snapshot that is not older than this. None: no snapshot is kept for its age.
        spared_ms: keep every snapshot from before this time.
    """

    last: int = 0
    hourly: int = 0
    daily: int = 0
    older_than_s: int | None = None
    spared_ms: int = 0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse rules such as ``last=24,hourly=48,daily=7``. Raises ConfigError."""
        numbers: dict[str, int] = {}
        for part in filter(None, (part.strip() for part in text.split(","))):
            name, _, number = part.partition("=")
            if name not in ("last", "hourly", "daily") or not number.isdecimal():
                raise ConfigError(f"retention {text!r}: want last=N,hourly=N,daily=N, or some of these")
            numbers[name] = int(number)
        keep = cls(**numbers)
        keep.validate()
        return keep

    def validate(self) -> None:
        """Raises ConfigError if no rule is set."""
        if not (self.last or self.hourly or self.daily) and self.older_than_s is None:
            raise ConfigError(
                "no retention rule is set; give a number of the last, hourly or daily snapshots to keep, or a maximum "
                "age"
            )

    def __str__(self) -> str:
        """Format the rules for :meth:`parse`."""
        return f"last={self.last},hourly={self.hourly},daily={self.daily}"


#: Default maximum age of acknowledged writes that are not archived yet.
INTERVAL_MS: Final = 1_000
#: Default time between two snapshots.
SNAPSHOT_EVERY: Final = "15m"
#: By default, keep two hours of quarter-hourly snapshots, a day of hourly ones and a week of daily ones.
KEEP: Final = KeepRules(last=8, hourly=24, daily=7)


@dataclass(frozen=True, slots=True)
class BackupConfig:
    """Where and how a replica backs itself up.

    Attributes:
        url: a directory or fsspec URL. Replicas may share it.
        interval_ms: writes that were acknowledged longer ago than this survive the loss of all replicas. 0: the log is
            not archived, and there are only snapshots.
        snapshot_every_s: time between two scheduled snapshots. 0: no scheduled snapshots; the archiver still saves the
            snapshots that it needs.
        keep: rules that choose which snapshots to keep after each save.
        recipients: a file of public keys to which all backups are encrypted. None only for a local directory.
        is_shared: whether all replicas use the same place, so that only the leader archives the log.
    """

    url: str
    interval_ms: int = INTERVAL_MS
    snapshot_every_s: int = parse_age_s(SNAPSHOT_EVERY)
    keep: KeepRules = KEEP
    recipients: Path | None = None
    is_shared: bool = True

    def validate(self) -> None:
        """Raises ConfigError, which names the invalid setting."""
        if self.interval_ms and not 100 <= self.interval_ms <= 600_000:
            raise ConfigError(f"archive interval {self.interval_ms} ms: want 100 to 600000, or 0 for no archive")
        if self.snapshot_every_s and self.snapshot_every_s < 5:
            raise ConfigError(f"snapshots every {self.snapshot_every_s} s: want at least 5, or 0 for none")
        if self.recipients is None:
            require_local(self.url, "add --archive-recipients RECIPIENTS")
        self.keep.validate()

    def flags(self) -> Iterator[str]:
        """Return the command-line flags that give a replica these settings."""
        yield from ("--archive", self.url if "://" in self.url else str(Path(self.url).absolute()))
        yield from ("--archive-interval-ms", str(self.interval_ms))
        yield from ("--archive-snapshot-every", f"{self.snapshot_every_s}s" if self.snapshot_every_s else "0")
        yield from ("--archive-keep", str(self.keep))
        if not self.is_shared:
            yield from ("--archive-by", "all")
        if self.recipients is not None:
            yield from ("--archive-recipients", str(self.recipients.absolute()))
