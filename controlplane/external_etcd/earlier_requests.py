"""Carries request ids through a move between stores, so that a retry does not apply a write twice.

The first result has revisions of the other store, so such a retry is refused like one whose id was forgotten. In etcd,
one key has all ids of the built-in store, and lasts as long as a marker. The built-in store gets them with its seed.
"""

from __future__ import annotations

from typing import Final

from controlplane.base.limits import DEDUP_ENTRIES_MAX
from controlplane.external_etcd.keys import EARLIER_REQUESTS_KEY, MARKER_PREFIX, pages_of
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.internal.v1.stores_pb2 import EarlierRequests
from controlplane.store.errors import forgotten
from controlplane.store.keyspace import Keyspace, prefix_end
from controlplane.store.kv import KVStore
from controlplane.store.wire import value_of

__all__ = ["RetryGuard", "requests_in_etcd"]

#: Replicas on etcd send no log index, so clients mark their retries with this one.
_NO_INDEX: Final = 1


class RetryGuard:
    """Refuses the retries of writes that the built-in store may have applied before the move to etcd."""

    def __init__(self) -> None:
        self._revision = 0
        self._ids: frozenset[bytes] = frozenset()
        self._floor = 0

    def check(self, mirrored: Keyspace, request_id: bytes, first_attempt_index: int) -> None:
        """Raise StatusError with an unknown outcome if the write must not be sent to etcd."""
        if (stored := mirrored.get(EARLIER_REQUESTS_KEY)) is None:
            return
        if stored.mod_revision != self._revision:
            earlier = EarlierRequests.FromString(value_of(stored.frame))
            self._ids = frozenset(earlier.ids)
            self._floor = earlier.floor
            self._revision = stored.mod_revision
        if request_id in self._ids or _NO_INDEX < first_attempt_index < self._floor:
            raise forgotten()


async def requests_in_etcd(etcd: KVStore, revision: int) -> EarlierRequests:
    """Return the request ids that etcd remembers. ``revision`` is the newest one that clients have seen."""
    stored = (await etcd.range(RangeRequest(key=EARLIER_REQUESTS_KEY))).kvs
    earlier = EarlierRequests.FromString(stored[0].value if stored else b"")
    ranges = [(MARKER_PREFIX, prefix_end(MARKER_PREFIX))]
    markers = [one async for page in pages_of(etcd, ranges) for one in page.kvs]
    markers.sort(key=lambda one: one.mod_revision)
    earlier.ids.extend(bytes.fromhex(one.key.removeprefix(MARKER_PREFIX).decode()) for one in markers)
    if len(earlier.ids) > DEDUP_ENTRIES_MAX:
        del earlier.ids[:-DEDUP_ENTRIES_MAX]
        earlier.floor = revision
    return earlier
