"""One manager process. It reports to its replica, and works while it is appointed.

The leading replica appoints one manager of the cluster. The others are *standbys*: they keep their caches filled
(``standby``), but reconcile and write nothing. An appointed manager first catches up to the revision of its
appointment. The store refuses all later writes of its predecessors, so it has then seen all their work.

The manager of a replica that does not vote is no standby. It holds no objects, unless it is appointed.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import mmap
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from prometheus_client import REGISTRY, CollectorRegistry, Metric

from controlplane.base.clock import Clock, run_until_first, wait_event
from controlplane.base.event_loop.cancellation import TaskGroup, keep_cancellation
from controlplane.base.event_loop.cooperative import has_background_work
from controlplane.base.event_loop.work_marks import WorkMarks
from controlplane.base.rand import Rand
from controlplane.client.events import EventRecorder
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.client.socket_client import SocketCalls
from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.controllers.controller_choice import ControllerChoice
from controlplane.manager.remote import RemoteAgents, RemoteKinds, connected_nodes, read_extension
from controlplane.manager.standby import StandbyCaches
from controlplane.manager.watchdog import PendingStep, StalledError, Watchdog
from controlplane.manager.workers import Workers
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.transport.ports.exposition import metrics_text

__all__ = ["Manager", "ManagerSettings"]

log = logging.getLogger("quarterdeck.manager")

_CHECK_S = 0.5
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_NOT_STOPPED = "the work of its last appointment did not stop"
_NOT_RUNNING = "its controllers or its scheduler did not run"


@dataclass(frozen=True, slots=True)
class ManagerSettings:
    """The settings that a replica gives to its manager at the start.

    Attributes:
        name: name of the replica. Events contain it as their source.
        cloud_provider, cloud_config, scheduler, pod_autoscaler: see ``ReplicaConfig``.
        controllers: the controllers that run.
        tls_files: the CA, and the certificate and key with which the backup gateway calls agents. Empty without TLS.
    """

    name: str
    cloud_provider: str = ""
    cloud_config: Path | None = None
    controllers: ControllerChoice = ControllerChoice()  # noqa: RUF009 - it is frozen
    scheduler: bool = True
    pod_autoscaler: AutoscalerSettings = AutoscalerSettings()  # noqa: RUF009 - it is frozen
    tls_files: tuple[Path, ...] = ()


class Manager:
    """Reports to the replica, and works while it is appointed. Keep :meth:`run` running.

    Args:
        memory: shared memory, in which the replica reads the name of the object in progress.
    """

    def __init__(
        self, settings: ManagerSettings, calls: SocketCalls, memory: mmap.mmap | None, *, clock: Clock, rand: Rand
    ) -> None:
        self._marks = WorkMarks(memory, clock=clock)
        self._settings = settings
        self._calls = calls
        self._clock = clock
        self._rand = rand
        self._order = manager_pb2.ManagerOrder()
        #: The current appointment. Its id is empty if there is none.
        self._appointment = manager_pb2.Appointment()
        self._appointment_changed = asyncio.Event()
        #: The id of the last appointment whose fence the store has refused.
        self._fenced_off: str | None = None
        #: The task that holds the caches and the workers.
        self._holding: asyncio.Task[None] | None = None
        self._standby: StandbyCaches | None = None
        #: The id of the appointment on which that task acts. Empty if there is none.
        self._acts_on = ""
        #: The workers, from the end of catching up to the end of the term.
        self._in_term: Workers | None = None
        self._watchdog = Watchdog(clock)

    async def run(self) -> None:
        """Carry out the replica's orders, until cancelled.

        Raises:
            UnavailableError: the replica is gone.
            StalledError: the manager does no work, and its process must end.
            Exception: a controller or the scheduler failed outside the work on a single object.
        """
        try:
            while True:
                await self._report()
                if self._holding is not None and self._holding.done():
                    self._holding.result()
                if self._order.appointment.id != self._appointment.id:
                    self._change_appointment(self._order.appointment)
                if not (self._appointment.id or self._order.stand_by):
                    await self._drop_objects()
                elif self._holding is None:
                    self._holding = asyncio.get_running_loop().create_task(self._hold_objects(), name="manager")
        finally:
            with keep_cancellation():
                await self._drop_objects()

    async def _report(self) -> None:
        works = self._in_term is not None and self._acts_on == self._appointment.id and self._in_term.are_working()
        report = manager_pb2.ManagerReport(
            appointment=self._appointment.id,
            fenced_off=self._fenced_off == self._appointment.id,
            recovered=self._marks.recovered,
            warming=self._standby is None or not self._standby.are_warm,
            starting=not works and self._appointment.id not in ("", self._fenced_off),
        )
        if step := self._watchdog.stalled(self._unfinished(report)):
            report.stalled, report.stalled_on = step.failure, step.works_on
        if self._order.send_metrics:
            report.metrics = await metrics_text(REGISTRY if self._appointment.id else _StandbyMetrics())
        self._order = await self._calls.call("Report", report, manager_pb2.ManagerOrder)
        if report.stalled:
            holding, self._holding = self._holding, None  # waiting for this task could take for ever
            if holding is not None:
                holding.cancel()
            raise StalledError(report.stalled)

    def _unfinished(self, report: manager_pb2.ManagerReport) -> Iterator[PendingStep]:
        """Yield the steps that the manager has to finish, except those that wait for an answer of the replica."""
        if self._acts_on not in ("", self._appointment.id):
            yield PendingStep(_NOT_STOPPED, self._acts_on)
        elif report.starting and self._in_term is not None and not report.warming:
            yield PendingStep(_NOT_RUNNING, self._acts_on)
        elif report.starting:
            if (calls := self._calls.ended_calls("Kinds", "Changes", "List")) is not None:
                objects = self._standby.object_count if self._standby is not None else 0
                yield PendingStep(_NOT_RUNNING, (calls, objects))
        elif self._in_term is not None and not has_background_work():  # a long computation makes no calls
            for name, blockers in self._in_term.blocked_controllers():
                if (calls := self._calls.ended_calls(name)) is not None:
                    oldest_key, _ = blockers[0]
                    yield PendingStep(
                        f"all workers of its {name} controller hung", (calls, blockers), f"{name}|{oldest_key}"
                    )

    def _change_appointment(self, appointment: manager_pb2.Appointment) -> None:
        if self._appointment.id:
            log.info("event=dismissed id=%s", self._appointment.id)
        if appointment.id:
            log.info("event=appointed id=%s", appointment.id)
        self._appointment = appointment
        self._marks.quarantine(appointment.quarantined)
        self._appointment_changed.set()

    async def _drop_objects(self) -> None:
        holding, self._holding, self._standby = self._holding, None, None
        if holding is None:
            return
        holding.cancel()
        ended = asyncio.Event()
        holding.add_done_callback(lambda _task: ended.set())
        while not await wait_event(ended, self._clock, _CHECK_S):
            if self._watchdog.stalled([PendingStep(_NOT_STOPPED, self._acts_on)]):
                raise StalledError(_NOT_STOPPED)
        self._acts_on = ""
        # All objects are garbage now. They may be frozen, and then the collector would not examine their reference
        # cycles.
        gc.unfreeze()
        gc.collect()
        gc.freeze()

    async def _hold_objects(self) -> None:
        """Create the caches and the workers. Then alternate between standing by and working, until cancelled."""
        self._marks.mark_tasks(asyncio.get_running_loop())
        client = InProcessClient(self._calls, clock=self._clock, rand=self._rand)
        informers = SharedInformers(client, clock=self._clock, rand=self._rand)
        kinds = RemoteKinds(self._calls, informers, self._clock)
        await kinds.load()
        events = EventRecorder(
            client, component="quarterdeck", host=self._settings.name, clock=self._clock, rand=self._rand
        )
        workers = Workers(
            client,
            informers,
            kinds,
            events=events,
            usage=self._calls.usage,
            read_extension=partial(read_extension, self._calls),
            agents=RemoteAgents(self._calls),
            cluster_id=lambda: self._order.cluster_id,
            authorities=lambda: self._order.authorities,
            leading=lambda: True,
            cloud=(self._settings.cloud_provider, self._settings.cloud_config),
            marks=self._marks,
            choice=self._settings.controllers,
            schedules=self._settings.scheduler,
            connected=partial(connected_nodes, self._calls),
            pod_autoscaler=self._settings.pod_autoscaler,
            tls_files=self._settings.tls_files,
            name=self._settings.name,
            machine=_machine(self._settings.name),
            clock=self._clock,
            rand=self._rand,
        )
        self._standby = standby = StandbyCaches(self._calls, informers, self._clock)

        async def work(appointment: manager_pb2.Appointment) -> None:
            started_s, was_warm = self._clock.monotonic(), standby.are_warm
            await standby.catch_up(appointment.fence.mod_revision)
            took_s = self._clock.monotonic() - started_s
            log.info("event=caught_up id=%s warm=%s took_s=%.3f", appointment.id, was_warm, took_s)
            REGISTRY.register(workers.metrics)
            self._in_term = workers
            try:
                await run_until_first(workers.run_term(appointment.fence), informers.run())
            finally:
                self._in_term = None
                REGISTRY.unregister(workers.metrics)
            self._fenced_off = appointment.id

        async with TaskGroup() as group:
            for part in (kinds, events, workers):
                group.create_task(part.run())
            while True:
                self._appointment_changed.clear()
                self._acts_on = self._appointment.id
                works = self._appointment.id not in ("", self._fenced_off)
                role = work(self._appointment) if works else standby.follow()
                await run_until_first(role, self._appointment_changed.wait())


def _machine(name: str) -> str:
    """Name the monotonic clock of this machine. Copies of a running virtual machine share the id of its boot."""
    return f"{name}/{_BOOT_ID.read_text().strip()}" if _BOOT_ID.exists() else ""


class _StandbyMetrics(CollectorRegistry):
    """The metrics of a manager without an appointment. It has the same pending pods as the appointed manager, so the
    scheduler's metrics are left out. Otherwise sums over the replicas would count each pod several times."""

    def collect(self) -> Iterable[Metric]:
        return (metric for metric in REGISTRY.collect() if not metric.name.startswith("scheduler_"))
