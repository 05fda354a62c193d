"""Observes the cluster from outside while it is broken: its leader, its pods and its processes.

Comparisons are functions of :class:`ObservedPod` values.
"""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Self

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import Rand
from controlplane.client import ApiClient, Informer, OperatorClient
from controlplane.client.operator_client import leader_of
from controlplane.kube.pod_mobility import lost_mark
from controlplane.local import pods as local_pods
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.transport.channel import Credentials

__all__ = [
    "POLL_S",
    "DeploymentPods",
    "ObservedPod",
    "PodChanges",
    "PodView",
    "ReplicaConnections",
    "compare",
    "containers_of_pods",
    "processes_by_node",
    "processes_of_pods",
    "view",
]

POLL_S: Final = 0.02
_ASK_TIMEOUT_MS: Final = 500


@dataclass(frozen=True, slots=True)
class ObservedPod:
    """The properties of a pod that chaos runs use. ``restarts`` is the sum over all containers. ``deleting`` also holds
    while the pod is marked as lost, because it is no replica then."""

    uid: str
    name: str
    node: str
    restarts: int
    ready: bool
    deleting: bool
    #: (name, restarts) of each container.
    containers: tuple[tuple[str, int], ...] = ()
    #: Whether its restartPolicy restarts a killed container.
    starts_again: bool = True
    namespace: str = ""
    #: ``NAMESPACE/KIND/NAME`` of the target's workload that has this pod.
    workload: str = ""
    labels: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(frozen=True, slots=True)
class PodChanges:
    """Changes between two observations, among pods that had no reason to stop.

    Attributes:
        watched: number of these pods.
        restarted: unexpected container restarts in pods that still exist.
        replaced: pods that are gone or being deleted.
        expected: restarts that had to follow because containers were killed.
        seen: how many of the expected restarts were observed.
    """

    watched: int
    restarted: int
    replaced: int
    expected: int = 0
    seen: int = 0


def view(pod: Pod, workload: str = "") -> ObservedPod:
    """Create the view of an API object."""
    return ObservedPod(
        uid=pod.metadata.uid,
        name=pod.metadata.name,
        node=pod.spec.nodeName,
        restarts=sum(status.restartCount for status in pod.status.containerStatuses),
        ready=any(c.type == "Ready" and c.status == "True" for c in pod.status.conditions),
        deleting=pod.metadata.HasField("deletionTimestamp") or lost_mark(pod) is not None,
        containers=tuple((status.name, status.restartCount) for status in pod.status.containerStatuses),
        starts_again=pod.spec.restartPolicy != "Never",
        namespace=pod.metadata.namespace,
        workload=workload,
        labels=pod.metadata.labels,
    )


def compare(
    before: Iterable[ObservedPod],
    after: Iterable[ObservedPod],
    *,
    excused: Collection[str] = (),
    killed: Mapping[tuple[str, str], int] | None = None,
) -> PodChanges:
    """Compare the pods of ``before`` with those of ``after``.

    Args:
        excused: uids of pods that had a reason to go.
        killed: (pod name, container) -> how often the container was killed. It must restart that often, and no other
            container of the pod may restart.
    """
    later = {pod.uid: pod for pod in after}
    killed = killed or {}
    watched = restarted = replaced = expected = seen = 0
    for pod in before:
        if pod.uid in excused or pod.deleting:
            continue
        watched += 1
        now = later.get(pod.uid)
        if now is None or now.deleting:
            replaced += 1
        else:
            due = {name: n for (of, name), n in killed.items() if of == pod.name} if pod.starts_again else {}
            then, came = dict(pod.containers), dict(now.containers)
            known = sum(min(n, max(0, came.get(name, 0) - then.get(name, 0))) for name, n in due.items())
            expected += sum(due.values())
            seen += known
            restarted += max(0, now.restarts - pod.restarts - known)
    return PodChanges(watched, restarted, replaced, expected, seen)


def processes_of_pods(cluster: LocalCluster) -> Mapping[str, Sequence[int]]:
    """Return pod uid -> its process groups that run on this machine now, independently of what the API reports."""
    found: dict[str, Sequence[int]] = {}
    for pods in processes_by_node(cluster).values():
        found.update(pods)
    return found


def processes_by_node(cluster: LocalCluster) -> Mapping[str, Mapping[str, Sequence[int]]]:
    """Return the running process groups of each node: node -> pod uid -> process groups."""
    if not cluster.spec.has_images:
        return {node.name: local_pods.running(cluster.node_dir(node.name)) for node in cluster.spec.nodes}
    return {
        node.name: {uid: list(groups.values()) for uid, groups in _containers(cluster, node.name).items()}
        for node in cluster.spec.nodes
    }


def containers_of_pods(cluster: LocalCluster) -> Mapping[str, Mapping[str, int]]:
    """Return pod uid -> container -> its process group on this machine now."""
    found: dict[str, Mapping[str, int]] = {}
    for node in cluster.spec.nodes:
        found.update(_containers(cluster, node.name))
    return found


def _containers(cluster: LocalCluster, node: str) -> Mapping[str, Mapping[str, int]]:
    directory = cluster.node_dir(node)
    return cluster.containerd.running(directory) if cluster.spec.has_images else local_pods.containers(directory)


class PodView(ABC):
    """A live view of some pods."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock

    @abstractmethod
    def views(self) -> list[ObservedPod]:
        """Return all pods, including those that are being deleted."""

    @abstractmethod
    def _has_seen(self, revision: int) -> bool:
        """Whether this view is at least as new as the revision."""

    def ready(self, *, not_on: Collection[str] = ()) -> list[ObservedPod]:
        """Return the pods that serve: they are Ready, not being deleted, and not on a node of ``not_on``."""
        return [pod for pod in self.views() if pod.ready and not pod.deleting and pod.node not in not_on]

    async def until(self, done: Callable[[], bool], timeout_s: float) -> float | None:
        """Return the seconds until the condition held, or None on timeout."""
        began_s = self._clock.monotonic()
        while not done():
            if self._clock.monotonic() - began_s > timeout_s:
                return None
            await self._clock.sleep(POLL_S)
        return self._clock.monotonic() - began_s

    async def caught_up(self, revision: int, timeout_s: float) -> bool:
        """Wait until this view is at least as new as the revision. Return False on timeout."""
        return await self.until(lambda: self._has_seen(revision), timeout_s) is not None


class DeploymentPods(PodView):
    """A live view of the pods that match a label selector, whoever controls them. Use it as a context manager."""

    def __init__(
        self,
        client: ApiClient,
        *,
        namespace: str,
        label_selector: str,
        clock: Clock,
        rand: Rand,
        wait: bool = True,
    ) -> None:
        """``wait``: wait for the first list on entry. Without it, there may be no data for a long time."""
        super().__init__(clock)
        self._wait = wait
        self._informer = Informer(
            client, Pod, namespace=namespace, label_selector=label_selector, clock=clock, rand=rand, backoff_cap_s=0.2
        )
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._informer.run())
        if self._wait:
            await self._informer.wait_synced()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    def views(self) -> list[ObservedPod]:
        return sorted((view(pod) for pod in self._informer.list()), key=lambda pod: pod.name)

    def _has_seen(self, revision: int) -> bool:
        return self._informer.resource_version >= revision


class ReplicaConnections:
    """Direct connections to every replica. Close the object, or use it as a context manager."""

    def __init__(self, endpoints: Mapping[str, str], clock: Clock, credentials: Credentials | None = None) -> None:
        self._credentials = credentials
        self._clients: dict[str, OperatorClient] = {}
        self._clock = clock
        for name, endpoint in endpoints.items():
            self.add(name, endpoint)

    def add(self, name: str, endpoint: str) -> None:
        """Add a replica."""
        self._clients[name] = OperatorClient(endpoint, timeout_ms=_ASK_TIMEOUT_MS, credentials=self._credentials)

    async def remove(self, name: str) -> None:
        """Remove a replica and close its connection."""
        client = self._clients.pop(name, None)
        if client is not None:
            await client.close()

    async def statuses(self) -> dict[str, operator_pb2.StatusResponse]:
        """Return the status of each replica that answers, by name."""

        async def ask(client: OperatorClient) -> operator_pb2.StatusResponse | None:
            try:
                return await client.status()
            except StatusError:
                return None

        asked = dict(self._clients)
        answers = await asyncio.gather(*(ask(client) for client in asked.values()))
        return {name: answer for name, answer in zip(asked, answers, strict=True) if answer is not None}

    async def leader(self) -> tuple[str | None, int]:
        """Return the leader that a majority names, and its term."""
        return self.leader_among(await self.statuses())

    def leader_among(self, answers: Mapping[str, operator_pb2.StatusResponse]) -> tuple[str | None, int]:
        """Return the leader that a majority of these answers names, and its term."""
        return leader_of(list(answers.values()), len(self._clients))

    @property
    def names(self) -> list[str]:
        """Names of all replicas."""
        return list(self._clients)

    async def status(self, name: str) -> operator_pb2.StatusResponse | None:
        """Return the status of one replica, or None if it does not answer."""
        client = self._clients.get(name)
        try:
            return await client.status() if client is not None else None
        except StatusError:
            return None

    async def cut_snapshot(self, name: str) -> operator_pb2.CutSnapshotResponse:
        """Make one replica write a snapshot and drop its log. Raises StatusError."""
        client = self._clients.get(name)
        if client is None:
            raise StatusError(Code.NOT_FOUND, f"no replica {name!r}")
        return await client.cut_snapshot()

    async def until_caught_up(self, timeout_s: float, check: Callable[[], None]) -> bool:
        """Wait until all replicas serve and have applied the entries that were committed when they were first seen
        serving. Return False on timeout. ``check`` is called repeatedly and may raise."""
        deadline_s = self._clock.monotonic() + timeout_s
        target: int | None = None
        while self._clock.monotonic() < deadline_s:
            answers = (await self.statuses()).values()
            serving = len(answers) == len(self._clients) and all(answer.ready for answer in answers)
            # If the store is an etcd cluster, it has caught up when every replica's last check reached every member.
            if serving and all(member.reachable for answer in answers for member in answer.store_members):
                target = target or max(answer.commit_index for answer in answers)
                if min(answer.applied_index for answer in answers) >= target:
                    return True
            check()
            await self._clock.sleep(POLL_S)
        return False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _kind: object = None, error: BaseException | None = None, *_: object) -> None:
        with keep_cancellation(error):
            await asyncio.gather(*(client.close() for client in self._clients.values()))
