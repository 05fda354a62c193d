"""Watch the pods of one node without examining the changes of all other pods.

Every kubelet has such a watch. If each of them had its own watch in the store, every change of a pod would be decoded
once for each node. Instead, one shared watch passes each event to the readers of the pod's node.

The shared watch has no history. A reader that starts at an earlier revision catches up with a watch of its own. It does
the same if it is too slow or the shared watch ends, and so it gets the same errors as any other watch.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, aclosing, contextmanager
from dataclasses import dataclass, field
from typing import Final

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import storage
from controlplane.api.stored.objects import read_listed
from controlplane.base.clock import Clock, wait_event
from controlplane.base.cooperative import CooperativeLoop
from controlplane.base.errors import StatusError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import Event
from controlplane.store.kv import KVStore

__all__ = ["NodeWatches"]

log = logging.getLogger("quarterdeck.api")

_POD: Final = kind_of_resource("pods")
_PREFIX: Final = storage.prefix_of(_POD)
#: A reader is dropped when its unread events have this size.
_UNREAD_BYTES_MAX: Final = 1 << 20
_BOOKMARK_S: Final = 10.0


@dataclass(eq=False, slots=True)
class _Reader:
    """Gets the events of one node after revision ``start``, until it is dropped."""

    start: int
    #: Serialized, because a message would keep the memory of its whole response.
    unread: list[bytes] = field(default_factory=list)
    unread_bytes: int = 0
    is_dropped: bool = False
    changed: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, event: bytes) -> None:
        if self.unread_bytes > _UNREAD_BYTES_MAX:
            self.drop()
        elif not self.is_dropped:
            self.unread.append(event)
            self.unread_bytes += len(event)
            self.changed.set()

    def take(self, since: int) -> list[Event]:
        """Remove all unread events, and return those after revision ``since``."""
        events = [Event.FromString(event) for event in self.unread]
        self.unread, self.unread_bytes = [], 0
        self.changed.clear()
        return [event for event in events if event.kv.mod_revision > since]

    def drop(self) -> None:
        self.unread, self.unread_bytes, self.is_dropped = [], 0, True
        self.changed.set()


class NodeWatches:
    """The watches of pods by node on one replica. The shared watch runs only while there are readers."""

    def __init__(self, kv: KVStore, clock: Clock) -> None:
        self._kv = kv
        self._clock = clock
        self._readers: dict[str, set[_Reader]] = {}
        self._shared: asyncio.Task[None] | None = None
        #: The readers have got all events up to this revision.
        self._revision = 0

    def watch(
        self, node: str, request: etcd.WatchCreateRequest
    ) -> AbstractAsyncContextManager[AsyncIterator[etcd.WatchResponse]]:
        """Watch as ``KVStore.watch`` does, with a request for all pods. Events of other nodes' pods may be left out,
        and there may be bookmarks although the request asks for none."""
        return aclosing(self._responses(node, request.start_revision - 1))

    async def _responses(self, node: str, since: int) -> AsyncGenerator[etcd.WatchResponse, None]:
        was_dropped, turns = False, CooperativeLoop(self._clock)
        while True:
            with self._reader(node) as reader:
                if since < reader.start or was_dropped:
                    async with self._kv.watch(_request(since)) as responses:
                        async for response in responses:
                            yield response
                            since = max(since, _progress(response))
                            if since >= reader.start and not (response.created or response.canceled):
                                break
                        else:
                            return
                while not reader.is_dropped:
                    is_idle = not await wait_event(reader.changed, self._clock, _BOOKMARK_S)
                    await turns.give()
                    if events := reader.take(since):
                        since = events[-1].kv.mod_revision
                        yield etcd.WatchResponse(events=events)
                    elif is_idle and not reader.is_dropped and self._revision >= since:
                        since = self._revision
                        yield etcd.WatchResponse(header=etcd.ResponseHeader(revision=since))
            was_dropped = True

    @contextmanager
    def _reader(self, node: str) -> Iterator[_Reader]:
        if self._shared is None or self._shared.done():
            self._revision = self._kv.revision
            self._shared = asyncio.get_running_loop().create_task(self._share(), name="pods-by-node")
        reader = _Reader(self._revision)
        self._readers.setdefault(node, set()).add(reader)
        try:
            yield reader
        finally:
            self._readers[node].remove(reader)
            if not self._readers[node]:
                del self._readers[node]
            if not self._readers and self._shared is not None:
                self._shared.cancel()
                self._shared = None

    async def _share(self) -> None:
        try:
            async with self._kv.watch(_request(self._revision)) as responses:
                async for response in responses:
                    # Without the previous state, which may be compacted, the previous node of a pod is unknown.
                    if response.canceled or not all(map(_has_history, response.events)):
                        return
                    await self._pass_on(response.events, _progress(response))
        except StatusError as error:
            log.debug("event=shared_pod_watch_ended reason=%s", error)
        finally:
            if self._shared is asyncio.current_task():
                self._shared = None
                for readers in self._readers.values():
                    for reader in readers:
                        reader.drop()

    async def _pass_on(self, events: Sequence[Event], revision: int) -> None:
        turns, nodes = CooperativeLoop(self._clock), []
        for event in events:
            await turns.give()
            nodes.append(_nodes_of(event))
        # Nothing waits from here on, so that a new reader gets either all of these events or none.
        for event, names in zip(events, nodes, strict=True):
            if readers := [reader for name in names for reader in self._readers.get(name, ())]:
                serialized = event.SerializeToString()
                for reader in readers:
                    reader.add(serialized)
        self._revision = max(self._revision, revision)


def _request(since: int) -> etcd.WatchCreateRequest:
    return etcd.WatchCreateRequest(
        key=_PREFIX, range_end=storage.prefix_end(_PREFIX), start_revision=since + 1, prev_kv=True, progress_notify=True
    )


def _progress(response: etcd.WatchResponse) -> int:
    """The revision up to which a watch has delivered all events with this response. 0 if the response does not tell."""
    if response.events:
        return response.events[-1].kv.mod_revision
    return 0 if response.created or response.canceled else response.header.revision


def _has_history(event: Event) -> bool:
    return event.HasField("prev_kv") or event.kv.create_revision == event.kv.mod_revision


def _nodes_of(event: Event) -> set[str]:
    """The nodes of the pod before and after the event. Raises UnavailableError as ``read_listed`` does."""
    raws = (read_listed(_POD, kv) for kv in (event.kv, event.prev_kv) if kv.value)
    return {_POD.message.FromString(raw).spec.nodeName for raw in raws if raw is not None}
