"""One manager process. It reports to its replica, and works while it is appointed.

The leading replica appoints one manager of the cluster. All other managers wait. They hold no objects, and need almost
no memory and processor time. An appointed manager first lists all objects from the memory of its own replica. This
takes as long as reading the objects. Then it begins to work. When its appointment ends, it drops all objects and waits
again.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import mmap
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from prometheus_client import REGISTRY

from controlplane.base.clock import Clock
from controlplane.base.controller_choice import ControllerChoice
from controlplane.base.exposition import metrics_text
from controlplane.base.rand import Rand
from controlplane.base.work_marks import WorkMarks
from controlplane.client.events import EventRecorder
from controlplane.client.inprocess import InProcessClient
from controlplane.client.shared import SharedInformers
from controlplane.client.socket_client import SocketCalls
from controlplane.manager.remote import RemoteAgents, RemoteKinds, read_extension
from controlplane.manager.workers import Workers
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2

__all__ = ["Manager", "ManagerSettings"]

log = logging.getLogger("quarterdeck.manager")


@dataclass(frozen=True, slots=True)
class ManagerSettings:
    """The settings that a replica gives to its manager at the start.

    Attributes:
        name: name of the replica. Events contain it as their source.
        cloud_provider, cloud_config, scheduler: see ``ReplicaConfig``.
        controllers: the controllers that run.
    """

    name: str
    cloud_provider: str = ""
    cloud_config: Path | None = None
    controllers: ControllerChoice = ControllerChoice()  # noqa: RUF009 - it is frozen
    scheduler: bool = True


class Manager:
    """Reports to the replica, and works while it is appointed. Keep :meth:`run` running.

    Args:
        memory: shared memory, in which the replica reads the name of the object in progress.
    """

    def __init__(
        self, settings: ManagerSettings, calls: SocketCalls, memory: mmap.mmap | None, *, clock: Clock, rand: Rand
    ) -> None:
        self._memory = memory
        self._marks = WorkMarks(memory)
        self._settings = settings
        self._calls = calls
        self._clock = clock
        self._rand = rand
        self._order = manager_pb2.ManagerOrder()
        self._term: asyncio.Task[None] | None = None
        #: The id of the current appointment. Empty if there is none.
        self._appointment = ""
        self._fenced_off = False

    async def run(self) -> None:
        """Carry out the replica's orders, until cancelled.

        Raises:
            UnavailableError: the replica is gone.
            Exception: a controller or the scheduler failed outside the work on a single object.
        """
        try:
            while True:
                await self._report()
                if self._term is not None and self._term.done():
                    self._term.result()
                if self._order.appointment.id != self._appointment:
                    await self._stop()
                    if self._order.HasField("appointment"):
                        self._start(self._order.appointment)
        finally:
            await self._stop()

    async def _report(self) -> None:
        report = manager_pb2.ManagerReport(appointment=self._appointment, fenced_off=self._fenced_off)
        report.recovered.extend(self._marks.recovered)
        if self._order.send_metrics:
            report.metrics = await metrics_text(REGISTRY)
        self._order = await self._calls.call("Report", report, manager_pb2.ManagerOrder)

    def _start(self, appointment: manager_pb2.Appointment) -> None:
        log.info("event=appointed id=%s", appointment.id)
        self._appointment, self._fenced_off = appointment.id, False
        self._marks = WorkMarks(self._memory, appointment.quarantined, self._clock)
        self._term = asyncio.get_running_loop().create_task(self._work(appointment), name="appointment")

    async def _stop(self) -> None:
        term, self._term = self._term, None
        if term is None:
            return
        log.info("event=dismissed id=%s", self._appointment)
        self._appointment = ""
        term.cancel()
        await asyncio.wait({term})
        # All objects of that appointment are garbage now. They may be frozen, and then the collector would not examine
        # their reference cycles.
        gc.unfreeze()
        gc.collect()
        gc.freeze()

    async def _work(self, appointment: manager_pb2.Appointment) -> None:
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
            name=self._settings.name,
            clock=self._clock,
            rand=self._rand,
        )
        REGISTRY.register(workers.metrics)
        try:
            async with asyncio.TaskGroup() as group:
                for part in (informers, kinds, events, workers):
                    group.create_task(part.run())
                await workers.run_term(appointment.fence)
                self._fenced_off = True
        finally:
            REGISTRY.unregister(workers.metrics)
