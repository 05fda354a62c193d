"""KVStore: the protocol by which the API layer uses the store, with etcd's own messages and semantics.

There are two implementations: this project's own replica (``etcd.kv``, with Raft and the store), and an existing etcd
cluster (``external_etcd.mirrored_kv``). Every method raises StatusError with etcd's code and text.
If the outcome of a write is unknown, the error has ``unknown_outcome=True``.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Final, NamedTuple, Protocol

from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd import rpc_pb2 as e

#: The cause and the text of the finding that a replica reports during a :class:`Freeze`.
MOVING_CAUSE: Final = "store_moving"
MOVING_TEXT: Final = "the cluster is moving to another store, and accepts writes again afterwards"


class PatientCaller(NamedTuple):
    """The caller of a write that may wait up to 50 ms for other writes. ``names`` tell it from other callers.
    ``on_wait`` is called if the write does wait."""

    names: tuple[str, ...]
    on_wait: Callable[[], None]


class Freeze:
    """Keeps one replica's clients from changing the store while the cluster moves to another one.

    Attributes:
        confirm: set while new writes are refused. It returns if the cluster has not switched yet, and raises
            StatusError otherwise. Every linearizable read calls it, because the other store may have newer writes.
        is_sealed: whether the copy may have begun. A write that ends then may be missing from it.
    """

    def __init__(self) -> None:
        self.confirm: Callable[[], Awaitable[None]] | None = None
        self.is_sealed = False

    def before_write(self) -> None:
        if self.confirm is not None:
            raise StatusError(Code.UNAVAILABLE, MOVING_TEXT)

    def after_write(self) -> None:
        if self.is_sealed:
            raise StatusError(Code.UNAVAILABLE, MOVING_TEXT, unknown_outcome=True)


class KVStore(Protocol):
    """Ranges, transactions, leases and watches. Timeouts are in milliseconds. None means the store's default (5 s)."""

    #: Whether a transaction whose comparison failed uses up its request id, so that a repetition fails again.
    remembers_failed_transactions: bool

    async def range(self, request: e.RangeRequest, *, timeout_ms: int | None = None) -> e.RangeResponse:
        """Read a range. The read is linearizable unless ``request.serializable`` is set."""
        ...

    async def put(
        self, request: e.PutRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.PutResponse: ...

    async def delete_range(
        self, request: e.DeleteRangeRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.DeleteRangeResponse: ...

    async def txn(
        self,
        request: e.TxnRequest,
        *,
        request_id: bytes = b"",
        timeout_ms: int | None = None,
        first_attempt_index: int = 0,
        patient: PatientCaller | None = None,
    ) -> e.TxnResponse:
        """Run a transaction. One without writes is served as a read.

        For a write that was already tried through another replica, ``first_attempt_index`` is a log index from before
        that attempt. 0 means a new write, or a store without this project's log. Such a store ignores ``patient``.
        """
        ...

    async def compact(self, request: e.CompactionRequest, *, timeout_ms: int | None = None) -> e.CompactionResponse: ...

    async def lease_grant(
        self, request: e.LeaseGrantRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.LeaseGrantResponse: ...

    async def lease_revoke(
        self, request: e.LeaseRevokeRequest, *, request_id: bytes = b"", timeout_ms: int | None = None
    ) -> e.LeaseRevokeResponse: ...

    async def lease_keep_alive(
        self, request: e.LeaseKeepAliveRequest, *, timeout_ms: int | None = None
    ) -> e.LeaseKeepAliveResponse: ...

    async def lease_time_to_live(
        self, request: e.LeaseTimeToLiveRequest, *, timeout_ms: int | None = None
    ) -> e.LeaseTimeToLiveResponse: ...

    def watch(self, request: e.WatchCreateRequest) -> AbstractAsyncContextManager[AsyncIterator[e.WatchResponse]]:
        """Open a watch. The iterator yields responses with events, and never splits a revision. With
        ``progress_notify``, it also yields responses without events, whose header revision is a bookmark. It ends with
        a response that has ``canceled`` set or raises StatusError. After a compaction, that response has
        ``compact_revision``. After a restore, it also has ``cancel_reason``."""
        ...

    @property
    def revision(self) -> int:
        """The revision that is applied on this replica now."""
        ...
