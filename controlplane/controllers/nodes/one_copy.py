"""Marks the pods whose owner or claim asks that a successor waits for their end (``kube.pod_mobility.ONE_COPY``).

The mark lets the API, the agents and ``qd`` decide from the pod alone. It follows the present owners, so it also
reaches the pods that existed before a change of the strategy.

Invariant: silence never removes the object of such a pod. The mark may be late, so the node lifecycle controller also
calls :func:`read_one_copy` before it deletes a pod by force.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from controlplane.client.fenced import FencedClient
from controlplane.client.interface import NotFoundError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_CONTROLLER, owners
from controlplane.controllers.ownership import controller_of, is_a
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import pod_is_finished, queue_key, split_key
from controlplane.kube.pod_mobility import ONE_COPY
from controlplane.kube.volume_groups import claim_keys
from controlplane.kube.volumes import claims_of
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, Job
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim, Pod

__all__ = ["OneCopyMarks", "read_one_copy"]

_BY_CLAIM: Final = "one-copy claim"
_BY_CRON_JOB: Final = "one-copy CronJob"
#: Kind → the kinds of controllers whose demand also applies to it.
_CONTROLLERS: Final[dict[type[Any], tuple[type[Any], ...]]] = {
    Pod: (ReplicaSet, Job),
    ReplicaSet: (Deployment,),
    Job: (CronJob,),
}
#: Kind → the JSON text that asks for one copy, and the value of the mark. Parsing each changed Job would be slow.
_DEMANDS: Final[dict[type[Any], dict[bytes, str]]] = {
    Job: {b'"podFailurePolicy":{': "podFailurePolicy", b'"podReplacementPolicy":"Failed"': "podReplacementPolicy"},
    CronJob: {b'"concurrencyPolicy":"Forbid"': "Forbid"},
    PersistentVolumeClaim: {b'"accessModes":["ReadWriteOncePod"': "ReadWriteOncePod"},
}


def _own_demand(kind: type[Any], obj: Any) -> str:
    """The setting by which this object asks for one copy, or an empty string."""
    if kind is Deployment and obj.spec.strategy.type == "Recreate":
        return "Recreate"
    for text, setting in _DEMANDS.get(kind, {}).items():
        if text in obj.fields.text:
            return setting
    return ""


def _sources(kind: type[Any], obj: Any) -> Iterator[tuple[type[Any], str]]:
    """The kinds and names of the objects whose demand also applies to this object."""
    if (owner := controller_of(obj.metadata)) is not None:
        yield from ((one, owner.name) for one in _CONTROLLERS.get(kind, ()) if is_a(owner, one))
    if kind is Pod:
        yield from ((PersistentVolumeClaim, name) for name in claims_of(obj))


async def read_one_copy(client: FencedClient, obj: Any, kind: type[Any] = Pod) -> str:
    """Return the mark that a pod should have according to the store, or an empty string. Raises ApiError."""
    if demand := _own_demand(kind, obj):
        return demand
    for source_kind, name in _sources(kind, obj):
        source = await client.find(info_of(source_kind).as_type, name, namespace=obj.metadata.namespace)
        if source is not None and (demand := await read_one_copy(client, source, source_kind)):
            return demand
    return ""


class OneCopyMarks(Controller):
    """The keys are those of pods."""

    name = "onecopy"
    workers = 8

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        kinds = (ReplicaSet, Deployment, Job, CronJob, PersistentVolumeClaim)
        self._caches = {kind: env.caches.of(info_of(kind).as_type) for kind in kinds}
        self._caches[Job].add_index(_BY_CRON_JOB, owners)
        for kind, cache in self._caches.items():
            cache.on_change(partial(self._source_changed, kind))
        self._pods = env.caches.of(Pod)
        self._pods.add_index(_BY_CLAIM, claim_keys)
        self._pods.on_change(self._pod_changed)

    def keys(self) -> Iterable[str]:
        return filter(None, self.search_keys())

    def search_keys(self) -> Iterable[str | None]:
        return (queue_key(pod) if self._is_outdated(pod) else None for pod in self._pods.list())

    def _pod_changed(self, old: Pod | None, new: Pod | None) -> None:
        if new is not None and (old is None or _inputs(old) != _inputs(new)) and self._is_outdated(new):
            self.enqueue(queue_key(new))

    def _source_changed(self, kind: type[Any], old: Any, new: Any) -> None:
        if self._cached_demand(kind, old) == self._cached_demand(kind, new):
            return
        for pod in self._pods_of(kind, old if new is None else new):
            self.enqueue(queue_key(pod))

    def _pods_of(self, kind: type[Any], obj: Any) -> Iterator[Pod]:
        if kind is PersistentVolumeClaim:
            yield from self._pods.by_index(_BY_CLAIM, queue_key(obj))
            return
        uid = obj.metadata.uid
        sets = self._caches[ReplicaSet].by_index(BY_CONTROLLER, uid)
        jobs = self._caches[Job].by_index(_BY_CRON_JOB, uid)
        for owner in (obj, *sets, *jobs):
            yield from self._pods.by_index(BY_CONTROLLER, owner.metadata.uid)

    def _cached_demand(self, kind: type[Any], obj: Any) -> str:
        """Like :func:`read_one_copy`, but from the caches. ``obj`` may be None."""
        if obj is None:
            return ""
        if demand := _own_demand(kind, obj):
            return demand
        for source_kind, name in _sources(kind, obj):
            if demand := self._cached_demand(source_kind, self._caches[source_kind].get(name, obj.metadata.namespace)):
                return demand
        return ""

    def _is_outdated(self, pod: Pod) -> bool:
        return not pod_is_finished(pod) and _mark_of(pod) != self._cached_demand(Pod, pod)

    async def reconcile(self, key: str) -> float | None:
        namespace, name = split_key(key)
        pod = self._pods.get(name, namespace)
        if pod is None or not self._is_outdated(pod):
            return None
        # A cache may still be empty, so only the store can end a mark.
        wanted = self._cached_demand(Pod, pod) or await read_one_copy(self.env.client, pod)
        if wanted != _mark_of(pod):
            patch = {"metadata": {"uid": pod.metadata.uid, "annotations": {ONE_COPY: wanted or None}}}
            with suppress(NotFoundError):
                await self.env.client.patch(Pod, name, patch, namespace=namespace)
        return None


def _mark_of(pod: Pod) -> str:
    return pod.metadata.annotations.get(ONE_COPY, "")


def _inputs(pod: Pod) -> tuple[object, ...]:
    """The fields of a pod whose change can make its mark outdated."""
    return pod.metadata.uid, controller_of(pod.metadata), _mark_of(pod)
