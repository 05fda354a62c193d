"""A local cache of the objects of one kind, updated by list and watch.

Handlers are called synchronously on the event loop and must not block. They usually add keys to a work queue.

Invariants:

* Objects in the cache are shared. Copy an object before you modify it. Pods and Events are kept encoded, so two reads
  of one version return equal messages, but not the same one.
* The position in the event stream never goes back. The only exception is a new list, which is necessary if the old
  position was compacted, lost by a restore, or refused.
* Several events of one transaction share a revision, and a stream may break between them. So the informer resumes from
  the last revision that is known to be *complete*: that of a bookmark or a list, or the one before the latest event.
  Events that arrive twice for that reason are recognized by the resource version of the object and dropped.
* No controller, proxy or admission step acts on a part of a list. So other tasks run only while the first list of a
  typed kind is stored, because its readers wait for ``synced``. Every other list replaces the cache in one step.
* If an object is deleted and created again with the same name, handlers get a deletion and an addition. This is also
  the case if both happened while the stream was interrupted.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable, MutableMapping, Sequence
from typing import Any, Final, Generic

from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.event_loop.long_steps import works_on
from controlplane.base.limits import LIST_PAGE_MAX
from controlplane.base.rand import Rand
from controlplane.base.timing.backoff import Backoff
from controlplane.client import metrics
from controlplane.client.encoded_objects import EncodedObjects
from controlplane.client.interface import ApiError, ExpiredError, ObjectSource, UnavailableError, WatchEvent, WatchType
from controlplane.kube.kinds import KindInfo, info_of
from controlplane.kube.objects import ObjT
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod

__all__ = ["Handler", "IndexFn", "Informer", "Key", "namespaced_name", "version_of"]

log = logging.getLogger("quarterdeck.informer")

#: (namespace, name). The namespace of a cluster-scoped object is "".
Key = tuple[str, str]
#: Called with (None, new) for an added object, (old, new) for a changed one, and (old, None) for a deleted one.
Handler = Callable[[ObjT | None, ObjT | None], None]
#: Returns the index keys of an object. An object without keys is not in the index.
IndexFn = Callable[[ObjT], Iterable[str]]
#: A large cluster has so many objects of these kinds that decoded ones would take most of the memory.
_ENCODED_KINDS: Final[tuple[Any, ...]] = (Pod, Event)


def namespaced_name(obj: Any) -> Key:
    """The (namespace, name) of an object."""
    meta = obj.metadata
    return meta.namespace, meta.name


def version_of(obj: Any) -> int:
    """The resource version of an object as a number, or 0 if it has none."""
    return int(obj.metadata.resourceVersion or 0)


class Informer(Generic[ObjT]):  # noqa: UP046 - the kinds of ObjT are listed once
    """A live cache of the objects of one kind. Selectors may restrict it to some of them."""

    def __init__(
        self,
        client: ObjectSource,
        kind: type[ObjT],
        *,
        namespace: str = "",
        label_selector: str = "",
        field_selector: str = "",
        clock: Clock,
        rand: Rand,
        backoff_base_s: float = 0.05,
        backoff_cap_s: float = 1.0,
    ) -> None:
        self._client = client
        self._kind: type[ObjT] = kind
        self._resource = info_of(kind).resource
        self._namespace = namespace
        self._label_selector = label_selector
        self._field_selector = field_selector
        self._clock = clock
        self._backoff = Backoff(rand, base_s=backoff_base_s, cap_s=backoff_cap_s)
        self._objects: MutableMapping[Key, ObjT] = self._new_mapping()
        self._index_fns: dict[str, IndexFn[ObjT]] = {}
        self._indexes: dict[str, dict[str, dict[Key, None]]] = {}
        self._handlers: list[Handler[ObjT]] = []
        self._complete = 0  # all events up to this revision have been delivered
        self._must_list = True
        self._refusal = ""  # the last refusal that was logged, until the stream works again
        self._relist_handlers: list[Callable[[], None]] = []
        #: Set while the cache is filled and its position in the event stream is valid.
        self.synced = asyncio.Event()
        self._wanted = asyncio.Event()
        self._wanted.set()

    # -- reading ---------------------------------------------------------------------------------------------------

    def get(self, name: str, namespace: str = "") -> ObjT | None:
        """The object, or None. It is shared and must not be modified."""
        return self._objects.get((namespace, name))

    def list(self) -> Sequence[ObjT]:
        """All objects, in no particular order. They are shared and must not be modified."""
        return self._objects.snapshot() if isinstance(self._objects, EncodedObjects) else list(self._objects.values())

    def by_index(self, name: str, key: str) -> Sequence[ObjT]:
        """The objects under ``key`` in the index ``name``.

        Raises:
            KeyError: the index does not exist.
        """
        return [self._objects[k] for k in self._indexes[name].get(key, ())]

    def index_keys(self, name: str) -> Sequence[str]:
        """All current keys of the index ``name``."""
        return list(self._indexes[name])

    def __len__(self) -> int:
        return len(self._objects)

    @property
    def resource_version(self) -> int:
        """The revision up to which all events have been delivered, or 0 before the first list."""
        return self._complete

    async def wait_synced(self) -> None:
        """Wait until the cache is filled: after the first list, or after a new list if the position in the event stream
        was lost. This starts a deferred informer."""
        self._wanted.set()
        await self.synced.wait()

    @property
    def is_deferred(self) -> bool:
        """Whether the cache stays empty until :meth:`wait_synced` is called."""
        return not self._wanted.is_set()

    # -- configuration ---------------------------------------------------------------------------------------------

    def defer(self) -> None:
        """List and watch nothing until :meth:`wait_synced` is called. Call this before :meth:`run`."""
        self._wanted.clear()

    def add_index(self, name: str, fn: IndexFn[ObjT]) -> None:
        """Add an index. ``fn`` returns the index keys of an object, such as the uid of its owner or the name of its
        node."""
        if name in self._index_fns:
            raise ValueError(f"the informer of {self._resource} already has an index {name}")
        self._index_fns[name] = fn
        self._indexes[name] = {}
        for key, obj in self._objects.items():
            self._index_add(name, key, obj)

    def on_change(self, handler: Handler[ObjT]) -> None:
        """Call ``handler`` for every change from now on. It is also called at once for each cached object, as an
        addition."""
        self._handlers.append(handler)
        for obj in self.list():
            handler(None, obj)

    def on_relist(self, handler: Callable[[], None]) -> None:
        """Call ``handler`` after each new list that was necessary because the position in the event stream was lost.
        The store may have been restored from a snapshot, so resource versions may have decreased."""
        self._relist_handlers.append(handler)

    # -- updates by the caller, while the informer does not run -------------------------------------------------------

    @property
    def is_valid(self) -> bool:
        """Whether the cache shows the state at :attr:`resource_version`, and can continue from there."""
        return not self._must_list

    def advance(self, revision: int, changed: Iterable[ObjT] = (), deleted: Iterable[Key] = ()) -> None:
        """Apply all changes between :attr:`resource_version` and ``revision``: first the deletions, then the newest
        version of each changed object."""
        for key in deleted:
            if key in self._objects:
                self._remove(key)
        for obj in changed:
            self._store(obj)
        self._complete = max(self._complete, revision)

    def invalidate(self) -> None:
        """Require a new list. The readers of a typed kind wait for it. The cache of any other kind is emptied, because
        its readers do not wait."""
        self._must_list = True
        self.synced.clear()
        if isinstance(self._kind, KindInfo):
            self.advance(0, deleted=list(self._objects))
            self._complete = 0

    # -- running ---------------------------------------------------------------------------------------------------

    @works_on(lambda said: f"informer of {said['self']._resource}")
    async def run(self) -> None:
        """Keep the cache up to date until cancelled. API errors are retried; an exception of a handler is raised."""
        await self._wanted.wait()
        while True:
            try:
                if self._must_list:
                    await self.relist()
                await self._follow()
            except ExpiredError as error:
                log.info(
                    "revision expired, listing again resource=%s revision=%d reason=%s",
                    self._resource,
                    self._complete,
                    error,
                )
                self._must_list = True
                self.synced.clear()
            except UnavailableError as error:
                log.debug("watch interrupted, resuming resource=%s reason=%s", self._resource, error)
                await self._clock.sleep(self._backoff.next_s(error.retry_after_s))
                continue
            except ApiError as error:
                self._must_list = True  # the replica refuses to resume at this position, but may accept a later one
                if str(error) != self._refusal:
                    self._refusal = str(error)
                    log.warning(
                        "watch refused, listing again resource=%s code=%s reason=%s",
                        self._resource,
                        error.code.name,
                        error,
                    )
            await self._clock.sleep(self._backoff.next_s())

    async def relist(self) -> None:
        """Replace the cache with a new list. Raises ApiError."""
        fresh: MutableMapping[Key, ObjT] = self._new_mapping()
        token = ""
        while True:
            page = await self._client.list(
                self._kind,
                namespace=self._namespace,
                label_selector=self._label_selector,
                field_selector=self._field_selector,
                limit=LIST_PAGE_MAX,
                continue_token=token,
            )
            for obj in page.items:
                fresh[namespaced_name(obj)] = obj
            token = page.continue_token
            if not token:
                break
        metrics.INFORMER_RELISTS.labels(self._resource).inc()
        again, turns = self._complete > 0, CooperativeLoop(self._clock)
        is_awaited = not again and not isinstance(self._kind, KindInfo)
        for key in [k for k in self._objects if k not in fresh]:
            self._remove(key)
        for obj in fresh.values():
            if is_awaited:
                await turns.give()
            self._store(obj, even_older=True)
        self._complete = int(page.resource_version)
        self._must_list = False
        self.synced.set()
        if again:
            for handler in self._relist_handlers:
                handler()

    async def _follow(self) -> None:
        metrics.INFORMER_WATCHES.labels(self._resource).inc()
        async with self._client.watch(
            self._kind,
            namespace=self._namespace,
            label_selector=self._label_selector,
            field_selector=self._field_selector,
            resource_version=str(self._complete),
        ) as events:
            await self._consume(events)

    async def _consume(self, events: AsyncIterator[WatchEvent[ObjT]]) -> None:
        async for event in events:
            self._backoff.reset()
            self._refusal = ""
            revision = int(event.resource_version)
            if event.type is WatchType.BOOKMARK:
                self._complete = max(self._complete, revision)
                continue
            if event.object is None:
                raise ApiError(Code.INTERNAL, f"a {event.type.value} event of {self._resource} contains no object")
            # Further events of this revision may follow, so only the revision before it is complete.
            self._complete = max(self._complete, revision - 1)
            if event.type is WatchType.DELETED:
                held = self._objects.get(namespaced_name(event.object))
                if held is not None and version_of(held) <= revision:
                    self._remove(namespaced_name(held), last_state=event.object)
            else:
                self._store(event.object)

    # -- the cache -------------------------------------------------------------------------------------------------

    def _new_mapping(self) -> MutableMapping[Key, ObjT]:
        return EncodedObjects(self._kind) if self._kind in _ENCODED_KINDS else {}

    def _store(self, obj: ObjT, *, even_older: bool = False) -> None:
        # While ``meta`` and ``old_meta`` exist, protobuf need not wrap the metadata again for each handler and index.
        meta = obj.metadata
        key = meta.namespace, meta.name
        old = self._objects.get(key)
        if old is not None:
            old_meta = old.metadata
            newer_by = version_of(obj) - version_of(old)
            if old_meta.uid != meta.uid and (even_older or newer_by > 0):
                self._remove(key)
                old = None
            elif not newer_by or (newer_by < 0 and not even_older):
                return
        if old is not None:
            self._index_remove(key, old)
        self._objects[key] = obj
        for name in self._index_fns:
            self._index_add(name, key, obj)
        for handler in self._handlers:
            handler(old, obj)

    def _remove(self, key: Key, last_state: ObjT | None = None) -> None:
        old = self._objects.pop(key)
        self._index_remove(key, old)
        for handler in self._handlers:
            handler(last_state or old, None)

    def _index_add(self, name: str, key: Key, obj: ObjT) -> None:
        index = self._indexes[name]
        for index_key in self._index_fns[name](obj):
            index.setdefault(index_key, {})[key] = None

    def _index_remove(self, key: Key, obj: ObjT) -> None:
        for name, fn in self._index_fns.items():
            index = self._indexes[name]
            for index_key in fn(obj):
                members = index.get(index_key)
                if members is None:
                    continue
                members.pop(key, None)
                if not members:
                    del index[index_key]
