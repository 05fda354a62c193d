"""A node agent whose pods are ready at once. Its session is that of the real agent, with the same time limits."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import cache
from ipaddress import IPv4Network
from itertools import count
from pathlib import Path
from typing import Final

import grpc

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.base.security import identity
from controlplane.base.security.pki import Authority
from controlplane.client.endpoints import EndpointPool
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments, Hello, PodStatusReport, Welcome
from node.link.session import AgentSession

__all__ = ["CAPACITY", "CLOCK", "RAND", "SimulatedAgent", "credentials_of_node"]

CAPACITY: Final = {"cpu": "32", "memory": "256Gi", "pods": "110"}
CLOCK: Final = SystemClock()
RAND: Final = SystemRand()
_ADDRESS: Final = "127.0.0.1"
_CONDITIONS: Final = ("Initialized", "ContainersReady", "Ready")


def credentials_of_node(authority: Path, name: str) -> grpc.ChannelCredentials:
    """Return a new certificate of a node, whose key stays in memory. Replicas share their time by certificate, so
    agents with a common certificate would count as one caller, and not as nodes."""
    pair = _issuer(authority).issue(identity.node(name), names=[name], now_ms=CLOCK.wall_ms(), days=1)
    return grpc.ssl_channel_credentials(authority.read_bytes(), pair.key, pair.certificate)


@cache
def _issuer(authority: Path) -> Authority:
    return Authority.load(authority, authority.with_suffix(".key"))


class SimulatedAgent:
    """Handles the messages of ``session``, which the caller runs. It adopts the pods that are already running.

    Attributes:
        has_joined: is set when a session opens.
    """

    def __init__(
        self,
        name: str,
        endpoints: Sequence[str],
        credentials: grpc.ChannelCredentials | None,
        pool: EndpointPool | None = None,
    ) -> None:
        self.name = name
        self.session = AgentSession(endpoints, self, clock=CLOCK, rand=RAND, credentials=credentials, pool=pool)
        self.has_joined = asyncio.Event()
        self._range = IPv4Network(_ADDRESS)
        #: The address of each running pod, by its uid.
        self._pods: dict[str, str] = {}

    # -- called by the session -----------------------------------------------------------------------------------------

    def hello(self) -> Hello:
        hello = Hello(node_name=self.name, boot_id=16 * "0", running_pod_uids=self._pods, protocol_version=1)
        hello.projected_volumes = True
        hello.adapts_heartbeats = True
        hello.node.metadata.name = self.name
        hello.node.metadata.labels["kubernetes.io/hostname"] = self.name
        status = hello.node.status
        for resource, quantity in CAPACITY.items():
            status.capacity[resource].string = quantity
            status.allocatable[resource].string = quantity
        status.addresses.add(type="InternalIP", address=_ADDRESS)
        return hello

    def welcomed(self, welcome: Welcome) -> None:
        self._range = IPv4Network(welcome.pod_cidr)
        self.has_joined.set()

    def assigned(self, assignments: Assignments) -> None:
        kept = {pod.metadata.uid for pod in assignments.upserts}
        for uid in self._pods.keys() - kept if assignments.full else assignments.removed_uids:
            self.forget(uid)
            self.session.drop(uid)
        # Adopted pods come first, so that no new pod takes one of their addresses.
        for pod in sorted(assignments.upserts, key=lambda one: not one.status.podIP):
            if pod.metadata.HasField("deletionTimestamp"):
                self.stop(pod)
            elif not self.runs(pod.metadata.uid) and pod.status.phase not in ("Succeeded", "Failed"):
                self._pods[pod.metadata.uid] = pod.status.podIP or self._free_address()
                self.start(pod)

    def pressures(self) -> Sequence[str]:
        return ()

    def not_ready(self) -> str:
        return ""

    def network_problem(self) -> str:
        return ""

    # -- pods ----------------------------------------------------------------------------------------------------------

    def runs(self, uid: str) -> bool:
        """Return whether a pod is assigned to the node, and has not stopped."""
        return uid in self._pods

    def start(self, pod: Pod) -> None:
        """Handle a pod that is new to this agent."""
        self.report(pod, "Running")

    def stop(self, pod: Pod) -> None:
        """Handle a pod that is terminating."""
        self.forget(pod.metadata.uid)
        self.report(pod, "Succeeded")

    def forget(self, uid: str) -> None:
        """Release what a pod has used."""
        self._pods.pop(uid, None)

    def report(self, pod: Pod, phase: str) -> None:
        """Send the status of a pod in the phase Pending, Running or Succeeded."""
        meta = pod.metadata
        report = PodStatusReport(namespace=meta.namespace, name=meta.name, uid=meta.uid)
        report.status.phase = phase
        report.terminated = phase == "Succeeded"
        if not report.terminated:
            self._describe(pod, report, is_ready=phase == "Running")
        self.session.report(report)

    def _describe(self, pod: Pod, report: PodStatusReport, *, is_ready: bool) -> None:
        status = report.status
        # All times are that of the creation, so that the status of an adopted pod does not change.
        since_s = pod.metadata.creationTimestamp.seconds
        status.hostIP = _ADDRESS
        status.podIP = self._pods[report.uid]
        status.podIPs.add(ip=status.podIP)
        status.startTime.seconds = since_s
        for condition in _CONDITIONS:
            holds = is_ready or condition == "Initialized"
            status.conditions.add(type=condition, status=str(holds)).lastTransitionTime.seconds = since_s
        for container in pod.spec.containers:
            state = status.containerStatuses.add(name=container.name, image=container.image, ready=is_ready).state
            if is_ready:
                state.running.startedAt.seconds = since_s
            else:
                state.waiting.reason = "ContainerCreating"

    def _free_address(self) -> str:
        taken = set(self._pods.values())
        return next(address for number in count(2) if (address := str(self._range[number])) not in taken)
