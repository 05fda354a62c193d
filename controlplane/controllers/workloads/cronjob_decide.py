"""Decide what a CronJob needs now, from the CronJob, its Jobs and the time. All functions are pure.

The name of a Job contains the minute at which it was due. So each start happens only once, even if the leader changes.
As in Kubernetes, a schedule such as ``@every 10s`` therefore starts at most one Job in each minute.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Final

from controlplane.api.rules.job_status import condition_of
from controlplane.base.formats.times import parse_time
from controlplane.controllers.ownership import controller_reference
from controlplane.controllers.workloads.job_decide import is_finished
from controlplane.kube.cron import Interval, Schedule
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, CronJobStatus, Job
from controlplane.pb.k8s.core_v1_pb2 import ObjectReference

__all__ = [
    "SCHEDULE_SINCE",
    "DueStart",
    "decide_start",
    "job_name",
    "new_job",
    "observe",
    "reference_to",
    "schedule_since",
    "surplus",
]

#: Annotation of Jobs that ``kubectl create job --from`` created. They do not belong to the schedule.
MANUAL: Final = "cronjob.kubernetes.io/instantiate"
#: Annotation of a CronJob: the time at which its schedule was set, followed by the schedule.
SCHEDULE_SINCE: Final = "quarterdeck.dev/schedule-since"
SCHEDULED_AT: Final = "batch.kubernetes.io/cronjob-scheduled-timestamp"
#: Number of missed starts above which users get a warning.
_MISSED_MAX: Final = 100


def observe(cron_job: CronJob, jobs: Sequence[Job]) -> tuple[CronJobStatus, list[Job]]:
    """The current status, and the scheduled Jobs that are running."""
    status = CronJobStatus()
    status.CopyFrom(cron_job.status)
    active = [job for job in jobs if not is_finished(job) and MANUAL not in job.metadata.annotations]
    del status.active[:]
    status.active.extend(reference_to(job) for job in active)
    succeeded = max((j.status.completionTime.seconds for j in jobs if condition_of(j.status, "Complete")), default=0)
    if succeeded > status.lastSuccessfulTime.seconds:
        status.lastSuccessfulTime.seconds = succeeded
    return status, active


def reference_to(job: Job) -> ObjectReference:
    """The reference to a running Job in the status of its CronJob."""
    meta = job.metadata
    return ObjectReference(
        apiVersion="batch/v1",
        kind="Job",
        namespace=meta.namespace,
        name=meta.name,
        uid=meta.uid,
        resourceVersion=meta.resourceVersion,
    )


@dataclass(frozen=True, slots=True)
class DueStart:
    """A start that is due.

    Attributes:
        at_s: when the start was due, or None if no start is due.
        next_s: when the next start will be due, or None if there is none.
        late: whether the start has missed its deadline.
        missed_many: whether more than 100 starts were missed. Only the last one is made up for.
    """

    at_s: int | None = None
    next_s: int | None = None
    late: bool = False
    missed_many: bool = field(default=False)


def schedule_since(cron_job: CronJob, before: str, now_s: float) -> str:
    """The value of the annotation :data:`SCHEDULE_SINCE`.

    Args:
        cron_job: the CronJob with its current schedule.
        before: the previous value. If it is empty, the schedule counts as set when the CronJob was created.
        now_s: the time, in seconds since 1970.
    """
    schedule = f"{cron_job.spec.timeZone or 'UTC'} {cron_job.spec.schedule}"
    if before.partition(" ")[2] == schedule:
        return before
    return f"{time_text(int(now_s) if before else cron_job.metadata.creationTimestamp.seconds)} {schedule}"


def _since_s(cron_job: CronJob) -> int:
    """When the schedule of the CronJob was set, in seconds since 1970."""
    text = cron_job.metadata.annotations.get(SCHEDULE_SINCE, "").partition(" ")[0]
    try:
        return parse_time(text).seconds
    except ValueError:  # a user changed the annotation
        return 0


def decide_start(cron_job: CronJob, schedule: Schedule, now_s: float) -> DueStart:
    """The latest start that is due. Starts from before the current schedule was set, or before the last start, do not
    count."""
    since_s = cron_job.status.lastScheduleTime.seconds or cron_job.metadata.creationTimestamp.seconds
    since_s = max(since_s, _since_s(cron_job))
    if isinstance(schedule, Interval):
        schedule = replace(schedule, since_s=since_s)
    next_s = schedule.after(now_s)
    at_s = schedule.until(now_s)
    if at_s is None or at_s <= since_s:
        return DueStart(next_s=next_s)
    deadline_s = cron_job.spec.startingDeadlineSeconds if cron_job.spec.HasField("startingDeadlineSeconds") else None
    if deadline_s is not None:
        if at_s + deadline_s < now_s:
            return DueStart(at_s, next_s, late=True)
        since_s = max(since_s, int(now_s) - deadline_s)
    missed, before = 0, schedule.until(at_s - 1)
    while before is not None and before > since_s and missed <= _MISSED_MAX:
        missed, before = missed + 1, schedule.until(before - 1)
    return DueStart(at_s, next_s, missed_many=missed > _MISSED_MAX)


def job_name(cron_job: CronJob, at_s: int) -> str:
    """The name of the Job for a start."""
    return f"{cron_job.metadata.name}-{at_s // 60}"


def new_job(cron_job: CronJob, schedule: Schedule, at_s: int) -> Job:
    """The Job for a start."""
    template = cron_job.spec.jobTemplate
    job = Job()
    job.metadata.name = job_name(cron_job, at_s)
    job.metadata.namespace = cron_job.metadata.namespace
    job.metadata.labels.update(template.metadata.labels)
    job.metadata.annotations.update(template.metadata.annotations)
    scheduled_at = datetime.fromtimestamp(at_s, schedule.zone).isoformat()
    job.metadata.annotations[SCHEDULED_AT] = scheduled_at.replace("+00:00", "Z")
    job.metadata.ownerReferences.append(controller_reference(cron_job))
    job.spec.CopyFrom(template.spec)
    return job


def surplus(cron_job: CronJob, jobs: Sequence[Job]) -> list[Job]:
    """Finished Jobs beyond the history limits, the oldest first."""
    found: list[Job] = []
    for type_, limit in (
        ("Complete", cron_job.spec.successfulJobsHistoryLimit),
        ("Failed", cron_job.spec.failedJobsHistoryLimit),
    ):
        ended = [
            job for job in jobs if condition_of(job.status, type_) and not job.metadata.HasField("deletionTimestamp")
        ]
        ended.sort(key=lambda job: (job.status.startTime.seconds, job.metadata.name))
        found += ended[: max(0, len(ended) - limit)]
    return found
