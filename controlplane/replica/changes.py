"""Tells a standby manager which objects have changed, for all kinds at once.

One watch of the store covers all objects and the key that appoints a manager. So an answer is complete up to one
revision for every kind, also for kinds without changes, and a manager can catch up exactly to its own appointment. This
needs no progress notifications, which old releases of etcd send out of order.

Only the newest value of each key is decoded and sent.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

from controlplane.api.kinds import ServedKinds
from controlplane.api.stored import storage
from controlplane.api.stored.objects import kv_errors
from controlplane.api.stored.places import ObjectKeys, moved_at
from controlplane.api.stored.unreadable import UnreadableValue, is_omissible, read_listed
from controlplane.api.stored.versions import Stored
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively, has_background_work
from controlplane.base.timing.patience import Patience
from controlplane.client.fenced import LEADER_KEY, MANAGER_KEY
from controlplane.kube.errors import ApiError, UnavailableError
from controlplane.pb.etcd.kv_pb2 import Event
from controlplane.pb.etcd.rpc_pb2 import WatchCreateRequest
from controlplane.pb.quarterdeck.internal.v1.manager_pb2 import ChangesRequest, ChangesResponse, KindChanges
from controlplane.store.kv import KVStore

__all__ = ["ChangeReader"]

_REGISTRY: Final = storage.REGISTRY.encode()
_FIRST_KEY: Final = min(LEADER_KEY, MANAGER_KEY, _REGISTRY)
_END_KEY: Final = storage.prefix_end(_REGISTRY)
#: An answer ends with the response of the watch that exceeds one of these limits.
_OBJECTS_MAX: Final = 500
_BYTES_MAX: Final = 1 << 20
#: A standby waits this long for a change. Its next request then notices whether etcd was restored meanwhile.
_WAIT_S: Final = 2.0
#: The wait grows up to this time while the work on a large revision outlasts it.
_WAIT_S_MAX: Final = 30.0


class ChangeReader:
    """Answers the call ``Changes`` of managers."""

    def __init__(self, kv: KVStore, kinds: ServedKinds, clock: Clock) -> None:
        self._kv = kv
        self._kinds = kinds
        self._clock = clock
        self._patience = Patience(longest_s=_WAIT_S_MAX)

    async def read(self, request: ChangesRequest) -> ChangesResponse:
        """Return the changes after the revisions in the request. Without ``until``, wait briefly for a change.

        Raises:
            ApiError: the store does not answer, or refuses the watch.
        """
        with kv_errors():
            moved, now = await moved_at(self._kv, serializable=not request.until)
            if max(request.since.values(), default=0) > now:
                moved, now = await moved_at(self._kv)  # the member that answered may have been behind
        batch = _Batch()
        for resource, since in request.since.items():
            try:
                kind = self._kinds.of_resource(resource)
            except ApiError:  # the manager has a later release
                kind = None
            # A cache is ahead of the store only if etcd was restored from a snapshot.
            if kind is None or kind.is_custom or since > now:
                batch.expired.append(resource)
            else:
                batch.follow(
                    resource, ObjectKeys(kind, "", both=bool(kind.old_prefix) and not 0 < moved <= since), since
                )
        goal = request.until or now
        batch.revision = min(batch.since.values(), default=goal)
        if request.until:
            if batch.revision < goal:
                await self._collect(batch, goal)
            return await self._answer(batch, more=batch.revision < goal)
        if batch.since:
            await run_until_first(self._collect(batch, goal), self._wait(batch, goal))
        return await self._answer(batch, more=batch.is_full)

    async def _wait(self, batch: _Batch, goal: int) -> None:
        limit_s = self._patience.limit_s(_WAIT_S, self._clock.monotonic())
        await self._clock.sleep(limit_s)
        if batch.revision < goal and has_background_work():  # the next request begins the same work again
            self._patience.missed(limit_s, self._clock.monotonic())

    async def _collect(self, batch: _Batch, goal: int) -> None:
        """Add events to the batch until it is full, or complete up to ``goal``."""
        watch = WatchCreateRequest(key=_FIRST_KEY, range_end=_END_KEY, start_revision=batch.revision + 1)
        with kv_errors():
            async with self._kv.watch(watch) as responses:
                async for response in responses:
                    if response.compact_revision:
                        batch.expired += [
                            one for one, since in batch.since.items() if since < response.compact_revision
                        ]
                        return
                    if response.canceled:
                        raise ApiError(Code.FAILED_PRECONDITION, f"the store refuses: {response.cancel_reason}")
                    if response.events:
                        await batch.add(response.events, CooperativeLoop(self._clock))
                        batch.revision = response.header.revision
                        if batch.revision >= goal or batch.is_full:
                            return
        raise UnavailableError(Code.UNAVAILABLE, "the store has ended the watch for a standby manager")

    async def _answer(self, batch: _Batch, *, more: bool) -> ChangesResponse:
        answer = ChangesResponse(revision=batch.revision, more=more, expired=batch.expired)
        turns = CooperativeLoop(self._clock)
        for resource, (places, events) in batch.newest.items():
            if not events:
                continue
            kind, changes = places.kind, KindChanges(resource=resource)
            for event in events.values():
                await turns.give()
                kv, stored = event.kv, None
                if event.type == Event.PUT:
                    stored = await call_cooperatively(len(kv.value), read_listed, kind, kv)
                if isinstance(stored, Stored):
                    changes.objects.append(stored.SerializeToString())
                elif isinstance(stored, UnreadableValue) and not is_omissible(kind, stored):
                    answer.expired.append(resource)  # a list reports the value, if it is still unreadable
                    break
                else:
                    namespace, name = storage.name_in_key(kind, kv.key)
                    changes.deleted.add(namespace=namespace, name=name)
            else:
                answer.kinds.append(changes)
        return answer


class _Batch:
    """The newest event of each key, by resource."""

    def __init__(self) -> None:
        #: The revision up to which the batch is complete.
        self.revision = 0
        self.since: dict[str, int] = {}
        self.newest: dict[str, tuple[ObjectKeys, dict[bytes, Event]]] = {}
        self.expired: list[str] = []
        #: The resources and their prefixes, by the first folder of the prefix.
        self._prefixes: defaultdict[bytes, list[tuple[bytes, str]]] = defaultdict(list)
        self._objects = self._bytes = 0

    def follow(self, resource: str, places: ObjectKeys, since: int) -> None:
        self.since[resource], self.newest[resource] = since, (places, {})
        for prefix in places.prefixes:
            self._prefixes[_folder(prefix)].append((prefix, resource))

    async def add(self, events: Iterable[Event], turns: CooperativeLoop) -> None:
        """Add whole revisions. If the caller is cancelled, the batch stays unchanged."""
        found = []
        size_bytes = 0
        for event in events:
            await turns.give()
            kv = event.kv
            key = kv.key
            for prefix, resource in self._prefixes.get(_folder(key), ()):
                places, newest = self.newest[resource]
                if key.startswith(prefix) and kv.mod_revision > self.since[resource] and places.hold(key):
                    found.append((newest, key, event))
                    size_bytes += len(kv.value)
        self._bytes += size_bytes
        for newest, key, event in found:
            self._objects += key not in newest
            newest[key] = event

    @property
    def is_full(self) -> bool:
        return self._objects >= _OBJECTS_MAX or self._bytes >= _BYTES_MAX


def _folder(key: bytes) -> bytes:
    return key[: key.find(b"/", len(_REGISTRY))]
