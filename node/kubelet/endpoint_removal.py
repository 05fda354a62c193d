"""Waits until no node sends new connections to a pod that is about to stop.

A pod that ends is first removed from the EndpointSlices of its Services, and then each node updates its rules. A stop
signal before that would make new connections fail. No node confirms its update. So the agent watches the slices, and
then gives the other nodes a margin. If the cluster was slow to change the slices, the margin is longer too.

An evicted replica that is the last endpoint of a Service also waits for its replacement, because the nodes use a
terminating endpoint while there is no other.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client.informer import Informer
from controlplane.client.interface import ObjectSource
from controlplane.kube.objects import queue_key, split_key
from controlplane.kube.pod_mobility import is_interchangeable
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["EndpointRemoval"]

log = logging.getLogger("quarterdeck.pods")

#: The least time for the other nodes, after this node has seen the change.
_MARGIN_S: Final = 1.0
#: The longest wait. It takes at most half of the grace period, so that the program has time to end.
_WAIT_S_MAX: Final = 5.0
#: After this time without a replica, no change of the slices is expected.
_SILENT_S: Final = 2.0
_LOOK_S: Final = 0.05
#: The index of slices by the uids of their ready pods. A slice with any ready endpoint also has the key ``_ANY``.
_READY: Final = "ready"
_ANY: Final = "*"


class EndpointRemoval:
    """The waits of one agent. Pods that stop together share one informer for each Service.

    Args:
        services: returns all Services, or None if they are not known yet.
        overdue_s: returns the time for which a message from a replica is overdue.
        delay_s: returns the time for which replicas combine changes. The margin and the longest wait grow with it.
    """

    def __init__(
        self,
        client: ObjectSource,
        services: Callable[[], Sequence[Service] | None],
        overdue_s: Callable[[], float],
        *,
        clock: Clock,
        rand: Rand,
        delay_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._delay_s = delay_s
        self._client = client
        self._services = services
        self._overdue_s = overdue_s
        self._clock = clock
        self._rand = rand
        self._watches: dict[str, tuple[Informer[EndpointSlice], asyncio.Task[None]]] = {}
        self._users: Counter[str] = Counter()

    async def wait(self, pod: Pod, grace_s: float) -> None:
        """Return when a pod that was ready gets no more new connections, or when the time is over. The pod must be
        terminating, or be reported as not ready."""
        keys = [queue_key(service) for service in self._services() or () if _removes(service, pod)]
        if not keys:
            return
        clock, began_s = self._clock, self._clock.monotonic()
        deadline_s = began_s + min(_WAIT_S_MAX + 2 * self._delay_s(), grace_s / 2)
        async with AsyncExitStack() as stack:
            watches = [await stack.enter_async_context(self._watching(key)) for key in keys]
            while any(not slices.synced.is_set() or slices.by_index(_READY, pod.metadata.uid) for slices in watches):
                if self._overdue_s() >= _SILENT_S or not await self._pause(deadline_s):
                    log.info("event=endpoint_removal_not_seen pod=%s services=%s", queue_key(pod), ",".join(keys))
                    return
            unused_s = clock.monotonic()
            margin_s = max(_MARGIN_S + self._delay_s(), unused_s - began_s)
            while await self._pause(min(deadline_s, unused_s + margin_s)):
                # The other endpoints may be evicted a moment later. The nodes then return to this one.
                if _awaits_replacement(pod) and not all(slices.by_index(_READY, _ANY) for slices in watches):
                    unused_s = clock.monotonic()

    async def _pause(self, until_s: float) -> bool:
        """Sleep until the next look at the slices. Return False at once if the time is over."""
        left_s = until_s - self._clock.monotonic()
        if left_s > 0:
            await self._clock.sleep(min(_LOOK_S, left_s))
        return left_s > 0

    @asynccontextmanager
    async def _watching(self, key: str) -> AsyncIterator[Informer[EndpointSlice]]:
        if key not in self._watches:
            namespace, name = split_key(key)
            selector = f"kubernetes.io/service-name={name}"
            slices = Informer(
                self._client, EndpointSlice, namespace=namespace, label_selector=selector, clock=self._clock,
                rand=self._rand,
            )  # fmt: skip
            slices.add_index(_READY, lambda one: set(_ready_keys(one)))
            self._watches[key] = slices, asyncio.create_task(slices.run())
        self._users[key] += 1
        try:
            yield self._watches[key][0]
        finally:
            self._users[key] -= 1
            if not self._users[key]:
                del self._users[key]
                _, task = self._watches.pop(key)
                task.cancel()
                (outcome,) = await asyncio.gather(task, return_exceptions=True)
                if isinstance(outcome, Exception):
                    log.error("event=endpoint_watch_failed service=%s", key, exc_info=outcome)


def _removes(service: Service, pod: Pod) -> bool:
    """Whether the Service has the pod as an endpoint only until the pod begins to end."""
    spec, labels = service.spec, pod.metadata.labels
    return (
        service.metadata.namespace == pod.metadata.namespace
        and bool(spec.selector)
        and all(labels.get(key) == value for key, value in spec.selector.items())
        and spec.type != "ExternalName"
        and not spec.publishNotReadyAddresses
    )


def _awaits_replacement(pod: Pod) -> bool:
    is_evicted = any(one.type == "DisruptionTarget" and one.status == "True" for one in pod.status.conditions)
    return is_evicted and pod.metadata.HasField("deletionTimestamp") and is_interchangeable(pod)


def _ready_keys(endpoint_slice: EndpointSlice) -> Iterator[str]:
    for endpoint in endpoint_slice.endpoints:
        if endpoint.conditions.ready:
            yield from (endpoint.targetRef.uid, _ANY)
