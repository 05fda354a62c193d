"""Export of the state as etcd's own bbolt database file, for ``etcdutl snapshot restore``, and the hashes (HashKV,
Hash) over the database's buckets.

The schema is that of etcd 3.4's backend, which later releases read and upgrade. The export has the state at the time
when it was created, and is read in steps while writes go on. Meanwhile it holds a pin on the history, a reference to
each key that is older than the last compaction, and the small tables.

The file is written from start to end, without a temporary file, in two passes over the same entries. The first pass
(:class:`BucketPlan`) determines the sizes, so that every page has its number before anything is written. The second
pass (:class:`BoltFile`) yields the pages.

Source: etcd server/storage/schema, server/storage/mvcc/{revision,hash,kvstore}.go, server/lease/leasepb. HashKV is that
of 3.4.23. go.etcd.io/bbolt page.go, bucket.go, freelist.go, db.go (version 2, little endian, 4 KiB pages).
"""

from __future__ import annotations

import json
from bisect import bisect_left
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from hashlib import sha256
from heapq import merge
from struct import Struct
from typing import Final, NamedTuple

import google_crc32c

from controlplane.base.clock import Clock, SystemClock
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.pb.etcd import auth_pb2, kv_pb2
from controlplane.pb.quarterdeck.internal.v1.state_pb2 import LeaseRecord
from controlplane.raft.types import Member, RaftStatus
from controlplane.store import errors
from controlplane.store.auth import Role, User
from controlplane.store.keyspace import KeyEvent, KeyspaceHistory, Version
from controlplane.store.store import Store
from controlplane.store.wire import kv_bytes

#: Number of versions that are sorted in one step. The sorted runs are merged when they are read.
_RUN: Final = 2_048

_REVISION = Struct(">qcq")  # main, "_", sub
_TOMBSTONE: Final = b"t"
#: The version of the database format, as a 3.4 server stores it. Newer servers raise it by themselves.
_CLUSTER_VERSION: Final = b"3.4.0"
#: Entries that Hash leaves out, as in etcd, because they differ between members with the same state.
_LOCAL: Final = frozenset({(b"meta", b"consistent_index"), (b"meta", b"term")})

#: Key and value in a bucket.
Entry = tuple[bytes, bytes]


class KVHash(NamedTuple):
    """The result of HashKV. Hashes can be compared only if ``compact_revision`` is equal. It is -1 before the first
    compaction."""

    hash: int
    revision: int
    compact_revision: int


async def hash_kv(store: Store, revision: int) -> KVHash:
    """Compute etcd's own hash of all revisions up to ``revision`` (0: the present one). It is the CRC-32C of the
    ``key`` bucket after the compaction has finished. It is equal on every replica, and equal to the hash of an etcd
    that received the same requests.

    Raises:
        StatusError: OutOfRange, if the revision is compacted or in the future.
    """
    history = store.history()
    try:
        compacted = history.compact_revision
        if 0 < revision < compacted:
            raise errors.compacted()
        if revision > history.revision:
            raise errors.future_revision()
        revision = revision or history.revision
        # Of the versions from before the compaction, only those that still exist at the revision are included. If no
        # key exists at the revision, etcd includes all of them.
        turns = CooperativeLoop(SystemClock())
        runs: list[list[Version]] = []
        if compacted:
            runs = await _runs(history.at(revision), turns) or await _runs(history.at(compacted), turns)
        for run in runs:
            del run[bisect_left(run, (compacted + 1) << 32, key=_order) :]
        crc = await _digest(google_crc32c.value(b"key"), _revisions(history, runs, revision), turns)
        return KVHash(crc, revision, compacted or -1)
    finally:
        history.close()


class Export:
    """The whole state at the time when this object was created. Close it at the end, because compaction cannot free the
    history before.

    Args:
        status: provides the members, the term and the index of the export.
        tls: members' URLs start with https.
        clock: measures the slices of the work.
    """

    def __init__(self, store: Store, status: RaftStatus, *, tls: bool, clock: Clock | None = None) -> None:
        self._turns = CooperativeLoop(clock or SystemClock())
        self._history = store.history()
        self.revision = self._history.revision
        self._tables = _tables(store, status, self._history, tls=tls)
        self._runs: list[list[Version]] | None = None

    def close(self) -> None:
        """Release the pin, so that compaction can free this history. Repeated calls are safe."""
        self._history.close()

    async def hash(self) -> int:
        """CRC-32C over every bucket's name and entries, as in etcd's Hash. ``etcdctl snapshot status`` computes the
        same, except that it includes two entries that differ between members."""
        crc = 0
        for name in self._names():
            crc = google_crc32c.extend(crc, name)
            entries = await self._entries(name)
            crc = await _digest(crc, ((key, value) for key, value in entries if (name, key) not in _LOCAL), self._turns)
        return crc

    async def file(self, chunk_bytes: int) -> tuple[int, AsyncIterator[bytes]]:
        """Create the database file. Returns its length, and its bytes in chunks of equal size. The last data chunk may
        be smaller. After it comes the SHA-256 of all data, which is not included in the length."""
        plans = []
        for name in self._names():
            plan = BucketPlan(name)
            for key, value in await self._entries(name):
                plan.add(key, len(value))
                await self._turns.give()
            plans.append(plan)
        bolt = BoltFile(plans)
        return bolt.size_bytes, self._chunks(bolt, chunk_bytes)

    async def _chunks(self, bolt: BoltFile, chunk_bytes: int) -> AsyncIterator[bytes]:
        digest = sha256()
        waiting = bytearray(bolt.head())
        for name in self._names():
            for page in bolt.bucket(name, await self._entries(name)):
                waiting += page
                await self._turns.give()
                while len(waiting) >= chunk_bytes:
                    chunk = bytes(waiting[:chunk_bytes])
                    del waiting[:chunk_bytes]
                    digest.update(chunk)
                    yield chunk
        waiting += bolt.tail()
        for start in range(0, len(waiting), chunk_bytes):
            chunk = bytes(waiting[start : start + chunk_bytes])
            digest.update(chunk)
            yield chunk
        yield digest.digest()

    def _names(self) -> list[bytes]:
        return sorted((*self._tables, b"key"))

    async def _entries(self, name: bytes) -> Iterator[Entry]:
        if name != b"key":
            return iter(self._tables[name])
        history = self._history
        if self._runs is None:
            found = history.at(history.compact_revision) if history.compact_revision else iter(())
            self._runs = await _runs(found, self._turns)
        return _revisions(history, self._runs, self.revision)


async def _runs(found: Iterable[list[Version]], turns: CooperativeLoop) -> list[list[Version]]:
    """Collect all versions in runs. Each run is sorted in etcd's order."""
    runs: list[list[Version]] = []
    run: list[Version] = []
    for versions in found:
        run += versions
        if len(run) >= _RUN:
            run.sort(key=_order)
            runs.append(run)
            run = []
        await turns.give()
    if run:
        run.sort(key=_order)
        runs.append(run)
    return runs


def _order(version: Version) -> int:
    return version.mod_revision << 32 | version.sub


def _revisions(history: KeyspaceHistory, old: list[list[Version]], last: int) -> Iterator[Entry]:
    """The entries of the ``key`` bucket: the versions from before the compaction, then every later change up to
    revision ``last``."""
    for version in merge(*old, key=_order):
        yield _REVISION.pack(version.mod_revision, b"_", version.sub), kv_bytes(version.frame)
    for revision in range(history.compact_revision + 1, last + 1):
        for event in history.events(revision):
            yield _change(event)


def _change(event: KeyEvent) -> Entry:
    version = event.version
    key = _REVISION.pack(version.mod_revision, b"_", version.sub)
    if event.is_delete:  # an etcd tombstone contains only the key
        return key + _TOMBSTONE, kv_pb2.KeyValue(key=event.key).SerializeToString()
    return key, kv_bytes(version.frame)


async def _digest(crc: int, entries: Iterable[Entry], turns: CooperativeLoop) -> int:
    """Extend the checksum ``crc`` with the entries."""
    for key, value in entries:
        crc = google_crc32c.extend(google_crc32c.extend(crc, key), value)
        await turns.give()
    return crc


def _tables(store: Store, status: RaftStatus, history: KeyspaceHistory, *, tls: bool) -> dict[bytes, list[Entry]]:
    """All buckets except ``key``, each sorted by key."""
    auth = store.auth
    tables = {
        b"alarm": [(alarm.SerializeToString(), b"") for alarm in store.alarms.declared],
        # etcd cannot verify this project's password hashes. Until root sets new passwords, only certificates log in.
        b"auth": [(b"authEnabled", bytes([auth.enabled])), (b"authRevision", auth.revision.to_bytes(8, "big"))],
        b"authRoles": [(role.name.encode(), _role(role)) for role in auth.roles],
        b"authUsers": [(user.name.encode(), _user(user)) for user in auth.users],
        b"cluster": [(b"clusterVersion", _CLUSTER_VERSION)],
        # leasepb.Lease has the same field numbers as LeaseRecord: ID 1, TTL 2, RemainingTTL 3.
        b"lease": [
            (
                lease.id.to_bytes(8, "big", signed=True),
                LeaseRecord(id=lease.id, ttl_s=lease.ttl_s, remaining_ttl_s=lease.remaining_ttl_s).SerializeToString(),
            )
            for lease in store.leases
        ],
        b"members": [(b"%x" % member.id, _member(member, tls=tls)) for member in status.members],
        b"members_removed": [],
        b"meta": _meta(status, history),
    }
    return {name: sorted(entries) for name, entries in tables.items()}


def _meta(status: RaftStatus, history: KeyspaceHistory) -> list[Entry]:
    voters = [member.id for member in status.members if not member.learner]
    entries = [
        (b"consistent_index", status.applied_index.to_bytes(8, "big")),
        (b"term", status.term.to_bytes(8, "big")),
        (b"confState", json.dumps({"voters": voters, "auto_leave": False}, separators=(",", ":")).encode()),
    ]
    if history.compact_revision:
        compacted = _REVISION.pack(history.compact_revision, b"_", 0)
        entries += [(b"scheduledCompactRev", compacted), (b"finishedCompactRev", compacted)]
    return entries


def _member(member: Member, *, tls: bool) -> bytes:
    scheme = "https" if tls else "http"
    shown: dict[str, object] = {"id": member.id, "peerURLs": [f"{scheme}://{member.peer_address}"]}
    if member.learner:
        shown["isLearner"] = True
    if member.name:
        shown["name"] = member.name
    if member.client_endpoint:
        shown["clientURLs"] = [f"{scheme}://{member.client_endpoint}"]
    return json.dumps(shown, separators=(",", ":")).encode()


def _user(user: User) -> bytes:
    return auth_pb2.User(name=user.name.encode(), roles=user.roles).SerializeToString()


def _role(role: Role) -> bytes:
    permissions = [permission.message() for permission in role.permissions]
    return auth_pb2.Role(name=role.name.encode(), keyPermission=permissions).SerializeToString()


# -- the file ---------------------------------------------------------------------------------------------------------
#
# Order of the pages: two meta pages, an empty freelist, the leaves and then the branches of each bucket, and the leaf
# of the root bucket. No page is unused, so the file passes bbolt's own check.

PAGE_BYTES: Final = 4096

_BRANCH, _LEAF, _META, _FREELIST = 0x01, 0x02, 0x04, 0x10
_MAGIC: Final = 0xED0CDAED
_VERSION: Final = 2
_BUCKET_ENTRY: Final = 0x01
_TXID: Final = 2

_PAGE_HEAD = Struct("<QHHI")  # id, flags, count, overflow
_LEAF_ENTRY = Struct("<IIII")  # flags, offset from here, key bytes, value bytes
_BRANCH_ENTRY = Struct("<IIQ")  # offset from here, key bytes, page id
_BUCKET = Struct("<QQ")  # root page id, sequence
_META_BODY = Struct("<IIIIQQQQQ")  # magic, version, page bytes, flags, root bucket, freelist, high water mark, txid

_FREELIST_PAGE: Final = 2
_FIRST_PAGE: Final = 3
#: Most elements in one page. The count has 16 bits, and 0xFFFF has a special meaning.
_ELEMENTS_MAX: Final = 0xFFFE


class _Leaf(NamedTuple):
    first_key: bytes
    pages: int


class _Packer:
    """Decides which entry begins a new leaf or branch. The result is the same in both passes."""

    def __init__(self) -> None:
        self.used_bytes = _PAGE_HEAD.size
        self.count = 0

    def fits(self, entry_bytes: int) -> bool:
        return not self.count or (self.used_bytes + entry_bytes <= PAGE_BYTES and self.count < _ELEMENTS_MAX)

    def take(self, entry_bytes: int) -> None:
        self.used_bytes += entry_bytes
        self.count += 1

    @property
    def pages(self) -> int:
        """Number of pages of the present leaf or branch. It is more than one only if an entry is very large."""
        return -(-self.used_bytes // PAGE_BYTES)


class BucketPlan:
    """The first pass over one bucket's entries, which must be in ascending order of keys."""

    def __init__(self, name: bytes) -> None:
        self.name = name
        self._leaves: list[_Leaf] = []
        self._first_key = b""
        self._packer = _Packer()

    def add(self, key: bytes, value_bytes: int) -> None:
        entry_bytes = _LEAF_ENTRY.size + len(key) + value_bytes
        if not self._packer.fits(entry_bytes):
            self._close()
        if not self._packer.count:
            self._first_key = key
        self._packer.take(entry_bytes)

    def _close(self) -> None:
        self._leaves.append(_Leaf(self._first_key, self._packer.pages))
        self._packer = _Packer()

    def leaves(self) -> Sequence[_Leaf]:
        """End the pass, and return all leaves. There is at least one."""
        if self._packer.count or not self._leaves:
            self._close()
        return self._leaves


class _Tree(NamedTuple):
    """A bucket with page numbers. The leaves begin at page ``start``. The branch pages follow, level by level
    upwards."""

    start: int
    branches: list[tuple[int, list[tuple[bytes, int]]]]  # (page id, [(first key below, page id below)])
    root: int


class BoltFile:
    """The second pass. ``plans`` must be complete and sorted by name."""

    def __init__(self, plans: Sequence[BucketPlan]) -> None:
        page = _FIRST_PAGE
        self._trees: dict[bytes, _Tree] = {}
        for plan in plans:
            tree, page = _number(plan.leaves(), page)
            self._trees[plan.name] = tree
        self._root_page = page
        entries = [(name, _BUCKET.pack(tree.root, 0)) for name, tree in self._trees.items()]
        self._root = _leaf(page, entries, _BUCKET_ENTRY)
        self._pages = page + len(self._root) // PAGE_BYTES

    @property
    def size_bytes(self) -> int:
        """Size of the whole file."""
        return self._pages * PAGE_BYTES

    def head(self) -> bytes:
        """The pages before the first bucket."""
        metas = [self._meta(page, _TXID - page) for page in (0, 1)]
        return b"".join([*metas, _pad(_PAGE_HEAD.pack(_FREELIST_PAGE, _FREELIST, 0, 0))])

    def bucket(self, name: bytes, entries: Iterable[Entry]) -> Iterator[bytes]:
        """The pages of one bucket, one at a time. ``entries`` must be the same as in the first pass, in the same
        order."""
        tree = self._trees[name]
        page, packer = tree.start, _Packer()
        waiting: list[Entry] = []
        for key, value in entries:
            entry_bytes = _LEAF_ENTRY.size + len(key) + len(value)
            if not packer.fits(entry_bytes):
                yield _leaf(page, waiting)
                page += packer.pages
                packer, waiting = _Packer(), []
            packer.take(entry_bytes)
            waiting.append((key, value))
        yield _leaf(page, waiting)
        for number, children in tree.branches:
            yield _branch(number, children)

    def tail(self) -> bytes:
        """The pages after the last bucket."""
        return self._root

    def _meta(self, page: int, txid: int) -> bytes:
        body = _META_BODY.pack(
            _MAGIC, _VERSION, PAGE_BYTES, 0, self._root_page, 0, _FREELIST_PAGE, self._pages, txid
        )  # fmt: skip
        return _pad(_PAGE_HEAD.pack(page, _META, 0, 0) + body + _fnv1a(body).to_bytes(8, "little"))


def _number(leaves: Sequence[_Leaf], page: int) -> tuple[_Tree, int]:
    """Assign a number to every page of a bucket. Returns the tree and the next free number."""
    start = page
    level: list[tuple[bytes, int]] = []
    for leaf in leaves:
        level.append((leaf.first_key, page))
        page += leaf.pages
    branches: list[tuple[int, list[tuple[bytes, int]]]] = []
    while len(level) > 1:
        above: list[tuple[bytes, int]] = []
        for children, pages in _by_branch(level):
            branches.append((page, children))
            above.append((children[0][0], page))
            page += pages
        level = above
    return _Tree(start, branches, level[0][1]), page


def _by_branch(level: Iterable[tuple[bytes, int]]) -> Iterator[tuple[list[tuple[bytes, int]], int]]:
    """Yield the children of each branch above this level, and its number of pages."""
    children: list[tuple[bytes, int]] = []
    packer = _Packer()
    for key, page in level:
        entry_bytes = _BRANCH_ENTRY.size + len(key)
        # A branch needs at least two children, or the number of levels would be infinite.
        if len(children) >= 2 and not packer.fits(entry_bytes):
            yield children, packer.pages
            children = []
            packer = _Packer()
        packer.take(entry_bytes)
        children.append((key, page))
    yield children, packer.pages


def _leaf(page: int, entries: Sequence[Entry], flags: int = 0) -> bytes:
    heads: list[bytes] = []
    data: list[bytes] = []
    offset = _LEAF_ENTRY.size * len(entries)
    for key, value in entries:
        heads.append(_LEAF_ENTRY.pack(flags, offset, len(key), len(value)))
        data += (key, value)
        offset += len(key) + len(value) - _LEAF_ENTRY.size
    return _node(page, _LEAF, heads, data)


def _branch(page: int, children: Sequence[tuple[bytes, int]]) -> bytes:
    heads: list[bytes] = []
    data: list[bytes] = []
    offset = _BRANCH_ENTRY.size * len(children)
    for key, below in children:
        heads.append(_BRANCH_ENTRY.pack(offset, len(key), below))
        data.append(key)
        offset += len(key) - _BRANCH_ENTRY.size
    return _node(page, _BRANCH, heads, data)


def _node(page: int, kind: int, heads: Sequence[bytes], data: Sequence[bytes]) -> bytes:
    """Return a leaf or a branch, which overflows into further pages if it is large."""
    body = b"".join((*heads, *data))
    overflow = -(-(_PAGE_HEAD.size + len(body)) // PAGE_BYTES) - 1
    return _pad(_PAGE_HEAD.pack(page, kind, len(heads), overflow) + body)


def _pad(page: bytes) -> bytes:
    return page + bytes(-len(page) % PAGE_BYTES)


def _fnv1a(data: bytes) -> int:
    """FNV-1a, 64 bits."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 & 0xFFFFFFFFFFFFFFFF
    return value
