"""Updates the kinds that a replica serves when the CustomResourceDefinitions in its store change.

Every replica does this independently. If a replica gets a request for an unknown kind, it checks the store again before
it refuses (:meth:`CustomKinds.refresh`). A client may have learned from another replica a moment ago that the kind
exists. The definitions are read only if their keys show that something has changed.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.kinds import ServedKinds
from controlplane.api.registry import Kind
from controlplane.api.stored.objects import kv_errors
from controlplane.api.stored.storage import name_in_key, prefix_end, prefix_of
from controlplane.base.event_loop.cancellation import shared_task, shielded
from controlplane.base.event_loop.cooperative import call_cooperatively
from controlplane.base.event_loop.long_steps import works_on
from controlplane.client.informer import version_of
from controlplane.client.interface import ApiClient
from controlplane.client.shared import SharedInformers
from controlplane.kube.kinds import DEFINITIONS, KindInfo
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from controlplane.store.kv import KVStore

__all__ = ["CustomKinds"]

_KIND: Final = ServedKinds().of_resource(DEFINITIONS.resource)
_PREFIX: Final = prefix_of(_KIND)

log = logging.getLogger("quarterdeck.kinds")


class CustomKinds:
    """The custom kinds that a replica serves. Implements :class:`~controlplane.client.caches.KindSource`."""

    def __init__(
        self, served: ServedKinds, client: ApiClient, informers: SharedInformers, kv: KVStore | None = None
    ) -> None:
        """``kv`` is the store of the definitions. Without it, every check reads all definitions."""
        self._kv = kv
        self._served = served
        self._client = client
        self._informers = informers
        self._definitions = informers.of(DEFINITIONS.as_type)
        self._definitions.on_change(self._changed)
        self._changes_wait = False
        self._serving = asyncio.Lock()
        #: The definitions that have been read, by name, with their kinds. Reading a definition takes milliseconds.
        self._read: dict[str, tuple[Unstructured, tuple[Kind, ...]]] = {}
        self._followers: list[Callable[[], None]] = []
        self._known = self._rows()
        self._refreshing: asyncio.Task[None] | None = None

    def all(self) -> Sequence[KindInfo]:
        """Return each kind once, in its stored version if that is served, otherwise in another served version. A kind
        with a conversion webhook is returned unconverted."""
        return self._known

    def follow(self, fn: Callable[[], None]) -> None:
        """Register a function that is called whenever the kinds have changed."""
        self._followers.append(fn)

    async def refresh(self) -> None:
        """Serve at least the definitions that were stored when this method was called. Concurrent callers share one
        check, which must have started after they called."""
        if self._refreshing is not None:
            await asyncio.wait({self._refreshing})
        if self._refreshing is None:
            self._refreshing = shared_task(self._look())
        await shielded(self._refreshing)

    async def _is_current(self) -> bool:
        if self._kv is None:
            return False
        with kv_errors():
            found = await self._kv.range(RangeRequest(key=_PREFIX, range_end=prefix_end(_PREFIX), keys_only=True))
        stored = {name_in_key(_KIND, kv.key)[1]: str(kv.mod_revision) for kv in found.kvs}
        return stored == {name: one.metadata.resourceVersion for name, (one, _) in self._read.items()}

    async def _look(self) -> None:
        try:
            if await self._is_current():
                return
            page = await self._client.list(DEFINITIONS.as_type)
        finally:
            self._refreshing = None
        async with self._serving:
            # The informer may have received later changes during the list, and would not report them again.
            heard = max((version_of(one) for one in self._definitions.list()), default=0)
            is_late = int(page.resource_version) < max(heard, self._definitions.resource_version)
            await self._serve(self._definitions.list() if is_late else page.items)

    def _changed(self, _old: Unstructured | None, _new: Unstructured | None) -> None:
        """Schedule an update. The first list causes many changes at once, which are handled together."""
        if not self._changes_wait:
            self._changes_wait = True
            self._informers.spawn(self._follow_changes(), "custom-kinds")

    async def _follow_changes(self) -> None:
        async with self._serving:
            self._changes_wait = False
            await self._serve(self._definitions.list())

    @works_on(lambda said: f"definitions of {len(said['definitions'])} custom kinds")
    async def _serve(self, definitions: Sequence[Unstructured]) -> None:
        """Read the definitions that have changed, and serve the kinds of all definitions."""
        read: dict[str, tuple[Unstructured, tuple[Kind, ...]]] = {}
        for one in definitions:
            before, kinds = self._read.get(one.metadata.name, (None, ()))
            if before is None or not _make_the_same_kinds(before, one):
                kinds = await call_cooperatively(len(one.fields.text), _kinds, one)
            read[one.metadata.name] = one, kinds
        self._read = read
        self._served.set_custom(row for _, rows in self._read.values() for row in rows)
        known, self._known = self._known, self._rows()
        if known == self._known:
            return
        for gone in set(known) - set(self._known):
            self._informers.forget(gone)
        for changed in self._followers:
            changed()

    def _rows(self) -> tuple[KindInfo, ...]:
        first: dict[str, Kind] = {}
        for row in self._served:  # the stored version comes first if it is served
            if row.stored_kind is None:  # otherwise this kind has the same objects as its stored kind
                first.setdefault(row.qualified, row.unconverted)
        return tuple(map(KindInfo.of, first.values()))


def _make_the_same_kinds(one: Unstructured, other: Unstructured) -> bool:
    """Whether two versions of a definition are equal in everything that :func:`kinds_of` reads."""
    return one.fields == other.fields and one.metadata.HasField("deletionTimestamp") == other.metadata.HasField(
        "deletionTimestamp"
    )


def _kinds(definition: Unstructured) -> tuple[Kind, ...]:
    try:
        return kinds_of(definition)
    except (AttributeError, KeyError, RecursionError, StopIteration, TypeError, ValueError) as error:
        # Only definitions that were written without the API, for example with etcdctl, can be invalid.
        log.error("event=unusable_definition name=%s reason=%r", definition.metadata.name, error)
        return ()
