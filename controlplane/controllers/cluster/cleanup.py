"""Controllers that delete surplus finished pods, old Events and old PodCertificateRequests, a few at a time."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence

from controlplane.client.interface import ApiError, ConflictError, NotFoundError, UnavailableError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster.cleanup_decide import expired_events, finished_surplus
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import queue_key, split_key
from controlplane.pb.k8s.certificates_v1_pb2 import PodCertificateRequest
from controlplane.pb.k8s.core_v1_pb2 import Event, Pod

__all__ = ["CertificateRequestSweeper", "EventSweeper", "PodSweeper"]

log = logging.getLogger("quarterdeck.cleanup")

_POD_SWEEP_S = 20.0
_EVENT_SWEEP_S = 30.0
#: Maximum number of deletions in one sweep, so that sweeps do not delay other writes.
_PODS_PER_SWEEP = 500
_EVENTS_PER_SWEEP = 200
#: Signers answer a PodCertificateRequest, and its node reads the answer, within this time.
_REQUEST_LIFETIME_S = 15 * 60


class PodSweeper(Controller):
    """Delete finished pods beyond the limit."""

    name = "podgc"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._pods = env.caches.of(Pod)

    def keys(self) -> Iterable[str]:
        return ["pods"]

    async def reconcile(self, key: str) -> float | None:
        await self._remove(finished_surplus(self._pods.list())[:_PODS_PER_SWEEP])
        return _POD_SWEEP_S

    async def _remove(self, pods: Sequence[Pod]) -> None:
        await asyncio.gather(*(self._remove_one(p) for p in pods))

    async def _remove_one(self, pod: Pod) -> None:
        meta = pod.metadata
        try:
            await self.env.client.delete(Pod, meta.name, namespace=meta.namespace, uid=meta.uid, grace_period_s=0)
        except (NotFoundError, ConflictError):
            log.debug("pod is already deleted key=%s/%s", meta.namespace, meta.name)


class EventSweeper(Controller):
    """Delete Events that have not occurred again for an hour. The wall clock is sufficient for this, because nothing
    depends on the exact time."""

    name = "eventttl"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._events = env.caches.of(Event)

    def keys(self) -> Iterable[str]:
        return ["events"]

    async def reconcile(self, key: str) -> float | None:
        old = expired_events(self._events.list(), self.env.clock.wall_ms() // 1000)
        await asyncio.gather(*(self._remove(e) for e in old[:_EVENTS_PER_SWEEP]))
        return 1.0 if len(old) > _EVENTS_PER_SWEEP else _EVENT_SWEEP_S

    async def _remove(self, event: Event) -> None:
        meta = event.metadata
        try:
            await self.env.client.delete(Event, meta.name, namespace=meta.namespace, uid=meta.uid)
        except NotFoundError:
            return
        except ApiError as error:
            if isinstance(error, ConflictError | UnavailableError):
                log.debug("Event not deleted, trying again later name=%s reason=%s", meta.name, error)
                return
            raise


class CertificateRequestSweeper(Controller):
    """Delete old PodCertificateRequests. Nodes create one for each renewal of a certificate."""

    name = "podcertificaterequestcleaner"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._kind = info_of(PodCertificateRequest).as_type
        self._requests = env.caches.of(self._kind)
        self._requests.on_change(lambda _old, new: self.enqueue(queue_key(new)) if new else None)

    def keys(self) -> Iterable[str]:
        return [queue_key(one) for one in self._requests.list()]

    async def reconcile(self, key: str) -> float | None:
        namespace, name = split_key(key)
        request = self._requests.get(name, namespace)
        if request is None or request.metadata.HasField("deletionTimestamp"):
            return None
        left_s: int = (
            request.metadata.creationTimestamp.seconds + _REQUEST_LIFETIME_S - self.env.clock.wall_ms() // 1000
        )
        if left_s > 0:
            return left_s
        try:
            await self.env.client.delete(self._kind, name, namespace=namespace, uid=request.metadata.uid)
        except (NotFoundError, ConflictError):
            log.debug("PodCertificateRequest is already deleted key=%s", key)
        return None
