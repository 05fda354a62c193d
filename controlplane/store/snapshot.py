"""Snapshots of the store as a canonical stream of bytes, and restores of a snapshot into a running cluster.

The stream is ``MAGIC``, then records (kind: 1 byte, length: 4 bytes, payload), in this order:

=================  ==========================================================================================
``H``              a StateHeader, exactly once
``A`` ``U`` ``R``  the auth store, if it was ever used: an AuthRecord, its UserRecords, its RoleRecords
``L``              a LeaseRecord, in order of grant
``D``              a DedupRecord, oldest first
``K``              sub-revision (4 bytes), then a mvccpb.KeyValue that existed at the compact revision, in key order
``E``              the mvccpb.KeyValue of an event of a retained revision (version 0: a deletion), in order of events
``S`` ``C``        a restore that is under way through the log: a StageRecord, and the records received so far
``Z``              SHA-256 of every byte before this record, exactly once, last
=================  ==========================================================================================

The same state gives the same bytes on every replica, because the stream contains only data that a reader can see, and
nothing that depends on the memory layout. The keys at the compact revision and the later events describe the whole
keyspace, and also the keys of each lease. An event's position among the records of its revision is its sub-revision.

Format 1 had no auth store, no alarms (which are in the header) and no sub-revisions: the keys of one revision are
numbered in key order. A stream without ``S`` is marked as format 2, so that older versions can read it. A stream with
:data:`LAYOUT_KEY` is marked as format 4, so that versions that expect objects under other keys refuse it.

Cutting a snapshot copies the lease and dedup tables (at most about a millisecond) and pins the keyspace. The records
are made while writes go on. Chunks may be joined and split in any way before they reach :func:`load`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from hashlib import sha256
from itertools import chain, starmap
from struct import Struct
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from controlplane.base.errors import Code, CorruptStateError, StatusError
from controlplane.base.limits import AUTH_ROLES_MAX, AUTH_USERS_MAX, REQUEST_BYTES_MAX
from controlplane.base.processes.process import uncollected
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import RestoreBegin, RestoreProgress
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import DedupRecord, LeaseRecord, StageRecord, StateHeader
from controlplane.store.applied_log import Dedup, StateHash
from controlplane.store.auth import Auth, dump_auth, load_auth
from controlplane.store.keyspace import EVERY_KEY, KeyRange, Keyspace, Version, key_range, prefix_end
from controlplane.store.leases import Lease, Leases
from controlplane.store.pin import Pin
from controlplane.store.wire import frame_kv, kv_bytes

FORMAT_VERSION: Final = 4
#: Formats of a stream with a pending restore, and of a stream without one.
_WITH_PENDING: Final = 3
_WITHOUT_PENDING: Final = 2
_READS: Final = (1, 2, 3, 4)
#: This key exists if objects may be stored under the keys that Kubernetes uses. See ``api.stored.places``.
LAYOUT_KEY: Final = b"/quarterdeck/layout"
MAGIC: Final = b"QDSTATE\x01"
HEAD_BYTES: Final = 5
#: Length of the sub-revision before a key's KeyValue.
SUB_BYTES: Final = 4
#: Record kinds of the auth store's head, users and roles.
AUTH_KINDS: Final = b"AUR"
#: Size of a chunk, which is made and loaded in one step. Each record adds a fixed cost, because many small records take
#: longer than their size suggests.
_CHUNK_BYTES: Final = 128 * 1024
_RECORD_COST_BYTES: Final = 128
#: The cost of looking at one batch of keys, which may all be newer than the compact revision. So a chunk may be empty.
_SEARCH_COST_BYTES: Final = 8 * 1024
#: A longer record is spread over several chunks, because a snapshot file limits their size.
_CHUNK_BYTES_MAX: Final = 4 * 1024 * 1024
#: This limit does not apply to a remembered reply, which may contain all values of the store.
_RECORD_BYTES_MAX: Final = 128 * 1024 * 1024
_ORDER: Final = b"HAURLDKESCZ"
_EVENT: Final = ord("E")
_EVENT_STEP: Final = _ORDER.find(_EVENT)
_HEAD: Final = Struct(">BI")
#: Size of one piece of a restore, unless a single record is larger. A replica applies it in a few milliseconds.
PIECE_BYTES: Final = 128 * 1024
#: Size of a piece that contains the largest possible key and value.
PIECE_BYTES_MAX: Final = REQUEST_BYTES_MAX + 64 * 1024
#: The digest before the first piece.
NO_DIGEST: Final = bytes(32)
_STAGED_ORDER: Final = b"AURLK"
_STREAM_BYTES: Final = 64 * 1024


def cut(
    header: StateHeader,
    keyspace: Keyspace,
    auth: Auth,
    leases: Leases,
    dedup: Dedup,
    pending: PendingRestore | None = None,
) -> Iterator[bytes]:
    """Cut a snapshot now. The returned iterator makes the chunks. Its pin on the keyspace ends when the iterator ends
    or is dropped."""
    lease_records = [
        LeaseRecord(id=lease.id, ttl_s=lease.ttl_s, remaining_ttl_s=lease.remaining_ttl_s, is_rewound=lease.is_rewound)
        for lease in leases
    ]
    # Only the generator holds the pin, whether it was started or not, because a reference cycle would keep the pin
    # alive.
    header.format_version = _WITH_PENDING if pending is not None else _WITHOUT_PENDING
    if keyspace.get(LAYOUT_KEY) is not None:
        header.format_version = FORMAT_VERSION
    staged = pending.cut() if pending is not None else iter(())
    records = _records(header, keyspace, dump_auth(auth), lease_records, dedup.entries(), staged)
    return _chunks(keyspace, keyspace.pin(), records)


def cut_part(
    cluster_id: int, keyspace: Keyspace, auth: Auth, leases: Leases, prefixes: Iterable[bytes]
) -> Iterator[bytes]:
    """Like :func:`cut`, but include only the present keys with these prefixes, all leases, and the auth store."""
    revision, ranges = keyspace.revision, list[KeyRange]()
    for prefix in sorted(prefixes):
        if not ranges or prefix not in ranges[-1]:
            ranges.append(key_range(prefix, prefix_end(prefix)))
    header = StateHeader(
        format_version=FORMAT_VERSION, cluster_id=cluster_id, revision=revision, compact_revision=revision
    )
    first = [record(b"H", header.SerializeToString()), *starmap(record, dump_auth(auth)), *map(_lease_record, leases)]
    versions = (version for keys in ranges for version in keyspace.scan_at(keys, revision))
    return _chunks(keyspace, keyspace.pin(), chain(first, (_key_record(one.sub, one.frame) for one in versions)))


def _chunks(keyspace: Keyspace, pin: Pin, records: Iterator[bytes]) -> Iterator[bytes]:
    digest = sha256()
    pieces, size = [MAGIC], len(MAGIC)
    for piece in records:
        pieces.append(piece)
        size += len(piece) + _RECORD_COST_BYTES if piece else _SEARCH_COST_BYTES
        if size >= _CHUNK_BYTES:
            chunk = b"".join(pieces)
            for at in range(0, max(1, len(chunk)), _CHUNK_BYTES_MAX):
                part = chunk[at : at + _CHUNK_BYTES_MAX]
                digest.update(part)
                yield part
            pieces, size = [], 0
    chunk = b"".join(pieces)
    digest.update(chunk)
    keyspace.unpin(pin)
    yield chunk + record(b"Z", digest.digest())


def _records(
    header: StateHeader,
    keyspace: Keyspace,
    auth: list[tuple[bytes, bytes]],
    leases: list[LeaseRecord],
    dedup: dict[bytes, tuple[int, bytes]],
    staged: Iterator[bytes],
) -> Iterator[bytes]:
    yield record(b"H", header.SerializeToString(deterministic=True))
    for kind, payload in auth:
        yield record(kind, payload)
    for lease in leases:
        yield record(b"L", lease.SerializeToString())
    for request_id, (index, reply) in dedup.items():
        yield record(b"D", DedupRecord(request_id=request_id, index=index, reply=reply).SerializeToString())
    first, last = header.compact_revision, header.revision
    # Before the first compaction, the compact revision is 0. No key existed then, and the history is complete.
    if first > 0:
        for versions in keyspace.chunks_at(EVERY_KEY, first):
            for version in versions:
                yield _key_record(version.sub, version.frame)
            yield b""
    for revision in range(first, last + 1):
        for event in keyspace.events(revision):
            yield record(b"E", kv_bytes(event.version.frame))
    yield from staged


def record(kind: bytes, payload: bytes) -> bytes:
    """Encode one record."""
    return kind + len(payload).to_bytes(HEAD_BYTES - 1, "big") + payload


def split(records: bytes) -> Iterator[tuple[int, bytes]]:
    """Split the data into (kind, payload) of each record. Raises CorruptStateError if the last record is incomplete."""
    at, end = 0, len(records)
    while at < end:
        start = at + HEAD_BYTES
        after = start + int.from_bytes(records[at + 1 : start], "big")
        if start > end or after > end:
            raise CorruptStateError("snapshot: a record is cut short")
        yield records[at], records[start:after]
        at = after


def version_of(payload: bytes, sub: int) -> tuple[bytes, Version]:
    """Key and version of a serialized mvccpb.KeyValue. Raises DecodeError."""
    kv = KeyValue.FromString(payload)
    fields = (kv.mod_revision, kv.create_revision, kv.version, kv.lease, frame_kv(payload), sub)
    return kv.key, tuple.__new__(Version, fields)  # this takes half the time of Version(...)


class SnapshotState(NamedTuple):
    """A whole state that was read from a stream and verified."""

    header: StateHeader
    keyspace: Keyspace
    auth: Auth
    leases: dict[int, Lease]
    dedup: Dedup
    hash: StateHash
    pending: PendingRestore | None = None


def load(chunks: Iterable[bytes]) -> SnapshotState:
    """Read a whole stream. The result has only the final state, without its history.

    Raises:
        CorruptStateError: the stream is damaged or incomplete, has an unknown format, or is not a possible state of the
            store.
    """
    loading = SnapshotReader(history=False)
    with uncollected():
        for chunk in chunks:
            loading.feed(chunk)
        return loading.finish()


def read_header(chunk: bytes) -> StateHeader:
    """Read the header of a stream from its first chunk, as :func:`cut` made it. Nothing is verified.

    Raises:
        CorruptStateError: there is no header.
    """
    at = len(MAGIC) + HEAD_BYTES
    if not chunk.startswith(MAGIC + b"H"):
        raise CorruptStateError("snapshot: no header")
    size = int.from_bytes(chunk[at - 4 : at], "big")
    try:
        return StateHeader.FromString(chunk[at : at + size])
    except DecodeError as error:
        raise CorruptStateError(f"snapshot: the header does not decode: {error}") from error


class SnapshotReader:
    """Builds a state from a stream. Pass every chunk to :meth:`feed`, then call :meth:`finish`.

    The time for a chunk is proportional to its size, a few milliseconds for a chunk made by :func:`cut`. Finishing
    takes almost no time. So the event loop can do other work in between. The state is not used anywhere before
    :meth:`finish`.

    Without ``history``, the result is a state whose past is compacted. This takes a third of the time, but
    :meth:`finish` takes much of it.
    """

    def __init__(self, *, history: bool = True) -> None:
        #: If there is no history: the keys that exist after the part of the stream that was read.
        self._present: dict[bytes, Version] | None = None if history else {}
        # The chunks that hold the beginning of an incomplete record, and the size needed to continue.
        self._held: list[bytes] = []
        self._held_bytes = 0
        self._wanted_bytes = 0
        self._digest = sha256()
        self._begun = False
        self._step = 0
        self._ended = False
        self._header: StateHeader | None = None
        self._keyspace, self._dedup = Keyspace(), Dedup()
        self._leases: dict[int, Lease] = {}
        self._auth: list[tuple[int, bytes]] = []
        self._seen: dict[int, int] = {}  # format 1: number of keys seen of each revision
        #: The revision and the sub-revision of the last event.
        self._event_revision = 0
        self._event_sub = 0
        self._pending: PendingRestore | None = None
        self._leased: dict[bytes, Lease] = {}  # the lease of each key that has one
        self._revoked: dict[int, Lease] = {}  # leases that only the history names

    def feed(self, chunk: bytes) -> None:
        """Read the next part of the stream. If this raises CorruptStateError, the object cannot be used any more."""
        if self._ended and chunk:
            raise CorruptStateError("snapshot: bytes after the end")
        data = chunk
        if self._held:
            self._held.append(chunk)
            self._held_bytes += len(chunk)
            if self._held_bytes < self._wanted_bytes:
                return
            data = b"".join(self._held)
        try:
            at = self._read(data)
        except DecodeError as error:
            raise CorruptStateError(f"snapshot: a record does not decode: {error}") from error
        if not self._ended:
            self._digest.update(memoryview(data)[:at])
        rest = data[at:]
        self._held, self._held_bytes = [rest] if rest else [], len(rest)

    def finish(self) -> SnapshotState:
        """Return the whole state. Raises CorruptStateError if the stream is incomplete or contradicts itself."""
        header, keyspace, leases = self._header, self._keyspace, self._leases
        if not self._ended or header is None:
            raise CorruptStateError("snapshot: cut short")
        if self._present is not None:
            keyspace.move_to(max(keyspace.revision, self._event_revision))
            for key in sorted(self._present):
                keyspace.load_key(key, self._present[key])
        if keyspace.revision != header.revision:
            raise CorruptStateError(f"snapshot: revision {keyspace.revision}, the header says {header.revision}")
        self._dedup.floor = header.dedup_floor
        for lease in self._revoked.values():
            if lease.key_count:
                raise CorruptStateError(f"snapshot: a key has lease {lease.id:x}, which does not exist")
        chained = StateHash(header.chain, header.revision, header.state_hash)
        auth = load_auth(self._auth)
        return SnapshotState(header, keyspace, auth, leases, self._dedup, chained, self._pending)

    def _read(self, data: bytes) -> int:
        """Read all complete records, and return the offset of the end of the last one."""
        at, end = 0, len(data)
        self._wanted_bytes = 0
        if not self._begun:
            if end < len(MAGIC):
                return 0
            if not data.startswith(MAGIC):
                raise CorruptStateError("snapshot: not a snapshot of this format")
            at, self._begun = len(MAGIC), True
        while end - at >= HEAD_BYTES:
            start = at + HEAD_BYTES
            kind, size = _HEAD.unpack_from(data, at)
            after = start + size
            if kind == _EVENT and self._step == _EVENT_STEP and after <= end:
                # Most records of a stream are events.
                self._take_event(data[start:after])
                at = after
                continue
            order = _ORDER.find(kind)
            if order < self._step or (size > _RECORD_BYTES_MAX and kind != ord("D")):
                raise CorruptStateError("snapshot: damaged record")
            self._step = order
            if after > end:
                self._wanted_bytes = after - at
                break
            payload = data[start:after]
            if kind == _ORDER[-1]:
                self._end(payload, memoryview(data)[:at])
                if end > after:
                    raise CorruptStateError("snapshot: bytes after the end")
                return end
            self._take(kind, payload)
            at = after
        return at

    def _end(self, trailer: bytes, before: memoryview) -> None:
        self._digest.update(before)
        if trailer != self._digest.digest():
            raise CorruptStateError("snapshot: checksum does not match")
        self._keyspace.commit()
        self._ended = True

    def _take(self, kind: int, payload: bytes) -> None:
        header = self._header
        if kind == _EVENT and header is not None:
            self._take_event(payload)
        elif header is None:
            if kind != ord("H"):
                raise CorruptStateError("snapshot: no header")
            self._begin(StateHeader.FromString(payload))
        elif kind == ord("K"):
            if header.format_version == 1:
                key, version = version_of(payload, 0)
                version = version._replace(sub=self._seen.get(version.mod_revision, 0))
                self._seen[version.mod_revision] = version.sub + 1
            else:
                key, version = version_of(payload[SUB_BYTES:], int.from_bytes(payload[:SUB_BYTES], "big"))
            if self._present is None:
                self._keyspace.load_key(key, version)
            else:
                self._present[key] = version
            self._note_lease(key, version.lease)
        elif kind == ord("L"):
            lease = LeaseRecord.FromString(payload)
            self._leases[lease.id] = Lease(lease.id, lease.ttl_s, lease.remaining_ttl_s, lease.is_rewound)
        elif kind == ord("D"):
            entry = DedupRecord.FromString(payload)
            if self._dedup.reply(entry.request_id) is not None:
                raise CorruptStateError("snapshot: a request is remembered twice")
            self._dedup.remember(entry.request_id, entry.index, entry.reply)
        elif kind in AUTH_KINDS:
            self._auth.append((kind, payload))
        elif kind == ord("S") and self._pending is None:
            self._pending = PendingRestore.load_head(payload)
        elif kind == ord("C") and self._pending is not None:
            self._pending.load_part(payload)
        else:
            raise CorruptStateError("snapshot: a record has no place here")

    def _take_event(self, payload: bytes) -> None:
        kv = KeyValue.FromString(payload)
        key, mod, lease = kv.key, kv.mod_revision, kv.lease
        self._event_sub += 1
        if mod != self._event_revision:
            self._keyspace.commit()
            self._event_revision = mod
            self._event_sub = 0
        fields = (mod, kv.create_revision, kv.version, lease, frame_kv(payload), self._event_sub)
        version = tuple.__new__(Version, fields)  # this takes half the time of Version(...)
        if self._present is None:
            self._keyspace.load_event(key, version)
        elif version.version:
            self._present[key] = version
        else:
            self._present.pop(key, None)
        if lease or key in self._leased:
            self._note_lease(key, lease)

    def _begin(self, header: StateHeader) -> None:
        if header.format_version not in _READS:
            raise CorruptStateError(
                f"snapshot: format {header.format_version}, this version reads up to {FORMAT_VERSION}"
            )
        self._header = header
        self._keyspace.load_start(header.compact_revision)

    def _note_lease(self, key: bytes, lease_id: int) -> None:
        if (held := self._leased.pop(key, None)) is not None:
            held.detach(key)
        if lease_id:
            lease = self._leases.get(lease_id) or self._revoked.setdefault(lease_id, Lease(lease_id, 0))
            lease.attach(key)
            self._leased[key] = lease


def restored_state(
    loaded: SnapshotState, *, revision_bump: int = 1_000_000, applied_index: int = 0, cluster_id: int = 0
) -> Iterator[bytes]:
    """Make a snapshot for a new cluster from the snapshot of an old one, for disaster recovery.

    Keys keep their create and mod revisions. The store's revision increases by ``revision_bump``, and everything before
    it is marked as compacted. So clients that watched or cached the lost cluster must list again, and never see an
    older state. Leases start again with their full TTL, and are rewound, because their last keys are unknown.
    Remembered request ids stay, so a retry of an old write is still applied only once. Their log index becomes
    ``applied_index``, where the new log starts.
    """
    header = StateHeader()
    header.CopyFrom(loaded.header)
    header.cluster_id = cluster_id or loaded.header.cluster_id
    header.applied_index = applied_index
    header.term = 0
    header.dedup_floor = header.lease_epoch = 0
    # These alarms are about members that no longer exist. Alarms that still apply will be raised again.
    del header.alarms[:]
    del header.condemned[:]
    header.revision += revision_bump
    header.compact_revision = header.revision
    dedup = Dedup()
    for request_id, (_, reply) in loaded.dedup.entries().items():
        dedup.remember(request_id, applied_index, reply)
    leases = Leases()
    for lease in loaded.leases.values():
        leases.grant(lease.id, lease.ttl_s).is_rewound = True
    return cut(header, loaded.keyspace, loaded.auth, leases, dedup)


# -- a restore into a running cluster


class PendingRestore:
    """The state of a snapshot that is being restored into a running store. It is built in pieces, separately from the
    present state.

    The pieces go through the log like every write, so all replicas have the same pieces at the same entry. The entry
    that commits the restore replaces the present state with this one (``Store._restore_commit``). Before that, nothing
    of it can be read or watched. A piece consists of whole records of the snapshot stream, in the stream's order: auth
    store, leases, then the keys at the snapshot's revision. The history is not included.

    The pieces are numbered and chained by a digest, which shows how far the restore is and that no piece is missing. If
    a piece is not accepted completely, the restore is given up. The total size may not exceed ``begin.total_bytes``,
    and no key may be newer than the snapshot.

    Args:
        begin: the command that started the restore.
    """

    def __init__(self, begin: RestoreBegin, keyspace: Keyspace | None = None) -> None:
        self.begin = begin
        self.keyspace = keyspace or Keyspace()
        self.keyspace.load_start(max(1, begin.snapshot.revision))
        self.leases: dict[int, Lease] = {}
        self._auth: list[tuple[int, bytes]] = []
        self._next = 0
        self._digest = NO_DIGEST
        self._bytes = 0
        self._step = 0
        self._last_key: bytes | None = None

    @property
    def progress(self) -> RestoreProgress:
        return RestoreProgress(
            next=self._next, digest=self._digest, staged_bytes=self._bytes, staged_keys=self.keyspace.key_count
        )

    def take(self, number: int, records: bytes) -> None:
        """Add the next piece. A piece that was added before changes nothing.

        Raises:
            StatusError: OUT_OF_RANGE, because another piece is next. Nothing is changed.
            CorruptStateError: the piece is invalid, and this restore cannot be used any more.
        """
        if number < self._next:
            return
        if number > self._next:
            raise StatusError(
                Code.OUT_OF_RANGE, f"quarterdeck: piece {self._next} of the restore is next, not {number}"
            )
        self._bytes += len(records)
        if self._bytes > self.begin.total_bytes or len(records) > PIECE_BYTES_MAX:
            raise CorruptStateError("more was sent than announced")
        self._load(records)
        self._next += 1
        self._digest = chained(self._digest, records)

    def _load(self, records: bytes) -> None:
        try:
            for kind, payload in split(records):
                self._take(kind, payload)
        except DecodeError as error:
            raise CorruptStateError(f"a record does not decode: {error}") from error

    def _take(self, kind: int, payload: bytes) -> None:
        step = _STAGED_ORDER.find(kind)
        if step < self._step:
            raise CorruptStateError(f"a record of kind {kind} has no place here")
        self._step = step
        if kind == ord("K"):
            key, version = version_of(payload[SUB_BYTES:], int.from_bytes(payload[:SUB_BYTES], "big"))
            if self._last_key is not None and key <= self._last_key:
                raise CorruptStateError("keys are not in order")
            if not 0 < version.create_revision <= version.mod_revision <= self.begin.snapshot.revision:
                raise CorruptStateError(
                    f"a key of revision {version.mod_revision}, made at {version.create_revision}, in a snapshot of "
                    f"revision {self.begin.snapshot.revision}"
                )
            if version.version < 1:
                raise CorruptStateError("a key that was deleted")
            if version.lease:
                lease = self.leases.get(version.lease)
                if lease is None:
                    raise CorruptStateError(f"a key has lease {version.lease:x}, which does not exist")
                lease.attach(key)
            self._last_key = key
            self.keyspace.load_key(key, version)
        elif kind == ord("L"):
            lease_record = LeaseRecord.FromString(payload)
            self.leases[lease_record.id] = Lease(lease_record.id, lease_record.ttl_s)
        elif len(self._auth) <= AUTH_USERS_MAX + AUTH_ROLES_MAX:
            self._auth.append((kind, payload))
        else:
            raise CorruptStateError("more users and roles than there can be")

    def finish(self, digest: bytes) -> Auth:
        """Check that the data are complete and unchanged, and return the restored auth store.

        Raises:
            CorruptStateError: the data are incomplete or different.
        """
        if self._bytes != self.begin.total_bytes or self._digest != digest:
            raise CorruptStateError(
                f"{self._bytes} of {self.begin.total_bytes} bytes are staged, with digest {self._digest.hex()} instead "
                f"of {digest.hex()}"
            )
        try:
            return load_auth(self._auth)
        except DecodeError as error:
            raise CorruptStateError(f"a record of the auth store does not decode: {error}") from error

    # -- part of the snapshot of a store that is being restored

    def cut(self) -> Iterator[bytes]:
        """Make the records ``S`` and ``C`` of the snapshot stream from the present progress. They are made lazily,
        while the restore continues, is committed, or is given up."""
        head = StageRecord(
            begin=self.begin, next=self._next, digest=self._digest, staged_bytes=self._bytes
        ).SerializeToString(deterministic=True)
        small = [record(bytes((kind,)), payload) for kind, payload in self._auth]
        small += [_lease_record(lease) for lease in self.leases.values()]
        keys = KeyRange(b"", b"" if self._last_key is None else self._last_key + b"\0")
        # Only the generator holds the pin, as for the main keyspace.
        return _cut(head, small, self.keyspace, self.keyspace.pin(), keys, self.begin.snapshot.revision)

    @classmethod
    def load_head(cls, payload: bytes) -> PendingRestore:
        """Create a restore from an ``S`` record. The ``C`` records follow (:meth:`load_part`)."""
        head = StageRecord.FromString(payload)
        pending = cls(head.begin)
        pending._next, pending._digest, pending._bytes = head.next, head.digest, head.staged_bytes
        return pending

    def load_part(self, records: bytes) -> None:
        """Load a ``C`` record. Raises CorruptStateError or DecodeError."""
        self._load(records)


def _cut(
    head: bytes, small: list[bytes], keyspace: Keyspace, pin: Pin, keys: KeyRange, revision: int
) -> Iterator[bytes]:
    yield record(b"S", head)
    part = bytearray()
    for piece in small:
        part += piece
        if len(part) >= _STREAM_BYTES:
            yield record(b"C", bytes(part))
            part.clear()
    if keys.high:
        for version in keyspace.scan_at(keys, max(1, revision)):
            part += _key_record(version.sub, version.frame)
            if len(part) >= _STREAM_BYTES:
                yield record(b"C", bytes(part))
                part.clear()
    if part:
        yield record(b"C", bytes(part))
    keyspace.unpin(pin)


def chained(digest: bytes, records: bytes) -> bytes:
    """The digest after one more piece."""
    return sha256(digest + records).digest()


def split_state(
    keyspace: Keyspace, auth: Auth, leases: Iterable[Lease], *, without: Collection[bytes] = ()
) -> Iterator[bytes]:
    """Split a state into pieces: users and roles, leases with their full TTL, and the newest version of every key
    except those in ``without``."""
    part = bytearray()
    for piece in _records_of(keyspace, auth, leases, without):
        if part and len(part) + len(piece) > PIECE_BYTES:
            yield bytes(part)
            part.clear()
        part += piece
    if part:
        yield bytes(part)


def _records_of(keyspace: Keyspace, auth: Auth, leases: Iterable[Lease], without: Collection[bytes]) -> Iterator[bytes]:
    for kind, payload in dump_auth(auth):
        yield record(kind, payload)
    for lease in leases:
        yield _lease_record(lease)
    for key in keyspace.keys(EVERY_KEY):
        version = keyspace.get(key)
        if version is not None and key not in without:
            yield _key_record(version.sub, version.frame)


def _lease_record(lease: Lease) -> bytes:
    return record(b"L", LeaseRecord(id=lease.id, ttl_s=lease.ttl_s).SerializeToString())


def _key_record(sub: int, frame: bytes) -> bytes:
    kv = kv_bytes(frame)
    return b"K" + (SUB_BYTES + len(kv)).to_bytes(HEAD_BYTES - 1, "big") + sub.to_bytes(SUB_BYTES, "big") + kv
