"""Damages the data directory of a stopped replica as disks do, for chaos runs and tests.

Every function returns what it has changed. A disk may lose or truncate data that was never synced. Synced data can only
be corrupted, and the replica must detect that.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from controlplane.base.errors import ConfigError
from controlplane.raft.log import SEGMENT_SUFFIX, WAL_DIR, encode_frame, read_frames
from controlplane.raft.snapshots import SNAPSHOT_DIR, SNAPSHOT_SUFFIX

__all__ = ["Flipped", "LastFrame", "flip_bit", "forge", "last_frame", "restore", "rot_target"]


@dataclass(frozen=True, slots=True)
class LastFrame:
    """The last frame of the log, written by one flush. ``start`` and ``end`` are offsets in the file."""

    path: Path
    start: int
    end: int

    def cut(self, keep: int) -> int:
        """Truncate the frame to its first ``keep`` bytes. Return the number of bytes lost."""
        with self.path.open("r+b") as file:
            file.truncate(self.start + keep)
        return self.end - self.start - keep


@dataclass(frozen=True, slots=True)
class Flipped:
    """One flipped bit. ``before`` and ``after`` are the values of its byte."""

    path: Path
    offset: int
    before: int
    after: int


def last_frame(data_dir: Path) -> LastFrame | None:
    """Return the last frame of the last segment, or None if the segment has only its first frame, which identifies the
    log's owner.

    Raises:
        ConfigError: there is no log, or it is damaged already.
    """
    segments = sorted((data_dir / WAL_DIR).glob(f"*{SEGMENT_SUFFIX}"))
    if not segments:
        raise ConfigError(f"{data_dir} contains no log")
    path = segments[-1]
    data = path.read_bytes()
    scan = read_frames(data, int(path.stem, 16), None)
    if scan.damage is not None:
        raise ConfigError(f"{path} is damaged already: {scan.damage}")
    return LastFrame(path, scan.frames[-1][0], len(data)) if len(scan.frames) > 1 else None


def rot_target(data_dir: Path, where: str) -> tuple[Path, int, int]:
    """Choose a place where a flipped bit must be detected. Return a file, and the first and last offset.

    Args:
        where: ``wal`` for the log before its last frame, or ``snapshot`` for the newest snapshot.

    Raises:
        ConfigError: there is no such log or snapshot.
    """
    if where == "snapshot":
        snapshots = sorted((data_dir / SNAPSHOT_DIR).glob(f"*{SNAPSHOT_SUFFIX}"))
        if not snapshots:
            raise ConfigError(f"{data_dir} contains no snapshot yet")
        return snapshots[-1], 0, snapshots[-1].stat().st_size - 1
    tail = last_frame(data_dir)
    if tail is None:
        raise ConfigError(f"{data_dir}: the last log segment has only one record, so it cannot be damaged yet")
    return tail.path, 0, tail.start - 1


def flip_bit(path: Path, offset: int, bit: int) -> Flipped:
    """Flip one bit."""
    with path.open("r+b") as file:
        file.seek(offset)
        before = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([before ^ (1 << bit)]))
    return Flipped(path, offset, before, before ^ (1 << bit))


def forge(data_dir: Path, old: bytes, new: bytes) -> bool:
    """Replace bytes in the log by as many others, with valid checksums, as bad memory could. Return whether the log
    contained them. Only a comparison with other replicas detects this."""
    is_found = False
    for path in (data_dir / WAL_DIR).glob(f"*{SEGMENT_SUFFIX}"):
        sequence = int(path.stem, 16)
        scan = read_frames(path.read_bytes(), sequence, None)
        for number, (offset, payload) in enumerate(scan.frames, start=(scan.next_number or 0) - len(scan.frames)):
            if old in bytes(payload):
                with path.open("r+b") as file:
                    file.seek(offset)
                    file.write(encode_frame(sequence, number, [bytes(payload).replace(old, new)]))
                is_found = True
    return is_found


def restore(path: Path, offset: int, byte: int) -> None:
    """Restore a byte. Does nothing if the file was removed or truncated meanwhile."""
    if path.exists() and offset < path.stat().st_size:
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(bytes([byte]))
