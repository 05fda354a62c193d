"""Simulated nodes in the test's process. They use the agent's real code for pods, with simulated containers.

A node has a session with a replica, as an agent does (``api.nodes.sessions``). But there is no connection: the node
calls the replica's method directly. Requests of a replica to an agent, such as for a pod's log, work in the same way
(:class:`SimulatedAgentCalls`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from itertools import count
from pathlib import Path
from typing import Any, Final, cast

import grpc

from controlplane.api.nodes.sessions import PROTOCOL_VERSION
from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.processes.process import version
from controlplane.base.rand import Rand
from controlplane.kube.errors import ApiError, NotFoundError, UnavailableError, bad_request
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.k8s.resource_pb2 import Quantity
from controlplane.pb.quarterdeck.v1.node_pb2 import (
    AgentMessage,
    Heartbeat,
    Hello,
    PodStatusReport,
    ReplicaMessage,
)
from controlplane.testing.replicas import InProcessReplicas
from controlplane.testing.simulated_containers import (
    SimulatedBehaviour,
    SimulatedContainerConfigs,
    SimulatedProber,
    SimulatedRuntime,
    as_played,
)
from node.kubelet.container_config import ContainerConfigs
from node.kubelet.pod_scope import WorkerDeps
from node.kubelet.pods import NodePods
from node.layout import Layout
from node.link.outbox import StatusOutbox
from node.network.podips import PodIPs
from node.serving.server import AgentServer
from node.storage.persistent_volumes import PersistentVolumes

__all__ = ["SimulatedAgentCalls", "SimulatedNode"]

log = logging.getLogger("quarterdeck.testing")

_ADDRESS: Final = "127.0.0.1"
_CAPACITY: Final = {"cpu": "64", "memory": "256Gi", "ephemeral-storage": "1Ti", "pods": "250"}
_RETRY_S: Final = 0.05


class SimulatedNode:
    """A simulated node.

    Args:
        directory: folder for logs and other files. Created here.
        replicas: the node has its session with one of these.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        script: SimulatedBehaviour,
        replicas: InProcessReplicas,
        *,
        clock: Clock,
        rand: Rand,
    ) -> None:
        self.name = name
        self._replicas = replicas
        self._clock = clock
        self._boot_id = rand.token(8).hex()
        self._heartbeat_s = 0.5
        self._outbox = StatusOutbox()
        self._to_send = asyncio.Event()
        #: Set when the first welcome message arrives.
        self.welcomed = asyncio.Event()
        self._joined = asyncio.Event()
        self._joined.set()
        self._cut = asyncio.Event()
        layout = Layout(directory)
        layout.root.mkdir(parents=True)
        layout.prepare()
        self.runtime = SimulatedRuntime(script, layout, self._pod, clock)
        deps = WorkerDeps(
            runtime=self.runtime,
            configs=cast(ContainerConfigs, SimulatedContainerConfigs()),
            prober=SimulatedProber(script, self._pod, self.runtime.status, clock),
            clock=clock,
            events=self,
            host_ip=_ADDRESS,
        )
        self._ips = PodIPs(layout.root / "podips.json")
        self._pods = NodePods(
            layout,
            deps,
            self._ips,
            report=self._report,
            drop=self._outbox.drop,
            allocatable=lambda: _CAPACITY,
            read_node=self._read_node,
        )
        self._volumes = PersistentVolumes(layout, clock)
        self.server = AgentServer(self._pods, self.runtime, clock, volumes=self._volumes)

    @property
    def is_cut(self) -> bool:
        return not self._joined.is_set()

    def cut(self) -> None:
        """Disconnect the node from all replicas. Its pods keep running."""
        self._joined.clear()
        self._cut.set()

    def heal(self) -> None:
        """Undo :meth:`cut`."""
        self._cut.clear()
        self._joined.set()

    def event(self, regarding: Pod, event_type: str, reason: str, message: str) -> None:
        """Record an event of a pod, if a replica can be reached."""
        if self._replicas.running and not self.is_cut:
            self._replicas.one().events.event(regarding, event_type, reason, message)

    async def run(self) -> None:
        """Run the node until cancelled."""
        try:
            await run_until_first(self._keep_session(), self._pods.run(), self._volumes.run())
        finally:
            with keep_cancellation():
                await self._pods.abandon()
                await self.runtime.close()

    # -- the session with a replica --------------------------------------------------------------------------------

    async def _keep_session(self) -> None:
        while True:
            await self._joined.wait()
            if self._replicas.running:
                sessions = self._replicas.one().app.sessions
                try:
                    await run_until_first(sessions.serve(self._say(), self._hear), self._until_cut())
                except StatusError as error:
                    log.info("event=session_ended node=%s why=%s", self.name, error.message)
            await asyncio.sleep(_RETRY_S)

    async def _until_cut(self) -> None:
        await self._cut.wait()

    async def _say(self) -> AsyncIterator[AgentMessage]:
        hello = Hello(node_name=self.name, boot_id=self._boot_id, node=_node_object(self.name))
        hello.running_pod_uids.extend(self._pods.running_uids())
        hello.protocol_version = PROTOCOL_VERSION
        yield AgentMessage(hello=hello)
        self._outbox.resend_all()
        self._to_send.set()
        for sequence in count(1):
            if await wait_event(self._to_send, self._clock, self._heartbeat_s):
                self._to_send.clear()
                if (batch := self._outbox.next_batch()) is not None:
                    yield AgentMessage(statuses=batch)
            else:
                yield AgentMessage(heartbeat=Heartbeat(sequence=sequence))

    async def _hear(self, message: ReplicaMessage) -> None:
        match message.WhichOneof("message"):
            case "welcome":
                self._heartbeat_s = message.welcome.heartbeat_interval_ms / 1000
                self._ips.set_cidr(message.welcome.pod_cidr)
                self._volumes.cluster_id = message.welcome.cluster_id
                self._outbox.resend_all()
                self._to_send.set()
                self.welcomed.set()
            case "assignments":
                pods = message.assignments.upserts
                played = [as_played(pod) for pod in pods]
                del pods[:]
                pods.extend(played)
                self._pods.assigned(message.assignments)
            case "status_ack":
                if self._outbox.ack(message.status_ack.sequence):
                    self._to_send.set()

    async def _read_node(self) -> Node:
        if self.is_cut or not self._replicas.running:
            raise UnavailableError(Code.UNAVAILABLE, "no control-plane replica can be reached", reason="Unavailable")
        return await self._replicas.one().app.client.get(Node, self.name)

    def _report(self, report: PodStatusReport) -> None:
        if self._outbox.put(report):
            self._to_send.set()

    def _pod(self, uid: str) -> Pod:
        return self._pods.workers[uid].pod


def _node_object(name: str) -> Node:
    node = Node()
    node.metadata.name = name
    node.metadata.labels.update(
        {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}
    )
    for resource, quantity in _CAPACITY.items():
        node.status.capacity[resource].CopyFrom(Quantity(string=quantity))
        node.status.allocatable[resource].CopyFrom(Quantity(string=quantity))
    node.status.addresses.add(type="InternalIP", address=_ADDRESS)
    node.status.addresses.add(type="Hostname", address=name)
    info = node.status.nodeInfo
    info.operatingSystem, info.architecture = "linux", "amd64"
    info.kubeletVersion = f"v{version()}"
    info.containerRuntimeVersion = f"{SimulatedRuntime.name}://{SimulatedRuntime.version}"
    return node


class SimulatedAgentCalls:
    """Implements ``api.nodes.running.AgentCalls`` for the simulated nodes, by node name."""

    def __init__(self, nodes: Mapping[str, SimulatedNode]) -> None:
        self._nodes = nodes

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> Any:
        """Call a method of the agent and return its answer."""
        return await getattr(self._server(node), method)(request, _Call())

    async def stream(self, node: Node, method: str, request: Any) -> AsyncGenerator[Any]:
        """Call a method of the agent and yield its answers."""
        call = _Call()
        serving = asyncio.ensure_future(getattr(self._server(node), method)(request, call))
        serving.add_done_callback(lambda _: call.answers.put_nowait(None))
        try:
            while (answer := await call.answers.get()) is not None:
                yield answer
            serving.result()
        finally:
            serving.cancel()
            await asyncio.wait({serving})

    def _server(self, node: Node) -> AgentServer:
        found = self._nodes.get(node.metadata.name)
        if found is None or found.is_cut:
            text = f"the agent of node {node.metadata.name} does not answer"
            raise UnavailableError(Code.UNAVAILABLE, text, reason="Unavailable")
        return found.server


class _Call:
    """The parts of a gRPC context that the agent's methods use."""

    def __init__(self) -> None:
        self.answers: asyncio.Queue[Any] = asyncio.Queue()

    async def write(self, answer: Any) -> None:
        self.answers.put_nowait(answer)
        await asyncio.sleep(0)

    async def abort(self, code: grpc.StatusCode, details: str) -> None:
        match code:
            case grpc.StatusCode.NOT_FOUND:
                raise NotFoundError(Code.NOT_FOUND, details, reason="NotFound")
            case grpc.StatusCode.INVALID_ARGUMENT:
                raise bad_request(details)
        raise ApiError(Code(code.value[0]), details)
