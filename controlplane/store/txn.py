"""Puts, deletes, transactions and ranges on the keyspace, in etcd's order of evaluation.

A transaction first evaluates every compare, including those of nested transactions, on the state before it. Then it
checks everything that can fail in the chosen branches. Only then does it write. So a refused transaction has no effect,
and a read inside a transaction sees the writes before it. The caller commits the keyspace.
Long work within a write calls ``let_others_run``, and readers then ignore the open revision.

A long read would block everything else on the event loop. So it is made in steps (:class:`Scan`, :func:`read_txn`),
each of which looks at a limited number of keys or events. All steps show the keyspace as it was at the first step,
regardless of writes, compactions or restores between them.

The functions at the end refuse invalid requests before they are proposed, without looking at the state. Apply does not
need these checks for its integrity. They only make the store behave like etcd.

Source: etcd server/etcdserver/txn, and api/v3rpc/key.go for the proposer's checks.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from heapq import merge
from itertools import chain, islice
from typing import Any, Final

from sortedcontainers import SortedDict, SortedList

from controlplane.base.event_loop.cooperative import in_steps, let_others_run, steps_of
from controlplane.base.limits import LEASE_TTL_S_MAX, TXN_OPS_MAX
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.store import errors
from controlplane.store.keyspace import KeyRange, Keyspace, Version, key_range
from controlplane.store.leases import Leases
from controlplane.store.wire import (
    frame_kv,
    key_of,
    previous_kvs,
    put_in_txn,
    put_reply,
    range_header,
    range_kvs,
    range_totals,
    value_of,
)

# These are looked up once, because protobuf's enum wrappers resolve a name in Python on every access.
_NONE = e.RangeRequest.SortOrder.NONE
_DESCEND = e.RangeRequest.SortOrder.DESCEND
_SORT_KEYS: dict[int, Callable[[Version], Any]] = {
    e.RangeRequest.SortTarget.VERSION: lambda version: version.version,
    e.RangeRequest.SortTarget.CREATE: lambda version: version.create_revision,
    e.RangeRequest.SortTarget.MOD: lambda version: version.mod_revision,
    e.RangeRequest.SortTarget.VALUE: lambda version: value_of(version.frame),
}
_VERSION = e.Compare.CompareTarget.VERSION
_CREATE = e.Compare.CompareTarget.CREATE
_MOD = e.Compare.CompareTarget.MOD
_VALUE = e.Compare.CompareTarget.VALUE
_LEASE = e.Compare.CompareTarget.LEASE
_HOLDS: dict[int, Callable[[int], bool]] = {
    e.Compare.CompareResult.EQUAL: lambda order: order == 0,
    e.Compare.CompareResult.NOT_EQUAL: lambda order: order != 0,
    e.Compare.CompareResult.GREATER: lambda order: order > 0,
    e.Compare.CompareResult.LESS: lambda order: order < 0,
}
#: The values that a compare sees for a missing key.
_MISSING = Version(0, 0, 0, 0, frame_kv(b""))
#: Ranges over fewer keys are read in one step.
_KEYS_MIN: Final = 1_000
#: Number of keys or events that one step looks at, which takes about a millisecond.
_STEP: Final = 512
#: Number of keys that are sorted in one step. The sorted runs are merged while the answer is made.
_RUN: Final = 2_048
#: Most operations in a transaction, on all levels and in both branches. They take about a tenth of a second on every
#: replica.
_TXN_OPS_ALL_MAX: Final = 10_000
_SORT_ORDERS = frozenset(e.RangeRequest.SortOrder.values())
_SORT_TARGETS = frozenset(e.RangeRequest.SortTarget.values())


def run_put(keyspace: Keyspace, leases: Leases, request: e.PutRequest) -> bytes:
    """Apply a put. Returns the serialized Reply. Raises StatusError for an empty key, a missing key (ignore_*), or a
    missing lease."""
    _check_put(keyspace, leases, request)
    before = _put(keyspace, leases, request)
    return put_reply(keyspace.revision + 1, before.frame if before is not None and request.prev_kv else b"")


def run_plain_put(keyspace: Keyspace, leases: Leases, key: bytes, value: bytes) -> bytes:
    """Apply a put with only a key and a value. The result is that of :func:`run_put`."""
    _write(keyspace, leases, key, value, 0, keyspace.get(key))
    return put_reply(keyspace.revision + 1)


def run_delete(keyspace: Keyspace, leases: Leases, request: e.DeleteRangeRequest) -> list[bytes]:
    """Apply a delete. Returns the serialized DeleteRangeResponse in pieces."""
    count_before = keyspace.key_count
    pieces: list[bytes] = []
    while keys := _next_to_delete(keyspace, request):
        for step in steps_of(keys):
            frames = [_delete(keyspace, leases, key) for key in step]
            if request.prev_kv:
                pieces.append(previous_kvs(frames))
        let_others_run()
    response = e.DeleteRangeResponse(deleted=count_before - keyspace.key_count)
    response.header.revision = _revision(keyspace)
    return [response.SerializeToString(), *pieces]


def _next_to_delete(keyspace: Keyspace, request: e.DeleteRangeRequest) -> list[bytes]:
    if request.range_end:
        return keyspace.keys(key_range(request.key, request.range_end), _STEP)
    return [] if keyspace.get(request.key) is None else [request.key]


def _delete(keyspace: Keyspace, leases: Leases, key: bytes) -> bytes:
    """Delete a key that exists, and return the frame of its last version."""
    before = keyspace.delete(key)
    assert before is not None
    if before.lease:
        leases.move(key, before.lease, 0)
    return before.frame


def _check_put(keyspace: Keyspace, leases: Leases, request: e.PutRequest) -> None:
    if not request.key:
        raise errors.empty_key()
    if (request.ignore_value or request.ignore_lease) and keyspace.get(request.key) is None:
        raise errors.key_not_found()
    if request.lease and request.lease not in leases:
        raise errors.lease_not_found()


def _put(keyspace: Keyspace, leases: Leases, request: e.PutRequest) -> Version | None:
    """Write the key, and return its version before the write."""
    key, value, lease = request.key, request.value, request.lease
    before = keyspace.get(key)
    if before is not None:
        if request.ignore_value:
            value = value_of(before.frame)
        if request.ignore_lease:
            lease = before.lease
    _write(keyspace, leases, key, value, lease, before)
    return before


def _write(keyspace: Keyspace, leases: Leases, key: bytes, value: bytes, lease: int, before: Version | None) -> None:
    keyspace.put(key, value, lease)
    held = 0 if before is None else before.lease
    if held != lease:
        leases.move(key, held, lease)


def _revision(keyspace: Keyspace) -> int:
    return keyspace.revision + 1 if keyspace.changed else keyspace.revision


def run_txn(keyspace: Keyspace, leases: Leases, request: e.TxnRequest, response: e.TxnResponse) -> None:
    """Apply a transaction, and fill in the empty ``response``. Raises StatusError before anything is written."""
    branch = _Branch(keyspace, request)
    _check(keyspace, leases, branch)
    _execute(keyspace, leases, branch, response)
    response.header.revision = _revision(keyspace)


class _Branch:
    """The branch that a transaction's compares choose. All compares, including nested ones, are evaluated before
    anything is written, because no compare may see a write of its own transaction."""

    def __init__(self, keyspace: Keyspace, request: e.TxnRequest) -> None:
        # A slice of a repeated field is faster than its iterator, which ends with an exception.
        self.succeeded = all(_holds(keyspace, compare) for compare in request.compare[:])
        #: The kind and the request of each operation. A nested transaction has its chosen branch instead.
        self.ops: list[tuple[str, Any]] = []
        for op in (request.success if self.succeeded else request.failure)[:]:
            kind = op.WhichOneof("request") or ""
            inner = getattr(op, kind) if kind else None
            self.ops.append((kind, _Branch(keyspace, op.request_txn) if kind == "request_txn" else inner))


def _check(keyspace: Keyspace, leases: Leases, branch: _Branch) -> None:
    """Check everything that can fail before anything is written, because a write cannot be undone."""
    for kind, op in branch.ops:
        match kind:
            case "request_range":
                check_revision(keyspace, op.revision)
            case "request_put":
                _check_put(keyspace, leases, op)
            case "request_txn":
                _check(keyspace, leases, op)


def _execute(keyspace: Keyspace, leases: Leases, branch: _Branch, response: e.TxnResponse) -> None:
    response.header.SetInParent()
    response.succeeded = branch.succeeded
    for kind, op in branch.ops:
        match kind:
            case "request_range":
                run_range(keyspace, op, _revision(keyspace), response.responses.add().response_range)
                let_others_run()
            case "request_put":
                before = _put(keyspace, leases, op)
                previous = before.frame if before is not None and op.prev_kv else b""
                response.MergeFromString(put_in_txn(keyspace.revision + 1, previous))  # appends one response
            case "request_delete_range":
                answer = response.responses.add()
                for piece in run_delete(keyspace, leases, op):
                    answer.response_delete_range.MergeFromString(piece)
                    let_others_run()
            case "request_txn":
                _execute(keyspace, leases, op, response.responses.add().response_txn)
                let_others_run()
            case _:
                response.responses.add()  # replies are hashed, so an empty operation keeps its empty response


def _holds(keyspace: Keyspace, compare: e.Compare) -> bool:
    """Whether a compare holds. A compare on a range must hold for every key in it. If the range is empty, the compare
    sees zeros, and a compare of values fails."""
    if compare.range_end:
        let_others_run()
        return compare_holds(compare, keyspace.scan(key_range(compare.key, compare.range_end)))
    version = keyspace.get(compare.key)
    return compare_holds(compare, [] if version is None else [version])


def compare_holds(compare: e.Compare, found: list[Version]) -> bool:
    """Evaluate the compare against the keys that were read."""
    if not found:
        return compare.target != _VALUE and _matches(compare, _MISSING)
    return all(_matches(compare, version) for version in in_steps(found))


def _matches(compare: e.Compare, version: Version) -> bool:
    """Evaluate the compare against one key. As in etcd, an unknown target compares as equal, and an unknown result
    always holds."""
    target = compare.target
    order = 0
    if target == _MOD:
        order = _order(version.mod_revision, compare.mod_revision)
    elif target == _VERSION:
        order = _order(version.version, compare.version)
    elif target == _CREATE:
        order = _order(version.create_revision, compare.create_revision)
    elif target == _LEASE:
        order = _order(version.lease, compare.lease)
    elif target == _VALUE and compare.HasField("value"):
        value = value_of(version.frame)
        order = (value > compare.value) - (value < compare.value)
    holds = _HOLDS.get(compare.result)
    return holds is None or holds(order)


def _order(left: int, right: int) -> int:
    return (left > right) - (left < right)


# -- ranges


def run_range(
    keyspace: Keyspace, request: e.RangeRequest, now: int = 0, response: e.RangeResponse | None = None
) -> e.RangeResponse:
    """Read a range. ``now`` is the revision to use as the current one; 0 means the newest committed one. An empty
    ``response`` is filled in.

    Raises:
        StatusError: OutOfRange, for a future or compacted revision.
    """
    check_revision(keyspace, request.revision, now)
    current = now or keyspace.revision
    revision = revision_read(request, current)
    if revision == _revision(keyspace):
        revision = 0
    if not request.range_end:
        version = keyspace.get(request.key, revision)
        count = 0 if version is None else 1
        found = [] if version is None or request.count_only else [version]
    else:
        count, found = _scan(keyspace, request, revision)
    more = False
    if found:
        found = sort(filtered(found, request), request)
        if 0 < request.limit < len(found):
            del found[request.limit :]
            more = True
    if response is None:
        response = e.RangeResponse()
    kvs = [range_kvs([version.frame for version in step], keys_only=request.keys_only) for step in steps_of(found)]
    response.MergeFromString(b"".join((range_header(current), *kvs, range_totals(count, more=more))))
    return response


def check_revision(keyspace: Keyspace, revision: int, now: int = 0) -> None:
    """Check that ``revision`` can be read. ``now`` has the same meaning as in :func:`run_range`. Raises StatusError
    (OutOfRange)."""
    if revision > (now or keyspace.revision):
        raise errors.future_revision()
    if 0 < revision < keyspace.compact_revision:
        raise errors.compacted()


def revision_read(request: e.RangeRequest, current: int) -> int:
    """The revision at which a range reads. As in etcd, a revision below 1 means the current one."""
    return request.revision if request.revision > 0 else current


def _scan(keyspace: Keyspace, request: e.RangeRequest, revision: int) -> tuple[int, list[Version]]:
    keys = key_range(request.key, request.range_end)
    limit = keys_needed(request)
    if not revision:
        return keyspace.count(keys), [] if request.count_only else keyspace.scan(keys, limit)
    if request.count_only:
        return keyspace.count_at(keys, revision), []
    found = list(islice(keyspace.scan_at(keys, revision), limit or None))
    complete = not limit or len(found) < limit
    return len(found) if complete else keyspace.count_at(keys, revision), found


def keys_needed(request: e.RangeRequest) -> int:
    """Number of keys that must be read for the answer, starting at the first, or 0 for all. A sort or a filter needs
    every key before the limit applies. Otherwise, one key more than the limit shows whether there are more. (As in
    etcd, a sort target without a sort order sorts only these keys.)"""
    whole = request.sort_order != _NONE or _has_filter(request)
    return request.limit + 1 if request.limit > 0 and not whole else 0


def in_key_order(request: e.RangeRequest) -> bool:
    """Whether the answer contains every key of the range, in ascending order, up to the limit."""
    plain = request.sort_order != _DESCEND and request.sort_target not in _SORT_KEYS
    return plain and not _has_filter(request)


def _has_filter(request: e.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def filtered(found: list[Version], request: e.RangeRequest) -> list[Version]:
    if not _has_filter(request):
        return found
    min_mod, max_mod = request.min_mod_revision, request.max_mod_revision or (1 << 63)
    min_create, max_create = request.min_create_revision, request.max_create_revision or (1 << 63)
    return [
        version
        for version in found
        if min_mod <= version.mod_revision <= max_mod and min_create <= version.create_revision <= max_create
    ]


def sort(found: list[Version], request: e.RangeRequest) -> list[Version]:
    """Sort ``found``, which is in key order. As in etcd, a target other than the key sorts even if no order is
    requested."""
    key, descend = sort_key(request), is_descending(request)
    if key is not None:
        values = [key(version) for version in in_steps(found)]
        return [found[at] for at in sorted(range(len(found)), key=values.__getitem__, reverse=descend)]
    return found[::-1] if descend else found


def sort_key(request: e.RangeRequest) -> Callable[[Version], Any] | None:
    """The sort key of the answer, or None to sort by the key itself."""
    return _SORT_KEYS.get(request.sort_target)


def is_descending(request: e.RangeRequest) -> bool:
    return request.sort_order == _DESCEND


def keys_read(keyspace: Keyspace, request: e.TxnRequest) -> int:
    """Upper limit of the number of keys that a transaction's ranges read."""
    keys = sum(keyspace.count(key_range(each.key, each.range_end)) for each in request.compare[:] if each.range_end)
    return keys + max(_keys_read(keyspace, request.success[:]), _keys_read(keyspace, request.failure[:]))


def _keys_read(keyspace: Keyspace, ops: Sequence[e.RequestOp]) -> int:
    keys = 0
    for op in ops:
        if op.HasField("request_txn"):
            keys += keys_read(keyspace, op.request_txn)
        elif op.HasField("request_range") and op.request_range.range_end and not op.request_range.count_only:
            read = op.request_range
            size = keyspace.count(key_range(read.key, read.range_end))
            keys += min(size, keys_needed(read) or size)
    return keys


# -- long reads, in steps


def is_large_range(keyspace: Keyspace, request: e.RangeRequest, now: int = 0) -> bool:
    """Whether a range is large enough to be read in steps. ``now`` has the same meaning as in :class:`Scan`."""
    if not request.range_end:
        return False
    keys = key_range(request.key, request.range_end)
    if revision_read(request, now or keyspace.revision) == keyspace.revision and not keyspace.changed:
        short = 0 < request.limit < _KEYS_MIN and (in_key_order(request) or keys_needed(request) > 0)
        if request.count_only or short:
            return False
        return keyspace.count(keys) > _KEYS_MIN
    return keyspace.count_retained(keys) > _KEYS_MIN


class Scan:
    """Reads one range in steps. Iterate over all :meth:`steps`, and call :meth:`close` at the end, even if you stop
    early.

    Args:
        now: the revision to read if the request names none. 0 means the newest.

    Raises:
        StatusError: a future or compacted revision.
    """

    def __init__(self, keyspace: Keyspace, request: e.RangeRequest, now: int = 0) -> None:
        check_revision(keyspace, request.revision, now)
        self._keyspace = keyspace
        self._request = request
        self._keys = key_range(request.key, request.range_end)
        self._newest = keyspace.revision
        #: None if a write is half applied, because the keyspace's count includes its changes.
        self._count_newest = None if keyspace.changed else keyspace.count(self._keys)
        #: The revision in the answer's header.
        self.revision = now or self._newest
        self._at = revision_read(request, self.revision)
        self._pin = keyspace.pin()

    def steps(self) -> Iterator[bytes]:
        """Serialized fields of the RangeResponse that each step adds. They may be empty."""
        request = self._request
        if request.count_only:
            more = False
            count = yield from self._counted()
        elif in_key_order(request):
            last = yield from self._in_key_order()
            count = yield from self._counted()
            more = 0 < request.limit < count
            if more and last is not None:  # otherwise each page would look at all writes since the first page
                rest = KeyRange(key_of(last.frame) + b"\0", self._keys.high)
                self._keyspace.note_count(rest, self._at, count - request.limit)
        else:
            found = yield from self._sorted()
            count = yield from self._counted()
            more = 0 < request.limit < found
        yield range_totals(count, more=more)

    def _in_key_order(self) -> Generator[bytes, None, Version | None]:
        """Yield the keys up to the limit. Returns the last version if the limit was reached."""
        left = self._request.limit if self._request.limit > 0 else 1 << 62
        for versions in self._keyspace.chunks_at(self._keys, self._at):
            yield self._fields(versions[:left])
            if left <= len(versions):
                return versions[left - 1]
            left -= len(versions)
        return None

    def _sorted(self) -> Generator[bytes, None, int]:
        """Read and sort the whole range, because the first key of the answer is known only at the end. Returns the
        number of keys that passed the filters."""
        request = self._request
        key, descend = sort_key(request), is_descending(request)
        runs: list[list[Version]] = []
        run: list[Version] = []
        left = keys_needed(request) or 1 << 62
        for versions in self._keyspace.chunks_at(self._keys, self._at):
            run += filtered(versions[:left], request)
            left -= min(left, len(versions))
            if len(run) >= _RUN:
                runs.append(sort(run, request))
                run = []
            yield b""
            if not left:
                break
        runs.append(sort(run, request))
        if key is not None:
            ordered: Iterator[Version] = merge(*runs, key=key, reverse=descend)
        else:
            ordered = chain.from_iterable(reversed(runs) if descend else runs)
        if request.limit > 0:
            ordered = islice(ordered, request.limit)
        while versions := list(islice(ordered, _STEP)):
            yield self._fields(versions)
        return sum(len(run) for run in runs)

    def _counted(self) -> Generator[bytes, None, int]:
        """Count the keys that the range had at the revision. This subtracts the later changes from the present number,
        or looks at each key if that is less work. After an earlier page of a list, it looks only at the keys of the
        pages that other replicas have served since."""
        keyspace, keys = self._keyspace, self._keys
        later_revisions = self._newest - self._at
        retained = keyspace.count_retained(keys)
        noted = keyspace.take_count(keys, self._at)
        if noted is not None and keyspace.count_retained(noted[0]) < min(later_revisions, retained):
            skipped = yield from self._counted_one_by_one(noted[0])
            return noted[1] - skipped
        if self._count_newest is None or later_revisions > retained:
            return (yield from self._counted_one_by_one(keys))
        count = self._count_newest
        looked = 0
        for revision in range(self._at + 1, self._newest + 1):
            for event in keyspace.events(revision):
                if event.key in keys:
                    count -= event.keys_added
                looked += 1
                if looked % _STEP == 0:
                    yield b""
        return count

    def _counted_one_by_one(self, keys: KeyRange) -> Generator[bytes, None, int]:
        count = 0
        for versions in self._keyspace.chunks_at(keys, self._at):
            count += len(versions)
            yield b""
        return count

    def _fields(self, versions: list[Version]) -> bytes:
        return range_kvs([version.frame for version in versions], keys_only=self._request.keys_only)

    def close(self) -> None:
        """Release the pin, so that compaction can free this history. Repeated calls are safe."""
        self._keyspace.unpin(self._pin)


def read_txn(keyspace: Keyspace, request: e.TxnRequest) -> Generator[None, None, e.TxnResponse]:
    """Run a transaction without writes. All operations read the revision that is the newest at the start.

    Raises:
        StatusError: a future or compacted revision.
    """
    now, pin = keyspace.revision, keyspace.pin()
    response = e.TxnResponse()
    try:
        yield from _read_txn(keyspace, request, now, response, _Pace())
    finally:
        keyspace.unpin(pin)
    response.header.revision = now
    return response


class _Pace:
    """Decides when a step that makes many small reads must end."""

    def __init__(self) -> None:
        self._left = _STEP

    def is_over(self, keys: int) -> bool:
        self._left -= 1 + keys
        if self._left > 0:
            return False
        self._left = _STEP
        return True


def _read_txn(
    keyspace: Keyspace, request: e.TxnRequest, now: int, response: e.TxnResponse, pace: _Pace
) -> Generator[None]:
    response.header.SetInParent()
    response.succeeded = True
    for compare in request.compare:
        holds = yield from _holds_stepwise(keyspace, compare, now, pace)
        if not holds:
            response.succeeded = False
            break
    for op in request.success if response.succeeded else request.failure:
        answer = response.responses.add()
        if op.HasField("request_txn"):
            yield from _read_txn(keyspace, op.request_txn, now, answer.response_txn, pace)
        elif is_large_range(keyspace, op.request_range, now):
            scan = Scan(keyspace, op.request_range, now)
            answer.response_range.header.revision = now
            for fields in scan.steps():
                answer.response_range.MergeFromString(fields)
                yield
            scan.close()
        else:
            found = run_range(keyspace, op.request_range, now, answer.response_range)
            if pace.is_over(len(found.kvs)):
                yield


def _holds_stepwise(keyspace: Keyspace, compare: e.Compare, now: int, pace: _Pace) -> Generator[None, None, bool]:
    if not compare.range_end:
        version = keyspace.get(compare.key, now)
        return compare_holds(compare, [] if version is None else [version])
    some = False
    for versions in keyspace.chunks_at(key_range(compare.key, compare.range_end), now):
        some = some or bool(versions)
        if versions and not compare_holds(compare, versions):
            return False
        if pace.is_over(len(versions)):
            yield
    return some or compare_holds(compare, [])


# -- checks before a request is proposed


def check_request(kind: str, request: Any) -> None:
    """Check the request of a command of this kind.

    Raises:
        StatusError: the request can never succeed. Codes and texts are etcd's.
    """
    match kind:
        case "put":
            check_put(request)
        case "delete_range":
            check_delete(request)
        case "txn":
            check_txn(request)
        case "lease_grant":
            if request.TTL > LEASE_TTL_S_MAX:
                raise errors.lease_ttl_too_large()
            if request.ID == 0:
                raise errors.malformed("the proposer picks the lease id")
        case "auth_user_add" | "auth_user_change_password":
            if request.password:
                raise errors.malformed("a password must be hashed before it is proposed")


def check_range(request: e.RangeRequest) -> None:
    if not request.key:
        raise errors.empty_key()
    if request.sort_order not in _SORT_ORDERS or request.sort_target not in _SORT_TARGETS:
        raise errors.invalid_sort_option()


def check_put(request: e.PutRequest) -> None:
    if not request.key:
        raise errors.empty_key()
    if request.ignore_value and request.value:
        raise errors.value_provided()
    if request.ignore_lease and request.lease:
        raise errors.lease_provided()


def check_delete(request: e.DeleteRangeRequest) -> None:
    if not request.key:
        raise errors.empty_key()


def check_txn(request: e.TxnRequest) -> None:
    _check_ops(request, TXN_OPS_MAX)
    for branch in (request.success, request.failure):
        # A single operation cannot conflict with another one.
        if len(branch) > 1 or (branch and branch[0].HasField("request_txn")):
            _touched(branch)


def check_count(request: e.TxnRequest) -> None:
    """Check that a transaction has few enough operations to be examined. Nested transactions may contain far more
    operations than one level (in etcd, as many as fit in a request), and the proposer checks them in one step.

    Raises:
        StatusError: too many operations.
    """
    _count(request, _TXN_OPS_ALL_MAX)


def _count(request: e.TxnRequest, left: int) -> int:
    left -= len(request.success) + len(request.failure)
    if left < 0:
        raise errors.too_many_ops()
    for branch in (request.success, request.failure):
        for op in branch[:]:
            if op.HasField("request_txn"):
                left = _count(op.request_txn, left)
    return left


def is_read_only(request: e.TxnRequest) -> bool:
    """Whether a transaction has no writes in either branch, at any depth, so that it can be served as a read."""
    for op in request.success[:] + request.failure[:]:
        kind = op.WhichOneof("request")
        if kind == "request_txn":
            if not is_read_only(op.request_txn):
                return False
        elif kind != "request_range":
            return False
    return True


def _check_ops(request: e.TxnRequest, ops_max: int) -> None:
    """Check all operations. The limit for a nested transaction is the part of the limit that its parent does not
    use."""
    ops = max(len(request.compare), len(request.success), len(request.failure))
    if ops > ops_max:
        raise errors.too_many_ops()
    if any(not compare.key for compare in request.compare[:]):
        raise errors.empty_key()
    for op in request.success[:] + request.failure[:]:
        match op.WhichOneof("request"):
            case "request_range":
                check_range(op.request_range)
            case "request_put":
                check_put(op.request_put)
            case "request_delete_range":
                check_delete(op.request_delete_range)
            case "request_txn":
                _check_ops(op.request_txn, ops_max - ops)
            case None:
                raise errors.key_not_found()


class _Touched:
    """The keys that one branch puts and deletes. Comparing or merging two of these objects iterates over the smaller
    one. So the time to check a transaction with many nested ones grows little faster than its size."""

    __slots__ = ("_order", "_ranges", "puts", "taken")

    def __init__(self) -> None:
        #: Keys that are put, and keys that are put or deleted individually.
        self.puts: dict[bytes, None] = {}
        self.taken: dict[bytes, None] = {}
        #: Deleted ranges that do not overlap, as start and end. None if there are none.
        self._ranges: Any = None
        #: The put keys in order. They are rarely needed, so they are sorted only on demand.
        self._order: Any = None

    def delete(self, low: bytes, high: bytes) -> None:
        """Add a deleted range, and merge it with the ranges that it overlaps."""
        if self._ranges is None:
            self._ranges = SortedDict()
        deletes = self._ranges
        at: int = deletes.bisect_right(low)
        if at:
            before_low, before_high = deletes.peekitem(at - 1)
            if before_high >= low:
                low, high = before_low, max(high, before_high)
        while at < len(deletes):
            after_low, after_high = deletes.peekitem(at)
            if after_low > high:
                break
            high = max(high, after_high)
            del deletes[after_low]
        deletes[low] = high

    def refuses(self, puts: _Touched) -> bool:
        """Whether the later operations in ``puts`` put a key that this object puts or deletes."""
        few, many = (self.taken, puts.puts) if len(self.taken) < len(puts.puts) else (puts.puts, self.taken)
        if not many.keys().isdisjoint(few):
            return True
        deletes = self._ranges
        if deletes is None:
            return False
        if len(puts.puts) <= len(deletes):
            return any((at := deletes.bisect_right(key)) and key < deletes.peekitem(at - 1)[1] for key in puts.puts)
        order = puts._order
        if order is None:
            order = puts._order = SortedList(puts.puts)
        return any((at := order.bisect_left(low)) < len(order) and order[at] < high for low, high in deletes.items())

    def united(self, other: _Touched) -> _Touched:
        """Merge both objects and return the result. Neither object may be used after this."""
        if self._size() < other._size():
            return other.united(self)
        self.puts.update(other.puts)
        self.taken.update(other.taken)
        if self._order is not None:
            self._order.update(other.puts)
        if other._ranges is not None:
            for low, high in other._ranges.items():
                self.delete(low, high)
        return self

    def _size(self) -> int:
        return len(self.taken) + (0 if self._ranges is None else len(self._ranges))


def _touched(ops: Sequence[e.RequestOp]) -> _Touched:
    """Collect the keys that a branch puts and deletes. As in etcd, no key may be put twice, and no key may be put that
    the same branch, or an earlier nested transaction, deletes. But a delete of all keys from one key on (``range_end``
    is a zero byte) does not conflict with puts.

    Raises:
        StatusError: duplicate key.
    """
    touched, own = _Touched(), _Touched()
    puts = 0
    nested: list[e.TxnRequest] = []
    for op in ops:
        kind = op.WhichOneof("request")
        if kind == "request_put":
            own.puts[op.request_put.key] = own.taken[op.request_put.key] = None
            puts += 1
        elif kind == "request_delete_range":
            deleted = op.request_delete_range
            if not deleted.range_end:
                touched.taken[deleted.key] = None
            elif deleted.key < deleted.range_end != b"\0":
                touched.delete(deleted.key, deleted.range_end)
        elif kind == "request_txn":
            nested.append(op.request_txn)
    for txn in nested:
        then, otherwise = _touched(txn.success), _touched(txn.failure)  # only one of the two branches runs
        if touched.refuses(then) or touched.refuses(otherwise):
            raise errors.duplicate_key()
        touched = touched.united(then.united(otherwise))
    if len(own.puts) < puts or touched.refuses(own):
        raise errors.duplicate_key()
    return touched.united(own)
