"""Watches for callers in this process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing, asynccontextmanager
from functools import partial
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import CooperativeLoop, wake_in_turn
from controlplane.etcd.calls import Caller
from controlplane.pb.etcd import rpc_pb2
from controlplane.store.auth import check_read
from controlplane.store.errors import CompactedError
from controlplane.store.store import Store
from controlplane.store.watch import LargeRevision, Watcher, Watchers

#: The time that an in-process watch needs to pass on an event, in microseconds.
_EVENT_US: Final = 80
#: The same for a whole response of a watch that is behind.
_CATCH_UP_US: Final = 1_000
#: Limits of one response of an in-process watch. A single revision may exceed them.
_EVENTS_PER_RESPONSE: Final = 500
_BYTES_PER_RESPONSE: Final = 1 << 20


@asynccontextmanager
async def local_watch(
    request: rpc_pb2.WatchCreateRequest,
    caller: Caller | None,
    store: Store,
    header: Callable[[int], rpc_pb2.ResponseHeader],
    clock: Clock,
    progress_every_s: float,
) -> AsyncIterator[AsyncIterator[rpc_pb2.WatchResponse]]:
    """Open a watch in this process, and yield its responses. The watch ends with the context. The last response is
    ``canceled`` if compaction removed unread revisions. Responses are made on demand, so there is no queue.

    Raises:
        StatusError: PermissionDenied, if the caller may not read these keys.
    """
    if caller is not None and (user := await caller.user()) is not None:
        check_read(store.auth, user, request.key, request.range_end)
    async with watch_keyspace(request, store.watches, header, clock, progress_every_s) as responses:
        yield responses


@asynccontextmanager
async def watch_keyspace(
    request: rpc_pb2.WatchCreateRequest,
    watches: Watchers,
    header: Callable[[int], rpc_pb2.ResponseHeader],
    clock: Clock,
    progress_every_s: float,
) -> AsyncIterator[AsyncIterator[rpc_pb2.WatchResponse]]:
    """Like :func:`local_watch`, for any keyspace and without permissions."""
    work = asyncio.Event()
    watcher = watches.create(
        request.key,
        request.range_end,
        request.start_revision,
        filters=request.filters,
        prev_kv=request.prev_kv,
        wake=partial(wake_in_turn, request.key, work.set, _EVENT_US),
    )
    ticking = asyncio.create_task(_tick(work, clock, progress_every_s)) if request.progress_notify else None
    try:
        async with aclosing(_responses(watcher, work, request, header, clock)) as responses:
            yield responses
    finally:
        watcher.cancel()
        if ticking is not None:
            ticking.cancel()


async def _tick(work: asyncio.Event, clock: Clock, every_s: float) -> None:
    while True:
        await clock.sleep(every_s)
        work.set()


async def _whole(revision: LargeRevision, header: rpc_pb2.ResponseHeader, clock: Clock) -> rpc_pb2.WatchResponse:
    response = rpc_pb2.WatchResponse(header=header)
    turns = CooperativeLoop(clock)
    for piece in revision.pieces():
        await turns.give()
        response.MergeFromString(piece)
    return response


async def _responses(
    watcher: Watcher,
    work: asyncio.Event,
    request: rpc_pb2.WatchCreateRequest,
    header: Callable[[int], rpc_pb2.ResponseHeader],
    clock: Clock,
) -> AsyncGenerator[rpc_pb2.WatchResponse]:
    woken = False
    while True:
        try:
            batch = watcher.poll(_EVENTS_PER_RESPONSE, _BYTES_PER_RESPONSE)
        except CompactedError as error:
            yield rpc_pb2.WatchResponse(
                header=header(0), canceled=True, compact_revision=error.compact_revision, cancel_reason=error.reason
            )
            return
        if isinstance(batch, LargeRevision):
            yield await _whole(batch, header(watcher.progress), clock)
        elif batch:
            events = [event for _, events in batch for event in events]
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
