"""Helpers for the node's tests: short pod definitions, a replica that only holds sessions, an event recorder."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import closing
from typing import Any

import grpc

from controlplane.base.timing.default_timeouts import NODE_HEARTBEAT_S
from controlplane.node_views.policies import OWN_PODS
from controlplane.node_views.topics import Subscription, Topic
from controlplane.pb.k8s.core_v1_pb2 import (
    ConfigMap,
    HTTPGetAction,
    Pod,
    PodCertificateProjection,
    Probe,
    Secret,
    ServiceAccountTokenProjection,
)
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import ViewRequest, ViewUpdate
from controlplane.pb.quarterdeck.internal.v1.views_pb2_grpc import ViewsServicer, add_ViewsServicer_to_server
from controlplane.pb.quarterdeck.v1.node_pb2 import (
    AgentMessage,
    Assignments,
    Goodbye,
    HeartbeatAck,
    Hello,
    PodStatusReport,
    ReplicaMessage,
    StatusAck,
    Welcome,
)
from controlplane.pb.quarterdeck.v1.node_pb2_grpc import NodesServicer, add_NodesServicer_to_server
from node.kubelet.probes import ProbeResult, ProbeTarget
from node.storage.pod_sources import BoundVolume, Credential, NotNowError, TrustBundle

__all__ = ["AlwaysHealthy", "FakeReplica", "NoSources", "RecordedEvents", "make_pod"]


def make_pod(
    name: str = "web-1",
    *argv: str,
    uid: str = "",
    restart_policy: str = "Always",
    grace_s: int = 5,
    image: str = "host",
) -> Pod:
    """A pod with one container ``main``, which sleeps by default."""
    pod = Pod()
    pod.metadata.name = name
    pod.metadata.namespace = "default"
    pod.metadata.uid = uid or f"uid-{name}"
    pod.spec.restartPolicy = restart_policy
    pod.spec.terminationGracePeriodSeconds = grace_s
    container = pod.spec.containers.add(name="main", image=image)
    container.command.extend(argv or ("sleep", "300"))
    return pod


def python(code: str) -> tuple[str, ...]:
    """A command that runs this code without site packages, so that it starts in 10 ms."""
    return (sys.executable, "-ISc", code)


class NoSources:
    """A cluster without ConfigMaps, Secrets, tokens and claims. It has RuntimeClasses only if a test gives their
    handler."""

    handler: str | None = None

    async def config_map(self, pod: Pod, name: str) -> ConfigMap | None:
        return None

    async def secret(self, pod: Pod, name: str) -> Secret | None:
        return None

    async def token(self, pod: Pod, wanted: ServiceAccountTokenProjection) -> str | None:
        return None

    async def volume(self, pod: Pod, claim: str) -> BoundVolume | None:
        return None

    async def trust_bundles(self, pod: Pod, *, name: str = "", signer: str = "") -> list[TrustBundle]:
        return []

    async def certificate(self, pod: Pod, source: str, wanted: PodCertificateProjection) -> Credential:
        raise NotNowError("no signer answers")

    async def runtime_handler(self, pod: Pod, name: str) -> str | None:
        return self.handler


class AlwaysHealthy:
    """Every probe and hook succeeds."""

    async def check(self, probe: Probe, target: ProbeTarget) -> ProbeResult:
        return ProbeResult(True)

    async def get(self, action: HTTPGetAction, target: ProbeTarget, timeout_s: float) -> ProbeResult:
        return ProbeResult(True)


class RecordedEvents:
    """Records all events."""

    def __init__(self) -> None:
        self.said: list[tuple[str, str, str]] = []

    def event(self, regarding: Any, event_type: str, reason: str, message: str) -> None:
        self.said.append((event_type, reason, message))

    def of(self, reason: str) -> list[str]:
        """Messages of the events with this reason."""
        return [message for _, said, message in self.said if said == reason]


class FakeReplica(NodesServicer, ViewsServicer):
    """A replica that holds node sessions and stores nothing. Its view has the node's pods, and no policies."""

    def __init__(self, name: str = "r1", *, pod_cidr: str = "127.130.1.0/24") -> None:
        self.name = name
        self.pod_cidr = pod_cidr
        #: Empty: the replica's release does not send the node's UID.
        self.node_uid = ""
        self.hellos: list[Hello] = []
        self.statuses: dict[str, PodStatusReport] = {}
        self.history: list[PodStatusReport] = []
        self.goodbyes: list[Goodbye] = []
        self.endpoints: list[str] = []
        self.pods: dict[str, Pod] = {}
        self._own_pods = Topic(OWN_PODS)
        self.answers_heartbeats = True
        self.acks_statuses = True
        self.sends_assignments = True
        self.endpoint = ""
        self._server: grpc.aio.Server | None = None
        self._outgoing: list[asyncio.Queue[ReplicaMessage]] = []

    @property
    def sessions(self) -> int:
        return len(self._outgoing)

    async def start(self, endpoint: str = "127.0.0.1:0") -> None:
        self._server = grpc.aio.server(options=(("grpc.so_reuseport", 0),))
        add_NodesServicer_to_server(self, self._server)
        add_ViewsServicer_to_server(self, self._server)
        port = self._server.add_insecure_port(endpoint)
        self.endpoint = f"127.0.0.1:{port}"
        await self._server.start()

    async def stop(self) -> None:
        server, self._server = self._server, None
        if server is not None:
            await server.stop(grace=None)
            # Deleting the server object schedules another shutdown. Delete it and run that shutdown while there is an
            # event loop.
            del server
            await asyncio.sleep(0.01)

    def assign(self, pod: Pod) -> None:
        """Bind or update a pod."""
        self.pods[pod.metadata.uid] = pod
        self._own_pods.put(pod.metadata.uid, pod.SerializeToString())
        self._own_pods.publish()
        self._send(ReplicaMessage(assignments=Assignments(revision=1, upserts=[pod])))

    def remove(self, uid: str) -> None:
        """Tell the agent that the pod's object is gone."""
        self.pods.pop(uid, None)
        self._send(ReplicaMessage(assignments=Assignments(revision=1, removed_uids=[uid])))

    def delete(self, uid: str, grace_s: int) -> None:
        """Ask the agent to end the pod, as a DELETE does."""
        pod = Pod()
        pod.CopyFrom(self.pods[uid])
        pod.metadata.deletionTimestamp.seconds = 1
        pod.metadata.deletionGracePeriodSeconds = grace_s
        self.assign(pod)

    def _send(self, message: ReplicaMessage) -> None:
        for queue in self._outgoing:
            queue.put_nowait(message)

    def phase(self, uid: str) -> str:
        return self.statuses[uid].status.phase if uid in self.statuses else ""

    def ready(self, uid: str) -> bool:
        report = self.statuses.get(uid)
        return report is not None and any(c.type == "Ready" and c.status == "True" for c in report.status.conditions)

    async def Follow(self, request: ViewRequest, context: Any) -> AsyncIterator[ViewUpdate]:
        woken = asyncio.Event()
        with closing(Subscription({}, woken.set)) as subscription:
            subscription.add(self._own_pods)
            while True:
                woken.clear()
                update = ViewUpdate.FromString(b"".join(subscription.take()))
                update.MergeFrom(ViewUpdate(is_complete=True, heartbeat_ms=round(1000 * NODE_HEARTBEAT_S)))
                yield update
                await woken.wait()

    async def Session(self, request_iterator: Any, context: Any) -> AsyncIterator[ReplicaMessage]:
        outgoing: asyncio.Queue[ReplicaMessage] = asyncio.Queue()
        reader = asyncio.get_running_loop().create_task(self._read(request_iterator, outgoing))
        self._outgoing.append(outgoing)
        try:
            while True:
                getter = asyncio.ensure_future(outgoing.get())
                await asyncio.wait({getter, reader}, return_when=asyncio.FIRST_COMPLETED)
                if not getter.done():
                    getter.cancel()
                    return
                yield getter.result()
        finally:
            self._outgoing.remove(outgoing)
            reader.cancel()

    async def _read(self, requests: AsyncIterator[AgentMessage], outgoing: asyncio.Queue[ReplicaMessage]) -> None:
        async for message in requests:
            match message.WhichOneof("message"):
                case "hello":
                    self.hellos.append(message.hello)
                    outgoing.put_nowait(
                        ReplicaMessage(
                            welcome=Welcome(
                                replica=self.name,
                                pod_cidr=self.pod_cidr,
                                heartbeat_interval_ms=100,
                                endpoints=self.endpoints,
                                node_uid=self.node_uid,
                            )
                        )
                    )
                    if self.sends_assignments:
                        full = Assignments(revision=1, full=True, upserts=self.pods.values())
                        outgoing.put_nowait(ReplicaMessage(assignments=full))
                case "heartbeat":
                    if self.answers_heartbeats:
                        ack = HeartbeatAck(sequence=message.heartbeat.sequence)
                        outgoing.put_nowait(ReplicaMessage(heartbeat_ack=ack))
                case "statuses":
                    for report in message.statuses.reports:
                        self.statuses[report.uid] = report
                        self.history.append(report)
                    if self.acks_statuses:
                        outgoing.put_nowait(ReplicaMessage(status_ack=StatusAck(sequence=message.statuses.sequence)))
                case "goodbye":
                    self.goodbyes.append(message.goodbye)
                    return
