"""One cluster's backups in an object store: snapshots with their manifests, and segments of the log.

Stored objects are never trusted: every read verifies the object before it is returned. Every call blocks, so call these
functions outside the event loop. The names of the objects are defined in ``names``.

- A snapshot is published by its manifest, a small JSON object beside the snapshot file that is written last. The
  manifest repeats the file's own header, so that `list` need not read the file, nor have the key of an encrypted one.
  It also contains the checksum of the stored bytes.
- A segment contains entries of the log::

    segment = magic 8 | format version u32 | header length u32 | SegmentHeader | zstd frame of the entries | SHA-256
    entries = (length u32 | ArchivedEntry)*

  The SHA-256 covers everything before it.
- A pack contains many segments in one file. Each segment is unchanged, encrypted or not. The pack has no checksum of
  its own, so damage to one segment does not affect the others::

    pack = magic 8 | format version u32 | count u32 | (first index u64 | last index u64 | length u32)* | segment*

Any number of processes may add, merge and remove objects at once, without a lock, because of this invariant: **a
segment is removed only after a published object has replaced it**, which is a pack with its entries, or a kept snapshot
that includes them. A name is never used for other entries, and only retention removes a pack. So an interrupted or late
removal leaves entries twice, but never a gap. A reader that misses a segment lists the log again.
"""

from __future__ import annotations

import io
import json
import struct
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from hashlib import file_digest, sha256
from itertools import pairwise
from pathlib import Path
from typing import BinaryIO, Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from google.protobuf.message import DecodeError

from controlplane.base.errors import ConfigError, CorruptStateError, StorageError
from controlplane.base.formats.compression import ZstdError, compress, content_bytes, decompress
from controlplane.base.limits import MIB
from controlplane.pb.quarterdeck.internal.v1.archive_pb2 import ArchivedEntry, SegmentHeader
from controlplane.raft.snapshots import SnapshotInfo, inspect_snapshot_file
from controlplane.recovery import encryption
from controlplane.recovery.names import ENDS, LOG, MANIFEST_SUFFIX, SNAPSHOTS, ClusterName, SegmentName, SnapshotName
from controlplane.recovery.object_store import BackupStorage, check_room, is_url, open_objects
from controlplane.recovery.snapshot_file import describe_file

_COPY_BYTES: Final = 1 << 20
#: Maximum number of times that a folder is listed again while objects disappear from it. If the limit is reached, only
#: old backups are still being removed.
_LISTINGS_MAX: Final = 10


@dataclass(frozen=True, slots=True)
class BackupKeys:
    """The keys of a repository. New objects are encrypted to ``recipients``, or not encrypted if there are none.
    ``identities`` open encrypted objects."""

    recipients: Sequence[X25519PublicKey] = ()
    identities: Sequence[X25519PrivateKey] = ()


def clusters(objects: BackupStorage) -> list[ClusterName]:
    """List the clusters that have backups in a store. Raises StorageError."""
    return [name for name in map(ClusterName.parse, objects.folders()) if name is not None]


def clusters_at(location: str) -> list[ClusterName]:
    """Like :func:`clusters`, for a path or URL. Raises ConfigError too."""
    return clusters(open_objects(location))


class Repository:
    """The backups of one cluster in an object store."""

    def __init__(self, objects: BackupStorage, cluster: ClusterName, keys: BackupKeys | None = None) -> None:
        self.cluster = cluster
        self.cluster_id = cluster.cluster_id
        self._objects = objects
        self._keys = keys or BackupKeys()
        self._folder = str(cluster)
        self._last_pack: tuple[SegmentName, bytes] | None = None

    @property
    def url(self) -> str:
        """Location of the store, for messages."""
        return self._objects.url

    @property
    def can_decrypt(self) -> bool:
        """Whether a secret key was given. The key may be the wrong one."""
        return bool(self._keys.identities)

    # -- snapshots -----------------------------------------------------------------------------------------------

    def snapshots(self) -> list[SnapshotName]:
        """List the published snapshots, newest first. Raises StorageError."""
        found = {stored.name for stored in self._objects.listing(f"{self._folder}/{SNAPSHOTS}")}
        names = (SnapshotName.parse(name) for name in found if name + MANIFEST_SUFFIX in found)
        return sorted((name for name in names if name is not None), reverse=True)

    def locate(self, name: SnapshotName | SegmentName) -> str:
        """Return the path or URL of a snapshot or segment."""
        return self._objects.locate(self._path(name))

    def manifest(self, name: SnapshotName) -> SnapshotManifest:
        """Read a snapshot's manifest. Raises CorruptStateError, ConfigError (a newer format), StorageError."""
        path = self._path(name) + MANIFEST_SUFFIX
        return SnapshotManifest.decode(self._objects.read(path), self._objects.locate(path))

    def save(self, source: Path, *, saved_by: str) -> tuple[SnapshotName, SnapshotManifest]:
        """Publish a plain snapshot file. The file is verified first, and is encrypted if there are recipients.

        Raises:
            CorruptStateError, ConfigError: the file is not a complete snapshot, or belongs to another cluster.
            StorageError: the store reported an error. Nothing is published.
        """
        info, state_hash = describe_file(source)
        return self.publish(source, info, state_hash, saved_by=saved_by)

    def publish(
        self, source: Path, info: SnapshotInfo, state_hash: str, *, saved_by: str
    ) -> tuple[SnapshotName, SnapshotManifest]:
        """Publish a file that :func:`describe_file` has just verified. Otherwise the same as :meth:`save`."""
        header = info.header
        if header.cluster_id != self.cluster_id:
            raise ConfigError(
                f"{source} belongs to cluster {header.cluster_id:x}, and this folder to cluster {self.cluster_id:x}"
            )
        encrypted = bool(self._keys.recipients)
        name = SnapshotName(header.term, header.index, header.created_at_ms, header.revision, encrypted)
        with self._objects.writing(self._path(name)) as target, source.open("rb") as file:
            hashing = _Hashing(target)
            encryption.encrypt(file, hashing, self._keys.recipients)
        manifest = SnapshotManifest(
            file=str(name),
            cluster_id=f"{header.cluster_id:016x}",
            members=tuple(member.name for member in header.members),
            revision=header.revision,
            index=header.index,
            term=header.term,
            created_at_ms=header.created_at_ms,
            file_bytes=hashing.size,
            sha256=hashing.digest.hexdigest(),
            state_hash=state_hash,
            encrypted=encrypted,
            saved_by=saved_by,
        )
        with self._objects.writing(self._path(name) + MANIFEST_SUFFIX) as target:
            target.write(manifest.encode())
        return name, manifest

    def fetch(self, name: SnapshotName, target: Path) -> SnapshotInfo:
        """Copy a snapshot to a plain file. The copy is decrypted and completely verified.

        Raises:
            CorruptStateError: the snapshot is damaged, or does not match its name.
            ConfigError: the snapshot is encrypted and the key is missing or wrong, or a newer version wrote it.
            StorageError: the store, or the disk of ``target``, reported an error.
        """
        where = self.locate(name)
        size = self._size(name)
        check_room(target.parent, 2 * size if name.encrypted else size, what=f"a copy of {where}")
        if name.encrypted:
            _need_identity(self._keys.identities, where)
            sealed = target.with_name(target.name + ".sealed")
            try:
                self._objects.fetch(self._path(name), sealed)
                open_file(sealed, target, self._keys.identities, where)
            finally:
                sealed.unlink(missing_ok=True)
        else:
            self._objects.fetch(self._path(name), target)
        info = inspect_snapshot_file(target, where)
        header = info.header
        if (header.cluster_id, header.index, header.term, header.revision) != (
            self.cluster_id, name.index, name.term, name.revision,
        ):  # fmt: skip
            raise CorruptStateError(f"the content of {where} does not match its name")
        return info

    def stored_digest(self, name: SnapshotName, scratch: Path) -> str:
        """Return the SHA-256 of the stored file. Raises StorageError."""
        self._objects.fetch(self._path(name), scratch)
        digest = sha256()
        with scratch.open("rb") as file:
            while part := file.read(_COPY_BYTES):
                digest.update(part)
        return digest.hexdigest()

    def is_intact(self, name: SnapshotName) -> bool:
        """Whether a stored snapshot matches the checksum in its manifest. This needs no key. Raises StorageError."""
        try:
            wanted = self.manifest(name).sha256
            if is_url(self.url):
                with tempfile.TemporaryDirectory(prefix="qd-snapshot-") as scratch:
                    return self.stored_digest(name, Path(scratch, "copy")) == wanted
            with open(self.locate(name), "rb") as file:  # the disk may have no room for a copy
                return file_digest(file, sha256).hexdigest() == wanted
        except CorruptStateError:
            return False
        except OSError as error:
            raise StorageError(
                f"cannot verify {self.locate(name)}: {error.strerror}", errno=error.errno or 0
            ) from error

    def remove_snapshot(self, name: SnapshotName) -> None:
        """Remove a snapshot. The manifest is removed first, so a partly removed snapshot is not published. Raises
        StorageError."""
        self._objects.remove(self._path(name) + MANIFEST_SUFFIX)
        self._objects.remove(self._path(name))

    def _size(self, name: SnapshotName) -> int:
        stored = self._objects.listing(f"{self._folder}/{SNAPSHOTS}")
        found = next((s.size for s in stored if s.name == str(name)), None)
        if found is None:
            raise StorageError(f"{self.locate(name)} no longer exists")
        return found

    # -- the log -------------------------------------------------------------------------------------------------

    def segments(self) -> list[SegmentName]:
        """List the published segments, in the log's order. Raises StorageError.

        If segments are merged during a listing, it may show neither the old segments nor the new pack. So the folder is
        listed again until no object has disappeared since the previous listing.
        """
        found: set[str] = set()
        for attempt in range(_LISTINGS_MAX):
            before, found = found, {stored.name for stored in self._objects.listing(f"{self._folder}/{LOG}")}
            if attempt and before <= found:
                break
        return sorted(name for name in map(SegmentName.parse, found) if name is not None)

    def segments_from(self, first: int) -> list[SegmentName]:
        """List the segments that begin at or after an entry. This is quick in an archive of any size, but may miss
        segments that are being merged. Raises StorageError."""
        found = self._objects.listing(f"{self._folder}/{LOG}", after=f"{first:016x}")
        return sorted(filter(None, (SegmentName.parse(stored.name) for stored in found)))

    def mark_end(self, name: SegmentName) -> None:
        """Record that no log continues after a segment. Nothing else would show its loss. Raises StorageError."""
        with self._objects.writing(f"{self._folder}/{ENDS}/{name}") as target:
            target.write(b"the log ends with the segment of this name\n")

    def ends(self) -> list[SegmentName]:
        """List the segments of :meth:`mark_end`, including removed ones. Raises StorageError."""
        found = self._objects.listing(f"{self._folder}/{ENDS}")
        return list(filter(None, (SegmentName.parse(stored.name) for stored in found)))

    def save_segment(
        self, header: SegmentHeader, entries: Sequence[ArchivedEntry]
    ) -> tuple[SegmentName, PackedSegment]:
        """Publish a segment. Return its name, and its bytes for :meth:`save_pack`. Raises StorageError if the segment
        was not published."""
        sealed = io.BytesIO()
        encryption.encrypt(io.BytesIO(encode_segment(header, entries)), sealed, self._keys.recipients)
        name = SegmentName(
            header.first_index, header.last_index, header.last_term, header.revision, header.closed_at_ms,
            bool(self._keys.recipients),
        )  # fmt: skip
        self._put(name, sealed.getvalue())
        return name, PackedSegment(name.first, name.last, sealed.getvalue())

    def save_pack(self, parts: Sequence[tuple[SegmentName, PackedSegment]]) -> SegmentName:
        """Publish consecutive segments as one file, then remove them. Raises StorageError. After an error, either all
        segments or the pack exist."""
        (first, _), (last, _) = parts[0], parts[-1]
        revision = max(name.revision for name, _ in parts)
        name = SegmentName(first.first, last.last, last.last_term, revision, last.closed_at_ms, packed=True)
        self._put(name, encode_pack([part for _, part in parts]))
        self.remove_segments(packed for packed, _ in parts)
        return name

    def mirror_log(self, plain: Repository, *, after: int) -> None:
        """Make this log an encrypted copy of the entries after an index in an unencrypted repository. Raises
        StorageError, also if that repository merges segments meanwhile, and CorruptStateError."""

        def sealed(data: bytes) -> bytes:
            target = io.BytesIO()
            encryption.encrypt(io.BytesIO(data), target, self._keys.recipients)
            return target.getvalue()

        wanted = {replace(name, encrypted=not name.packed): name for name in plain.segments() if name.last > after}
        present = set(self.segments())
        for name in sorted(wanted.keys() - present):
            data = plain._objects.read(plain._path(wanted[name]))
            parts = (part._replace(data=sealed(part.data)) for part in _parts(data, plain.locate(name)))
            self._put(name, encode_pack(list(parts)) if name.packed else sealed(data))
        self.remove_segments(present - wanted.keys())

    def read_segment(self, name: SegmentName, index: int) -> tuple[SegmentHeader, list[ArchivedEntry]]:
        """Read the segment that contains an entry, which is either this segment or part of this pack. The result is
        decrypted and verified. Raises the same exceptions as :meth:`fetch`."""
        where = self.locate(name)
        data = self._read(name)
        if name.packed:
            data = find_part(data, index, where)
        if encryption.is_encrypted(data):
            _need_identity(self._keys.identities, where)
            opened = io.BytesIO()
            encryption.decrypt(io.BytesIO(data), opened, self._keys.identities, where)
            data = opened.getvalue()
        header, entries = decode_segment(data, where)
        found = (header.first_index, header.last_index)
        renamed = not name.packed and found != (name.first, name.last)
        if header.cluster_id != self.cluster_id or renamed or not found[0] <= index <= found[1]:
            raise CorruptStateError(f"the content of segment {where} does not match its name")
        return header, entries

    def _put(self, name: SegmentName, data: bytes) -> None:
        with self._objects.writing(self._path(name)) as target:
            target.write(data)

    def _read(self, name: SegmentName) -> bytes:
        """Read a segment or a pack. The last pack is cached, because it is read once for each of its segments."""
        if self._last_pack is not None and self._last_pack[0] == name:
            return self._last_pack[1]
        data = self._objects.read(self._path(name))
        self._last_pack = (name, data) if name.packed else None
        return data

    def unpublished(self) -> list[SnapshotName]:
        """List the snapshots without a manifest. They are being saved at this moment, or were left by a writer that was
        killed."""
        found = {stored.name for stored in self._objects.listing(f"{self._folder}/{SNAPSHOTS}")}
        names = (SnapshotName.parse(name) for name in found if name + MANIFEST_SUFFIX not in found)
        return sorted(name for name in names if name is not None)

    def remove_segments(self, names: Iterable[SegmentName]) -> None:
        """Remove segments, in any order. Raises StorageError."""
        self._objects.remove(*map(self._path, names))

    def _path(self, name: SnapshotName | SegmentName) -> str:
        return f"{self._folder}/{SNAPSHOTS if isinstance(name, SnapshotName) else LOG}/{name}"


def open_file(source: Path, target: Path, identities: Sequence[X25519PrivateKey], where: str) -> None:
    """Decrypt a file into another file.

    Raises:
        ConfigError: the key is missing or wrong.
        CorruptStateError: the file is damaged.
        StorageError: the disk reported an error.
    """
    _need_identity(identities, where)
    try:
        with source.open("rb") as sealed, target.open("wb") as plain:
            encryption.decrypt(sealed, plain, identities, where)
    except OSError as error:
        raise StorageError(f"cannot decrypt {where}: {error.strerror or error}", errno=error.errno or 0) from error


def _need_identity(identities: Sequence[X25519PrivateKey], where: str) -> None:
    if not identities:
        raise ConfigError(f"{where} is encrypted; give the key file that decrypts it (--key-file)")


class _Hashing:
    """Passes writes on to a target, and computes their checksum and size."""

    def __init__(self, target: BinaryIO) -> None:
        self._target = target
        self.digest = sha256()
        self.size = 0

    def write(self, data: bytes) -> int:
        self.digest.update(data)
        self.size += len(data)
        return self._target.write(data)


# -- the manifest of a snapshot ------------------------------------------------------------------------------------


MANIFEST_FORMAT_VERSION: Final = 1
_KIND: Final = "quarterdeck-snapshot"


@dataclass(frozen=True, slots=True)
class SnapshotManifest:
    """The manifest of a published snapshot.

    Attributes:
        file: name of the snapshot object beside the manifest.
        cluster_id: 16 hex digits.
        members: names of the cluster's members at that time.
        file_bytes, sha256: size and checksum of the stored file, encrypted or not.
        state_hash: hex digest of the state, as `qd status` shows it at that revision.
        saved_by: the replica or command that saved the snapshot.
    """

    file: str
    cluster_id: str
    members: tuple[str, ...]
    revision: int
    index: int
    term: int
    created_at_ms: int
    file_bytes: int
    sha256: str
    state_hash: str
    encrypted: bool
    saved_by: str
    format_version: int = MANIFEST_FORMAT_VERSION

    def encode(self) -> bytes:
        return (json.dumps({"kind": _KIND, **asdict(self)}, indent=1) + "\n").encode()

    @classmethod
    def decode(cls, data: bytes, where: str) -> SnapshotManifest:
        """Parse a manifest. Raises CorruptStateError (unreadable) or ConfigError (a newer version wrote it)."""
        try:
            raw = json.loads(data)
            if raw.pop("kind") != _KIND:
                raise CorruptStateError(f"{where} is not a manifest of a snapshot")
            version = int(raw["format_version"])
            if version > MANIFEST_FORMAT_VERSION:
                raise ConfigError(
                    f"manifest {where} has format {version}, this version reads up to {MANIFEST_FORMAT_VERSION}"
                )
            raw["members"] = tuple(raw["members"])
            return cls(**raw)
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise CorruptStateError(f"manifest {where} is damaged: {error}") from error


# -- encoding of segments and packs --------------------------------------------------------------------------------


SEGMENT_FORMAT_VERSION: Final = 1
#: Maximum size of a segment's entries that a reader accepts. The archiver closes segments at a much smaller size.
BODY_BYTES_MAX: Final = 64 * MIB
_HEADER_BYTES_MAX: Final = MIB
_MAGIC: Final = b"QDLOGSG\n"
_PREFIX: Final = struct.Struct("<8sII")
_PACK_MAGIC: Final = b"QDLOGPK\n"
_PART: Final = struct.Struct("<QQI")
_U32: Final = struct.Struct("<I")
_DIGEST_BYTES: Final = 32
_LEVEL: Final = 3


def encode_segment(header: SegmentHeader, entries: Sequence[ArchivedEntry]) -> bytes:
    """Encode a segment. Sets the indexes, last term and size in ``header`` from the entries.

    Raises:
        ValueError: there is no entry, there is a gap between entries, or the entries are too big for one segment.
    """
    if not entries or any(b.index != a.index + 1 for a, b in pairwise(entries)):
        raise ValueError("the entries of a segment must have no gap")
    body = b"".join(_U32.pack(len(data)) + data for data in (entry.SerializeToString() for entry in entries))
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(f"the segment has {len(body)} bytes, and the limit is {BODY_BYTES_MAX}")
    header.first_index, header.last_index = entries[0].index, entries[-1].index
    header.last_term, header.body_bytes = entries[-1].term, len(body)
    head = header.SerializeToString(deterministic=True)
    data = _PREFIX.pack(_MAGIC, SEGMENT_FORMAT_VERSION, len(head)) + head
    data += compress(body, _LEVEL)
    return data + sha256(data).digest()


def decode_segment(data: bytes, where: str) -> tuple[SegmentHeader, list[ArchivedEntry]]:
    """Verify and decode a segment.

    Raises:
        CorruptStateError: the data is not a segment, or is damaged.
        ConfigError: a newer version wrote it.
    """
    if len(data) < _PREFIX.size + _DIGEST_BYTES or not data.startswith(_MAGIC):
        raise CorruptStateError(f"{where} is not a segment of an archived log, or its beginning is damaged")
    _, version, header_bytes = _PREFIX.unpack_from(data)
    content, digest = data[:-_DIGEST_BYTES], data[-_DIGEST_BYTES:]
    if sha256(content).digest() != digest:
        raise CorruptStateError(f"segment {where} is damaged or incomplete: its checksum does not match")
    if version > SEGMENT_FORMAT_VERSION:
        raise ConfigError(f"segment {where} has format {version}, this version reads up to {SEGMENT_FORMAT_VERSION}")
    try:
        header = SegmentHeader.FromString(content[_PREFIX.size : _PREFIX.size + header_bytes])
        entries = _entries(_body(content[_PREFIX.size + header_bytes :], header, where), where)
    except DecodeError as error:
        raise CorruptStateError(f"segment {where} does not decode: {error}") from error
    indexes = [entry.index for entry in entries]
    if not entries or indexes != list(range(header.first_index, header.last_index + 1)):
        raise CorruptStateError(f"the entries of segment {where} do not match its header")
    return header, entries


def _body(frame: bytes, header: SegmentHeader, where: str) -> bytes:
    if header.body_bytes > BODY_BYTES_MAX:
        raise CorruptStateError(
            f"the header of segment {where} claims {header.body_bytes} bytes of entries, which is too many"
        )
    try:
        if content_bytes(frame) != header.body_bytes:
            raise CorruptStateError(f"segment {where} has contradictory sizes in its header")
        return decompress(frame)
    except ZstdError as error:
        raise CorruptStateError(f"segment {where} has unreadable entries: {error}") from error


def _entries(body: bytes, where: str) -> list[ArchivedEntry]:
    entries, at = [], 0
    while at < len(body):
        if at + _U32.size > len(body):
            raise CorruptStateError(f"segment {where} ends inside an entry")
        (length,) = _U32.unpack_from(body, at)
        at += _U32.size
        if at + length > len(body):
            raise CorruptStateError(f"segment {where} ends inside an entry")
        entries.append(ArchivedEntry.FromString(body[at : at + length]))
        at += length
    return entries


class PackedSegment(NamedTuple):
    """One segment of a pack, with the entries ``first`` to ``last``. ``data`` may be encrypted."""

    first: int
    last: int
    data: bytes


def encode_pack(parts: Sequence[PackedSegment]) -> bytes:
    """Encode a pack. Raises ValueError if there is no part, or a gap between two parts."""
    if not parts or any(b.first != a.last + 1 for a, b in pairwise(parts)):
        raise ValueError("the segments of a pack must have no gap")
    index = b"".join(_PART.pack(part.first, part.last, len(part.data)) for part in parts)
    head = _PREFIX.pack(_PACK_MAGIC, SEGMENT_FORMAT_VERSION, len(parts)) + index
    return head + b"".join(part.data for part in parts)


def find_part(data: bytes, index: int, where: str) -> bytes:
    """Return the segment of a pack that contains an entry. The segment is not verified.

    Raises:
        CorruptStateError: the data is not a pack, or does not contain the entry.
        ConfigError: a newer version wrote it.
    """
    for part in _parts(data, where):
        if part.first <= index <= part.last:
            return part.data
    raise CorruptStateError(f"pack {where} does not contain entry {index}")


def _parts(data: bytes, where: str) -> Iterator[PackedSegment]:
    if len(data) < _PREFIX.size or not data.startswith(_PACK_MAGIC):
        raise CorruptStateError(f"{where} is not a pack of segments, or its beginning is damaged")
    _, version, count = _PREFIX.unpack_from(data)
    if version > SEGMENT_FORMAT_VERSION:
        raise ConfigError(f"pack {where} has format {version}, this version reads up to {SEGMENT_FORMAT_VERSION}")
    at = _PREFIX.size + count * _PART.size
    if at > len(data):
        raise CorruptStateError(f"pack {where} ends inside its index")
    for first, last, length in _PART.iter_unpack(data[_PREFIX.size : at]):
        yield PackedSegment(first, last, data[at : at + length])
        at += length
