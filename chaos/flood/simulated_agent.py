"""A node agent that only sends heartbeats and reports its pods as ready at once.

A real :class:`node.link.session.AgentSession` costs too much processor time for thousands of them. Unlike a real agent,
a simulated one leaves a replica only if the session breaks, and not if the replica is slow.
"""

from __future__ import annotations

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Callable
from contextlib import closing
from ipaddress import IPv4Network
from itertools import count
from typing import Final

from chaos.flood.h2client import connect
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import AgentMessage, Heartbeat, Hello, PodStatusReport, ReplicaMessage
from node.link.outbox import StatusOutbox

__all__ = ["CAPACITY", "SimulatedAgent", "hold_session"]

log = logging.getLogger(__name__)

CAPACITY: Final = {"cpu": "32", "memory": "256Gi", "pods": "110"}
_SESSION: Final = "/quarterdeck.v1.Nodes/Session"
_ADDRESS: Final = "127.0.0.1"
_CONDITIONS: Final = ("Initialized", "ContainersReady", "Ready")


class SimulatedAgent:
    """The state of one agent. ``send`` writes to its current session, and ``source`` is the address from which it
    connects, if it has its own."""

    def __init__(self, name: str, source: str = "") -> None:
        self.name, self.source = name, source
        self.send: Callable[[AgentMessage], None] = lambda _: None
        self.welcomed = asyncio.Event()
        self.heartbeat_s, self.slack_s = 0.5, 0.0
        self._is_receiving = False
        self._outbox = StatusOutbox()
        self._range = IPv4Network(_ADDRESS)
        #: The uid of each running pod -> the number of its address in the node's range.
        self._pods: dict[str, int] = {}

    def hello(self) -> AgentMessage:
        """Return the first message of a session."""
        hello = Hello(node_name=self.name, boot_id=16 * "0", running_pod_uids=self._pods, protocol_version=1)
        hello.projected_volumes = hello.adapts_heartbeats = True
        hello.node.metadata.name = self.name
        hello.node.metadata.labels["kubernetes.io/hostname"] = self.name
        status = hello.node.status
        for resource, quantity in CAPACITY.items():
            status.capacity[resource].string = status.allocatable[resource].string = quantity
        status.addresses.add(type="InternalIP", address=_ADDRESS)
        return AgentMessage(hello=hello)

    def receive(self, data: bytes) -> None:
        """Handle a message of the replica, and send the statuses that have changed."""
        message, self._is_receiving = ReplicaMessage.FromString(data), True
        match message.WhichOneof("message"):
            case "welcome":
                self.heartbeat_s = message.welcome.heartbeat_interval_ms / 1000
                self._range = IPv4Network(message.welcome.pod_cidr)
                self._outbox.resend_all()
                self.welcomed.set()
            case "assignments":
                assigned = message.assignments
                kept = {pod.metadata.uid for pod in assigned.upserts}
                for uid in self._pods.keys() - kept if assigned.full else assigned.removed_uids:
                    self._pods.pop(uid, None)
                    self._outbox.drop(uid)
                for pod in assigned.upserts:
                    self._assign(pod)
            case "status_ack":
                self._outbox.ack(message.status_ack.sequence)
            case "heartbeat_ack":
                self.slack_s = message.heartbeat_ack.slack_ms / 1000
        self._is_receiving = False
        self._send_statuses()

    def runs(self, uid: str) -> bool:
        """Return whether a pod is assigned to the node, and has not stopped."""
        return uid in self._pods

    def start(self, pod: Pod) -> None:
        """Handle a new pod."""
        self.report(pod, "Running")

    def stop(self, pod: Pod) -> None:
        """Handle a pod that is terminating."""
        self._pods.pop(pod.metadata.uid, None)
        self.report(pod, "Succeeded")

    def report(self, pod: Pod, phase: str) -> None:
        """Send the status of a pod in the phase Pending, Running or Succeeded."""
        meta, is_ready = pod.metadata, phase == "Running"
        report = PodStatusReport(namespace=meta.namespace, name=meta.name, uid=meta.uid)
        status, now = report.status, int(time.time())
        status.phase, report.terminated = phase, phase == "Succeeded"
        if not report.terminated:
            status.hostIP, status.podIP = _ADDRESS, str(self._range[self._pods[meta.uid]])
            status.podIPs.add(ip=status.podIP)
            status.startTime.seconds = now
            for condition in _CONDITIONS:
                holds = is_ready or condition == "Initialized"
                status.conditions.add(type=condition, status=str(holds)).lastTransitionTime.seconds = now
            for container in pod.spec.containers:
                state = status.containerStatuses.add(name=container.name, image=container.image, ready=is_ready).state
                if is_ready:
                    state.running.startedAt.seconds = now
                else:
                    state.waiting.reason = "ContainerCreating"
        self._outbox.put(report)
        self._send_statuses()

    def _assign(self, pod: Pod) -> None:
        if pod.metadata.HasField("deletionTimestamp"):
            self.stop(pod)
        elif pod.metadata.uid not in self._pods:
            taken = set(self._pods.values())
            self._pods[pod.metadata.uid] = next(n for n in count(2) if n not in taken)
            self.start(pod)

    def _send_statuses(self) -> None:
        if not self._is_receiving and (batch := self._outbox.next_batch()) is not None:
            self.send(AgentMessage(statuses=batch))


async def hold_session(agent: SimulatedAgent, endpoint: str, tls: ssl.SSLContext | None) -> None:
    """Run one session until it breaks. Raises OSError if the replica cannot be reached."""
    ended: list[str | None] = []
    with closing(await connect(endpoint, tls, agent.source)) as client:

        def end(why: str | None, *_: object) -> None:
            ended.append(why)
            client.close()

        stream = client.open(_SESSION, agent.hello().SerializeToString(), agent.receive, end)
        agent.send = lambda message: client.send(stream, message.SerializeToString())
        for sequence in count(1):
            slack_s = agent.slack_s * (1 - random.random() / 10) if sequence > 1 else 0.0  # noqa: S311
            await asyncio.wait({client.closed}, timeout=agent.heartbeat_s + slack_s)
            if ended:
                log.warning("the session of %s with %s ended: %s", agent.name, endpoint, ended[0])
                return
            agent.send(AgentMessage(heartbeat=Heartbeat(sequence=sequence)))
