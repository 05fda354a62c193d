"""Caches of the objects that the user may read. They cover all namespaces, or only those in which a role grants
access.

A watch on a replica that is cut off stays silent, but does not end. So the caches count as current only while the
replica that serves their watches also answers linearizable reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final

from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import Code
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, ApiError, Informer, UnavailableError
from controlplane.kube.encoding.messages import read_message
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["ReadableObjects"]

#: Interval at which the permissions are checked again, because roles may change, and at which watches are opened again.
_AGAIN_S: Final = 15.0
_CONFIRM_S: Final = 0.5
#: Maximum number of namespaces to try individually if the user may not read a kind in all namespaces.
_TRIED_MAX: Final = 100
_REFUSED: Final = (Code.PERMISSION_DENIED, Code.UNAUTHENTICATED)


class ReadableObjects:
    """Caches of the readable objects. They are updated while :meth:`run` runs.

    Args:
        changed: called after each change of an object or of the permissions.
        namespace: a namespace that the user can probably read.

    Attributes:
        refused: resource → the reason why the user may not read it in any namespace.
        confirmed_s: the last time at which the caches were known to be current, or None.
    """

    def __init__(
        self,
        client: ApiClient,
        kinds: Sequence[type[Any]],
        changed: Callable[[], None],
        *,
        namespace: str,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._client = client
        self._kinds: Sequence[type[Any]] = (Namespace, *kinds)
        self._changed = changed
        self._named = {namespace}
        self._clock = clock
        self._rand = rand
        #: (kind, namespace) → informer. An empty namespace means all namespaces.
        self._informers: dict[tuple[type[Any], str], Informer[Any]] = {}
        #: Kind → (uid, resource version) → message, for the kinds that arrive as JSON.
        self._converted: dict[type[Any], dict[tuple[str, str], Any]] = {}
        self._look_again = asyncio.Event()
        #: The client's count of switches between replicas when the watches were opened.
        self._watched_switches: int | None = None
        self.refused: dict[str, str] = {}
        self.confirmed_s: float | None = None

    def name(self, namespace: str) -> None:
        """Also try to read this namespace. So users who may not list namespaces can specify one."""
        if namespace and namespace not in self._named and len(self._named) < _TRIED_MAX:
            self._named.add(namespace)
            self._look_again.set()

    def list(self, kind: type[Any]) -> Sequence[Any]:
        """The cached objects of a kind. They are shared and must not be modified."""
        found = [one for (of, _), informer in self._informers.items() if of is kind for one in informer.list()]
        if info_of(kind).message is not Unstructured:
            return found
        known, versions = self._converted.get(kind, {}), {}
        for one in found:
            version = one.metadata.uid, one.metadata.resourceVersion
            versions[version] = known[version] if version in known else read_message(one, kind)[0]
        self._converted[kind] = versions
        return [*versions.values()]

    def namespaces(self) -> Sequence[str]:
        """The namespaces in which the user may read objects, as far as they are known."""
        listed = {one.metadata.name for one in self.list(Namespace)}
        single = {namespace for _, namespace in self._informers if namespace}
        return sorted(single or listed)

    def covers(self, kind: type[Any], namespace: str) -> bool:
        """Whether the objects of a kind in this namespace are cached."""
        return (kind, "") in self._informers or (kind, namespace) in self._informers

    def limited(self) -> bool:
        """Whether some kind can be read only in certain namespaces."""
        return any(namespace for _, namespace in self._informers)

    def loading(self) -> bool:
        """Whether the first list of a readable kind has not arrived yet."""
        return not (self._informers or self.refused) or not all(
            informer.synced.is_set() or informer.resource_version for informer in self._informers.values()
        )

    async def run(self) -> None:
        """Update the caches until cancelled."""
        async with TaskGroup() as tasks:
            running: dict[tuple[type[Any], str], asyncio.Task[None]] = {}
            tasks.create_task(self._confirm())
            self._watched_switches = None
            while True:
                self._look_again.clear()
                found = await asyncio.gather(*(self._readable(kind) for kind in self._kinds))
                wanted = [(kind, name) for kind, names in zip(self._kinds, found, strict=True) for name in names]
                # Do not restart an informer whose first list has not finished, because the list may take longer than
                # the interval.
                ended = [key for key in running if key not in wanted or self._informers[key].synced.is_set()]
                for key in ended:
                    running[key].cancel()
                await asyncio.gather(*(running.pop(key) for key in ended), return_exceptions=True)
                for key in [key for key in self._informers if key not in wanted]:
                    del self._informers[key]
                for key in wanted:
                    if key not in running:
                        running[key] = tasks.create_task(self._informer(*key).run())
                self._watched_switches = self._switches()
                self._changed()
                await wait_event(self._look_again, self._clock, _AGAIN_S)

    def _switches(self) -> int:
        pool = getattr(self._client, "pool", None)  # an in-process client has none
        return pool.switches if pool else 0

    async def _confirm(self) -> None:
        """Read through the replica of the watches, and move the watches when the client has left that replica."""
        while True:
            await self._clock.sleep(_CONFIRM_S)
            if (watched := self._watched_switches) is None or not self._informers:
                continue
            (kind, namespace), began_s = next(iter(self._informers)), self._clock.monotonic()
            with suppress(ApiError):
                await self._client.list(info_of(kind).as_type, namespace=namespace, limit=1)
                if watched == self._switches() and all(one.synced.is_set() for one in self._informers.values()):
                    self.confirmed_s = began_s
            if self._watched_switches != self._switches():
                self._look_again.set()

    def _informer(self, kind: type[Any], namespace: str) -> Informer[Any]:
        informer = self._informers.get((kind, namespace))
        if informer is None:
            watched = info_of(kind).as_type
            informer = Informer(self._client, watched, namespace=namespace, clock=self._clock, rand=self._rand)
            informer.on_change(lambda _old, _new: self._changed())
            self._informers[kind, namespace] = informer
        return informer

    async def _readable(self, kind: type[Any]) -> Sequence[str]:
        """The namespaces in which the user may read a kind. [""] means that the user may read it in all namespaces at
        once."""
        info = info_of(kind)
        try:
            refusal = await self._refusal(kind, "")
            if not refusal:
                self.refused.pop(info.resource, None)
                return [""]
            names = sorted(self._named | {one.metadata.name for one in self.list(Namespace)})[:_TRIED_MAX]
            found = [name for name in names if not await self._refusal(kind, name)] if info.namespaced else []
        except UnavailableError:
            return [name for of, name in self._informers if of is kind] or [""]
        if found:
            self.refused.pop(info.resource, None)
        else:
            self.refused[info.resource] = refusal
        return found

    async def _refusal(self, kind: type[Any], namespace: str) -> str:
        """The reason why the user may not read a kind in a namespace, or an empty string if the user may. Raises
        UnavailableError."""
        try:
            await self._client.list(info_of(kind).as_type, namespace=namespace, limit=1)
        except UnavailableError:
            raise
        except ApiError as error:
            return error.message if error.code in _REFUSED else ""
        return ""
