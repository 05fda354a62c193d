"""Watches for callers in this process, and the responses that they share with the watches of clients."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Final, Protocol

from controlplane.base.clock import Clock
from controlplane.base.cooperative import wake_in_turn
from controlplane.etcd.calls import Caller
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.store.auth import check_read
from controlplane.store.errors import CompactedError
from controlplane.store.store import Store
from controlplane.store.watch import Watcher

#: Number of responses that are kept for other streams that need the same one, and the size of the largest. Events of
#: larger responses are not shared either (``store.watch``).
_SHARED_RESPONSES_MAX: Final = 64
_SHARED_BYTES_MAX: Final = 20 * 1024
#: The time that an in-process watch needs to pass on an event, in microseconds.
_EVENT_US: Final = 80
#: The same for a whole response of a watch that is behind.
_CATCH_UP_US: Final = 1_000


class Headers(Protocol):
    """Makes the headers of responses, see ``etcd.kv.LocalKV``."""

    @property
    def term(self) -> int: ...

    def header(self, revision: int = 0) -> rpc_pb2.ResponseHeader: ...


class SharedResponses:
    """Responses with a single event, shared by all watches that need the same one. For example, if a thousand clients
    each open a single watch on the same key, these watches have the same id, and all clients get the same message."""

    def __init__(self, kv: Headers) -> None:
        self._kv = kv
        self.header = kv.header
        # The event is stored with the response, so that its id() is not reused.
        self._known: dict[tuple[int, int, int, int], tuple[kv_pb2.Event, rpc_pb2.WatchResponse]] = {}

    def of(self, watch_id: int, revision: int, event: kv_pb2.Event) -> rpc_pb2.WatchResponse:
        """The response for an event. It is shared and must not be changed."""
        key = (watch_id, revision, self._kv.term, id(event))
        known = self._known.get(key)
        if known is not None:
            return known[1]
        response = rpc_pb2.WatchResponse(header=self._kv.header(revision), watch_id=watch_id, events=[event])
        if response.ByteSize() <= _SHARED_BYTES_MAX:
            if len(self._known) >= _SHARED_RESPONSES_MAX:
                self._known.clear()
            self._known[key] = event, response
        return response


#: Limits of one response of an in-process watch. A single revision may exceed them.
_EVENTS_PER_RESPONSE: Final = 500
_BYTES_PER_RESPONSE: Final = 1 << 20


@asynccontextmanager
async def local_watch(
    request: rpc_pb2.WatchCreateRequest,
    caller: Caller | None,
    store: Store,
    shared: SharedResponses,
    clock: Clock,
    progress_every_s: float,
) -> AsyncIterator[AsyncIterator[rpc_pb2.WatchResponse]]:
    """Open a watch in this process, and yield its responses. The watch ends with the context. Responses are shared with
    other watches and must not be changed. The last one is ``canceled`` if compaction removed unread revisions.
    Responses are made on demand, so there is no queue.

    Raises:
        StatusError: PermissionDenied, if the caller may not read these keys.
    """
    if caller is not None and (user := await caller.user()) is not None:
        check_read(store.auth, user, request.key, request.range_end)
    work = asyncio.Event()
    watcher = store.watches.create(
        request.key,
        request.range_end,
        request.start_revision,
        filters=request.filters,
        prev_kv=request.prev_kv,
        wake=partial(wake_in_turn, request.key, work.set, _EVENT_US),
    )
    ticking = asyncio.create_task(_tick(work, clock, progress_every_s)) if request.progress_notify else None
    try:
        async with aclosing(_responses(watcher, work, request, shared)) as responses:
            yield responses
    finally:
        watcher.cancel()
        if ticking is not None:
            ticking.cancel()


async def _tick(work: asyncio.Event, clock: Clock, every_s: float) -> None:
    while True:
        await clock.sleep(every_s)
        work.set()


async def _responses(
    watcher: Watcher,
    work: asyncio.Event,
    request: rpc_pb2.WatchCreateRequest,
    shared: SharedResponses,
) -> AsyncGenerator[rpc_pb2.WatchResponse, None]:
    woken, header = False, shared.header
    while True:
        try:
            batch = watcher.poll(_EVENTS_PER_RESPONSE, _BYTES_PER_RESPONSE)
        except CompactedError as error:
            yield rpc_pb2.WatchResponse(header=header(0), canceled=True, compact_revision=error.compact_revision)
            return
        if batch:
            events = [event for _, events in batch for event in events]
            if len(events) == 1:
                yield shared.of(0, watcher.progress, events[0])
            else:
                yield rpc_pb2.WatchResponse(header=header(watcher.progress), events=events)
        elif (
            woken  # woken by the progress timer and not by an event
            and request.progress_notify
            and watcher.synced
            and watcher.progress >= request.start_revision - 1  # no bookmark from before the start of the watch
        ):
            yield rpc_pb2.WatchResponse(header=header(watcher.progress))
        if watcher.synced:
            await work.wait()
            work.clear()
            woken = True
        else:
            work.clear()
            wake_in_turn(request.key, work.set, _CATCH_UP_US)
            await work.wait()
            work.clear()
