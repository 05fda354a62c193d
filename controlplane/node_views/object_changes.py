"""Reports which objects change, without keeping them. An informer would keep a copy of every Secret."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from controlplane.base.clock import Clock
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import ApiError, UnavailableError
from controlplane.kube.kinds import unwrap_any
from controlplane.node_views.contents import CarriedKey
from controlplane.pb.quarterdeck.v1.api_pb2 import WatchRequest

__all__ = ["RETRY_S", "follow_changes"]

log = logging.getLogger("quarterdeck.views")

RETRY_S: Final = 1.0


async def follow_changes(
    api: ResourceCalls,
    resource: str,
    revision: Callable[[], int],
    changed: Callable[[CarriedKey | None], None],
    clock: Clock,
) -> None:
    """Call ``changed`` for each change until cancelled. None means that any object may have changed.

    Args:
        revision: returns the revision that the replica's store has reached.
    """
    since = 0
    while True:
        if not since:
            since = revision()
            changed(None)
        try:
            async with api.watch(
                WatchRequest(resource=resource, resource_version=str(since), bookmarks=True)
            ) as events:
                async for event in events:
                    since = max(since, int(event.resource_version) - 1)  # more events of that revision may follow
                    if event.HasField("object"):
                        meta = unwrap_any(event.object).metadata
                        changed(CarriedKey(resource, meta.namespace, meta.name))
        except ApiError as error:
            log.debug("event=view_watch_interrupted resource=%s reason=%r", resource, str(error))
            if not isinstance(error, UnavailableError):  # the history was compacted, or the store was restored
                since = 0
        await clock.sleep(RETRY_S)
