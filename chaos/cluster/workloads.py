"""Reads the workloads of a target from the API, and keeps a live view of their pods.

Invariant: the view has a pod only if it matches a workload's selector, if there is one, and that workload owns it or
the fault ``pod-add`` has created it for that workload.
Faults of pods choose their victims from this view and nowhere else.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final, Self

from google.protobuf.message import Message

from chaos.cluster.observe import ObservedPod, PodView, view
from chaos.cluster.target import WorkloadName
from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.base.event_loop.cancellation import TaskGroup, keep_cancellation
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, Informer, NotFoundError
from controlplane.kube.encoding.messages import as_message
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, ReplicaSet, StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector

__all__ = [
    "ADDED_TO",
    "MESSAGES",
    "TargetPods",
    "Workload",
    "list_messages",
    "pods_wanted",
    "read_workload",
    "workload_of",
]


Workload = Deployment | StatefulSet | DaemonSet
#: The message type of each kind of workload.
MESSAGES: Final[Mapping[str, Any]] = {"Deployment": Deployment, "StatefulSet": StatefulSet, "DaemonSet": DaemonSet}
#: Annotation of a pod that ``pod-add`` has created. Its value names the workload.
ADDED_TO: Final = "quarterdeck.dev/chaos-added-to"
_ASK_AGAIN_S: Final = 0.2
_OPERATORS: Final = {"In": "{} in ({})", "NotIn": "{} notin ({})", "Exists": "{}", "DoesNotExist": "!{}"}


async def read_workload(client: ApiClient, name: WorkloadName) -> Workload:
    """Read a workload. Raises ApiError."""
    kind = MESSAGES[name.kind]
    found: Workload = _typed(await client.get(info_of(kind).as_type, name.name, namespace=name.namespace), kind)
    return found


async def list_messages[M: Message](client: ApiClient, kind: type[M], namespace: str = "") -> list[M]:
    """List the objects of a kind as its messages, also if the client gets them as ``Unstructured``. Raises ApiError."""
    return [_typed(obj, kind) for obj in (await client.list(info_of(kind).as_type, namespace=namespace)).items]


def _typed[M: Message](obj: Any, kind: type[M]) -> M:
    return obj if isinstance(obj, kind) else as_message(obj, kind)


def pods_wanted(workload: Workload) -> int:
    """Return how many pods a workload should have now."""
    return workload.status.desiredNumberScheduled if isinstance(workload, DaemonSet) else workload.spec.replicas


def workload_of(pod: Pod) -> WorkloadName:
    """Return the workload that owns a pod, or the pod's own name. Some operators mark no owner as the controller."""
    meta = pod.metadata
    owners = sorted(meta.ownerReferences, key=lambda one: not one.controller)
    kind, name = (owners[0].kind, owners[0].name) if owners else ("Pod", meta.name)
    if kind in MESSAGES and "." in owners[0].apiVersion:  # a custom kind with the name of a built-in one
        kind += f".{owners[0].apiVersion.partition('/')[0]}"
    if kind == "ReplicaSet" and name.endswith(f"-{meta.labels.get('pod-template-hash')}"):
        kind, name = "Deployment", name.rpartition("-")[0]
    return WorkloadName(meta.namespace, kind, name)


def _selector_text(selector: LabelSelector) -> str:
    terms = [f"{key}={value}" for key, value in sorted(selector.matchLabels.items())]
    terms += (_OPERATORS[term.operator].format(term.key, ",".join(term.values)) for term in selector.matchExpressions)
    return ",".join(terms)


def _controller(obj: Pod | ReplicaSet) -> tuple[str, str] | None:
    return next(((ref.kind, ref.name) for ref in obj.metadata.ownerReferences if ref.controller), None)


class _WorkloadPods:
    """The pods of one workload. There are none until the workload exists."""

    def __init__(self, client: ApiClient, name: WorkloadName, clock: Clock, rand: Rand) -> None:
        self.name = name
        self._client, self._clock, self._rand = client, clock, rand
        self._pods: Informer[Pod] | None = None
        self._sets: Informer[ReplicaSet] | None = None
        self._is_missing = False

    async def run(self) -> None:
        selector = await self._selector() if self.name.kind in MESSAGES else ""  # a selector is immutable
        self._pods = self._informer(Pod, selector)
        self._sets = self._informer(ReplicaSet, selector) if self.name.kind == "Deployment" else None
        async with TaskGroup() as tasks:
            for informer in (self._pods, self._sets):
                if informer is not None:
                    tasks.create_task(informer.run())

    def _informer(self, kind: Any, selector: str) -> Informer[Any]:
        return Informer(
            self._client, kind, namespace=self.name.namespace, label_selector=selector, clock=self._clock,
            rand=self._rand, backoff_cap_s=0.2,
        )  # fmt: skip

    async def _selector(self) -> str:
        while True:
            try:
                return _selector_text((await read_workload(self._client, self.name)).spec.selector)
            except StatusError as error:  # the cluster may be broken on purpose, and the workload may come later
                self._is_missing = isinstance(error, NotFoundError)
                await self._clock.sleep(_ASK_AGAIN_S)

    def has_seen(self, revision: int) -> bool:
        if self._pods is None:
            return self._is_missing
        return self._pods.resource_version >= revision and (self._sets is None or self._sets.synced.is_set())

    def pods(self) -> Iterator[Pod]:
        for pod in self._pods.list() if self._pods is not None else ():
            # A pod that has ended, for example after an eviction by its node, is kept only as a record.
            is_record = pod.status.phase in {"Succeeded", "Failed"} and not pod.metadata.HasField("deletionTimestamp")
            if not is_record and self._owns(pod):
                yield pod

    def _owns(self, pod: Pod) -> bool:
        if self.name.kind not in MESSAGES:
            return workload_of(pod) == self.name
        owner = _controller(pod)
        if owner is None:
            return pod.metadata.annotations.get(ADDED_TO) == str(self.name)
        if owner[0] == "ReplicaSet" and self._sets is not None:
            if (replica_set := self._sets.get(owner[1], self.name.namespace)) is None:
                # The ReplicaSet is too new for the cache, or was deleted before its last pod.
                return owner[1] == f"{self.name.name}-{pod.metadata.labels.get('pod-template-hash')}"
            owner = _controller(replica_set)
        return owner == (self.name.kind, self.name.name)


class TargetPods(PodView):
    """A live view of the pods of some workloads. Use it as a context manager.

    StatefulSets of the same name in several namespaces have pods of the same name. The view calls such a pod
    ``NAME.NAMESPACE``, because faults find their victims by name.
    """

    def __init__(
        self, client: ApiClient, workloads: Sequence[WorkloadName], *, clock: Clock, rand: Rand, wait: bool = True
    ) -> None:
        """``wait``: wait for the first lists on entry. Without it, there may be no data for a long time."""
        super().__init__(clock)
        self._wait = wait
        self._workloads = [_WorkloadPods(client, name, clock, rand) for name in workloads]
        sets = [name.name for name in workloads if name.kind == "StatefulSet"]
        self._ambiguous = {name for name in workloads if name.kind == "StatefulSet" and sets.count(name.name) > 1}
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(workload.run()) for workload in self._workloads]
        try:
            if self._wait:
                await self.caught_up(1, float("inf"))
        except BaseException:
            with keep_cancellation():
                await self.__aexit__()
            raise
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def views(self) -> list[ObservedPod]:
        found = [self._view(pod, workload.name) for workload in self._workloads for pod in workload.pods()]
        return sorted(found, key=lambda pod: pod.name)

    def _view(self, pod: Pod, workload: WorkloadName) -> ObservedPod:
        seen = view(pod, str(workload))
        return replace(seen, name=f"{seen.name}.{seen.namespace}") if workload in self._ambiguous else seen

    def _has_seen(self, revision: int) -> bool:
        for task in self._tasks:
            if task.done():
                task.result()  # a task ends only because of a bug, which must not look like a slow cluster
        return all(workload.has_seen(revision) for workload in self._workloads)
