"""Runs the jobs that the backup controller asks for, and keeps each result until the controller no longer lists the
job. Results are only in memory: after a restart of the agent, the next request starts the jobs again."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from controlplane.base import subordinate_ids
from controlplane.base.clock import Clock, wait_event
from controlplane.base.errors import Code, QuarterdeckError, StatusError
from controlplane.base.rand import Rand
from controlplane.base.restic import Restic
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.backup_pb2 import (
    ResticRepository,
    VolumeJob,
    VolumeJobsRequest,
    VolumeJobsResponse,
    VolumeJobStatus,
)
from node.backup import reading
from node.backup.fence import VolumeFence
from node.backup.pause import PausedContainers
from node.backup.saving import VolumeJobError, VolumeSaver, VolumeUsers
from node.layout import Layout
from node.runtime.base import Runtime
from node.storage.persistent_volumes import PersistentVolumes

__all__ = ["VolumeJobs"]

log = logging.getLogger("quarterdeck.backup")

#: An answer waits this long for the end of a job, so that the controller learns of it at once.
_ANSWER_S: Final = 0.5
_RESTORES_AT_ONCE: Final = 2


@dataclass(frozen=True, slots=True)
class _StartedJob:
    status: VolumeJobStatus
    task: asyncio.Task[None]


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
        self._cache = layout.persistent / ".restic-cache"
        users = VolumeUsers(runtime, volumes.users_of, pod_of)
        self._saver = VolumeSaver(layout, layout.persistent / ".backup.json", users, pauses, clock)
        self._fence = VolumeFence(layout.persistent / ".fence.json", users.containers, silent_s, pauses, clock)
        self._jobs: dict[str, _StartedJob] = {}
        #: Also the cancelled jobs, until they have cleaned up.
        self._tasks: set[asyncio.Task[None]] = set()
        self._ended = asyncio.Event()
        self._saving = asyncio.Lock()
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
            await self._fence.run()
        finally:
            self._accepts = False
            for job in self._jobs.values():
                job.task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    async def answer(self, request: VolumeJobsRequest) -> VolumeJobsResponse:
        """Start and cancel jobs, and report on them. Raises StatusError."""
        self._volumes.check_cluster(request.cluster_id)
        if not self._accepts:
            raise StatusError(Code.UNAVAILABLE, "the agent is starting or stopping")
        for unwanted in self._jobs.keys() - {job.id for job in request.jobs}:
            self._jobs.pop(unwanted).task.cancel()
        for job in request.jobs:
            if job.id not in self._jobs:
                status = VolumeJobStatus(id=job.id, progress="waiting")
                task = asyncio.create_task(self._run_job(job, request.repository, status))
                self._jobs[job.id] = _StartedJob(status, task)
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
        if self._jobs and not any(job.status.done for job in self._jobs.values()):
            self._ended.clear()
            await wait_event(self._ended, self._clock, _ANSWER_S)
        try:
            self._fence.watch(request.fenced_handles)
            return VolumeJobsResponse(jobs=[job.status for job in self._jobs.values()], handles=self._volumes.handles())
        except OSError as error:
            raise StatusError(Code.FAILED_PRECONDITION, str(error)) from error

    async def _run_job(self, job: VolumeJob, repository: ResticRepository, status: VolumeJobStatus) -> None:
        try:
            await self._work(job, repository, status)
        except Exception as error:  # catches defects too: the controller must learn that the job has ended
            status.error = str(error).encode(errors="replace").decode() or type(error).__name__
            is_expected = isinstance(error, QuarterdeckError | OSError)
            log.error("event=volume_job_failed id=%s reason=%r", job.id, status.error, exc_info=not is_expected)
        else:
            log.info("event=volume_job_done id=%s kind=%s", job.id, job.WhichOneof("kind"))
        status.done = True
        self._ended.set()

    async def _work(self, job: VolumeJob, repository: ResticRepository, status: VolumeJobStatus) -> None:
        def tell(text: str) -> None:
            status.progress = text

        def made(snapshot: str) -> None:
            status.saved.volumes.add(snapshot=snapshot)  # after an error, the controller deletes these

        restic = Restic(
            repository.location, repository.password, dict(repository.environment), repository.key_hint,
            self._cache, subordinate_ids.find().as_root,
        )  # fmt: skip
        match job.WhichOneof("kind"):
            case "save":
                async with self._saving:
                    status.saved.CopyFrom(await self._saver.save(restic, job.save, tell, made))
            case "restore":
                async with self._restoring:
                    await reading.restore(restic, job.restore, self._volumes, self._clock, tell)
            case "read":
                tell(await reading.read_samples(replace(restic, cache=None), job.read, self._rand, tell))
            case "forget":
                await restic.run("unlock")  # removes only the locks of processes that have died
                await restic.run("forget", "--", *job.forget.snapshots)
                if job.forget.prune:
                    await restic.run("prune")
            case _:
                raise VolumeJobError("this agent does not know the kind of the job; upgrade it")
