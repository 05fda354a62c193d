"""The write-ahead log. It stores Raft's entries, term and vote as records in segment files, in ``wal/`` of the data
directory.

This module has three layers: records and frames, the segments that are read back at a start, and :class:`Wal`, the log
that is open for appending. ``storage.RaftJournal`` decides what may be truncated.

A *record* holds one fact, such as an entry, or a term and vote. A *frame* holds all records of one flush and is synced
as a whole. The frame header has its own CRC, seeded with the segment's sequence number, so a frame is valid only in its
own segment. Frames are numbered without gaps across segments::

    frame  = magic 4 | payload length u32 | frame number u64 | payload CRC u32 | header CRC u32 | payload | 0xA5
    record = type u8 | length u32 | body

Record types and their bodies are append-only: a released number never changes its meaning. Invariants:

* Records become durable in the order in which they were appended. A crash leaves a prefix of them.
* Frame n+1 is written only after frame n is synced. So a crash can damage only the last frame, and only by truncating
  it or by losing sectors, which then read as zeros. All other damage is corruption, and the log refuses to open.
* Every segment begins with its identity, and with the term and vote at that time. So both survive when the oldest
  segments are dropped. A segment gets its final name only when it is complete and synced, and after all earlier
  segments are synced.
* After a failed write or sync, the log refuses every operation until it is opened again. The kernel may have dropped
  the dirty pages, so data that is still visible in the page cache must not be acknowledged.

Only one flush may run at a time: call :meth:`Wal.take_dirty`, then :meth:`Wal.save`, and call ``take_dirty`` again only
after the save has ended. Records may be appended to the buffer meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import struct
import zlib
from collections.abc import Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import pairwise
from typing import Final

from controlplane.base import failpoints
from controlplane.base.clock import Clock, SystemClock
from controlplane.base.errors import ConfigError, CorruptStateError, StorageError
from controlplane.base.limits import MIB
from controlplane.raft.disk import Disk, DiskFile, read_all
from controlplane.raft.metrics import WAL_FSYNC_SECONDS, WAL_TORN_TAILS
from controlplane.raft.reserve import LogReserve

FORMAT_VERSION = 1

#: (command, index, term). The engine uses the same tuple for a log entry, so no entry is copied between the two.
Entry = tuple[bytes, int, int]

_MAGIC = b"QDW\xf1"
_HEADER = struct.Struct("<4sIQI")
_CRC = struct.Struct("<I")
_HEADER_BYTES = _HEADER.size + _CRC.size
_TRAILER = b"\xa5"
FRAME_OVERHEAD_BYTES = _HEADER_BYTES + len(_TRAILER)
_SECTOR_BYTES = 512

_RECORD = struct.Struct("<BI")
_ENTRY = struct.Struct("<QQ")
_INDEX = struct.Struct("<Q")
_HARD_STATE = struct.Struct("<QQB")
_SEGMENT = struct.Struct("<IQQQQ")
_VERSION = struct.Struct("<I")


class UnknownRecordError(Exception):
    """A valid frame holds a record type or a segment format of a newer version."""


class RecordType(IntEnum):
    """Types of log records. The numbering is append-only."""

    SEGMENT = 1
    ENTRY = 2
    TRUNCATE = 3
    HARD_STATE = 4
    SNAPSHOT = 5


@dataclass(frozen=True, slots=True)
class HardState:
    """The term and the vote, which Raft must never lose. The commit index is only a hint that speeds up a start."""

    term: int = 0
    voted_for: str | None = None
    commit_index: int = 0


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """First record of a segment. ``first_index`` is the index that the next entry had when the segment began."""

    format_version: int
    cluster_id: int
    member_id: int
    sequence: int
    first_index: int


@dataclass(frozen=True, slots=True)
class TruncateRecord:
    """The entries from ``from_index`` on were removed, because they conflicted with the leader's log."""

    from_index: int


@dataclass(frozen=True, slots=True)
class SnapshotRecord:
    """A snapshot that ends with entry (``index``, ``term``) replaced the log. The log is empty after it, and the next
    entry is ``index + 1``."""

    index: int
    term: int


Record = Entry | SegmentHeader | TruncateRecord | HardState | SnapshotRecord


def _record(kind: RecordType, *parts: bytes) -> bytes:
    return b"".join((_RECORD.pack(kind, sum(map(len, parts))), *parts))


def encode_entry(command: bytes, index: int, term: int) -> bytes:
    return b"".join((_RECORD.pack(RecordType.ENTRY, _ENTRY.size + len(command)), _ENTRY.pack(index, term), command))


def encode_truncate(from_index: int) -> bytes:
    return _record(RecordType.TRUNCATE, _INDEX.pack(from_index))


def encode_snapshot(index: int, term: int) -> bytes:
    return _record(RecordType.SNAPSHOT, _ENTRY.pack(index, term))


def encode_hard_state(state: HardState) -> bytes:
    vote = b"" if state.voted_for is None else state.voted_for.encode()
    voted = state.voted_for is not None
    return _record(RecordType.HARD_STATE, _HARD_STATE.pack(state.term, state.commit_index, voted), vote)


def encode_segment_header(header: SegmentHeader) -> bytes:
    body = _SEGMENT.pack(
        header.format_version, header.cluster_id, header.member_id, header.sequence, header.first_index
    )
    return _record(RecordType.SEGMENT, body)


def decode_records(payload: bytes | memoryview) -> Iterator[Record]:
    """Decode the records of one frame, whose checksum must have been checked.

    Raises:
        UnknownRecordError: a newer version wrote the frame.
        ValueError: the payload is not a sequence of records although its checksum is right, so a bug wrote it.
    """
    at, view = 0, memoryview(payload)
    while at < len(payload):
        try:
            kind, length = _RECORD.unpack_from(payload, at)
            body = view[at + _RECORD.size : at + _RECORD.size + length]
            if len(body) != length:
                raise ValueError(f"a record claims {length} bytes, and {len(body)} are left")
            yield _decode(kind, body)
        except (struct.error, UnicodeDecodeError) as error:
            raise ValueError(str(error)) from error
        at += _RECORD.size + length


def _decode(kind: int, body: memoryview) -> Record:
    if kind == RecordType.ENTRY:
        index, term = _ENTRY.unpack_from(body)
        return bytes(body[_ENTRY.size :]), index, term
    if kind == RecordType.HARD_STATE:
        term, commit_index, voted = _HARD_STATE.unpack_from(body)
        return HardState(term, str(body[_HARD_STATE.size :], "utf-8") if voted else None, commit_index)
    if kind == RecordType.TRUNCATE:
        return TruncateRecord(*_INDEX.unpack(body))
    if kind == RecordType.SNAPSHOT:
        return SnapshotRecord(*_ENTRY.unpack(body))
    if kind == RecordType.SEGMENT:
        # The version comes first and defines the rest of the record. Nothing else of a newer version is read.
        (version,) = _VERSION.unpack_from(body)
        if version > FORMAT_VERSION:
            raise UnknownRecordError(f"has log format {version}, and this version reads up to {FORMAT_VERSION}")
        return SegmentHeader(*_SEGMENT.unpack(body))
    raise UnknownRecordError(f"has a record of type {kind}, this version knows up to {max(RecordType)}")


def _seed(sequence: int) -> int:
    return zlib.crc32(_INDEX.pack(sequence))


def encode_frame(sequence: int, number: int, records: Sequence[bytes]) -> bytes:
    """Encode one frame. ``sequence`` is its segment, and ``number`` counts frames in the whole log."""
    crc = 0
    for record in records:
        crc = zlib.crc32(record, crc)
    header = _HEADER.pack(_MAGIC, sum(map(len, records)), number, crc)
    return b"".join((header, _CRC.pack(zlib.crc32(header, _seed(sequence))), *records, _TRAILER))


@dataclass(frozen=True, slots=True)
class Damage:
    """The place where a segment stops being readable. ``torn`` means that a crash explains the damage, and that nothing
    before it is affected."""

    offset: int
    reason: str
    torn: bool


@dataclass(frozen=True, slots=True)
class SegmentScan:
    """The valid frames of a segment as (offset, payload), the offset at which they end, and the damage there, if
    any."""

    frames: list[tuple[int, memoryview]]
    end: int
    next_number: int | None
    damage: Damage | None


def _read_header(data: bytes, at: int, sequence: int) -> tuple[int, int, int] | None:
    """Return (payload length, number, payload CRC) of the header at ``at``, or None if there is no valid header."""
    if len(data) - at < _HEADER_BYTES:
        return None
    raw = data[at : at + _HEADER.size]
    magic, length, number, payload_crc = _HEADER.unpack(raw)
    (header_crc,) = _CRC.unpack_from(data, at + _HEADER.size)
    if magic != _MAGIC or header_crc != zlib.crc32(raw, _seed(sequence)):
        return None
    return length, number, payload_crc


def _read_payload(data: bytes, at: int, length: int, crc: int) -> memoryview | None:
    start = at + _HEADER_BYTES
    payload = memoryview(data)[start : start + length]
    if len(payload) != length or zlib.crc32(payload) != crc or data[start + length : start + length + 1] != _TRAILER:
        return None
    return payload


def read_frames(data: bytes, sequence: int, first_number: int | None) -> SegmentScan:
    """Read a segment's frames from its start to its end or to the first damage.

    Args:
        data: the whole file.
        sequence: the segment's number.
        first_number: number that the first frame must have. None accepts any number, for the oldest segment that
            compaction kept.
    """
    frames: list[tuple[int, memoryview]] = []
    at = 0
    expected = first_number
    while at < len(data):
        header = _read_header(data, at, sequence)
        if header is None or (expected is not None and header[1] != expected):
            return SegmentScan(frames, at, expected, _judge(data, at, sequence, expected))
        length, number, crc = header
        payload = _read_payload(data, at, length, crc)
        if payload is None:
            return SegmentScan(frames, at, expected, _judge(data, at, sequence, expected))
        frames.append((at, payload))
        at += FRAME_OVERHEAD_BYTES + length
        expected = number + 1
    return SegmentScan(frames, at, expected, None)


def _judge(data: bytes, at: int, sequence: int, expected: int | None) -> Damage:
    """Distinguish a torn last frame, which was never acknowledged, from corruption of acknowledged frames."""
    header = _read_header(data, at, sequence)
    if header is not None and expected is not None and header[1] != expected:
        return Damage(at, f"frame {header[1]} where frame {expected} is expected", torn=False)
    if header is not None:
        end = at + FRAME_OVERHEAD_BYTES + header[0]
        if end > len(data):
            return Damage(at, f"the file ends inside a frame: {len(data) - at} of {end - at} bytes", torn=True)
        if end < len(data):
            return Damage(at, "checksum mismatch in a frame that is not the last one", torn=False)
        if _has_lost_sector(data, at, end, until=end):
            return Damage(at, "sectors of the last frame were never written", torn=True)
        return Damage(at, "checksum mismatch in a completely written frame", torn=False)
    follower = _find_frame(data, at + 1, sequence)
    if follower is not None:
        return Damage(at, f"unreadable frame header, but a valid frame follows at offset {follower}", torn=False)
    if len(data) - at < _HEADER_BYTES:
        return Damage(at, f"the file ends inside a frame header: {len(data) - at} bytes", torn=True)
    if _has_lost_sector(data, at, len(data), until=at + _HEADER_BYTES):
        return Damage(at, "the sector of the last frame's header was never written", torn=True)
    return Damage(at, "unreadable frame header", torn=False)


def _has_lost_sector(data: bytes, start: int, end: int, *, until: int) -> bool:
    """Whether the part of [start, end) in some sector is all zeros. Only sectors whose part begins before ``until`` are
    checked.

    A frame begins and ends with non-zero bytes, so an all-zero first or last part cannot be the frame's own content.
    """
    at = start
    while at < min(end, until):
        share_end = min(end, (at // _SECTOR_BYTES + 1) * _SECTOR_BYTES)
        if not any(data[at:share_end]):
            return True
        at = share_end
    return False


def _find_frame(data: bytes, start: int, sequence: int) -> int | None:
    at = data.find(_MAGIC, start)
    while at >= 0:
        header = _read_header(data, at, sequence)
        if header is not None and _read_payload(data, at, header[0], header[2]) is not None:
            return at
        at = data.find(_MAGIC, at + 1)
    return None


WAL_DIR = "wal"
SEGMENT_SUFFIX = ".wal"
#: One read of this size returns a whole segment, so that its parts need not be copied again.
_READ_BYTES = 32 * MIB


@dataclass(frozen=True, slots=True)
class LogOwner:
    """The member and cluster that a log belongs to. A log of another member or cluster is refused."""

    cluster_id: int
    member_id: int


@dataclass(frozen=True, slots=True)
class Segment:
    """One segment file. ``first_index`` is the index that the next entry had when the segment began."""

    sequence: int
    first_index: int

    @property
    def name(self) -> str:
        return segment_name(self.sequence)


def segment_name(sequence: int) -> str:
    return f"{WAL_DIR}/{sequence:016x}{SEGMENT_SUFFIX}"


@dataclass(frozen=True, slots=True)
class RecoveryReport:
    """The findings when the log was opened, for the log message and the operator."""

    segments: int
    frames: int
    entries: int
    cut_bytes: int = 0
    cut_segment: str = ""
    cut_offset: int = 0
    cut_reason: str = ""

    @property
    def clean(self) -> bool:
        return self.cut_bytes == 0


@dataclass(frozen=True, slots=True)
class Recovered:
    """The content of the log when it was opened. ``first_index`` is the index of ``entries[0]``, or of the next entry
    if there is none."""

    first_index: int
    entries: list[Entry]
    hard_state: HardState
    report: RecoveryReport


@dataclass(frozen=True, slots=True)
class LogImage:
    """All data that :class:`Wal` needs to continue at the end of the files."""

    segments: list[Segment]
    next_frame: int
    tail: bytes  # the valid bytes of the last segment
    recovered: Recovered


@dataclass(slots=True)
class _Replay:
    """The state that results from applying the records in order."""

    next_index: int = 0
    entries: list[Entry] = field(default_factory=list)
    hard_state: HardState = field(default_factory=HardState)

    def apply(self, record: Record) -> None:
        """Apply one record. Raises ValueError if the record cannot follow the earlier ones."""
        if isinstance(record, tuple):
            index = record[1]
            if index != self.next_index:
                raise ValueError(f"entry {index} where entry {self.next_index} is expected")
            self.entries.append(record)
            self.next_index = index + 1
        elif isinstance(record, HardState):
            if record.term < self.hard_state.term:
                raise ValueError(f"term goes back from {self.hard_state.term} to {record.term}")
            self.hard_state = record
        elif isinstance(record, TruncateRecord):
            if record.from_index > self.next_index:
                raise ValueError(
                    f"truncation at entry {record.from_index}, after the end of the log at {self.next_index}"
                )
            # The truncation may begin before the first entry here, in segments that compaction has dropped since.
            keep = max(0, len(self.entries) - (self.next_index - record.from_index))
            del self.entries[keep:]
            self.next_index = record.from_index
        elif isinstance(record, SnapshotRecord):
            self.entries.clear()
            self.next_index = record.index + 1
        else:
            raise ValueError("a segment header inside a segment")


def list_segments(disk: Disk) -> list[int]:
    """List the sequence numbers of the segments on disk, ascending.

    Raises:
        CorruptStateError: a segment in the middle is missing, or a file name is not a segment name.
    """
    sequences: list[int] = []
    for name in disk.list(WAL_DIR):
        if not name.endswith(SEGMENT_SUFFIX):
            continue
        try:
            sequences.append(int(name.removesuffix(SEGMENT_SUFFIX), 16))
        except ValueError as error:
            raise CorruptStateError(f"{disk.locate(f'{WAL_DIR}/{name}')} is not a log segment") from error
    sequences.sort()
    for before, after in pairwise(sequences):
        if after != before + 1:
            raise CorruptStateError(f"log segment {disk.locate(segment_name(before + 1))} is missing")
    return sequences


def identity_on_disk(disk: Disk) -> LogOwner | None:
    """Read the owner of the log in a directory from its first segment. Returns None if there is no log.

    Raises:
        CorruptStateError: the log is damaged.
        ConfigError: a newer version wrote the log.
    """
    sequences = list_segments(disk)
    if not sequences:
        return None
    name = segment_name(sequences[0])
    scan = read_frames(read_all(disk, name), sequences[0], None)
    try:
        first = next(decode_records(scan.frames[0][1])) if scan.frames else None
    except UnknownRecordError as error:
        raise _newer(disk.locate(name), 0, error) from error
    except (ValueError, StopIteration) as damage:  # a new name: in compiled code, a variable has only one type
        raise _damaged(disk.locate(name), 0, str(damage)) from damage
    if not isinstance(first, SegmentHeader):
        raise _damaged(disk.locate(name), 0, "it does not begin with a segment header")
    return LogOwner(first.cluster_id, first.member_id)


def read_log(disk: Disk, identity: LogOwner) -> LogImage:
    """Read and verify the whole log.

    Raises:
        CorruptStateError: there is damage that no crash explains. The message names the segment and the offset.
        ConfigError: there is no log, or it belongs to another member or has a newer format.
    """
    sequences = list_segments(disk)
    if not sequences:
        raise ConfigError(f"{disk.locate(WAL_DIR)} contains no log")
    replay = _Replay()
    segments: list[Segment] = []
    frames = 0
    next_frame: int | None = None
    report = RecoveryReport(0, 0, 0)
    tail = b""
    for sequence in sequences:
        path = disk.locate(segment_name(sequence))
        data = read_all(disk, segment_name(sequence), step_bytes=_READ_BYTES)
        scan = read_frames(data, sequence, next_frame)
        if scan.damage is not None and not (scan.damage.torn and sequence == sequences[-1] and scan.frames):
            raise _damaged(path, scan.damage.offset, scan.damage.reason)
        if not scan.frames:
            raise _damaged(path, 0, "the file is empty")
        segments.append(_replay_segment(path, sequence, identity, scan, replay, is_first=not segments))
        frames += len(scan.frames)
        next_frame, tail = scan.next_number, data[: scan.end]
        if scan.damage is not None:
            report = RecoveryReport(0, 0, 0, len(data) - scan.end, path, scan.end, scan.damage.reason)
    report = RecoveryReport(
        len(segments),
        frames,
        len(replay.entries),
        report.cut_bytes,
        report.cut_segment,
        report.cut_offset,
        report.cut_reason,
    )
    first_index = replay.next_index - len(replay.entries)
    assert next_frame is not None  # every segment has a frame
    return LogImage(segments, next_frame, tail, Recovered(first_index, replay.entries, replay.hard_state, report))


def _replay_segment(
    path: str, sequence: int, identity: LogOwner, scan: SegmentScan, replay: _Replay, *, is_first: bool
) -> Segment:
    header: SegmentHeader | None = None
    at = 0
    try:
        for offset, payload in scan.frames:
            at = offset
            for record in decode_records(payload):
                if header is not None:
                    replay.apply(record)
                    continue
                if not isinstance(record, SegmentHeader):
                    raise ValueError("the first record is not a segment header")
                header = record
                _check_header(path, header, identity)
                if header.sequence != sequence:
                    raise ValueError(f"its header says segment {header.sequence}")
                if is_first:
                    replay.next_index = header.first_index
                elif header.first_index != replay.next_index:
                    raise ValueError(f"it begins at entry {header.first_index}, expected {replay.next_index}")
    except UnknownRecordError as error:
        raise _newer(path, at, error) from error
    except ValueError as damage:
        raise _damaged(path, at, str(damage)) from damage
    assert header is not None  # a frame without records raises ValueError
    return Segment(sequence, header.first_index)


def _newer(path: str, offset: int, error: UnknownRecordError) -> ConfigError:
    return ConfigError(f"log segment {path}, at offset {offset}, {error}; start the newer version that wrote it")


def _check_header(path: str, header: SegmentHeader, identity: LogOwner) -> None:
    if (header.cluster_id, header.member_id) != (identity.cluster_id, identity.member_id):
        raise ConfigError(
            f"{path} belongs to member {header.member_id:x} of cluster {header.cluster_id:x}, this replica is member "
            f"{identity.member_id:x} of cluster {identity.cluster_id:x}; check the data directory and the names"
        )


def _damaged(path: str, offset: int, reason: str) -> CorruptStateError:
    return CorruptStateError(
        f"log segment {path} is damaged at offset {offset}: {reason}; the replica cannot use its data. Keep the "
        "directory until the cluster is healthy. `qd status` shows how to replace this member"
    )


_log = logging.getLogger("quarterdeck.wal")

_TEMP_SUFFIX = ".tmp"
#: A flush of at most this size is written on the event loop, if the last flush took less than the time below.
_SMALL_BYTES = 64 * 1024
_SLOW_S = 0.05
#: When a segment exceeds this size, the next flush starts a new one.
SEGMENT_BYTES = 16 * MIB


class Flush:
    """The data that one sync makes durable. The event loop passes it to the sync thread without reading it."""

    def __init__(self, data: bytes, new_segment: Segment | None, next_index: int, hard_state: HardState) -> None:
        # This is no dataclass, because the constructor of a dataclass is not compiled.
        self.data: Final = data
        self.new_segment: Final = new_segment
        self.next_index: Final = next_index
        self.hard_state: Final = hard_state


class Wal:
    """One replica's log, open for appending. Use :meth:`create` for a new member, and :meth:`open` for a member that
    has run before."""

    def __init__(
        self,
        disk: Disk,
        identity: LogOwner,
        segments: list[Segment],
        file: DiskFile,
        *,
        next_frame: int,
        next_index: int,
        hard_state: HardState,
        clock: Clock | None,
        segment_bytes: int,
        reserve: LogReserve | None = None,
    ) -> None:
        """Use :meth:`create` or :meth:`open` instead."""
        self._disk = disk
        self._identity = identity
        self._segments = segments
        self._file = file
        self._next_frame = next_frame
        self._next_index = next_index
        #: The last hard state recorded, durable or not.
        self.hard_state = hard_state
        self._clock = clock or SystemClock()
        self._segment_bytes = segment_bytes
        self._reserve = reserve
        #: Records that wait for a flush.
        self.pending: list[bytes] = []
        self._flushed_next_index = next_index
        self._flushed_hard_state = hard_state
        self._in_flight = False
        #: Duration of the last flush in seconds.
        self._sync_s = 0.0
        self._failure: str | None = None

    # -- opening ------------------------------------------------------------------------------------------------

    @staticmethod
    def exists(disk: Disk) -> bool:
        """Whether this directory holds a log, which means that its member has run before."""
        return bool(list_segments(disk))

    @classmethod
    def create(
        cls,
        disk: Disk,
        identity: LogOwner,
        *,
        first_index: int = 1,
        entries: Sequence[Entry] = (),
        hard_state: HardState = HardState(),
        clock: Clock | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        reserve: LogReserve | None = None,
    ) -> Wal:
        """Create a new log, which is durable when this method returns. After a crash during the call, the log exists
        completely or not at all.

        Raises:
            ConfigError: there is a log already.
            StorageError: a disk operation failed.
        """
        if cls.exists(disk):
            raise ConfigError(f"{disk.locate(WAL_DIR)} already holds a log; refusing to start a new one over it")
        disk.make_dir(WAL_DIR)
        _remove_leftovers(disk)
        segment = Segment(1, first_index)
        records = [_header(identity, segment), encode_hard_state(hard_state)]
        records += [encode_entry(*entry) for entry in entries]
        file = _publish(disk, segment, encode_frame(segment.sequence, 1, records), "wal.open", reserve)
        return cls(
            disk,
            identity,
            [segment],
            file,
            next_frame=2,
            next_index=first_index + len(entries),
            hard_state=hard_state,
            clock=clock,
            segment_bytes=segment_bytes,
            reserve=reserve,
        )

    @classmethod
    def open(
        cls,
        disk: Disk,
        identity: LogOwner,
        *,
        clock: Clock | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        reserve: LogReserve | None = None,
    ) -> tuple[Wal, Recovered]:
        """Read the whole log, cut off a torn tail, and open the log for appending. Opening the log again changes
        nothing more.

        Raises:
            CorruptStateError: there is damage that no crash explains. The message names the segment and the offset.
                Nothing was changed.
            ConfigError: there is no log, or it belongs to another member or has a newer format.
            StorageError: a disk operation failed.
        """
        image = read_log(disk, identity)
        recovered, report = image.recovered, image.recovered.report
        _remove_leftovers(disk)
        if not report.clean:
            _log.warning(
                "torn end of the log removed segment=%s offset=%d bytes=%d reason=%r",
                report.cut_segment,
                report.cut_offset,
                report.cut_bytes,
                report.cut_reason,
            )
            WAL_TORN_TAILS.inc()
        # From here on, everything that was read counts as durable. But the data may come from a page cache that was
        # never written to disk. This happens if only the process died and not the machine, or if a sync failed, after
        # which the kernel marks the dropped pages as clean. So the last segment, the only one that may not be durable,
        # is written again without its torn tail, and its directory entry is synced.
        file = _publish(disk, image.segments[-1], image.tail, "wal.open", reserve)
        wal = cls(
            disk,
            identity,
            image.segments,
            file,
            next_frame=image.next_frame,
            next_index=recovered.first_index + len(recovered.entries),
            hard_state=recovered.hard_state,
            clock=clock,
            segment_bytes=segment_bytes,
            reserve=reserve,
        )
        return wal, recovered

    # -- appending: on the event loop, in memory ------------------------------------------------------------------

    @property
    def failure(self) -> str | None:
        """Why this log refuses further operations, or None."""
        return self._failure

    @property
    def segment_size(self) -> int:
        """The size of the current segment in bytes."""
        return self._file.size

    def append_entry(self, command: bytes, index: int, term: int) -> None:
        """Record one entry. Its index must follow the index of the last entry."""
        self._check_alive()
        if index != self._next_index:
            raise CorruptStateError(f"log entry {index} was added where entry {self._next_index} is expected")
        self.pending.append(encode_entry(command, index, term))
        self._next_index = index + 1

    def truncate_from(self, index: int) -> None:
        """Record that the entries from ``index`` on are removed. This is allowed only for a conflict with the leader's
        log."""
        self._check_alive()
        if index > self._next_index:
            raise CorruptStateError(f"truncation at {index}, after the end {self._next_index} of the log")
        self.pending.append(encode_truncate(index))
        self._next_index = index

    def restart_after(self, index: int, term: int) -> None:
        """Record that an installed snapshot replaced the whole log, including entries after ``index``. The snapshot
        must be durable already."""
        self._check_alive()
        self.pending.append(encode_snapshot(index, term))
        self._next_index = index + 1

    def record_hard_state(self, state: HardState) -> None:
        self._check_alive()
        if state.term < self.hard_state.term:
            raise CorruptStateError(f"term would go back from {self.hard_state.term} to {state.term}")
        self.pending.append(encode_hard_state(state))
        self.hard_state = state

    # -- flushing -------------------------------------------------------------------------------------------------

    def take_dirty(self) -> Flush | None:
        """Return everything recorded since the last call as one frame, or None if there is nothing. This is fast and
        does no I/O."""
        self._check_alive()
        if self._in_flight:
            raise StorageError("an earlier flush of the log is still in progress")
        if not self.pending:
            return None
        records = self.pending
        self.pending = []
        segment, new_segment = self._segments[-1], None
        if self._wants_new_segment(records):
            # The new segment begins with the state of the last flush, because the records after it may hold several
            # newer states.
            segment = new_segment = Segment(segment.sequence + 1, self._flushed_next_index)
            records = [_header(self._identity, segment), encode_hard_state(self._flushed_hard_state), *records]
        data = encode_frame(segment.sequence, self._next_frame, records)
        self._in_flight = True
        return Flush(data, new_segment, self._next_index, self.hard_state)

    def _wants_new_segment(self, records: list[bytes]) -> bool:
        size = self._file.size
        is_due = size >= self._segment_bytes
        if self._reserve is None:
            return is_due
        return self._reserve.wants_new_segment(size, FRAME_OVERHEAD_BYTES + sum(map(len, records)), is_due=is_due)

    def save(self, flush: Flush, thread: Executor) -> asyncio.Future[None]:
        """Start to write and sync, as :meth:`write_and_sync` does, without blocking the event loop."""
        loop = asyncio.get_running_loop()
        # A small write goes to the page cache and does not wait for the disk, unless the disk is already slow.
        small = flush.new_segment is None and len(flush.data) <= _SMALL_BYTES and self._sync_s < _SLOW_S
        if not (small and self._file.syncs_beside) or failpoints.delays:
            return loop.run_in_executor(thread, self.write_and_sync, flush)
        saved: asyncio.Future[None] = loop.create_future()
        started = self._clock.monotonic()

        def ended(error: StorageError | None) -> None:
            try:
                if error is not None:
                    raise error
                self._synced(flush, started)
            except StorageError as failure:
                self._failure = str(failure)
                saved.set_exception(failure)
            else:
                saved.set_result(None)

        try:
            self._check_alive()
            self._write(flush)
        except StorageError as error:
            ended(error)
        else:
            self._file.begin_sync(ended)
        return saved

    def write_and_sync(self, flush: Flush) -> None:
        """Write and sync. This blocks. It may run in another thread, because it uses no state that the appending
        methods use.

        Raises:
            StorageError: nothing of this flush counts as durable, and the log refuses further operations.
        """
        self._check_alive()
        started = self._clock.monotonic()
        try:
            if flush.new_segment is None:
                self._write(flush)
                self._file.sync()
            else:
                if self._votes(flush):
                    failpoints.hit("term.vote.before")
                self._free_reserved_blocks()
                file = _publish(self._disk, flush.new_segment, flush.data, "wal.roll", self._reserve)
                self._file.close()
                self._file = file
                self._segments.append(flush.new_segment)
            self._synced(flush, started)
        except StorageError as error:
            self._failure = str(error)
            raise

    def _free_reserved_blocks(self) -> None:
        """Free the blocks after the end of the current segment. Its content does not change."""
        if self._reserve is not None and self._reserve.segment_bytes > self._file.size:
            self._file.truncate(self._file.size)

    def _write(self, flush: Flush) -> None:
        if self._votes(flush):
            failpoints.hit("term.vote.before")
        failpoints.hit("wal.write.before")
        self._file.append(flush.data)
        failpoints.hit("wal.sync.before")

    def _synced(self, flush: Flush, started: float) -> None:
        failpoints.hit("wal.sync.after")
        if self._votes(flush):
            failpoints.hit("term.vote.after")
        self._flushed_next_index = flush.next_index
        self._flushed_hard_state = flush.hard_state
        self._next_frame += 1
        self._in_flight = False
        self._sync_s = self._clock.monotonic() - started
        WAL_FSYNC_SECONDS.observe(self._sync_s)

    def _votes(self, flush: Flush) -> bool:
        """Whether the flush contains a new term or vote."""
        known, new = self._flushed_hard_state, flush.hard_state
        return (new.term, new.voted_for) != (known.term, known.voted_for)

    def flush(self) -> None:
        """Take and write the recorded data in one blocking call, for starts, seeding and tests."""
        if (flush := self.take_dirty()) is not None:
            self.write_and_sync(flush)

    def compact_to(self, keep_from: int) -> int:
        """Drop whole segments that hold only entries below ``keep_from``, and return their number. This blocks.

        Pass the index of the *oldest* snapshot kept, so that the log after each kept snapshot remains. A crash is safe
        at any point: segments are removed one by one, oldest first, and the remaining segments are always a complete
        log. Do not call this while a flush is under way.
        """
        self._check_alive()
        dropped = 0
        while len(self._segments) > 1 and self._segments[1].first_index <= keep_from:
            failpoints.hit("wal.compact.before")
            self._disk.remove(self._segments[0].name)
            failpoints.hit("wal.compact.remove.after")
            self._disk.fsync_dir(WAL_DIR)
            failpoints.hit("wal.compact.dirsync.after")
            del self._segments[0]
            dropped += 1
        return dropped

    def close(self) -> None:
        """Close the file. Data that was not flushed is lost, as in a crash."""
        if self._reserve is not None and self._reserve.is_released and self._failure is None:
            try:
                self._free_reserved_blocks()
            except StorageError as error:
                _log.warning("event=disk_reserve_not_released why=%r", str(error))
        self._file.close()
        self._failure = self._failure or "the log is closed"

    def _check_alive(self) -> None:
        if self._failure is not None:
            raise StorageError(f"the log accepts no writes until this replica is restarted: {self._failure}")


def _header(identity: LogOwner, segment: Segment) -> bytes:
    header = SegmentHeader(
        FORMAT_VERSION, identity.cluster_id, identity.member_id, segment.sequence, segment.first_index
    )
    return encode_segment_header(header)


def _publish(disk: Disk, segment: Segment, data: bytes, step: str, reserve: LogReserve | None) -> DiskFile:
    """Create a segment, or replace it with the same content: write a temporary file, sync it, rename it, and sync the
    directory.

    Args:
        step: prefix for the names of the failpoints in this function.
    """
    temporary = segment.name + _TEMP_SUFFIX
    if disk.exists(temporary):
        disk.remove(temporary)
    if reserve is not None:
        reserve.hand_over(temporary)
    file = disk.open_append(temporary)
    try:
        file.append(data)
        failpoints.hit(f"{step}.write.after")
        file.sync()
        failpoints.hit(f"{step}.sync.after")
        disk.rename(temporary, segment.name)
        failpoints.hit(f"{step}.rename.after")
        disk.fsync_dir(WAL_DIR)
        failpoints.hit(f"{step}.dirsync.after")
    except StorageError:
        file.close()
        raise
    return file


def _remove_leftovers(disk: Disk) -> None:
    for name in disk.list(WAL_DIR):
        if name.endswith(SEGMENT_SUFFIX + _TEMP_SUFFIX):
            disk.remove(f"{WAL_DIR}/{name}")
