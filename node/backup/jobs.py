"""Runs the jobs that the backup controller asks for, and keeps each result until the controller no longer lists the
job. Results are only in memory: after a restart of the agent, the next request starts the jobs again."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import Code, QuarterdeckError, StatusError
from controlplane.base.host import subordinate_ids
from controlplane.base.rand import Rand
from controlplane.client.restic.command import Restic
from controlplane.kube.backups import JOB_WAITS
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import (
    RepositoryAnswer,
    RepositoryRequest,
    ResticRepository,
    RetireVolume,
    VolumeJob,
    VolumeJobsRequest,
    VolumeJobsResponse,
    VolumeJobStatus,
)
from node.backup import files, reading
from node.backup.fence import VolumeFence
from node.backup.pause import PausedContainers
from node.backup.relay import RepositoryRelay
from node.backup.saving import PauseLimitError, VolumeJobError, VolumeSaver, VolumeUsers
from node.layout import Layout
from node.runtime.base import Runtime
from node.storage.persistent_volumes import PersistentVolumes

__all__ = ["VolumeJobs"]

log = logging.getLogger("quarterdeck.backup")

#: An answer waits this long for the end of a job or a turn, so that the controller learns of it at once.
_ANSWER_S: Final = 0.5
_RESTORES_AT_ONCE: Final = 2
_UNUSED_POLL_S: Final = 0.2


@dataclass(slots=True)
class _StartedJob:
    """``turns`` counts the turns that the job has asked for, and ``has_turn`` is set during each of them."""

    message: VolumeJob
    status: VolumeJobStatus
    turns: int = 0
    has_turn: asyncio.Event = field(default_factory=asyncio.Event)
    relay: RepositoryRelay | None = None


class VolumeJobs:
    """The backups and restores of this node.

    Args:
        pod_of: returns the pod with a UID, if the agent runs it.
        silent_s: returns the time without a session; 0 while there is one.
    """

    def __init__(
        self,
        layout: Layout,
        volumes: PersistentVolumes,
        runtime: Runtime,
        pauses: PausedContainers,
        *,
        pod_of: Callable[[str], Pod | None],
        silent_s: Callable[[], float],
        clock: Clock,
        rand: Rand,
    ) -> None:
        self._volumes = volumes
        self._clock = clock
        self._rand = rand
        users = VolumeUsers(runtime, volumes.users_of, pod_of)
        self._saver = VolumeSaver(layout, layout.persistent / ".backup.json", users, pauses, clock)
        self.fence = VolumeFence(layout.persistent / ".fence.json", users.containers, silent_s, pauses, clock)
        self._jobs: dict[str, _StartedJob] = {}
        #: Also the cancelled jobs, until they have cleaned up.
        self._tasks: dict[asyncio.Task[None], _StartedJob] = {}
        self._changed = asyncio.Event()
        self._restoring = asyncio.Semaphore(_RESTORES_AT_ONCE)
        self._accepts = False

    async def run(self) -> None:
        """Accept jobs until cancelled. Call this after the pods were adopted."""
        try:
            await self._saver.recover()  # first, because pods may be paused
            self._volumes.discard_staged()
        except OSError as error:
            log.error("event=backup_not_recovered reason=%s", error)
        self._accepts = True
        try:
            await self.fence.run()
        finally:
            self._accepts = False
            for job_id in list(self._jobs):
                self._cancel(job_id)
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def answer(self, request: VolumeJobsRequest) -> VolumeJobsResponse:
        """Start and cancel jobs, and report on them. Raises StatusError."""
        self._volumes.check_cluster(request.cluster_id)
        if not self._accepts:
            raise StatusError(Code.UNAVAILABLE, "the agent is starting or stopping")
        for unwanted in self._jobs.keys() - {job.id for job in request.jobs}:
            self._cancel(unwanted)
        for job in request.jobs:
            if job.id not in self._jobs:
                self._jobs[job.id] = _StartedJob(job, VolumeJobStatus(id=job.id, progress=JOB_WAITS))
                task = asyncio.create_task(self._run_job(self._jobs[job.id], request.repository))
                self._tasks[task] = self._jobs[job.id]
                task.add_done_callback(self._tasks.pop)
            elif request.turns.get(job.id) == self._jobs[job.id].status.turn != 0:
                self._jobs[job.id].has_turn.set()
        if self._jobs and not any(job.status.done for job in self._jobs.values()):
            self._changed.clear()
            await wait_event(self._changed, self._clock, _ANSWER_S)
        try:
            self.fence.watch(request.fenced_handles)
            in_turn = [job for job in self._tasks.values() if job.has_turn.is_set()]
            return VolumeJobsResponse(
                jobs=[job.status for job in self._jobs.values()],
                handles=self._volumes.handles(),
                paused_handles=[handle for job in in_turn for handle in job.message.save.handles],
                connected_ms=round(1000 * self.fence.connected_s),
            )
        except OSError as error:
            raise StatusError(Code.FAILED_PRECONDITION, str(error)) from error

    async def relay(
        self, answers: AsyncIterator[RepositoryAnswer], write: Callable[[RepositoryRequest], Awaitable[None]]
    ) -> None:
        """Serve one call of the backup gateway. Raises StatusError."""
        grant = (await anext(answers, RepositoryAnswer())).grant
        job = self._jobs.get(grant.job_id)
        if job is None or job.relay is None:
            raise StatusError(Code.NOT_FOUND, f"no job {grant.job_id} waits for the backup gateway")
        await job.relay.relay(grant, answers, write)

    def _cancel(self, job_id: str) -> None:
        """Cancel a job. This happens only once, so that nothing interrupts its cleanup."""
        unwanted = self._jobs.pop(job_id)
        for task, job in self._tasks.items():
            if job is unwanted:
                task.cancel()

    async def _run_job(self, started: _StartedJob, repository: ResticRepository) -> None:
        job, status = started.message, started.status
        try:
            await self._work(started, repository)
        except Exception as error:  # catches defects too: the controller must learn that the job has ended
            status.error = str(error).encode(errors="replace").decode() or type(error).__name__
            status.over_pause_limit = isinstance(error, PauseLimitError)
            is_expected = isinstance(error, QuarterdeckError | OSError)
            log.error("event=volume_job_failed id=%s reason=%r", job.id, status.error, exc_info=not is_expected)
        else:
            log.info("event=volume_job_done id=%s kind=%s", job.id, job.WhichOneof("kind"))
        status.done = True
        self._changed.set()

    async def _work(self, started: _StartedJob, repository: ResticRepository) -> None:
        job, status = started.message, started.status

        def tell(text: str) -> None:
            status.progress = text

        def made(snapshot: str) -> None:
            status.saved.volumes.add(snapshot=snapshot)  # after an error, the controller deletes these

        match job.WhichOneof("kind"):
            case "save":
                tell("starting")
                await self._wait_for_earlier_saves(started)
                turn = partial(self._turn, started) if job.save.takes_turns else nullcontext
                async with self._restic(started, repository) as restic:
                    status.saved.CopyFrom(await self._saver.save(restic, job.save, tell, made, turn))
                for volume in status.saved.volumes:
                    self._volumes.note_backup(volume.handle, status.saved.time_ms)
            case "retire":
                tell("waiting until the pods have stopped")
                status.modified_ms = await self._retire(job.retire)
            case "restore":
                async with self._restoring, self._restic(started, repository) as restic:
                    await reading.restore(restic, job.restore, self._volumes, self._clock, tell)
            case _:
                raise VolumeJobError("this agent does not know the kind of the job; upgrade it")

    @asynccontextmanager
    async def _restic(self, job: _StartedJob, repository: ResticRepository) -> AsyncIterator[Restic]:
        """Provide restic with the repository of a job, and with a cache that ends with it."""
        if repository.location:
            opened: AbstractAsyncContextManager[Restic] = nullcontext(_direct_restic(repository))
        else:
            job.relay = RepositoryRelay(self._rand)
            job.status.relay_id = self._rand.token(8).hex()
            job.status.progress = "waiting for the backup gateway"
            self._changed.set()
            opened = job.relay.opened()
        async with opened as restic:
            with self._volumes.staging() as cache:
                yield replace(restic, cache=cache)

    async def _wait_for_earlier_saves(self, started: _StartedJob) -> None:
        """Wait for cancelled jobs with the same volumes, which would resume the pods during this job's pause."""
        handles = set(started.message.save.handles)
        for task, job in list(self._tasks.items()):
            if job is started:
                return
            if not handles.isdisjoint(job.message.save.handles):
                await asyncio.wait({task})

    @asynccontextmanager
    async def _turn(self, job: _StartedJob) -> AsyncIterator[None]:
        """Run a block when the controller allows it, so that no other pod of the workload is paused meanwhile."""
        job.status.turn = job.turns = job.turns + 1
        self._changed.set()
        try:
            await job.has_turn.wait()
            yield
        finally:
            job.status.turn = 0
            job.has_turn.clear()
            self._changed.set()

    async def _retire(self, job: RetireVolume) -> int:
        """Rename a directory, and return the time of its last change. Raises OSError."""
        target = self._volumes.path(job.new_handle)
        if job.new_handle not in self._volumes.handles():
            while self._volumes.users_of(job.handle):
                await self._clock.sleep(_UNUSED_POLL_S)
            await files.move(self._volumes.path(job.handle), target)
        await files.flush(target.parent)
        return (await files.scan(target)).modified_ms


def _direct_restic(repository: ResticRepository) -> Restic:
    """Return restic for the real repository, which a manager of release 0.9.0 sends during an upgrade."""
    environment = dict(repository.environment)
    as_root = subordinate_ids.find().as_root
    return Restic(repository.location, repository.password, environment, repository.key_hint, as_root=as_root)
