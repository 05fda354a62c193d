"""One pod worker in virtual time, with a runtime, probes and events that tests can inspect."""

from __future__ import annotations

from collections.abc import Callable

from controlplane.pb.k8s.core_v1_pb2 import HTTPGetAction, Pod, Probe
from node.kubelet.container_config import ContainerConfigs
from node.kubelet.pod_scope import WorkerDeps
from node.kubelet.pod_worker import PodWorker
from node.kubelet.probes import ProbeResult, ProbeTarget
from node.layout import Layout
from tests.unit.node.fake_runtime import FakeRuntime
from tests.unit.node.support import NoSources, RecordedEvents
from tests.unit.node.virtual import VirtualClock

__all__ = ["Bench", "SwitchProber", "exits", "ready"]


class SwitchProber:
    """A prober whose result the test sets."""

    def __init__(self) -> None:
        self.healthy = True

    async def check(self, probe: Probe, target: ProbeTarget) -> ProbeResult:
        return ProbeResult(self.healthy, "switched off")

    async def get(self, action: HTTPGetAction, target: ProbeTarget, timeout_s: float) -> ProbeResult:
        return ProbeResult(self.healthy)


class Bench:
    """One pod worker and everything that it uses."""

    def __init__(self, layout: Layout) -> None:
        self.clock = VirtualClock()
        self.runtime = FakeRuntime(self.clock)
        self.prober = SwitchProber()
        self.events = RecordedEvents()
        self.sources = NoSources()
        self._deps = WorkerDeps(
            runtime=self.runtime,
            configs=ContainerConfigs(layout, self.sources, clock=self.clock, node_name="node-1", host_ip="127.0.0.1"),
            prober=self.prober,
            clock=self.clock,
            events=self.events,
            host_ip="127.0.0.1",
        )
        self.workers: list[PodWorker] = []

    async def begin(self, pod: Pod, *, confirmed: bool = True) -> PodWorker:
        now_ms = self.clock.wall_ms()
        worker = PodWorker(pod, ip="127.130.1.2", accepted_at_ms=now_ms, deps=self._deps, on_change=lambda _uid: None)
        if confirmed:
            worker.confirm()
        self.workers.append(worker)
        worker.begin()
        await self.clock.settle()
        return worker


def ready(worker: PodWorker) -> bool:
    return any(c.type == "Ready" and c.status == "True" for c in worker.status().conditions)


def exits(*codes: int) -> Callable[[str, int], int | None]:
    """Each attempt ends at once with its exit code; later attempts keep running."""
    return lambda _name, attempt: codes[attempt] if attempt < len(codes) else None
