"""Kinds of the group ``batch``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, TEMPLATE, Cell, Column, age, ago, containers, count, field, selector, wide
from controlplane.api.kind import Kind
from controlplane.api.rules import batch as rules
from controlplane.api.rules import job_status
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s.batch_v1_pb2 import Job

__all__ = ["KINDS"]


def _job_status(job: Job) -> str:
    reached = {one.type for one in job.status.conditions if one.status == "True"}
    if job.metadata.HasField("deletionTimestamp"):
        reached.add("Terminating")
    in_order = ("Complete", "Failed", "Terminating", "Suspended", "FailureTarget", "SuccessCriteriaMet")
    return next((state for state in in_order if state in reached), "Running")


def _completions(job: Job) -> str:
    is_work_queue = not job.spec.HasField("completions") and job.spec.parallelism > 1
    return f"{job.status.succeeded}/{job.spec.completions or 1}{f' of {job.spec.parallelism}' if is_work_queue else ''}"


def _duration(job: Job) -> Cell:
    begin_s, end_s = job.status.startTime.seconds, job.status.completionTime.seconds
    return age(end_s - begin_s) if begin_s and end_s else ago(begin_s, "")


KINDS: Final = (
    Kind(
        *names_of("batch/v1", "CronJob"),
        desired=("spec",),
        categories=("all",),
        default=rules.default_cron_job,
        on_create=rules.prepare_cron_job,
        on_update=rules.prepare_cron_job,
        validate=rules.validate_cron_job,
        validate_create=rules.validate_new_cron_job,
        validate_update=rules.validate_cron_job_update,
        warnings=rules.cron_job_warnings,
        template=("spec", "jobTemplate", "spec", "template"),
        readers="view", writers="edit",
        columns=(
            field("Schedule", "spec", "schedule"),
            field("Timezone", "spec", "timeZone", absent="<none>"),
            Column("Suspend", lambda o: str(o.spec.suspend), "boolean"),
            count("Active", "status", "active"),
            Column("Last Schedule", lambda o: ago(o.status.lastScheduleTime.seconds, "<none>")),
            AGE,
            *containers("spec", "jobTemplate", *TEMPLATE),
            wide("Selector", selector("spec", "jobTemplate", "spec", "selector")),
        ),
    ),
    Kind(
        *names_of("batch/v1", "Job"),
        desired=("spec",),
        categories=("all",), orphans_by_default=True,
        default=rules.default_job,
        on_create=rules.prepare_job,
        on_update=rules.prepare_job,
        validate=rules.validate_job,
        validate_create=rules.validate_generated_selector,
        validate_update=rules.validate_job_update,
        validate_status=job_status.validate_job_status,
        validate_status_update=job_status.validate_job_status_update,
        warnings=rules.job_warnings,
        selectable={"status.successful": lambda o: str(o.status.succeeded)},
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            Column("Status", _job_status),
            Column("Completions", _completions),
            Column("Duration", _duration),
            AGE,
            *containers(*TEMPLATE),
            wide("Selector", selector("spec", "selector")),
        ),
    ),
)  # fmt: skip
