"""Kinds of the group ``batch``."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from controlplane.api.columns import (
    AGE,
    TEMPLATE,
    AgeCell,
    Cell,
    Column,
    Values,
    containers,
    count,
    field,
    selector,
    since,
    text,
    time,
    wide,
)
from controlplane.api.kind import Kind
from controlplane.api.rules import batch as rules
from controlplane.api.rules import job_status
from controlplane.kube.encoding.unstructured import text_at
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, Job

__all__ = ["KINDS"]


def _has(values: Values, condition: str) -> bool:
    """Return whether a condition of the status is true."""
    conditions = at(values, "status", "conditions") or ()
    return any(one.get("type") == condition and one.get("status") == "True" for one in conditions)


def _job_status(values: Values) -> str:
    for condition in ("Complete", "Failed"):
        if _has(values, condition):
            return condition
    if at(values, "metadata", "deletionTimestamp"):
        return "Terminating"
    known = ("Suspended", "FailureTarget", "SuccessCriteriaMet")
    return next((condition for condition in known if _has(values, condition)), "Running")


def _completions(values: Values) -> str:
    succeeded, wanted = at(values, "status", "succeeded") or 0, at(values, "spec", "completions")
    parallelism = at(values, "spec", "parallelism") or 0
    return f"{succeeded}/{wanted or 1}" + (f" of {parallelism}" if wanted is None and parallelism > 1 else "")


def _duration(values: Values) -> Cell:
    begin, end = (at(values, "status", name) for name in ("startTime", "completionTime"))
    taken = since(begin) if begin else ""
    return taken.at(datetime.fromisoformat(end).timestamp()) if end and isinstance(taken, AgeCell) else taken


KINDS: Final = (
    Kind(
        *names_of("batch/v1", "CronJob"),
        desired=("spec",),
        with_status=True, categories=("all",),
        model=CronJob,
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
            Column("Suspend", lambda values: str(bool(at(values, "spec", "suspend"))), "boolean"),
            count("Active", "status", "active"),
            time("Last Schedule", "status", "lastScheduleTime"),
            AGE,
            *containers("spec", "jobTemplate", *TEMPLATE),
            wide("Selector", selector("spec", "jobTemplate", "spec", "selector")),
        ),
    ),
    Kind(
        *names_of("batch/v1", "Job"),
        desired=("spec",),
        with_status=True, categories=("all",), orphans_by_default=True,
        model=Job,
        default=rules.default_job,
        on_create=rules.prepare_job,
        on_update=rules.prepare_job,
        validate=rules.validate_job,
        validate_create=rules.validate_generated_selector,
        validate_update=rules.validate_job_update,
        validate_status=job_status.validate_job_status,
        validate_status_update=job_status.validate_job_status_update,
        warnings=rules.job_warnings,
        selectable={"status.successful": text_at("status", "succeeded", absent="0")},
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            text("Status", _job_status),
            text("Completions", _completions),
            text("Duration", _duration),
            AGE,
            *containers(*TEMPLATE),
            wide("Selector", selector("spec", "selector")),
        ),
    ),
)  # fmt: skip
