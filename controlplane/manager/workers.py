"""Creates and runs the controllers, the scheduler and the cloud provider's controllers.

They run in a manager process. In tests with a whole cluster in one process, they run inside the replica.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final, Protocol

from controlplane.api.ownership import managers
from controlplane.base.clock import Clock, run_until_first
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.event_loop.work_marks import WorkMarks
from controlplane.base.rand import Rand
from controlplane.client.caches import Caches, EventSink, KindSource
from controlplane.client.events import ComponentEvents, EventRecorder
from controlplane.client.fenced import FencedClient
from controlplane.client.typed import TypedClient
from controlplane.cloud.leader import CloudOfLeader
from controlplane.cloud.provider import load_provider
from controlplane.controllers.access.root_certificates import RootCertificates
from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.controllers.backups.controller import BackupController
from controlplane.controllers.backups.gateway import GatewayProcess
from controlplane.controllers.bundle import all_controllers
from controlplane.controllers.cluster.state_metrics import ObjectMetrics
from controlplane.controllers.cluster_time import ClusterTime
from controlplane.controllers.controller_choice import ControllerChoice
from controlplane.controllers.manager import ControllerFactory, ControllerManager
from controlplane.controllers.network.load_balancer import NodeLoadBalancer
from controlplane.controllers.storage.volumes import NodeCalls, VolumeController
from controlplane.controllers.workloads.podautoscaler import PodAutoscaler, Usage
from controlplane.controllers.workloads.podautoscaler_metrics import ReadExtension
from controlplane.manager.leases import CONTROLLERS, SCHEDULER, follow_time, work_while_held
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rebalance.controller import Rebalancer
from controlplane.scheduler.moving_nodes import ConnectedNodes
from controlplane.scheduler.scheduler import DEFAULT_SCHEDULER, Scheduler

__all__ = ["Workers"]

#: With this many pods, the first pass of the controllers takes a third of a second of processor time.
_LARGE_PODS: Final = 5_000


class Workers:
    """The scheduler and all controllers, except those that need information of the leading replica, such as whether a
    node is alive (``replica.leader_tasks``).

    Args:
        client, caches, events: the API, the shared informers (the caller runs them) and the event recorder.
        kinds: all kinds that the cluster has.
        usage: returns the processor time and memory that pods use.
        read_extension: reads metrics from extension API servers.
        agents: sends calls to node agents, which create the directories of volumes.
        cluster_id: returns the id by which node agents know this cluster.
        authorities: returns the API's certificate authorities as PEM. Empty without TLS.
        leading: returns whether this process works now, for its metrics.
        cloud: the name of the cloud provider, and its configuration file. An empty name means that there is no
            provider.
        marks, choice: see ControllerManager.
        schedules: whether the scheduler runs.
        connected: see Scheduler.
        pod_autoscaler: the settings of that controller. None: the defaults.
        tls_files: see GatewayProcess.
        name: name of the replica. The Leases show it.
        machine: see ClusterTime. If it is empty, a random name lets this object recognize its own earlier records.

    Raises:
        ConfigError: there is no such cloud provider.
    """

    def __init__(
        self,
        client: TypedClient,
        caches: Caches,
        kinds: KindSource,
        *,
        events: EventSink,
        usage: Usage,
        read_extension: ReadExtension,
        agents: NodeCalls,
        cluster_id: Callable[[], str],
        authorities: Callable[[], bytes],
        leading: Callable[[], bool],
        cloud: tuple[str, Path | None] = ("", None),
        marks: WorkMarks | None = None,
        choice: ControllerChoice | None = None,
        schedules: bool = True,
        connected: ConnectedNodes | None = None,
        pod_autoscaler: AutoscalerSettings | None = None,
        tls_files: Sequence[Path] = (),
        name: str,
        machine: str = "",
        clock: Clock,
        rand: Rand,
    ) -> None:
        scheduling = client.with_field_manager(managers.SCHEDULER)
        named = ComponentEvents(events, DEFAULT_SCHEDULER) if isinstance(events, EventRecorder) else events
        self.scheduler = (
            Scheduler(scheduling, caches, events=named, clock=clock, rand=rand, marks=marks, connected=connected)
            if schedules
            else None
        )
        scheduler = self.scheduler
        balances = not cloud[0] and (choice or ControllerChoice()).includes("service-lb")
        factories: tuple[ControllerFactory, ...] = (
            *all_controllers(),
            lambda env: NodeLoadBalancer(env, for_services=balances),
            lambda env: RootCertificates(env, authorities),
            lambda env: PodAutoscaler(env, usage, read_extension, pod_autoscaler),
            lambda env: VolumeController(env, agents, cluster_id),
            lambda env: BackupController(env, agents, cluster_id, partial(GatewayProcess, tls_files)),
            *([partial(Rebalancer, snapshot=scheduler.snapshot)] if scheduler is not None else []),
        )
        self._client = client
        self._name = name
        self._clock = clock
        self._rand = rand
        self._time = ClusterTime(clock, machine or rand.token(8).hex())
        self.controllers = ControllerManager(
            client, caches, factories, events=events, clock=clock, rand=rand, kinds=kinds, marks=marks, choice=choice,
            is_large=lambda: len(caches.of(Pod).list()) >= _LARGE_PODS, paces=True, time=self._time,
        )  # fmt: skip
        #: The controllers and the scheduler, by the name of their Lease.
        self._parts: dict[str, ControllerManager | Scheduler] = {CONTROLLERS: self.controllers}
        if scheduler is not None:
            self._parts[SCHEDULER] = scheduler
        self._awaited_leases: set[str] = set()
        self._cloud: CloudOfLeader | None = None
        if cloud[0]:
            provider = load_provider(cloud[0])
            self._cloud = CloudOfLeader(
                lambda: provider(cloud[1]), client, caches, events=events, clock=clock, time=self._time
            )
        #: A collector of metrics about the objects in the caches.
        self.metrics = ObjectMetrics(caches, leading)

    def are_working(self) -> bool:
        """Whether controllers and scheduler run, as far as they do not wait for their Leases."""
        return all(
            lease in self._awaited_leases or (part.leading and part.is_working) for lease, part in self._parts.items()
        )

    def blocked_controllers(self) -> Iterator[tuple[str, tuple[tuple[str, float], ...]]]:
        """Yield the name and the ``blockers`` of each controller that has no free worker for its waiting keys. The
        backup controller is left out: it alone also waits for something other than the replica, its storage."""
        for name, queue in self.controllers.queues.items():
            if name != BackupController.name and (blockers := queue.blockers()):
                yield name, blockers

    async def run(self) -> None:
        """Run until cancelled. If a controller or the scheduler fails outside the work on a single object, its
        exception is raised."""
        following = follow_time(self._time, self._client, self._clock, self._rand)
        await run_until_first(following, *(one.run() for one in self._parts.values()))

    async def run_term(self, fence: api_pb2.Fence) -> None:
        """Work whenever no program of Kubernetes does this work. Every write compares this fence. Return when the store
        has refused a write, because another manager is appointed, another replica leads, or a user has changed the
        fence's keys."""
        fenced_off = asyncio.Event()
        client = FencedClient(self._client, fenced_off.set)
        client.grant(fence)
        holder = f"{self._name}/{fence.mod_revision}"
        for part in self._parts.values():
            part.on_fenced = fenced_off.set
        work = []
        for lease, part in self._parts.items():
            time = self._time if lease == CONTROLLERS else None
            lead = partial(_work, part, fence)
            work.append(work_while_held(lease, client, holder, self._clock, lead, self._awaited_leases, time))
        if self._cloud is not None:
            work.append(_work(self._cloud, fence))
        await run_until_first(*work, fenced_off.wait())


class _Leading(Protocol):
    """Controllers or a scheduler, which work from the call of :meth:`lead` to the call of :meth:`stop_leading`."""

    async def lead(self, fence: api_pb2.Fence) -> None: ...

    async def stop_leading(self) -> None: ...


async def _work(workers: _Leading, fence: api_pb2.Fence) -> None:
    """Let the controllers or the scheduler work until cancelled."""
    try:
        await workers.lead(fence)
        await asyncio.Event().wait()
    finally:
        with keep_cancellation():
            await workers.stop_leading()
