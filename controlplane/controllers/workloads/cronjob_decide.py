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
#: The clocks of two machines may differ by this time. A manager whose clock is behind by less repeats no start.
_CLOCKS_DIFFER_S: Final = 240
#: If the last start is unknown, only a start that became due within this time counts.
_JUST_DUE_S: Final = 60


def _is_in_future(stamp_s: int, now_s: float) -> bool:
    """Whether a stored time comes from a clock that was ahead. Such a time is unknown."""
    return stamp_s > now_s + _CLOCKS_DIFFER_S


def observe(cron_job: CronJob, jobs: Sequence[Job], now_s: float) -> tuple[CronJobStatus, list[Job]]:
    """The current status, and the scheduled Jobs that are running."""
    status = CronJobStatus()
    status.CopyFrom(cron_job.status)
    active = [job for job in jobs if not is_finished(job) and MANUAL not in job.metadata.annotations]
    del status.active[:]
    status.active.extend(reference_to(job) for job in active)
    completions_s = (job.status.completionTime.seconds for job in jobs if condition_of(job.status, "Complete"))
    succeeded = max((at_s for at_s in completions_s if not _is_in_future(at_s, now_s)), default=0)
    stored_s = status.lastSuccessfulTime.seconds
    if succeeded > stored_s or (succeeded and _is_in_future(stored_s, now_s)):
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
    """The value of the annotation :data:`SCHEDULE_SINCE`. If its time is in the future, the schedule counts as set now.

    Args:
        cron_job: the CronJob with its current schedule.
        before: the previous value. If it is empty, the schedule counts as set when the CronJob was created.
        now_s: the time, in seconds since 1970.
    """
    schedule = f"{cron_job.spec.timeZone or 'UTC'} {cron_job.spec.schedule}"
    since_s = _since_s(cron_job, before)
    if _is_in_future(since_s, now_s):
        return f"{time_text(int(now_s))} {schedule}"
    if before.partition(" ")[2] == schedule:
        return before
    return f"{time_text(int(now_s) if before else since_s)} {schedule}"


def _since_s(cron_job: CronJob, annotation: str) -> int:
    """When the schedule of the CronJob was set, in seconds since 1970."""
    try:
        return parse_time(annotation.partition(" ")[0]).seconds
    except ValueError:  # the annotation is missing, or a user changed it
        return cron_job.metadata.creationTimestamp.seconds


def decide_start(cron_job: CronJob, schedule: Schedule, now_s: float) -> DueStart:
    """The latest start that is due. Starts from before the current schedule was set, or before the last start, do not
    count."""
    since_s = _since_s(cron_job, cron_job.metadata.annotations.get(SCHEDULE_SINCE, ""))
    last_s = cron_job.status.lastScheduleTime.seconds or cron_job.metadata.creationTimestamp.seconds
    is_known = not _is_in_future(last_s, now_s)
    if is_known:
        since_s = max(since_s, last_s)
    if isinstance(schedule, Interval):
        schedule = replace(schedule, since_s=since_s)
    if not is_known:
        since_s = max(since_s, int(now_s) - _JUST_DUE_S)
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


def surplus(cron_job: CronJob, jobs: Sequence[Job], now_s: float) -> list[Job]:
    """Finished Jobs beyond the history limits, the oldest first. A Job that started in the future counts as oldest."""
    found: list[Job] = []
    for type_, limit in (
        ("Complete", cron_job.spec.successfulJobsHistoryLimit),
        ("Failed", cron_job.spec.failedJobsHistoryLimit),
    ):
        ended = [
            job for job in jobs if condition_of(job.status, type_) and not job.metadata.HasField("deletionTimestamp")
        ]
        ended.sort(key=lambda job: (job.status.startTime.seconds, job.metadata.name))
        ended.sort(key=lambda job: not _is_in_future(job.status.startTime.seconds, now_s))
        found += ended[: max(0, len(ended) - limit)]
    return found
