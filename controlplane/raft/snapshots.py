"""Snapshot files: their format, and the files of one replica in ``snapshots/`` of its data directory.

The same format is used in a data directory, between replicas, and for the output of `qd snapshot save`::

    file  = magic 8 | format version u32 | header length u32 | SnapshotHeader | chunk* | 0 u32 | SHA-256 of all before
    chunk = compressed length u32 | zstd frame

The state machine defines the content of the chunks. A reader gets the same chunks that the writer passed in. No part of
a file is used before the whole file is verified.

A file gets its final name only when it is complete and durable. While it is written or received, it has another name.
So a crash at any point leaves the older snapshots unchanged. The log still reaches back to them, if it is compacted
only to the index that :meth:`SnapshotStore.prune` returns.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Self

from google.protobuf.message import DecodeError

from controlplane.base import failpoints
from controlplane.base.errors import ConfigError, CorruptStateError, StorageError
from controlplane.base.formats.compression import ZstdError, compress, content_bytes, decompress
from controlplane.base.limits import MIB
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft.disk import Disk, DiskFile
from controlplane.raft.log import HardState, LogOwner, Wal

FORMAT_VERSION = 1
_FORMAT_OLDEST = 1
#: Largest chunk that the state machine may produce. It limits the memory that a reader needs.
CHUNK_BYTES_MAX = 64 * MIB
HEADER_BYTES_MAX = MIB

_MAGIC = b"QDSNAP\r\n"
_U32 = struct.Struct("<I")
_PREFIX = struct.Struct("<8sII")
#: Length of the checksum at the end of the file.
DIGEST_BYTES = 32
_READ_BYTES = 2 * MIB
#: Level 1 is twice as fast as level 3, and the result is no larger, because chunks are small.
_LEVEL = 1

#: Reads up to ``length`` bytes at ``offset``. The result is shorter only at the end of the file.
ReadAt = Callable[[int, int], bytes]


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """Description of a verified snapshot."""

    header: SnapshotHeader
    format_version: int
    chunks: int
    state_bytes: int  # uncompressed
    file_bytes: int
    sha256: str


class SnapshotEncoder:
    """Encodes a header and chunks into the bytes of a file. Call :meth:`begin`, then :meth:`chunk` for each chunk, then
    :meth:`finish`."""

    def __init__(self, header: SnapshotHeader) -> None:
        self._header = header
        self._digest = hashlib.sha256()

    def begin(self) -> bytes:
        header = self._header.SerializeToString(deterministic=True)
        if len(header) > HEADER_BYTES_MAX:
            raise ValueError(f"the snapshot header has {len(header)} bytes, and the limit is {HEADER_BYTES_MAX}")
        return self._hashed(_PREFIX.pack(_MAGIC, FORMAT_VERSION, len(header)) + header)

    def chunk(self, data: bytes) -> bytes:
        """Encode one chunk. Raises ValueError if it is larger than CHUNK_BYTES_MAX."""
        if len(data) > CHUNK_BYTES_MAX:
            raise ValueError(f"the snapshot chunk has {len(data)} bytes, and the limit is {CHUNK_BYTES_MAX}")
        compressed = compress(data, _LEVEL)
        return self._hashed(_U32.pack(len(compressed)) + compressed)

    def finish(self) -> bytes:
        end = self._hashed(_U32.pack(0))
        return end + self._digest.digest()

    def _hashed(self, data: bytes) -> bytes:
        self._digest.update(data)
        return data


def encode_snapshot_file(header: SnapshotHeader, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Encode a whole file, one piece for each chunk."""
    encoder = SnapshotEncoder(header)
    yield encoder.begin()
    for chunk in chunks:
        yield encoder.chunk(chunk)
    yield encoder.finish()


def verify_snapshot(read: ReadAt, file_bytes: int, where: str) -> SnapshotInfo:
    """Check the whole file: first the checksum, then the structure and every chunk. This blocks while the file is read.

    Args:
        where: the name of the file in messages.

    Raises:
        CorruptStateError: the file is not a snapshot, or is damaged.
        ConfigError: the format is newer or older than this version reads.
    """
    version, header_bytes = _read_prefix(read, where)
    digest = _check_digest(read, file_bytes, where)
    if version > FORMAT_VERSION:
        raise ConfigError(f"snapshot {where} has format {version}, this version reads up to {FORMAT_VERSION}")
    if version < _FORMAT_OLDEST:
        raise ConfigError(f"snapshot {where} has format {version}, this version reads from {_FORMAT_OLDEST} on")
    header = _read_header(read, header_bytes, where)
    chunks = state_bytes = 0
    for chunk in _chunks(read, _PREFIX.size + header_bytes, file_bytes, where):
        chunks += 1
        state_bytes += len(chunk)
    return SnapshotInfo(header, version, chunks, state_bytes, file_bytes, digest)


def read_snapshot_chunks(read: ReadAt, file_bytes: int, where: str) -> Iterator[bytes]:
    """Read the chunks of a file that :func:`verify_snapshot` accepted. Raises CorruptStateError if the file has changed
    since."""
    _, header_bytes = _read_prefix(read, where)
    return _chunks(read, _PREFIX.size + header_bytes, file_bytes, where)


def _read_prefix(read: ReadAt, where: str) -> tuple[int, int]:
    prefix = read(0, _PREFIX.size)
    if len(prefix) < _PREFIX.size or not prefix.startswith(_MAGIC):
        raise CorruptStateError(f"{where} is not a Quarterdeck snapshot, or its beginning is damaged")
    _, version, header_bytes = _PREFIX.unpack(prefix)
    return version, header_bytes


def _check_digest(read: ReadAt, file_bytes: int, where: str) -> str:
    digest = hashlib.sha256()
    at, end = 0, file_bytes - DIGEST_BYTES
    while at < end:
        part = read(at, min(_READ_BYTES, end - at))
        if not part:
            raise CorruptStateError(f"snapshot {where} ends at {at} of {file_bytes} bytes")
        digest.update(part)
        at += len(part)
    if end <= 0 or read(end, DIGEST_BYTES) != digest.digest():
        raise CorruptStateError(f"snapshot {where} is damaged or incomplete: its checksum does not match")
    return digest.hexdigest()


def _read_header(read: ReadAt, header_bytes: int, where: str) -> SnapshotHeader:
    if header_bytes > HEADER_BYTES_MAX:
        raise CorruptStateError(f"snapshot {where} claims a header of {header_bytes} bytes")
    try:
        return SnapshotHeader.FromString(read(_PREFIX.size, header_bytes))
    except DecodeError as error:
        raise CorruptStateError(f"snapshot {where} has an unreadable header") from error


def _chunks(read: ReadAt, at: int, file_bytes: int, where: str) -> Iterator[bytes]:
    end, read = file_bytes - DIGEST_BYTES, _reading_ahead(read)
    while True:
        prefix = read(at, _U32.size)
        if len(prefix) < _U32.size:
            raise CorruptStateError(f"snapshot {where} ends inside a chunk, at {at}")
        (length,) = _U32.unpack(prefix)
        at += _U32.size
        if length == 0:
            if at != end:
                raise CorruptStateError(f"snapshot {where} has {end - at} bytes after its end mark")
            return
        if at + length > end:
            raise CorruptStateError(f"snapshot {where} has a chunk of {length} bytes at {at}, past its end")
        yield _decompress(read(at, length), f"{where} at {at}")
        at += length


def _reading_ahead(read: ReadAt) -> ReadAt:
    """Serve ascending reads from a few large ones. Each system call releases the GIL, and getting it back is slow."""
    window, window_at = b"", 0

    def buffered(offset: int, length: int) -> bytes:
        nonlocal window, window_at
        if offset + length > window_at + len(window):
            window, window_at = read(offset, max(length, _READ_BYTES)), offset
        return window[offset - window_at : offset - window_at + length]

    return buffered


def _decompress(data: bytes, where: str) -> bytes:
    try:
        # The frame states its size, so no memory is allocated for an oversized frame.
        size = content_bytes(data)
        if size > CHUNK_BYTES_MAX:
            raise CorruptStateError(f"snapshot {where} claims a chunk of {size} bytes")
        return decompress(data)
    except ZstdError as error:
        raise CorruptStateError(f"snapshot {where} has an unreadable chunk: {error}") from error


def inspect_snapshot_file(path: str | os.PathLike[str], where: str | None = None) -> SnapshotInfo:
    """Verify a snapshot file at any path and describe its content, for `qd snapshot verify`.

    Args:
        where: the name of the file in errors, if ``path`` is only a copy. The default is ``path``.

    Raises:
        CorruptStateError: the file is not a snapshot, or is damaged.
        ConfigError: the file cannot be opened, or a newer version wrote it.
    """
    with _PathReader(path) as reader:
        return verify_snapshot(reader.read, reader.size, where or str(path))


def read_snapshot_file(path: str | os.PathLike[str]) -> tuple[SnapshotInfo, Iterator[bytes]]:
    """Verify a snapshot file at any path and read its chunks, for a restore. Raises the same errors as
    :func:`inspect_snapshot_file`."""
    info = inspect_snapshot_file(path)

    def chunks() -> Iterator[bytes]:
        with _PathReader(path) as reader:
            yield from read_snapshot_chunks(reader.read, info.file_bytes, str(path))

    return info, chunks()


class _PathReader:
    def __init__(self, path: str | os.PathLike[str]) -> None:
        self._path = path
        try:
            self._file = open(path, "rb")  # noqa: SIM115 - closed by __exit__
            self.size = os.fstat(self._file.fileno()).st_size
        except OSError as error:
            raise ConfigError(f"snapshot {path} cannot be read: {error.strerror or error}") from error

    def read(self, offset: int, length: int) -> bytes:
        try:
            self._file.seek(offset)
            return self._file.read(length)
        except OSError as error:
            raise StorageError(f"cannot read {self._path}: {error.strerror or error}") from error

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()


_log = logging.getLogger("quarterdeck.snapshots")

SNAPSHOT_DIR = "snapshots"
SNAPSHOTS_KEPT = 2
SNAPSHOT_SUFFIX = ".snap"
_TEMP = f"{SNAPSHOT_DIR}/saving.tmp"
_PART_SUFFIX = ".part"
_PART = re.compile(r"[0-9a-f]{16}-[-0-9a-f]+\.part")
_CORRUPT_SUFFIX = ".corrupt"
#: Data are synced after this many bytes, so that the log's own syncs never wait for a whole snapshot.
_SYNC_BYTES = 4 * MIB


@dataclass(frozen=True, slots=True, order=True)
class SnapshotRef:
    """A saved snapshot, identified by the last entry that it contains."""

    index: int
    term: int

    @property
    def name(self) -> str:
        return f"{SNAPSHOT_DIR}/{self.index:016x}-{self.term:016x}{SNAPSHOT_SUFFIX}"


class SnapshotWriter:
    """Writes one snapshot to disk. Every method blocks for at most one chunk, and :meth:`commit` for one sync."""

    def __init__(self, disk: Disk, header: SnapshotHeader) -> None:
        self._disk = disk
        self._ref = SnapshotRef(header.index, header.term)
        self._encoder = SnapshotEncoder(header)
        self._file = _fresh(disk, _TEMP)
        self._unsynced_bytes = 0
        self._write(self._encoder.begin())
        failpoints.hit("snapshot.begin.after")

    def add(self, chunk: bytes) -> None:
        self._write(self._encoder.chunk(chunk))
        failpoints.hit("snapshot.write.after")

    def commit(self) -> SnapshotRef:
        """Make the snapshot durable under its name. If this raises StorageError, the snapshot does not exist."""
        self._write(self._encoder.finish())
        failpoints.hit("snapshot.sync.before")
        _publish(self._disk, self._file, _TEMP, self._ref, "snapshot")
        return self._ref

    def close(self) -> None:
        self._file.close()

    def abort(self) -> None:
        self.close()
        self._disk.remove(_TEMP)

    def _write(self, data: bytes) -> None:
        try:
            self._unsynced_bytes = _write_behind(self._file, data, self._unsynced_bytes)
        except StorageError:
            self.abort()  # free the space at once, because the disk may be full
            raise


@dataclass(frozen=True, slots=True)
class SnapshotSource:
    """The file that is being received. ``file_id`` is its checksum. Two replicas' files for the same entry hold the
    same state, but their bytes may differ. So chunks of two files must not be mixed."""

    ref: SnapshotRef
    total_bytes: int
    file_id: bytes

    @property
    def name(self) -> str:
        """Name of the partial file. It contains all data that are needed to continue after a restart."""
        base = self.ref.name.removesuffix(SNAPSHOT_SUFFIX)
        return f"{base}-{self.total_bytes:x}-{self.file_id.hex()}{_PART_SUFFIX}"


class SnapshotReceiver:
    """Receives a snapshot file from the leader in chunks. It is neither durable nor a snapshot before :meth:`commit`.

    The received part survives a restart of this replica, and the transfer continues at its end. The part may have holes
    after a power loss, which :meth:`commit` detects.
    """

    def __init__(self, disk: Disk, source: SnapshotSource) -> None:
        self._disk = disk
        self._total_bytes = source.total_bytes
        self._unsynced_bytes = 0
        self._name = source.name
        self.source = source
        self.ref = source.ref
        self._file = disk.open_append(self._name)
        if self._file.size > self._total_bytes:
            self._file.truncate(0)
        failpoints.hit("snapshot.receive.begin.after")

    @property
    def offset(self) -> int:
        """Offset of the next byte that is needed."""
        return self._file.size

    @property
    def complete(self) -> bool:
        return self.offset == self._total_bytes

    def append(self, offset: int, data: bytes) -> None:
        """Append a chunk. A chunk that is not the next one is ignored: it was sent twice, or before a reconnect."""
        if offset != self.offset or offset + len(data) > self._total_bytes:
            return
        try:
            self._unsynced_bytes = _write_behind(self._file, data, self._unsynced_bytes)
        except StorageError:
            self.abort()  # after a failed sync, the data in the page cache must not be used any more
            raise
        failpoints.hit("snapshot.receive.write.after")

    def commit(self) -> SnapshotInfo:
        """Verify the whole file, and make it durable under its name. This blocks.

        Raises:
            CorruptStateError: the file arrived damaged, and is removed. This replica's own state is unchanged, so the
                caller can request the file again.
            ConfigError: a newer version wrote the file. It is removed as well.
            StorageError: a disk operation failed.
        """
        try:
            info = _verify(self._disk, self._name, self.ref)
        except CorruptStateError, ConfigError:
            self.abort()
            raise
        failpoints.hit("snapshot.receive.verify.after")
        try:
            _publish(self._disk, self._file, self._name, self.ref, "snapshot.receive")
        except StorageError:
            # After a failed sync, the page cache still holds a valid file, but no later sync would write it.
            if self._disk.exists(self._name):
                self._disk.remove(self._name)
            raise
        return info

    def close(self) -> None:
        self._file.close()

    def abort(self) -> None:
        """Remove the part that was received."""
        self.close()
        self._disk.remove(self._name)


class SnapshotStore:
    """The snapshots of this replica.

    Args:
        keep: number of newest snapshots that :meth:`prune` keeps.
    """

    def __init__(self, disk: Disk, *, keep: int = SNAPSHOTS_KEPT) -> None:
        if keep < 1:
            raise ConfigError(f"snapshots to keep is {keep}: want at least 1")
        self._disk = disk
        self._keep = keep
        #: The last snapshots that were begun and received. They may be unfinished.
        self._writer: SnapshotWriter | None = None
        self._receiver: SnapshotReceiver | None = None
        disk.make_dir(SNAPSHOT_DIR)
        if disk.exists(_TEMP):
            disk.remove(_TEMP)
        # A name that is visible here may not be durable yet, if the process died before the directory's sync but the
        # machine did not.
        disk.fsync_dir(SNAPSHOT_DIR)

    def list(self) -> list[SnapshotRef]:
        """Saved snapshots, newest first. They are not verified."""
        refs = []
        for name in self._disk.list(SNAPSHOT_DIR):
            if not name.endswith(SNAPSHOT_SUFFIX):
                continue
            try:
                index, term = (int(part, 16) for part in name.removesuffix(SNAPSHOT_SUFFIX).split("-"))
            except ValueError as error:
                raise CorruptStateError(
                    f"{self._disk.locate(f'{SNAPSHOT_DIR}/{name}')} does not have a valid snapshot name"
                ) from error
            refs.append(SnapshotRef(index, term))
        return sorted(refs, reverse=True)

    def verify(self, ref: SnapshotRef) -> SnapshotInfo:
        """Check the whole file. This blocks, so call it outside the event loop.

        Raises:
            CorruptStateError: the file is damaged, or holds another snapshot than its name says.
            ConfigError: a newer version wrote the file.
        """
        return _verify(self._disk, ref.name, ref)

    def chunks(self, ref: SnapshotRef) -> Iterator[bytes]:
        """Read the state machine's chunks of a snapshot that was verified in this process."""
        read = partial(self._disk.read, ref.name)
        return read_snapshot_chunks(read, self.size(ref), self._disk.locate(ref.name))

    def size(self, ref: SnapshotRef) -> int:
        """Size of the snapshot's file."""
        return self._disk.size(ref.name)

    def read(self, ref: SnapshotRef, offset: int, length: int) -> bytes:
        """Read bytes of the file, to send them to a follower."""
        return self._disk.read(ref.name, offset, length)

    def file_id(self, ref: SnapshotRef) -> bytes:
        """The checksum at the end of the file, which identifies the file. It is not verified here."""
        return self._disk.read(ref.name, max(0, self.size(ref) - DIGEST_BYTES), DIGEST_BYTES)

    def begin(self, header: SnapshotHeader) -> SnapshotWriter:
        """Start saving a snapshot. Only one may be saved at a time, and an unfinished one is discarded."""
        self._writer = SnapshotWriter(self._disk, header)
        return self._writer

    def receive(self, source: SnapshotSource) -> SnapshotReceiver:
        """Receive a snapshot, and continue an earlier transfer of the same file. Only one may be received at a time:
        parts of all other files are discarded."""
        self._drop_parts(keep=source.name)
        self._receiver = SnapshotReceiver(self._disk, source)
        return self._receiver

    def close(self) -> None:
        """Close the files of unfinished snapshots. The next start removes or continues them."""
        for unfinished in (self._writer, self._receiver):
            if unfinished is not None:
                unfinished.close()

    def _drop_parts(self, *, keep: str | None = None) -> None:
        for name in self._disk.list(SNAPSHOT_DIR):
            path = f"{SNAPSHOT_DIR}/{name}"
            if _PART.fullmatch(name) and path != keep:
                self._disk.remove(path)

    def prune(self, in_use: Collection[SnapshotRef] = ()) -> int:
        """Remove all snapshots except the newest ones and those in use, which are being sent.

        Returns:
            The index of the oldest snapshot left, to which the log may be compacted. 0 if there is none.
        """
        refs = self.list()
        kept = [ref for position, ref in enumerate(refs) if position < self._keep or ref in in_use]
        removed = [ref for ref in refs if ref not in kept]
        for ref in removed:
            self._disk.remove(ref.name)
            failpoints.hit("snapshot.prune.remove.after")
        if removed:
            self._disk.fsync_dir(SNAPSHOT_DIR)
        return kept[-1].index if kept else 0

    def set_aside(self, ref: SnapshotRef) -> None:
        """Keep a damaged file for inspection, under a name that is not a snapshot's."""
        self._disk.rename(ref.name, ref.name + _CORRUPT_SUFFIX)
        self._disk.fsync_dir(SNAPSHOT_DIR)


def seed_data_dir(
    disk: Disk, identity: LogOwner, header: SnapshotHeader, chunks: Iterable[bytes], *, term: int | None = None
) -> SnapshotRef:
    """Fill an empty data directory, so that a member starts with this state. This is used to restore a whole cluster.

    Every member of the new cluster must be seeded with the same snapshot, so that the log continues at the same index
    on all members. The log is written last: a directory with a snapshot and without a log is an unfinished restore, and
    is refused.

    Args:
        term: the term in which the member begins, if it has seen a later term than the state's.

    Raises:
        ConfigError: the directory is not empty, or a log cannot continue from this header.
        StorageError: a disk operation failed.
    """
    if Wal.exists(disk) or disk.list(SNAPSHOT_DIR):
        raise ConfigError(f"{disk.locate('')} already holds data; restore into an empty directory")
    if header.index < 1 or header.term < 1 or header.cluster_id != identity.cluster_id:
        raise ConfigError(
            f"snapshot header with index {header.index}, term {header.term}, cluster {header.cluster_id:x} cannot "
            f"seed a member of cluster {identity.cluster_id:x}"
        )
    writer = SnapshotStore(disk).begin(header)
    for chunk in chunks:
        writer.add(chunk)
    ref = writer.commit()
    wal = Wal.create(
        disk,
        identity,
        first_index=header.index + 1,
        hard_state=HardState(term=header.term if term is None else term, commit_index=header.index),
    )
    wal.close()
    return ref


def _fresh(disk: Disk, name: str) -> DiskFile:
    if disk.exists(name):
        disk.remove(name)
    return disk.open_append(name)


def _write_behind(file: DiskFile, data: bytes, unsynced_bytes: int) -> int:
    """Append data, and sync the file when enough data have been written. Returns the number of bytes that are not
    synced yet."""
    file.append(data)
    unsynced_bytes += len(data)
    if unsynced_bytes < _SYNC_BYTES:
        return unsynced_bytes
    file.sync()
    return 0


def _publish(disk: Disk, file: DiskFile, name: str, ref: SnapshotRef, step: str) -> None:
    try:
        file.sync()
        failpoints.hit(f"{step}.sync.after")
        disk.rename(name, ref.name)
        failpoints.hit(f"{step}.rename.after")
        disk.fsync_dir(SNAPSHOT_DIR)
        failpoints.hit(f"{step}.dirsync.after")
    except StorageError as error:
        _log.error("snapshot not saved index=%d term=%d: %s", ref.index, ref.term, error)
        raise
    finally:
        file.close()


def _verify(disk: Disk, name: str, ref: SnapshotRef) -> SnapshotInfo:
    where = disk.locate(name)
    info = verify_snapshot(partial(disk.read, name), disk.size(name), where)
    if (info.header.index, info.header.term) != (ref.index, ref.term):
        raise CorruptStateError(
            f"snapshot {where} contains entry {info.header.index} of term {info.header.term}, which does not match "
            "its name"
        )
    return info
