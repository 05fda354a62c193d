"""Validation of the status of a Job.

Other controllers than ours may run a Job (``spec.managedBy``), and clients rely on the order of its states. So the
rules describe a state machine. Most of them apply only when a field that they concern changes, because a change of the
spec can make a status invalid until the controller has written the next one.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, NamedTuple, Self

from controlplane.api.rules.workloads import validate_not_negative
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.job_indexes import IndexSet, problem_of_indexes
from controlplane.pb.k8s.batch_v1_pb2 import Job, JobCondition, JobSpec, JobStatus

__all__ = ["INDEXED", "condition_of", "validate_job_status", "validate_job_status_update"]

INDEXED: Final = "Indexed"
_CONDITIONS: Final = "status.conditions"

#: Whether one of the named fields of a :class:`_State` changes.
_Changes = Callable[..., bool]


def condition_of(status: JobStatus, type_: str) -> JobCondition | None:
    """The condition of this type if its status is True, or None."""
    return next((c for c in status.conditions if c.type == type_ and c.status == "True"), None)


class _State(NamedTuple):
    """The facts of a status that the rules concern. None stands for an absent field."""

    complete: bool
    failed: bool
    finished: bool
    succeeds: bool
    fails: bool
    start_s: int | None
    completion_s: int | None
    active: int
    ready: int | None
    terminating: int | None
    uncounted: tuple[str, ...]
    completed_indexes: str
    failed_indexes: str | None

    @classmethod
    def of(cls, status: JobStatus) -> Self:
        true = {condition.type for condition in status.conditions if condition.status == "True"}
        return cls(
            complete="Complete" in true,
            failed="Failed" in true,
            finished="Complete" in true or "Failed" in true,
            succeeds="SuccessCriteriaMet" in true,
            fails="FailureTarget" in true,
            start_s=status.startTime.seconds if status.HasField("startTime") else None,
            completion_s=status.completionTime.seconds if status.HasField("completionTime") else None,
            active=status.active,
            ready=status.ready if status.HasField("ready") else None,
            terminating=status.terminating if status.HasField("terminating") else None,
            uncounted=(*status.uncountedTerminatedPods.succeeded, *status.uncountedTerminatedPods.failed),
            completed_indexes=status.completedIndexes,
            failed_indexes=status.failedIndexes if status.HasField("failedIndexes") else None,
        )


def validate_job_status(job: Job, faults: FieldErrors) -> None:
    """Apply the rules that every status must follow."""
    status, now, seen = job.status, _State.of(job.status), set[str]()
    validate_not_negative(status, "status", ("active", "succeeded", "failed", "terminating", "ready"), faults)
    for result in ("succeeded", "failed"):
        for index, uid in enumerate(getattr(status.uncountedTerminatedPods, result)):
            at = f"status.uncountedTerminatedPods.{result}[{index}]"
            if uid:
                faults.unique(at, uid, seen)
            else:
                faults.invalid(at, uid, "must not be empty")
    if now.succeeds and (now.failed or now.fails):
        faults.invalid(_CONDITIONS, "SuccessCriteriaMet", "cannot be True together with Failed or FailureTarget")
    if job.spec.HasField("successPolicy") and now.complete and not now.succeeds:
        faults.invalid(_CONDITIONS, "Complete", "a Job with a successPolicy needs SuccessCriteriaMet=True first")


def validate_job_status_update(new: Job, old: Job, faults: FieldErrors) -> None:
    """Apply the rules that concern the fields that change."""
    spec, now, before = new.spec, _State.of(new.status), _State.of(old.status)

    def changes(*names: str) -> bool:
        return any(getattr(now, name) != getattr(before, name) for name in names)

    for type_, why in _wrong_conditions(now, before, changes):
        faults.invalid(_CONDITIONS, type_, why)
    _validate_times(new, old, changes, faults)
    _validate_pods(now, changes, faults)
    _validate_indexes(spec, now, changes, faults)
    is_elastic = spec.completionMode == INDEXED and spec.completions == spec.parallelism
    for name in ("failed",) if is_elastic else ("succeeded", "failed"):
        if (count := getattr(new.status, name)) < getattr(old.status, name):
            faults.invalid(f"status.{name}", count, f"cannot decrease the {name} counter")


def _wrong_conditions(now: _State, before: _State, changes: _Changes) -> Iterator[tuple[str, str]]:
    """Yield the type of each condition that breaks a rule, with the rule."""
    terminal = {"complete": "Complete", "failed": "Failed", "succeeds": "SuccessCriteriaMet", "fails": "FailureTarget"}
    for name, type_ in terminal.items():
        if getattr(before, name) and not getattr(now, name):
            yield type_, f"cannot disable the terminal {type_}=True condition"
    if now.complete and now.failed and changes("complete", "failed"):
        yield "Complete", "cannot be True together with Failed"
    if now.complete and now.fails and changes("complete", "fails"):
        yield "Complete", "cannot be True together with FailureTarget"
    if now.complete and not now.succeeds and changes("complete", "succeeds"):
        yield "Complete", "cannot set Complete=True condition without the SuccessCriteriaMet=true condition"
    if now.failed and not now.fails and changes("failed", "failed_indexes"):
        yield "Failed", "cannot set Failed=True condition without the FailureTarget=true condition"
    if before.complete and now.succeeds and not before.succeeds:
        yield "SuccessCriteriaMet", "cannot become True after the Job is complete"


def _validate_times(new: Job, old: Job, changes: _Changes, faults: FieldErrors) -> None:
    spec, now, before = new.spec, _State.of(new.status), _State.of(old.status)
    never_starts = spec.suspend and spec.HasField("completions") and spec.completions == 0
    if now.finished and now.start_s is None and not never_starts and changes("finished", "start_s"):
        faults.required("status.startTime", "startTime is required for finished job")
    resumes = condition_of(old.status, "Suspended") is not None and any(
        condition.type == "Suspended" and condition.status == "False" for condition in new.status.conditions
    )
    if before.start_s is not None and changes("start_s") and not spec.suspend and not resumes:
        faults.invalid("status.startTime", "(changed)", "field is immutable for unsuspended job once set")
    at = "status.completionTime"
    if now.completion_s is None:
        if now.complete and changes("complete", "completion_s"):
            faults.required(at, "completionTime is required for Complete jobs")
        return
    if not now.complete and changes("complete", "completion_s"):
        faults.invalid(at, "(set)", "cannot set completionTime when there is no Complete=True condition")
    if now.start_s is not None and now.completion_s < now.start_s and changes("start_s", "completion_s"):
        faults.invalid(at, "(set)", "must be equal to or after `startTime`")
    if before.completion_s not in (None, now.completion_s):
        faults.invalid(at, "(changed)", "field is immutable")


def _validate_pods(now: _State, changes: _Changes, faults: FieldErrors) -> None:
    for name in ("active", "terminating"):
        if now.finished and (getattr(now, name) or 0) > 0 and changes("finished", name):
            faults.invalid(f"status.{name}", getattr(now, name), f"{name}>0 is invalid for finished job")
    if now.finished and now.uncounted and changes("finished", "uncounted"):
        faults.invalid("status.uncountedTerminatedPods", "(set)", "must be empty for finished job")
    if now.ready is not None and now.ready > now.active and changes("ready", "active"):
        faults.invalid("status.ready", now.ready, "cannot set more ready pods than active")


def _validate_indexes(spec: JobSpec, now: _State, changes: _Changes, faults: FieldErrors) -> None:
    completed, failed, is_bounded = now.completed_indexes, now.failed_indexes, spec.HasField("completions")
    if changes("completed_indexes"):
        if is_bounded:
            faults.check("status.completedIndexes", completed, problem_of_indexes(completed, spec.completions))
        if completed and spec.completionMode != INDEXED:
            faults.invalid("status.completedIndexes", completed, "requires indexed completion mode")
    if failed is None:
        return
    at = "status.failedIndexes"
    if changes("failed_indexes"):
        if not spec.HasField("backoffLimitPerIndex"):
            faults.invalid(at, failed, "requires backoffLimitPerIndex")
        elif is_bounded:
            faults.check(at, failed, problem_of_indexes(failed, spec.completions))
    if failed and changes("completed_indexes", "failed_indexes"):
        both = IndexSet.parse(completed, spec.completions) & IndexSet.parse(failed, spec.completions)
        if both:
            faults.invalid(at, failed, f"failedIndexes and completedIndexes overlap at index: {next(iter(both))}")
