"""Watches of clients, many on one gRPC stream. A caller in this process uses ``etcd.local_watch``.

A watch stores no events. The store has the history, a watch has a position in it, and events are read when the client
is ready for them. So a slow client needs no additional memory. If compaction removes events that a client has not read,
the client is told.

Each stream has three tasks: one reads requests, one sends responses, and one schedules progress notifications. There is
no task for a single watch. Guarantees for clients:

- The ``created`` answer of a watch is sent before its first event, and nothing is sent after its ``canceled`` answer.
- The events of one revision are sent in one response, unless the client asked for fragments and the response is too
  large.
- The permission for an event is checked when the event is read. After a change of the auth store, every watch is
  checked again. If its user may no longer read its keys, the watch is canceled before any event of a later revision.
  (etcd checks the permission only when a watch is created.)
- The watch has received everything up to the header revision of each response, so a client may resume after that
  revision.
- A restore ends every watch like a compaction, but with a ``cancel_reason``. A stream that can get no further watch
  then fails, as it would at a restore of etcd. Patroni 3 ignores ``canceled``, and would keep its cache for ever.
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cooperative import CooperativeLoop, wake_in_turn
from controlplane.base.limits import REQUEST_BYTES_MAX, WATCH_BUFFER_EVENTS_MAX, WATCHERS_MAX
from controlplane.base.rand import Rand
from controlplane.etcd import metrics
from controlplane.etcd.calls import Authorizer, Caller, Context, LeaderGuard
from controlplane.etcd.kv import LocalKV
from controlplane.etcd.streams import serve, together
from controlplane.pb.etcd import kv_pb2, rpc_pb2, rpc_pb2_grpc
from controlplane.store.auth import check_read
from controlplane.store.errors import CompactedError, compacted
from controlplane.store.store import Store
from controlplane.store.watch import LargeRevision, Watcher

#: How often an idle watch with progress_notify is told the revision (etcd's --watch-progress-notify-interval).
PROGRESS_EVERY_S: Final = 600.0

#: Most answers (created, canceled, progress) that wait to be sent on one stream. When there are more, no further
#: requests are read.
_ANSWERS_MAX: Final = 1_000
#: A certificate with few watches may exceed the limit of the replica by a reserve, so that no caller can take them all.
_FEW_WATCHES, _RESERVED_WATCHES = 1_000, 20_000
#: The time to send one response, in microseconds, and the responses that a stream sends before others have a turn.
_RESPONSE_US, _RESPONSES_AT_ONCE = 25, 32
#: Number of responses that are kept for other streams that need the same one, and the size of the largest. Events of
#: larger responses are not shared either (``store.watch``).
_SHARED_RESPONSES_MAX: Final = 64
_SHARED_BYTES_MAX: Final = 20 * 1024


class SharedResponses:
    """Responses with a single event, shared by all watches that need the same one. For example, if a thousand clients
    each open a single watch on the same key, these watches have the same id, and all clients get the same message."""

    def __init__(self, kv: LocalKV) -> None:
        self._kv = kv
        # The event is stored with the response, so that its id() is not reused.
        self._known: dict[tuple[int, int, int, int], tuple[kv_pb2.Event, rpc_pb2.WatchResponse]] = {}

    def of(self, watch_id: int, revision: int, event: kv_pb2.Event) -> rpc_pb2.WatchResponse:
        """The response for an event. It is shared and must not be changed."""
        key = (watch_id, revision, self._kv.applied_term, id(event))
        known = self._known.get(key)
        if known is not None:
            return known[1]
        response = rpc_pb2.WatchResponse(header=self._kv.header(revision), watch_id=watch_id, events=[event])
        if response.ByteSize() <= _SHARED_BYTES_MAX:
            if len(self._known) >= _SHARED_RESPONSES_MAX:
                self._known.clear()
            self._known[key] = event, response
        return response


class _Watch:
    """One watch of a stream."""

    __slots__ = (
        "auth_changes",
        "fragment",
        "id",
        "idle",
        "progress_due",
        "progress_notify",
        "request",
        "user",
        "watcher",
    )

    def __init__(
        self, id: int, watcher: Watcher, request: rpc_pb2.WatchCreateRequest, user: str | None, auth_changes: int
    ) -> None:
        self.id = id
        self.watcher = watcher
        self.request = request
        self.user = user  # None: created while authentication was disabled
        self.auth_changes = auth_changes  # the stream's number of auth changes at the last permission check
        self.fragment = request.fragment
        self.progress_notify = request.progress_notify
        self.progress_due = False
        self.idle = True  # whether nothing was sent since the last progress tick


class WatchService(rpc_pb2_grpc.WatchServicer):
    """etcdserverpb.Watch."""

    def __init__(
        self,
        kv: LocalKV,
        store: Store,
        guard: LeaderGuard,
        authorizer: Authorizer,
        clock: Clock,
        rand: Rand,
        *,
        progress_every_s: float = PROGRESS_EVERY_S,
    ) -> None:
        self._kv = kv
        self._store = store
        self._guard = guard
        self._authorizer = authorizer
        self._clock = clock
        self._rand = rand
        self._progress_every_s = progress_every_s
        self._responses = SharedResponses(kv)
        self._watches_of: Counter[bytes] = Counter()

    async def Watch(self, requests: Any, context: Context) -> None:  # type: ignore[override]  # noqa: N802
        """Serve one stream until the client or the server ends it, or the leader is lost."""
        self._guard.check(context, stream=True)
        caller = self._authorizer.caller(context)
        stream = _Stream(self._kv, self._store, context, caller, self._responses, self._watches_of, self._clock)
        metrics.WATCH_STREAMS.add(stream)
        try:
            await serve(self._guard, context, together(stream.read(requests), stream.send(), self._tick(stream)))
        finally:
            stream.close()
            metrics.WATCH_STREAMS.discard(stream)

    async def _tick(self, stream: _Stream) -> None:
        while True:
            await self._clock.sleep(self._progress_every_s * (1 + 0.1 * self._rand.random()))
            stream.progress_tick()


class _Stream:
    """The watches of one client stream, and the responses to send on it. ``watches_of`` counts the watches of all
    streams, by the name in their certificate."""

    def __init__(
        self,
        kv: LocalKV,
        store: Store,
        context: Context,
        caller: Caller,
        responses: SharedResponses,
        watches_of: Counter[bytes],
        clock: Clock,
    ) -> None:
        self._clock = clock
        self._kv = kv
        self._store = store
        self._context = context
        self._caller = caller
        self._watches_of = watches_of
        self._holder = b"".join(context.auth_context().get("x509_common_name", ()))
        self._auth_changes = 0
        self._unlisten = store.auth.listen(self._on_auth)
        self._watches: dict[int, _Watch] = {}
        self._next_id = 0
        self._answers: deque[rpc_pb2.WatchResponse] = deque()
        self._answers_low = asyncio.Event()
        #: Watches that may have something to send, in the order in which they will be served. The dict is used as an
        #: ordered set.
        self._ready: dict[int, _Watch] = {}
        self._progress_asked = False
        self._is_half_closed = False
        #: The reason with which a restore has ended a watch of this stream.
        self._restored = ""
        self._responses = responses
        self._sleeper: asyncio.Future[None] | None = None

    # -- requests

    async def read(self, requests: Any) -> None:
        """Read requests until the client closes its side of the stream. Its watches continue."""
        async for request in requests:
            kind = request.WhichOneof("request_union")
            if kind == "create_request":
                await self._create(request.create_request)
            elif kind == "cancel_request":
                self._cancel(request.cancel_request.watch_id)
            elif kind == "progress_request":
                self._progress_asked = True
                self._wake()
            while len(self._answers) >= _ANSWERS_MAX:
                self._answers_low.clear()
                await self._answers_low.wait()
        self._is_half_closed = True
        self._wake()

    async def _create(self, request: rpc_pb2.WatchCreateRequest) -> None:
        key = request.key = request.key or b"\x00"
        reason = compacted().message if request.start_revision < 0 else ""
        user = None
        if not reason:
            try:
                user = await self._permitted(request, None)
            except StatusError as error:
                reason = _in_words_of_go(error)
        reason = reason or self._refusal(request, key)
        if reason:
            self._answer(
                rpc_pb2.WatchResponse(
                    header=self._kv.header(), watch_id=-1, created=True, canceled=True, cancel_reason=reason
                )
            )
            return
        watch_id = request.watch_id or self._free_id()

        def wake() -> None:
            self._ready[watch_id] = watch
            self._wake()

        watcher = self._store.watches.create(
            key,
            request.range_end,
            request.start_revision,
            filters=request.filters,
            prev_kv=request.prev_kv,
            wake=wake,
        )
        watch = _Watch(watch_id, watcher, request, user, self._auth_changes)
        self._watches[watch_id] = watch
        self._watches_of[self._holder] += 1
        self._answer(rpc_pb2.WatchResponse(header=self._kv.header(), watch_id=watch_id, created=True))
        wake()  # events that already exist do not call wake()

    def _refusal(self, request: rpc_pb2.WatchCreateRequest, key: bytes) -> str:
        if request.range_end not in (b"", b"\x00") and request.range_end <= key:
            return "mvcc: watcher range is empty"
        if request.watch_id in self._watches and request.watch_id != 0:
            return "mvcc: duplicate watch ID provided on the WatchStream"
        reserve = _RESERVED_WATCHES if self._watches_of[self._holder] < _FEW_WATCHES else 0
        if len(self._store.watches) >= WATCHERS_MAX + reserve:
            return f"quarterdeck: too many watches on this replica, the limit is {WATCHERS_MAX}"
        return ""

    async def _permitted(self, request: rpc_pb2.WatchCreateRequest, user: str | None) -> str | None:
        """Check the permission for this watch, and return its user. ``user`` is the user, if it is already known.
        Raises StatusError."""
        user = user or await self._caller.user()
        if user is not None and self._store.auth.enabled:
            check_read(self._store.auth, user, request.key, request.range_end)
        return user

    def _on_auth(self) -> None:
        """After a change of the auth store, check every watch again before it gets further events."""
        self._auth_changes += 1
        self._ready.update(self._watches)
        self._wake()

    async def _still_permitted(self, watch: _Watch) -> bool:
        """Whether the user may still read the keys. If not, the watch has been canceled."""
        while watch.auth_changes != self._auth_changes:
            watch.auth_changes = self._auth_changes
            try:
                watch.user = await self._permitted(watch.request, watch.user)
            except StatusError as error:
                self._forget(watch.id)
                await self._context.write(
                    rpc_pb2.WatchResponse(
                        header=self._kv.header(),
                        watch_id=watch.id,
                        canceled=True,
                        cancel_reason=_in_words_of_go(error),
                    )
                )
                return False
        return True

    def _free_id(self) -> int:
        while self._next_id in self._watches:
            self._next_id += 1
        watch_id = self._next_id
        self._next_id += 1
        return watch_id

    def _cancel(self, watch_id: int) -> None:
        if self._forget(watch_id):
            self._answer(rpc_pb2.WatchResponse(header=self._kv.header(), watch_id=watch_id, canceled=True))

    def _forget(self, watch_id: int) -> bool:
        watch = self._watches.pop(watch_id, None)
        if watch is None:
            return False
        watch.watcher.cancel()
        self._watches_of[self._holder] -= 1
        if not self._watches_of[self._holder]:
            del self._watches_of[self._holder]
        self._ready.pop(watch_id, None)
        return True

    def close(self) -> None:
        """Cancel all watches."""
        self._unlisten()
        for watch_id in tuple(self._watches):
            self._forget(watch_id)

    def progress_tick(self) -> None:
        """Schedule a progress notification for idle watches."""
        for watch in self._watches.values():
            if watch.progress_notify:
                watch.progress_due = watch.idle
                watch.idle = True
                if watch.progress_due:
                    self._ready[watch.id] = watch
        self._wake()

    def _answer(self, response: rpc_pb2.WatchResponse) -> None:
        self._answers.append(response)
        self._wake()

    def _wake(self) -> None:
        """Wake the sender. This uses a future, which is faster than an asyncio.Event, because it runs for every event
        and every watcher."""
        sleeper, self._sleeper = self._sleeper, None
        if sleeper is not None:
            wake_in_turn(self._holder, partial(_resolve, sleeper), _RESPONSE_US)

    async def _let_others_send(self) -> None:
        turn = asyncio.get_running_loop().create_future()
        wake_in_turn(self._holder, partial(_resolve, turn), _RESPONSES_AT_ONCE * _RESPONSE_US)
        await turn

    # -- sending

    async def send(self) -> None:
        """Send all waiting answers first, then the next batch of each ready watch in turn."""
        loop = asyncio.get_running_loop()
        while True:
            if not (self._answers or self._ready or self._progress_asked):
                if self._restored and self._is_half_closed and not self._watches:
                    raise StatusError(Code.ABORTED, self._restored)
                self._sleeper = loop.create_future()
                await self._sleeper
            served = 0
            while self._answers or self._ready:
                served += 1
                if served % _RESPONSES_AT_ONCE == 2:  # the wake has paid for the first response only
                    await self._let_others_send()
                while self._answers:
                    await self._context.write(self._answers.popleft())
                self._answers_low.set()
                if self._ready:
                    watch_id = next(iter(self._ready))
                    await self._serve(self._ready.pop(watch_id))
            if self._progress_asked:  # within a large log entry, a watch may have events before it is woken
                self._ready.update({watch.id: watch for watch in self._watches.values() if not watch.watcher.synced})
            if self._progress_asked and not self._ready:  # every watch of the stream has received everything
                self._progress_asked = False
                if all(self._has_begun(watch) for watch in self._watches.values()):
                    await self._context.write(rpc_pb2.WatchResponse(header=self._kv.header(), watch_id=-1))

    def _has_begun(self, watch: _Watch) -> bool:
        """Whether the store has reached the watch's start revision. As in etcd, a watch gets no progress notification
        before that. A client that resumed after such a revision would get events from before its start."""
        return self._store.revision >= watch.request.start_revision

    async def _serve(self, watch: _Watch) -> None:
        """Send one batch of one watch."""
        if watch.auth_changes != self._auth_changes and not await self._still_permitted(watch):
            return
        try:
            # A batch is limited to the size of one request, or holds one revision. By default, clients accept 4 MiB.
            batch = watch.watcher.poll(WATCH_BUFFER_EVENTS_MAX, REQUEST_BYTES_MAX)
        except CompactedError as error:
            self._forget(watch.id)
            self._restored = error.reason
            header = self._kv.header()
            header.revision = 0  # as in etcd: this answer does not say how far the watch has read
            await self._context.write(
                rpc_pb2.WatchResponse(
                    header=header,
                    watch_id=watch.id,
                    canceled=True,
                    compact_revision=error.compact_revision,
                    cancel_reason=error.reason,
                )
            )
            return
        if not watch.watcher.synced:
            self._ready[watch.id] = watch  # move the watch to the end of the queue, so that the others come first
        progress = watch.watcher.progress
        if not batch:
            if watch.progress_due and watch.watcher.synced:
                watch.progress_due = False
                if not self._has_begun(watch):
                    return
                header = self._kv.header(progress)
                await self._context.write(rpc_pb2.WatchResponse(header=header, watch_id=watch.id))
            else:
                await asyncio.sleep(0)  # a long section of history had no event for this watch
            return
        watch.idle = watch.progress_due = False
        if isinstance(batch, LargeRevision):
            await self._send_large(watch, batch, self._kv.header(progress))
            return
        events = batch[0][1] if len(batch) == 1 else [event for _, events in batch for event in events]
        metrics.WATCH_EVENTS.inc(len(events))
        if len(events) == 1:
            await self._context.write(self._responses.of(watch.id, progress, events[0]))
            return
        response = rpc_pb2.WatchResponse(header=self._kv.header(progress), watch_id=watch.id, events=events)
        if watch.fragment and response.ByteSize() >= REQUEST_BYTES_MAX:
            for piece in fragments(response, REQUEST_BYTES_MAX):
                await self._context.write(piece)
        else:
            await self._context.write(response)

    async def _send_large(self, watch: _Watch, revision: LargeRevision, header: rpc_pb2.ResponseHeader) -> None:
        """Encode the revision in steps, and send it as one response or in fragments."""
        turns = CooperativeLoop(self._clock)
        pieces: list[bytes] = []
        size_bytes = 0
        for piece in revision.pieces():
            if watch.fragment and piece and pieces and size_bytes + len(piece) >= REQUEST_BYTES_MAX:
                await self._write(rpc_pb2.WatchResponse(header=header, watch_id=watch.id, fragment=True), pieces)
                pieces = []
                size_bytes = 0
            pieces.append(piece)
            size_bytes += len(piece)
            await turns.give()
        metrics.WATCH_EVENTS.inc(revision.count)
        await self._write(rpc_pb2.WatchResponse(header=header, watch_id=watch.id), pieces)

    async def _write(self, response: rpc_pb2.WatchResponse, events: list[bytes]) -> None:
        if getattr(self._context, "takes_pieces", False):
            await self._context.write([response.SerializeToString(), *events])
        else:
            response.MergeFromString(b"".join(events))
            await self._context.write(response)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _in_words_of_go(error: StatusError) -> str:
    """Format an error like a printed gRPC error in Go. etcd gives the reason of a cancellation in this form, and
    clients search it for texts."""
    code = error.code.name.title().replace("_", "")
    return f"rpc error: code = {code} desc = {error.message}"


def fragments(response: rpc_pb2.WatchResponse, bytes_max: int) -> Iterator[rpc_pb2.WatchResponse]:
    """Split a response into pieces below ``bytes_max``, if the size of the events allows it. All pieces except the last
    have ``fragment`` set."""
    piece: list[kv_pb2.Event] = []
    size_bytes = 0
    for event in response.events:
        event_bytes = event.ByteSize() + 8  # the event's tag and length are included
        if piece and size_bytes + event_bytes >= bytes_max:
            yield _piece(response, piece, more=True)
            piece, size_bytes = [], 0
        piece.append(event)
        size_bytes += event_bytes
    yield _piece(response, piece, more=False)


def _piece(response: rpc_pb2.WatchResponse, events: list[kv_pb2.Event], *, more: bool) -> rpc_pb2.WatchResponse:
    return rpc_pb2.WatchResponse(header=response.header, watch_id=response.watch_id, fragment=more, events=events)
