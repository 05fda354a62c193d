"""Continuously observes which replica leads and which node agents have a session, during a run.

Each replica and each agent is polled by its own task, so that one that does not answer does not delay the view of the
others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import Final, Self

from chaos.cluster.cluster import WORKLOAD, TestCluster
from chaos.cluster.observe import ObservedPod, ReplicaConnections
from chaos.cluster.target import DEFAULT_TARGET
from chaos.history import NodeSeen, PodSeen, Recorder
from chaos.workload import fetch
from controlplane.base.clock import Clock
from controlplane.base.processes.options import split_address
from controlplane.client import Informer
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import operator_pb2

__all__ = ["UNREACHABLE", "NodeObserver", "RecordedNode", "ReplicaObserver", "ReplicaView", "given_up"]

_POLL_S: Final = 0.03
#: The interval for runs that time no election, and need the processors for their machines.
_ROUGH_POLL_S: Final = 0.4
_FRESH_S: Final = 0.8


@dataclass(frozen=True, slots=True)
class ReplicaView:
    """The last answer of a replica. ``role`` is ``silent`` if the replica has not answered recently."""

    name: str
    role: str
    term: int
    revision: int
    applied_index: int
    ready: bool


class ReplicaObserver:
    """Observes the replicas. Use it as a context manager. ``changed`` is called with (leader, term, roles) whenever one
    of these has changed."""

    def __init__(
        self,
        replicas: ReplicaConnections,
        clock: Clock,
        changed: Callable[[str | None, int, dict[str, str]], None],
        *,
        is_precise: bool = True,
    ) -> None:
        self._poll_s = _POLL_S if is_precise else _ROUGH_POLL_S
        self._replicas = replicas
        self._clock = clock
        self._changed = changed
        self._answers: dict[str, tuple[float, operator_pb2.StatusResponse]] = {}
        self._said: tuple[str | None, int, dict[str, str]] = (None, 0, {})
        self._since: dict[tuple[str | None, int], float] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    def fresh(self) -> dict[str, operator_pb2.StatusResponse]:
        """Return the answers that are recent enough."""
        since_s = self._clock.monotonic() - _FRESH_S
        return {name: answer for name, (at_s, answer) in self._answers.items() if at_s >= since_s}

    def leader(self) -> tuple[str | None, int]:
        """Return the leader that a majority names, and its term."""
        return self._replicas.leader_among(self.fresh())

    def leads_since_s(self, leader: str, term: int) -> float:
        """Return the time on the monotonic clock at which a majority first named this leader in this term. If that
        never happened, return the current time."""
        return self._since.get((leader, term), self._clock.monotonic())

    def views(self) -> list[ReplicaView]:
        """Return a view of every replica, in order."""
        fresh = self.fresh()
        found = []
        for name in self._replicas.names:
            answer = fresh.get(name)
            if answer is None:
                last = self._answers.get(name)
                found.append(ReplicaView(name, "silent", last[1].term if last else 0, 0, 0, ready=False))
            else:
                role = answer.role
                found.append(
                    ReplicaView(name, role, answer.term, answer.revision, answer.applied_index, ready=answer.ready)
                )
        return found

    def _follow(self) -> None:
        """Start polling new replicas and stop polling removed ones."""
        for name in self._replicas.names:
            if name not in self._tasks:
                self._tasks[name] = asyncio.create_task(self._watch(name))
        for name in set(self._tasks) - set(self._replicas.names):
            self._tasks.pop(name).cancel()
            self._answers.pop(name, None)

    async def _watch(self, name: str) -> None:
        while True:
            self._follow()
            answer = await self._replicas.status(name)
            if answer is not None:
                self._answers[name] = (self._clock.monotonic(), answer)
            self._notice()
            await self._clock.sleep(self._poll_s)

    def _notice(self) -> None:
        roles = {view.name: view.role for view in self.views()}
        said = (*self.leader(), roles)
        self._since.setdefault(said[:2], self._clock.monotonic())
        if said != self._said:
            self._said = said
            self._changed(*said)

    async def __aenter__(self) -> Self:
        self._follow()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)


# -- nodes -------------------------------------------------------------------------------------------------------------
# Each agent is asked at its own health address whether it has a session with a replica. So the record of the available
# nodes does not depend on the control plane, whose decisions about nodes are judged by it. Nothing is recorded if the
# health address is not known, as with chaos agents.


#: Key and effect of the taint that evicts a node's pods.
UNREACHABLE: Final = ("node.kubernetes.io/unreachable", "NoExecute")
_ASK_EVERY_S: Final = 0.25
_ASK_TIMEOUT_S: Final = 1.0
#: If two successful answers are further apart than this, the agent may have been disconnected in between without being
#: noticed.
_BLIND_S: Final = 1.0
_LOOK_EVERY_S: Final = 0.1


def given_up(node: Node) -> bool:
    """Report whether the API says that the node's pods must be evicted."""
    return any((taint.key, taint.effect) == UNREACHABLE for taint in node.spec.taints)


@dataclass(slots=True)
class RecordedNode:
    """The recorded state of one node. Every change becomes one record. Times are in ns of the history's clock."""

    node: str
    last_ns: int
    said: NodeSeen | None = None

    def asked(self, call_ns: int, now_ns: int, *, heard: bool) -> list[NodeSeen]:
        """Process the result of a request that was sent at ``call_ns``; return the new records."""
        found: list[NodeSeen] = []
        if heard:
            if self.said is not None and self.said.heard and call_ns - self.last_ns > _BLIND_S * 1e9:
                found += self._say(call_ns, heard=False)
            found += self._say(now_ns, heard=True)
            self.last_ns = call_ns
        else:
            found += self._say(now_ns, heard=False)
        return found

    def told(self, now_ns: int, *, condemned: bool) -> list[NodeSeen]:
        """Process what the API says about the node; return the new records. Nothing is recorded for a node whose agent
        was never asked."""
        if self.said is None or self.said.condemned == condemned:
            return []
        self.said = replace(self.said, at_ns=now_ns, condemned=condemned)
        return [self.said]

    def _say(self, now_ns: int, *, heard: bool) -> list[NodeSeen]:
        if self.said is not None and self.said.heard == heard:
            return []
        condemned = self.said is not None and self.said.condemned
        since_ns = 0 if heard else self.last_ns
        self.said = NodeSeen(now_ns, self.node, heard=heard, since_ns=since_ns, condemned=condemned)
        return [self.said]


class NodeObserver:
    """Observes the nodes. Use it as a context manager. ``ask`` reports whether the agent at a health address has a
    session."""

    def __init__(
        self, cluster: TestCluster, recorder: Recorder, ask: Callable[[str], Awaitable[bool]] | None = None
    ) -> None:
        self._cluster = cluster
        self._recorder = recorder
        self._ask = ask or _has_session
        self._nodes = Informer(cluster.client, Node, clock=cluster.clock, rand=cluster.rand, backoff_cap_s=0.2)
        self._known: dict[str, RecordedNode] = {}
        self._pods: dict[str, ObservedPod] = {}
        self._tasks: list[asyncio.Task[None]] = []
        self._asking: dict[str, asyncio.Task[None]] = {}

    async def __aenter__(self) -> Self:
        if any(node.metrics for node in self._cluster.driver.spec.nodes):
            self._tasks = [asyncio.create_task(work) for work in (self._nodes.run(), self._look())]
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        tasks = [*self._tasks, *self._asking.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _look(self) -> None:
        while True:
            self._follow()
            now_ns = self._recorder.now_ns()
            for node in self._nodes.list():
                if (known := self._known.get(node.metadata.name)) is not None:
                    self._write(known.told(now_ns, condemned=given_up(node)))
            self._note_pods(now_ns)
            await self._cluster.clock.sleep(_LOOK_EVERY_S)

    def _follow(self) -> None:
        """Start polling new nodes and stop polling removed ones."""
        there = {node.name: node.metrics for node in self._cluster.driver.spec.nodes if node.metrics}
        for name, address in there.items():
            if name not in self._asking:
                self._known.setdefault(name, RecordedNode(name, self._recorder.now_ns()))
                self._asking[name] = asyncio.create_task(self._keep_asking(self._known[name], address))
        for name in self._asking.keys() - there.keys():
            self._asking.pop(name).cancel()

    async def _keep_asking(self, known: RecordedNode, address: str) -> None:
        while True:
            call_ns = self._recorder.now_ns()
            heard = await self._ask(address)
            self._write(known.asked(call_ns, self._recorder.now_ns(), heard=heard))
            await self._cluster.clock.sleep(_ASK_EVERY_S)

    def _note_pods(self, now_ns: int) -> None:
        """Record the node of each pod of the workload, and whether the pod is being deleted or is gone."""
        now = {pod.uid: pod for pod in self._cluster.pods.views()}
        for uid, pod in now.items():
            was = self._pods.get(uid)
            if was is None or (was.node, was.deleting) != (pod.node, pod.deleting):
                self._recorder.pod(PodSeen(now_ns, _workload(pod), uid, pod.name, pod.node, deleting=pod.deleting))
        for uid in self._pods.keys() - now.keys():
            pod = self._pods[uid]
            self._recorder.pod(PodSeen(now_ns, _workload(pod), uid, pod.name, pod.node, gone=True))
        self._pods = now

    def _write(self, found: list[NodeSeen]) -> None:
        for seen in found:
            self._recorder.node(seen)


def _workload(pod: ObservedPod) -> str:
    """Return the name of a pod's workload in the history, in which the default target is ``web``."""
    return WORKLOAD if pod.workload in {"", str(DEFAULT_TARGET.workloads[0])} else pod.workload


async def _has_session(address: str) -> bool:
    host, port = split_address(address)
    return await fetch(host, port, path="/readyz", timeout_s=_ASK_TIMEOUT_S) is None
