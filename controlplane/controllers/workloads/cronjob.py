"""The CronJob controller. It creates Jobs on schedule; ``cronjob_decide`` makes the decisions.

This is the only controller that depends on the wall clock. An administrator may change that clock at any time, so every
CronJob is reconciled at least once a minute.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Iterable
from typing import Any, Final

from controlplane.api.rules.batch import default_cron_job, default_job
from controlplane.api.rules.job_status import condition_of
from controlplane.client.interface import AlreadyExistsError, ApiError, FencedError
from controlplane.controllers.base import Controller, Environment
from controlplane.controllers.indexes import BY_OWNER
from controlplane.controllers.ownership import controller_of, is_a
from controlplane.controllers.workload_objects import WorkloadObjects
from controlplane.controllers.workloads.cronjob_decide import (
    SCHEDULE_SINCE,
    DueStart,
    decide_start,
    job_name,
    new_job,
    observe,
    reference_to,
    schedule_since,
    surplus,
)
from controlplane.controllers.workloads.job_decide import is_finished
from controlplane.kube.cron import ScheduleError, parse
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.encoding.presence import same
from controlplane.kube.kinds import info_of
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, CronJobStatus, Job
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["CronJobController"]

log = logging.getLogger("quarterdeck.cronjob")

_LOOK_EVERY_S: Final = 60.0
_JOB: Final[Any] = info_of(Job).as_type


class CronJobController(Controller):
    name = "cronjob"
    workers = 4

    def __init__(self, env: Environment) -> None:
        super().__init__(env)
        self._cron_jobs = WorkloadObjects(env, CronJob, default_cron_job)
        self._jobs = WorkloadObjects(env, Job, default_job)
        #: uid → time of the last skipped start. Each skipped start is reported once.
        self._left_out: dict[str, int] = {}
        #: uid → the annotation SCHEDULE_SINCE. ``kubectl replace`` removes the annotation from the object.
        self._schedules: dict[str, str] = {}
        self._cron_jobs.cache.on_change(self._changed)
        self._jobs.cache.on_change(self._job_changed)

    def keys(self) -> Iterable[str]:
        return self._cron_jobs.all_keys()

    def _changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        if new is not None:
            self.enqueue(queue_key(new))
        elif old is not None:
            self._left_out.pop(old.metadata.uid, None)
            self._schedules.pop(old.metadata.uid, None)

    def _job_changed(self, old: Unstructured | None, new: Unstructured | None) -> None:
        job = new if new is not None else old
        owner = controller_of(job.metadata) if job is not None else None
        if job is not None and owner is not None and is_a(owner, CronJob):
            self.enqueue(f"{job.metadata.namespace}/{owner.name}")

    # -- reconciliation ----------------------------------------------------------------------------------------------

    async def reconcile(self, key: str) -> float | None:
        cron_job = self._cron_jobs.get(key)
        if cron_job is None:
            return None
        now_s = self.env.clock.wall_ms() / 1000
        if not cron_job.metadata.HasField("deletionTimestamp"):
            await self._note_schedule(cron_job, now_s)
        stored = CronJobStatus()
        stored.CopyFrom(cron_job.status)
        jobs = await self._jobs_of(cron_job)
        status, active = observe(cron_job, jobs, now_s)
        cron_job.status.CopyFrom(status)
        next_s, failure = None, None
        try:
            next_s = await self._start(cron_job, {job.metadata.name for job in jobs}, active)
        except ApiError as error:  # deleting old Jobs may free a quota
            failure = error
        if not same(cron_job.status, stored):
            await self._cron_jobs.write_status(cron_job)
            self._report_ended(cron_job, stored, jobs)
        # Until the status is stored, only these Jobs show that their starts have happened.
        for job in surplus(cron_job, jobs, now_s):
            await self._delete(cron_job, job, "Deleted job")
        if failure is not None:
            raise failure  # retried with back-off
        return next_s

    def _report_ended(self, cron_job: CronJob, before: CronJobStatus, jobs: Iterable[Job]) -> None:
        """Record an Event for each Job that was active and has finished or disappeared."""
        by_uid = {job.metadata.uid: job for job in jobs}
        for reference in before.active:
            job = by_uid.get(reference.uid)
            if job is None:
                self.env.events.event(cron_job, "Normal", "MissingJob", f"Active job went missing: {reference.name}")
            elif is_finished(job):
                result = "Complete" if condition_of(job.status, "Complete") else "Failed"
                message = f"Saw completed job: {reference.name}, condition: {result}"
                self.env.events.event(cron_job, "Normal", "SawCompletedJob", message)

    async def _note_schedule(self, cron_job: CronJob, now_s: float) -> None:
        """Store when the CronJob got its current schedule, so that the next leader does not make up for earlier
        starts."""
        meta = cron_job.metadata
        stored = meta.annotations.get(SCHEDULE_SINCE, "")
        before = stored or self._schedules.get(meta.uid, "")
        since = schedule_since(cron_job, before, now_s)
        if since != stored:
            await self._cron_jobs.annotate(cron_job, SCHEDULE_SINCE, since)
        self._schedules[meta.uid] = since

    async def _jobs_of(self, cron_job: CronJob) -> list[Job]:
        """The cached Jobs of a CronJob, and Jobs that its status names but the cache does not have yet."""
        cached = [self._jobs.read(obj) for obj in self._jobs.cache.by_index(BY_OWNER, cron_job.metadata.uid)]
        jobs = {job.metadata.uid: job for job in cached if job is not None}
        for reference in cron_job.status.active:
            if reference.uid in jobs:
                continue
            found = await self.env.client.find(_JOB, reference.name, namespace=cron_job.metadata.namespace)
            job = None if found is None else self._jobs.read(found)
            if job is not None and job.metadata.uid == reference.uid:
                jobs[reference.uid] = job
        return list(jobs.values())

    async def _start(self, cron_job: CronJob, made: Collection[str], active: list[Job]) -> float | None:
        """Create the Job that is due, if any.

        ``made`` has the names of the CronJob's existing Jobs. Returns the number of seconds until the next reconcile.
        """
        spec = cron_job.spec
        if cron_job.metadata.HasField("deletionTimestamp") or spec.suspend:
            return None
        try:
            schedule = parse(spec.schedule, spec.timeZone)
        except ScheduleError as error:  # an older version stored it, or this machine has no time zone data
            self.env.events.event(cron_job, "Warning", "UnparseableSchedule", f"{spec.schedule}: {error}")
            return _LOOK_EVERY_S
        now_s = self.env.clock.wall_ms() / 1000
        due = decide_start(cron_job, schedule, now_s)
        if due.at_s is not None and job_name(cron_job, due.at_s) in made:
            # The cached status is old, or an earlier leader stopped before it wrote the status.
            cron_job.status.lastScheduleTime.seconds = due.at_s
        elif due.at_s is not None and self._may_start(cron_job, due, active):
            if spec.concurrencyPolicy == "Replace":
                for job in active:
                    await self._delete(cron_job, job, "Replaced job")
                del cron_job.status.active[:]
            job = new_job(cron_job, schedule, due.at_s)
            if await self._create(cron_job, job):
                cron_job.status.lastScheduleTime.seconds = due.at_s
        return None if due.next_s is None else min(_LOOK_EVERY_S, max(0.0, due.next_s - now_s) + 0.01)

    def _may_start(self, cron_job: CronJob, due: DueStart, active: list[Job]) -> bool:
        if due.late:
            self._leave_out(cron_job, due, "Warning", "MissSchedule", "Missed scheduled time to start a job")
            return False
        if cron_job.spec.concurrencyPolicy == "Forbid" and active:
            why = "Not starting job because prior execution is running and concurrency policy is Forbid"
            self._leave_out(cron_job, due, "Normal", "JobAlreadyActive", why)
            return False
        if due.missed_many:
            why = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew"
            self.env.events.event(cron_job, "Warning", "TooManyMissedTimes", why)
        return True

    def _leave_out(self, cron_job: CronJob, due: DueStart, kind: str, reason: str, why: str) -> None:
        assert due.at_s is not None
        if self._left_out.get(cron_job.metadata.uid) != due.at_s:
            self._left_out[cron_job.metadata.uid] = due.at_s
            self.env.events.event(cron_job, kind, reason, why)

    async def _create(self, cron_job: CronJob, job: Job) -> bool:
        """Create the Job. Returns whether this start is done, because the Job exists or its name is taken by another
        object."""
        name = job.metadata.name
        try:
            made: Unstructured = await self.env.client.create(as_unstructured(job, info_of(Job).api_version))
        except AlreadyExistsError:  # an earlier leader created it but did not update the status, or a user created it
            made = await self.env.client.get(_JOB, name, namespace=job.metadata.namespace)
            owner = controller_of(made.metadata)
            if owner is None or owner.uid != cron_job.metadata.uid:
                self.env.events.event(cron_job, "Warning", "FailedCreate", f"Error creating job: {name} already exists")
                return True  # so that the next start is not blocked
        except FencedError:
            raise
        except ApiError as error:
            self.env.events.event(cron_job, "Warning", "FailedCreate", f"Error creating job: {error}")
            raise
        else:
            log.info("event=job_started cronjob=%s job=%s", cron_job.metadata.name, name)
            self.env.events.event(cron_job, "Normal", "SuccessfulCreate", f"Created job {name}")
        job.metadata.uid, job.metadata.resourceVersion = made.metadata.uid, made.metadata.resourceVersion
        if all(reference.uid != job.metadata.uid for reference in cron_job.status.active):
            cron_job.status.active.append(reference_to(job))
        return True

    async def _delete(self, cron_job: CronJob, job: Job, what: str) -> None:
        if await self.env.client.discard(_JOB, job.metadata, propagation_policy="Background"):
            self.env.events.event(cron_job, "Normal", "SuccessfulDelete", f"{what} {job.metadata.name}")
