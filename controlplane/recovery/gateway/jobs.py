"""Runs the jobs that the backup controller lists, and keeps each result until the controller no longer lists it."""

from __future__ import annotations

import asyncio
import hmac
import logging
from contextlib import closing
from dataclasses import dataclass
from typing import Final

from controlplane.api.nodes.agents import Agents
from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.rand import Rand
from controlplane.client.restic.command import Restic, repository_in
from controlplane.kube.backups import JOB_WAITS, BackupSettings
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.backup_gateway_pb2 import GatewayJobs, GatewayStatuses
from controlplane.pb.quarterdeck.v1.backup_pb2 import RepositoryGrant, VolumeJob, VolumeJobStatus
from controlplane.recovery.gateway.access import RepositoryAccess
from controlplane.recovery.gateway.repository import VolumeRepository
from controlplane.recovery.gateway.transfer import VolumeTransfer
from controlplane.recovery.gateway.upkeep import RepositoryUpkeep

__all__ = ["BackupGateway"]

log = logging.getLogger("quarterdeck.backup")

#: A job ends if no request has listed it for this time, because the controller no longer asks about a silent node.
_UNLISTED_S: Final = 40.0
#: Each backup or restore holds a few packs of 16 MiB in memory.
_TRANSFERS_AT_ONCE: Final = 16


@dataclass(slots=True)
class _StartedJob:
    node: str
    status: VolumeJobStatus
    task: asyncio.Task[None]
    listed_s: float


class BackupGateway:
    """The jobs for one set of settings. Keep :meth:`run` running."""

    def __init__(self, agents: Agents, clock: Clock, rand: Rand) -> None:
        self._agents = agents
        self._clock = clock
        self._rand = rand
        self._settings = BackupSettings()
        self._repository: VolumeRepository | None = None
        self._opening = asyncio.Lock()
        self._transferring = asyncio.Semaphore(_TRANSFERS_AT_ONCE)
        self._jobs: dict[tuple[str, str], _StartedJob] = {}
        #: Also the cancelled jobs, until they have removed their locks.
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        """End forgotten jobs until cancelled, and then all jobs."""
        try:
            while True:
                await self._clock.sleep(_UNLISTED_S / 10)
                for key, job in list(self._jobs.items()):
                    if self._clock.monotonic() - job.listed_s >= _UNLISTED_S:
                        self._jobs.pop(key).task.cancel()
        finally:
            while self._jobs:
                self._jobs.popitem()[1].task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def answer(self, request: GatewayJobs) -> GatewayStatuses:
        """Start and cancel the jobs of a node, and report on them."""
        self._settings = BackupSettings.decode(request.settings) or self._settings
        node = request.node.metadata.name
        now_s = self._clock.monotonic()
        listed = {(node, job.id): job for job in request.jobs}
        for key in [key for key, job in self._jobs.items() if job.node == node and key not in listed]:
            self._jobs.pop(key).task.cancel()
        for key, job in listed.items():
            if key not in self._jobs:
                status = VolumeJobStatus(id=job.id, progress="starting")
                task = asyncio.create_task(self._run_job(request.node, job, status))
                self._jobs[key] = _StartedJob(node, status, task, now_s)
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
            self._jobs[key].listed_s = now_s
            self._jobs[key].status.found_damage = bool(self._repository and self._repository.suspects)
        return GatewayStatuses(jobs=[self._jobs[key].status for key in listed])

    async def _run_job(self, node: Node, job: VolumeJob, status: VolumeJobStatus) -> None:
        try:
            await self._work(node, job, status)
        except asyncio.CancelledError:
            if status.progress not in ("", JOB_WAITS):  # its thread may hang while it holds the shared index
                self._repository = None
            raise
        except Exception as error:  # catches defects too: the controller must learn that the job has ended
            status.error = str(error).encode(errors="replace").decode() or type(error).__name__
            is_expected = isinstance(error, QuarterdeckError | OSError | MemoryError)
            log.error("event=gateway_job_failed id=%s reason=%r", job.id, status.error, exc_info=not is_expected)
        status.done = True

    async def _work(self, node: Node, job: VolumeJob, status: VolumeJobStatus) -> None:
        settings = self._settings
        location, environment = repository_in(settings.place, settings.environment)
        restic = Restic(location, settings.node_password, environment, settings.node_key_id)
        if job.WhichOneof("kind") in ("read", "forget"):
            await self._keep_up(job, status, restic)
            return
        status.progress = JOB_WAITS
        async with self._transferring:
            status.progress = "the backup gateway is opening the repository"
            await self._transfer(node, job, status, restic)

    async def _keep_up(self, job: VolumeJob, status: VolumeJobStatus, restic: Restic) -> None:
        def tell(text: str) -> None:
            status.progress = text

        repository = await self._open()
        with closing(RepositoryAccess(repository, self._clock, tell)) as access:
            upkeep = RepositoryUpkeep(repository, access, restic, self._rand, status)
            if job.HasField("forget"):
                await upkeep.prune()
                return
            try:
                await upkeep.try_backups(job.read.volumes)
            finally:
                repository.suspects.clear()  # or they would cause one trial after the other

    async def _transfer(self, node: Node, job: VolumeJob, status: VolumeJobStatus, restic: Restic) -> None:
        loop = asyncio.get_running_loop()

        def tell(text: str) -> None:
            status.progress = text

        def on_snapshot(snapshot: str) -> None:
            loop.call_soon_threadsafe(lambda: status.saved.volumes.add(snapshot=snapshot))

        purpose = f"view\0{node.metadata.name}\0{job.id}".encode()
        password = hmac.digest(self._settings.key.encode(), purpose, "sha256").hex()
        grant = RepositoryGrant(job_id=job.id, password=password)
        with closing(VolumeTransfer(node, grant, await self._open(), self._agents, self._clock, tell)) as transfer:
            if job.HasField("save"):
                await transfer.save(job.save, restic, on_snapshot)
            else:
                await transfer.restore(job.restore.source)

    async def _open(self) -> VolumeRepository:
        async with self._opening:
            if self._repository is None:
                self._repository = await asyncio.to_thread(VolumeRepository, self._settings, self._rand)
            return self._repository
