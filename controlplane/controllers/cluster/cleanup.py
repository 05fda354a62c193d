"""Controllers that delete pods that are over, old Events and old PodCertificateRequests, a few at a time."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence

from controlplane.client.interface import NotFoundError, UnavailableError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.cluster.cleanup_decide import (
    EVENT_TTL_S,
    expired_events,
    finished_surplus,
    is_off,
    last_seen_s,
    waits_for_confirmation,
)
from controlplane.controllers.indexes import BY_NODE
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import pod_is_finished, queue_key, split_key
from controlplane.pb.k8s.certificates_v1_pb2 import PodCertificateRequest
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod

__all__ = ["CertificateRequestSweeper", "EventSweeper", "PodSweeper"]

log = logging.getLogger("quarterdeck.cleanup")

#: The key for finished pods. All other keys of the pod sweeper are node names, which contain no slash.
_FINISHED = "/finished"
#: With these indexes, a sweep examines only the objects that it may delete.
_BY_END = "end"
_BY_MINUTE = "minute of the last occurrence"
_POD_SWEEP_S = 20.0
_EVENT_SWEEP_S = 30.0
#: Maximum number of deletions in one sweep, so that sweeps do not delay other writes.
_PODS_PER_SWEEP = 500
_EVENTS_PER_SWEEP = 200
#: Signers answer a PodCertificateRequest, and its node reads the answer, within this time.
_REQUEST_LIFETIME_S = 15 * 60


class PodSweeper(Controller):
    """Delete finished pods beyond the limit, and the terminating pods of nodes that are out of service.

    Invariant: a pod that may still run is deleted only if it is terminating, and its node is not ready and has the
    taint ``out-of-service``. ``tainteviction`` begins the termination of the pods that do not tolerate that taint.
    """

    name = "podgc"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._pods = env.caches.of(Pod)
        self._nodes = env.caches.of(Node)
        self.enqueue_changes(self._nodes, is_off)
        self._pods.on_change(self._pod_changed)
        self._pods.add_index(_BY_END, lambda pod: (_FINISHED,) if pod_is_finished(pod) else ())

    def keys(self) -> Iterable[str]:
        return [_FINISHED, *(node.metadata.name for node in self._nodes.list() if is_off(node))]

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if new is not None and waits_for_confirmation(new) and is_off(self._nodes.get(new.spec.nodeName)):
            self.enqueue(new.spec.nodeName)

    async def reconcile(self, key: str) -> float | None:
        if key == _FINISHED:
            await self._remove(finished_surplus(self._pods.by_index(_BY_END, _FINISHED))[:_PODS_PER_SWEEP])
            return _POD_SWEEP_S
        for pod in filter(waits_for_confirmation, self._pods.by_index(BY_NODE, key)):
            if is_off(self._nodes.get(key)):  # the node may return meanwhile
                await self._confirm_end(pod)
        return None

    async def _confirm_end(self, pod: Pod) -> None:
        """Do what the node would do. The phase matters if a finalizer keeps the pod, as that of a Job does."""
        if not pod_is_finished(pod):
            failed = Pod()
            failed.CopyFrom(pod)
            failed.status.phase = "Failed"
            try:
                await self.env.client.update_status(failed)
            except NotFoundError:
                return
        await self.env.client.discard(Pod, pod.metadata, grace_period_s=0)
        log.info("event=pod_removed pod=%s node=%s reason=out-of-service", queue_key(pod), pod.spec.nodeName)

    async def _remove(self, pods: Sequence[Pod]) -> None:
        await self.env.bulk.each(lambda pod: self.env.client.discard(Pod, pod.metadata, grace_period_s=0), pods)


class EventSweeper(Controller):
    """Delete Events that have not occurred again for an hour. The wall clock is sufficient for this, because nothing
    depends on the exact time."""

    name = "eventttl"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._events = env.caches.of(Event)
        self._events.add_index(_BY_MINUTE, lambda event: (str(last_seen_s(event) // 60),))

    def keys(self) -> Iterable[str]:
        return ["events"]

    async def reconcile(self, key: str) -> float | None:
        now_s = self.env.clock.wall_ms() // 1000
        old: list[Event] = []
        for minute in sorted(self._events.index_keys(_BY_MINUTE), key=int):
            if 60 * int(minute) > now_s - EVENT_TTL_S or len(old) > _EVENTS_PER_SWEEP:
                break
            old += expired_events(self._events.by_index(_BY_MINUTE, minute), now_s)
        await self.env.bulk.each(self._remove, old[:_EVENTS_PER_SWEEP])
        return 1.0 if len(old) > _EVENTS_PER_SWEEP else _EVENT_SWEEP_S

    async def _remove(self, event: Event) -> None:
        try:
            await self.env.client.discard(Event, event.metadata)
        except UnavailableError as error:
            log.debug("Event not deleted, trying again later name=%s reason=%s", event.metadata.name, error)


class CertificateRequestSweeper(Controller):
    """Delete old PodCertificateRequests. Nodes create one for each renewal of a certificate."""

    name = "podcertificaterequestcleaner"

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._kind = info_of(PodCertificateRequest).as_type
        self._requests = env.caches.of(self._kind)
        self.enqueue_changes(self._requests)

    def keys(self) -> Iterable[str]:
        return [queue_key(one) for one in self._requests.list()]

    async def reconcile(self, key: str) -> float | None:
        namespace, name = split_key(key)
        request = self._requests.get(name, namespace)
        if request is None or request.metadata.HasField("deletionTimestamp"):
            return None
        left_s = _REQUEST_LIFETIME_S - self.time.age_s(request.metadata.creationTimestamp.seconds)
        if left_s > 0:
            return left_s
        await self.env.client.discard(self._kind, request.metadata)
        return None
