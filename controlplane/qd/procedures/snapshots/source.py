"""Provides the snapshot for a command: from a file, encrypted or not, from a snapshot of etcd, from the data that a
restore has replaced, or from backups at a given time or revision. Every command reads its snapshot through it."""

from __future__ import annotations

import asyncio
import re
import shlex
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from controlplane.base.errors import ConfigError
from controlplane.qd.cli_common.common import err

_PLAIN = b"QDSNAP\r\n"


@dataclass(frozen=True, slots=True)
class Source:
    """The snapshot that the command line specifies. ``url`` is a snapshot file, or a repository of backups (folder or
    URL)."""

    url: str
    to_revision: int | None = None
    to_time: str | None = None
    key_file: Path | None = None
    cluster: str | None = None

    def words(self) -> str:
        """Return the options in the form of a command line. Messages use this text, because the snapshot itself may be
        in a temporary file."""
        options = (
            ("--to-revision", self.to_revision),
            ("--to-time", self.to_time),
            ("--key-file", self.key_file),
            ("--cluster", self.cluster),
        )
        said = [word for name, value in options if value is not None for word in (name, str(value))]
        return shlex.join([self.url, *said])


@dataclass(frozen=True, slots=True)
class OpenedSnapshot:
    """A plain snapshot file, which was made from the file or folder ``origin`` and the log entries after it."""

    path: Path
    origin: str
    entries_replayed: int = 0


def parse_time_ms(text: str) -> int:
    """Convert an ISO time to milliseconds since 1970. A time without a zone is local. Raises ConfigError."""
    # Python would read 12.30 as twelve hours and 0.3 seconds.
    if re.search(r"[T ]\d{1,2}[.,]\d+$", text):
        raise ConfigError(f"--to-time {text!r}: write hours and minutes with a colon, as in 2026-01-31T12:30")
    try:
        return int(datetime.fromisoformat(text).astimezone(UTC).timestamp() * 1000)
    except ValueError as error:
        raise ConfigError(f"--to-time {text!r} is not a valid time; write it as 2026-01-31T12:00:00Z") from error


@asynccontextmanager
async def snapshot_file(source: Source, *, is_strict: bool = False) -> AsyncIterator[Path]:
    """Yield only the path of :func:`open_snapshot`."""
    async with open_snapshot(source, is_strict=is_strict) as opened:
        yield opened.path


@asynccontextmanager
async def open_snapshot(source: Source, *, is_strict: bool = False) -> AsyncIterator[OpenedSnapshot]:
    """Yield a plain snapshot file with the state. The file exists only inside the block. Notes about damaged backups
    are printed. For ``is_strict``, see ``materialize``.

    Raises:
        ConfigError, NotCoveredError, CorruptStateError, StorageError: see ``controlplane.recovery.point_in_time``.
    """
    if _is_plain(source):
        yield OpenedSnapshot(Path(source.url), source.url)
        return
    from controlplane.recovery.bolt_file import is_bolt_file
    from controlplane.recovery.point_in_time import materialize  # imports the clients of object stores

    with tempfile.TemporaryDirectory(prefix="qd-snapshot-") as scratch:
        if is_bolt_file(Path(source.url)) or is_replaced_data(source.url):
            if source.to_revision is not None or source.to_time is not None:
                raise ConfigError(f"{source.url} has only one state, so --to-revision and --to-time cannot be used")
            yield OpenedSnapshot(await asyncio.to_thread(_convert, source.url, Path(scratch)), source.url)
            return
        found = await asyncio.to_thread(
            materialize,
            source.url,
            to_revision=source.to_revision,
            to_time_ms=None if source.to_time is None else parse_time_ms(source.to_time),
            key_file=source.key_file,
            scratch=Path(scratch),
            cluster=source.cluster,
            is_strict=is_strict,
        )
        for note in found.notes:
            err.print(note)
        yield OpenedSnapshot(found.path, found.snapshot, found.entries_replayed)


def is_replaced_data(location: str) -> bool:
    """Whether this is the folder in which a restore has kept the data directories that it replaced."""
    folder = Path(location)
    return folder.name.startswith("before-restore-") and any([*folder.glob("*/wal"), *folder.glob("*/member")])


def _convert(location: str, scratch: Path) -> Path:
    """Write a snapshot of etcd, or replaced data, to a plain snapshot file. Blocks."""
    # These imports are slow.
    from controlplane.qd.local_cluster.etcd_restore import save_kept_store
    from controlplane.qd.local_cluster.replaced import save_kept_state
    from controlplane.recovery.etcd_snapshot import convert_etcd_snapshot

    path, converted = Path(location), scratch / "converted.qdsnap"
    if any(path.glob("*/wal")):
        save_kept_state(path, converted, err.print)
        return converted
    if path.is_dir():
        path = scratch / "etcd.db"
        save_kept_store(Path(location), path)
    err.print(f"{location} is a snapshot of etcd: its keys and leases are used, but not its users and roles")
    for warning in convert_etcd_snapshot(path, converted):
        err.print(warning)
    return converted


def _is_plain(source: Source) -> bool:
    if source.to_revision is not None or source.to_time is not None:
        return False
    try:
        with open(source.url, "rb") as file:
            return file.read(len(_PLAIN)) == _PLAIN
    except OSError:
        return False
