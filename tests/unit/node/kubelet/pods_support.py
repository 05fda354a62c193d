"""Helpers that ``test_pods`` shares with other test files."""

from __future__ import annotations

from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Pod, Service
from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments, PodStatusReport
from node.kubelet.container_config import ContainerConfigs
from node.kubelet.endpoint_removal import EndpointRemoval
from node.kubelet.pod_scope import WorkerDeps
from node.kubelet.pods import NodePods
from node.layout import Layout
from node.network.podips import PodIPs
from tests.fakes.api import FakeApi
from tests.unit.node.fake_runtime import FakeRuntime
from tests.unit.node.support import AlwaysHealthy, NoSources, RecordedEvents
from tests.unit.node.virtual import VirtualClock

ALLOCATABLE = {"cpu": "2", "memory": "1Gi"}


class Machine:
    """A node whose agent can die and return."""

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.clock = VirtualClock()
        self.runtime = FakeRuntime(self.clock)
        self.api = FakeApi(self.clock)
        #: The time since the last message from a replica.
        self.silent_s = 0.0
        self.reports: dict[str, PodStatusReport] = {}
        self.pods: NodePods = self._agent()

    def _agent(self) -> NodePods:
        ips = PodIPs(self.layout.root / "podips.json")
        ips.set_cidr("127.130.1.0/24")
        deps = WorkerDeps(
            runtime=self.runtime,
            configs=ContainerConfigs(
                self.layout, NoSources(), clock=self.clock, node_name="node-1", host_ip="127.0.0.1"
            ),
            prober=AlwaysHealthy(),
            clock=self.clock,
            events=RecordedEvents(),
            host_ip="127.0.0.1",
            leave_endpoints=EndpointRemoval(
                self.api, lambda: self.api.all(Service), lambda: self.silent_s, clock=self.clock, rand=SeededRand(1)
            ).wait,
        )
        return NodePods(
            self.layout, deps, ips, report=self._report, drop=lambda _uid: None, allocatable=lambda: ALLOCATABLE
        )

    def _report(self, report: PodStatusReport) -> None:
        self.reports[report.uid] = report

    async def assigned(self, *pods: Pod) -> None:
        """Send the agent its first full list of pods, as a replica does."""
        self.pods.assigned(Assignments(full=True, upserts=pods))
        await self.clock.settle()

    async def agent_returns(self) -> None:
        """Replace the dead agent by a new one."""
        await self.pods.abandon()
        self.pods = self._agent()
        await self.pods.adopt()
        await self.clock.run_for(10)

    def starts(self) -> list[tuple[str, int]]:
        return [(name, attempt) for name, attempt, _ in self.runtime.started]
