"""The keys that a cluster uses in etcd."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from typing import Final

from controlplane.base.errors import Code, StatusError
from controlplane.client.fenced import LEADER_KEY, MANAGER_KEY
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.store.auth import OWN_PREFIXES
from controlplane.store.keyspace import KeyRange, key_range, prefix_end
from controlplane.store.kv import KVStore

#: The ranges of all keys of the cluster. Other programs may use the rest of etcd.
OWN_RANGES: Final = tuple((prefix, prefix_end(prefix)) for prefix in OWN_PREFIXES)
#: One key for each request id that took effect recently.
MARKER_PREFIX: Final = b"/quarterdeck/requests/"
#: One RosterEntry for each running replica, and one for each replica that has ever run.
REPLICAS_PREFIX: Final = b"/quarterdeck/replicas/"
MEMBERS_PREFIX: Final = b"/quarterdeck/members/"
TERM_KEY: Final = b"/quarterdeck/term"
STORE_PREFIX: Final = b"/quarterdeck/store/"
#: The cluster's EtcdRecord.
RECORD_KEY: Final = STORE_PREFIX + b"record"
#: The id of the move that is in progress. The key has the lease of the move's coordinator.
MOVE_KEY: Final = STORE_PREFIX + b"move"
#: The EarlierRequests of the built-in store, for a few minutes after a move to etcd.
EARLIER_REQUESTS_KEY: Final = STORE_PREFIX + b"requests"
#: One key in each own range, which is written only to cause an event.
TICK_KEYS: Final = (STORE_PREFIX + b"tick", b"/registry/quarterdeck.tick")

_UNMIRRORED: Final = (MARKER_PREFIX, *TICK_KEYS)
_PAGE_KEYS: Final = 500
_PAGE_TIMEOUT_MS: Final = 60_000


def is_mirrored(key: bytes) -> bool:
    return key.startswith(OWN_PREFIXES) and not key.startswith(_UNMIRRORED)


def is_portable(key: bytes) -> bool:
    """Whether a key belongs in a copy of the cluster. The others describe the present store and its processes."""
    return (
        is_mirrored(key)
        and not key.startswith((REPLICAS_PREFIX, MEMBERS_PREFIX, STORE_PREFIX))
        and key not in (LEADER_KEY, MANAGER_KEY, TERM_KEY)
    )


def is_own(keys: KeyRange) -> bool:
    return keys.high is not None and any(low <= keys.low < high and keys.high <= high for low, high in OWN_RANGES)


def has_own_ends(keys: KeyRange) -> bool:
    """Whether a range begins and ends among the cluster's keys. Other programs may have keys in between."""
    end = keys.high or b""
    return keys.low.startswith(OWN_PREFIXES) and any(low < end <= high for low, high in OWN_RANGES)


def is_own_txn(request: e.TxnRequest) -> bool:
    """Whether a transaction compares, reads and writes only keys of the cluster."""
    ops = (*request.success, *request.failure)
    return all(
        is_own_txn(part)
        if isinstance(part, e.TxnRequest)
        else is_own(key_range(part.key, getattr(part, "range_end", b"")))
        for part in (*request.compare, *(getattr(op, op.WhichOneof("request") or "request_range") for op in ops))
    )


async def count_keys(kv: KVStore, ranges: Iterable[tuple[bytes, bytes]]) -> int:
    return sum(
        [(await kv.range(e.RangeRequest(key=low, range_end=high, count_only=True))).count for low, high in ranges]
    )


async def check_permissions(kv: KVStore) -> None:
    """Raise StatusError unless etcd's user may read and write every key of the cluster.

    etcd checks the permissions for both branches of a transaction, and a deletion is the only write to a whole range.
    Invariant: nothing is deleted, because a transaction without comparisons never takes the branch ``failure``.
    """
    for low, high in OWN_RANGES:
        request = e.TxnRequest()
        request.failure.add(request_range=e.RangeRequest(key=low, range_end=high))
        request.failure.add(request_delete_range=e.DeleteRangeRequest(key=low, range_end=high))
        try:
            await kv.txn(request)
        except StatusError as error:
            if error.code is not Code.PERMISSION_DENIED:
                raise
            grant = f"etcdctl role grant-permission --prefix=true ROLE readwrite {low.decode()}"
            raise StatusError(error.code, f"etcd's user lacks a permission: run `{grant}`") from error


def own_pages(kv: KVStore, revision: int = 0) -> AsyncIterator[e.RangeResponse]:
    """Read all keys of the cluster in order, at one revision. For the newest one, the first page's header has it."""
    return pages_of(kv, OWN_RANGES, revision)


async def pages_of(
    kv: KVStore, ranges: Iterable[tuple[bytes, bytes]], revision: int = 0
) -> AsyncIterator[e.RangeResponse]:
    for low, high in ranges:
        request = e.RangeRequest(key=low, range_end=high, limit=_PAGE_KEYS, revision=revision)
        while True:
            page = await kv.range(request, timeout_ms=_PAGE_TIMEOUT_MS)
            request.revision = revision = revision or page.header.revision
            yield page
            if not page.more:
                break
            request.key = page.kvs[-1].key + b"\0"
