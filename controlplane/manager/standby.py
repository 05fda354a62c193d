"""Keeps the caches of a manager filled while it is not appointed, so that it can take over at once.

A standby runs no watches. It asks its replica for the changes of all kinds once a second (``replica.changes``), and
gets only the newest version of each object. So a pod that is created, bound and started within that time is handled
once.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiError, UnavailableError
from controlplane.client.shared import SharedInformers
from controlplane.client.socket_client import SocketCalls
from controlplane.kube.kinds import KINDS, KindInfo, info_named, unwrap_any
from controlplane.pb.quarterdeck.internal.v1.manager_pb2 import ChangesRequest, ChangesResponse
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["StandbyCaches"]

log = logging.getLogger("quarterdeck.manager")

_INTERVAL_S: Final = 1.0
_RETRY_S: Final = 0.02
#: Time until a kind that could not be listed is tried again.
_LIST_AGAIN_S: Final = 30.0
#: Leases change all the time, and only the garbage collector reads them.
_NOT_FOLLOWED: Final = frozenset({"leases"})


class StandbyCaches:
    """Updates the informers while they do not run. Their handlers are called as usual.

    The caches of custom kinds and of Leases stay empty. The informers list them when they run again.
    """

    def __init__(self, calls: SocketCalls, informers: SharedInformers, clock: Clock) -> None:
        self._calls = calls
        self._informers = informers
        self._clock = clock
        #: The time before which there is no further attempt to list a resource.
        self._list_at_s: dict[str, float] = {}

    @property
    def are_warm(self) -> bool:
        """Whether the caches that controllers wait for are filled."""
        return all(informer.synced.is_set() for info, informer in self._informers.all() if info in KINDS)

    @property
    def object_count(self) -> int:
        """The number of objects in all caches."""
        return sum(len(informer) for _, informer in self._informers.all())

    async def follow(self) -> None:
        """Fill the caches and keep them up to date, until cancelled."""
        self._drop_others()
        told = ""
        while True:
            for info, informer in self._followed():
                if not informer.is_valid:
                    await self._list(info, informer)  # one kind at a time, because the replica has more urgent work
            try:
                while await self._pull():
                    pass
                told = ""
            except ApiError as error:
                if str(error) != told:
                    log.info("event=standby_not_updated reason=%s", told := str(error))
            await self._clock.sleep(_INTERVAL_S)

    async def catch_up(self, revision: int) -> None:
        """Return when every cache either shows all changes up to ``revision``, or is invalid until it is listed again.
        ``revision`` must be that of an appointment."""
        self._drop_others()
        while any(informer.is_valid for _, informer in self._followed()):
            try:
                if not await self._pull(revision):
                    break
            except UnavailableError as error:
                log.debug("event=catching_up_again reason=%s", error)
                await self._clock.sleep(_RETRY_S)
            except ApiError as error:
                log.warning("event=listing_all_objects reason=%s", error)
                for _, informer in self._followed():
                    informer.invalidate()
        await asyncio.gather(
            *(self._list(info, informer) for info, informer in self._followed() if not informer.is_valid)
        )

    def _followed(self) -> list[tuple[KindInfo, Informer[Any]]]:
        return [(info, informer) for info, informer in self._informers.all() if _is_followed(info)]

    def _drop_others(self) -> None:
        for info, informer in self._informers.all():
            if not _is_followed(info):
                informer.invalidate()

    async def _list(self, info: KindInfo, informer: Informer[Any]) -> None:
        informer.invalidate()  # an interrupted informer may still have outdated objects
        if self._clock.monotonic() < self._list_at_s.get(info.resource, float("-inf")):
            return
        try:
            await informer.relist()
        except ApiError as error:
            log.info("event=not_listed resource=%s reason=%s", info.resource, error)
            self._list_at_s[info.resource] = self._clock.monotonic() + _LIST_AGAIN_S

    async def _pull(self, until: int = 0) -> bool:
        """Apply the next changes. Returns whether more are waiting."""
        informers = {info.resource: informer for info, informer in self._followed() if informer.is_valid}
        since = {resource: informer.resource_version for resource, informer in informers.items()}
        answer = await self._calls.call("Changes", ChangesRequest(since=since, until=until), ChangesResponse)
        for resource in set(answer.expired):
            informers.pop(resource).invalidate()
        for changes in answer.kinds:
            if (informer := informers.pop(changes.resource, None)) is not None:
                # Each object is parsed on its own, so that it does not keep the memory of the whole answer.
                objects = [unwrap_any(api_pb2.Object.FromString(one)) for one in changes.objects]
                informer.advance(answer.revision, objects, [(one.namespace, one.name) for one in changes.deleted])
                await asyncio.sleep(0)
        for informer in informers.values():
            informer.advance(answer.revision)
        return answer.more


def _is_followed(info: KindInfo) -> bool:
    try:
        return info == info_named(info.api_version, info.kind) and info.resource not in _NOT_FOLLOWED
    except KeyError:
        return False
