"""Decide the next step of a Job, from the Job and its pods. ``job_count_decide`` counts the finished pods. All
functions are pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from controlplane.api.rules.job_status import INDEXED, condition_of
from controlplane.base.event_loop.cooperative import Parts
from controlplane.base.timing.backoff import doubled
from controlplane.controllers.cluster_time import Age, ages_at
from controlplane.controllers.workloads.job_count_decide import (
    FINALIZER,
    INDEX,
    completed_indexes,
    failed_indexes,
    failures_before,
    failures_for_next,
    has_failed,
    index_of,
    last_failures,
    record_indexes,
    rule_for,
)
from controlplane.controllers.workloads.replicaset_decide import deletion_order, deletion_rank, is_active, pod_of
from controlplane.controllers.workloads.spread_decide import NO_SURROUNDINGS, Surroundings, keep_spread
from controlplane.kube.job_indexes import IndexSet
from controlplane.kube.objects import pod_is_finished, pod_is_ready
from controlplane.pb.k8s.batch_v1_pb2 import Job, JobCondition, JobStatus, SuccessPolicyRule
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["JobStep", "decide", "ended_s", "expires_in_s", "is_finished", "new_pod"]

_INDEX_VARIABLE: Final = "JOB_COMPLETION_INDEX"
#: Maximum number of pods that one reconcile creates or deletes.
PODS_PER_STEP: Final = 500
_BACKOFF_BASE_S, _BACKOFF_MAX_S = 10.0, 600.0
#: Maximum length of a pod name before its random suffix. A pod's name is also its host name.
_NAME_MAX: Final = 57


# -- conditions of a Job ---------------------------------------------------------------------------------------------


def is_finished(job: Job) -> bool:
    """Whether the Job has completed or failed."""
    return condition_of(job.status, "Complete") is not None or condition_of(job.status, "Failed") is not None


def expires_in_s(job: Job, age_s: Age) -> float | None:
    """Seconds until a finished Job must be deleted, or None if it has no ``ttlSecondsAfterFinished``."""
    ended = condition_of(job.status, "Complete") or condition_of(job.status, "Failed")
    if ended is None or not job.spec.HasField("ttlSecondsAfterFinished"):
        return None
    return max(0.0, job.spec.ttlSecondsAfterFinished - age_s(ended.lastTransitionTime.seconds))


# -- decisions -------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class JobStep:
    """The next actions for a Job, and its status before these actions.

    Attributes:
        create: the number of pods to create. For an Indexed Job, ``indexes`` has the index of each of them.
        failures: index → the last failed pod of an index that is retried. Only Jobs with ``backoffLimitPerIndex`` have
            these.
        give_up: surplus pods to delete. They do not count as failed.
        stop: pods to delete because the Job has failed. They count as failed.
        release: terminating pods whose result no longer counts, because the Job has succeeded.
        recheck_s: seconds until the next reconcile if nothing changes.
    """

    status: JobStatus
    create: int = 0
    indexes: list[int] = field(default_factory=list)
    failures: Mapping[int, Pod] = field(default_factory=dict)
    give_up: list[Pod] = field(default_factory=list)
    stop: list[Pod] = field(default_factory=list)
    release: list[Pod] = field(default_factory=list)
    recheck_s: float | None = None


def decide(
    job: Job,
    pods: Sequence[Pod],
    now_s: int,
    *,
    seen: bool,
    around: Surroundings = NO_SURROUNDINGS,
    age_s: Age | None = None,
) -> Parts[JobStep]:
    """Decide the next step of a Job that is not finished. Yields after each pass over its pods, so that other tasks can
    run.

    Args:
        job: the Job, whose status already counts the finished pods.
        pods: the pods that the Job owns.
        now_s: the current time in seconds since 1970.
        seen: whether the cache shows all earlier writes. Only then may pods be created and deleted.
        around: the other pods and the nodes, for topology spread constraints.
        age_s: tells the age of a stored timestamp. None: it is the difference to ``now_s``.
    """
    age_s = age_s or ages_at(now_s)
    status = JobStatus()
    status.CopyFrom(job.status)
    step = JobStep(status, failures=last_failures(job, pods))
    yield
    active = [pod for pod in pods if is_active(pod)]
    terminating = sum(map(_is_terminating, pods))
    yield
    if not job.spec.suspend and not status.HasField("startTime"):
        status.startTime.seconds = now_s
    if job.spec.completionMode == INDEXED:
        done, failed = completed_indexes(job), failed_indexes(job)
        if status.succeeded != len(done) or status.failedIndexes != str(failed):  # the Job was scaled down
            record_indexes(job, status, done, failed)
    status.active = len(active)
    status.ready = sum(1 for pod in active if pod_is_ready(pod))
    status.terminating = terminating
    uncounted = status.uncountedTerminatedPods
    yield
    outcome = _outcome(job, step, pods, age_s)
    yield
    if outcome is not None:
        _set(status, outcome, now_s)
        if seen and outcome.type == "FailureTarget":
            step.stop = active
        elif seen:
            step.give_up = active
            step.release = [pod for pod in pods if _is_terminating(pod) and not has_failed(job, pod)]
        if seen and not (active or terminating or uncounted.succeeded or uncounted.failed or step.failures):
            _finish(status, outcome, now_s)
        return step
    if seen and not job.metadata.HasField("deletionTimestamp"):
        yield from _manage(job, step, active, pods, age_s, around)
        _tell_suspension(job, status, now_s)
    if job.spec.HasField("activeDeadlineSeconds") and status.HasField("startTime") and not job.spec.suspend:
        left_s = job.spec.activeDeadlineSeconds - age_s(status.startTime.seconds)
        step.recheck_s = left_s if step.recheck_s is None else min(step.recheck_s, left_s)
    return step


def _is_terminating(pod: Pod) -> bool:
    """Whether the pod is being deleted and may still run. A pod that was deleted by force does not count, because its
    node may be gone."""
    told = pod.metadata.HasField("deletionTimestamp") and pod.metadata.deletionGracePeriodSeconds
    return bool(told) and not pod_is_finished(pod)


def _succeeded(job: Job, status: JobStatus) -> int:
    if job.spec.completionMode == INDEXED:
        return len(completed_indexes(job))
    return status.succeeded + len(status.uncountedTerminatedPods.succeeded)


# -- result of a Job -------------------------------------------------------------------------------------------------


def _outcome(job: Job, step: JobStep, pods: Sequence[Pod], age_s: Age) -> JobCondition | None:
    """The condition ``SuccessCriteriaMet`` or ``FailureTarget`` with its reason, or None while the result is open."""
    spec, status = job.spec, step.status
    for type_ in ("SuccessCriteriaMet", "FailureTarget"):
        decided = condition_of(status, type_)
        if decided is not None:
            return decided
    for pod in pods:
        if has_failed(job, pod):
            action, why = rule_for(job, pod)
            if action == "FailJob":
                return _failure("PodFailurePolicy", why)
    failed = status.failed + len(status.uncountedTerminatedPods.failed)
    failed += sum(1 for pod in step.failures.values() if rule_for(job, pod)[0] != "Ignore")
    if failed > spec.backoffLimit or _restarted_too_often(job, pods):
        return _failure("BackoffLimitExceeded", "Job has reached the specified backoff limit")
    has_deadline = spec.HasField("activeDeadlineSeconds") and not spec.suspend
    if has_deadline and age_s(status.startTime.seconds) >= spec.activeDeadlineSeconds:
        return _failure("DeadlineExceeded", "Job was active longer than specified deadline")
    by_index = spec.HasField("backoffLimitPerIndex") or spec.HasField("successPolicy")
    outcome = _outcome_of_indexes(job) if by_index else None
    wanted = spec.completions if spec.HasField("completions") else 1
    if outcome is None and _succeeded(job, status) >= wanted and not status.active:
        said = "Reached expected number of succeeded pods"
        return JobCondition(type="SuccessCriteriaMet", reason="CompletionsReached", message=said)
    return outcome


def _outcome_of_indexes(job: Job) -> JobCondition | None:
    """The result that follows from the failed and the succeeded indexes, or None. Failures take precedence."""
    done, failed = completed_indexes(job), failed_indexes(job)
    if job.spec.HasField("maxFailedIndexes") and len(failed) > job.spec.maxFailedIndexes:
        said = "Job has exceeded the specified maximal number of failed indexes"
        return _failure("MaxFailedIndexesExceeded", said)
    if failed and len(done) + len(failed) >= job.spec.completions:
        return _failure("FailedIndexes", "Job has failed indexes")
    for number, rule in enumerate(job.spec.successPolicy.rules):
        if done and _is_met(rule, done, job.spec.completions):
            said = f"Matched rules at index {number}"
            return JobCondition(type="SuccessCriteriaMet", reason="SuccessPolicy", message=said)
    return None


def _is_met(rule: SuccessPolicyRule, done: IndexSet, completions: int) -> bool:
    if not rule.HasField("succeededIndexes"):
        return rule.HasField("succeededCount") and len(done) >= rule.succeededCount
    named = IndexSet.parse(rule.succeededIndexes, completions)
    wanted = rule.succeededCount if rule.HasField("succeededCount") else len(named)
    return bool(named) and len(named & done) >= wanted


def _failure(reason: str, message: str) -> JobCondition:
    return JobCondition(type="FailureTarget", reason=reason, message=message)


def _restarted_too_often(job: Job, pods: Sequence[Pod]) -> bool:
    """Whether containers have restarted too often. Restarts in place count against the backoff limit too."""
    if job.spec.template.spec.restartPolicy != "OnFailure":
        return False
    restarts = sum(
        container.restartCount
        for pod in pods
        if pod.status.phase in ("Running", "Pending")
        for container in (*pod.status.initContainerStatuses, *pod.status.containerStatuses)
    )
    return restarts > 0 if job.spec.backoffLimit == 0 else restarts >= job.spec.backoffLimit


# -- missing and surplus pods ----------------------------------------------------------------------------------------


def _manage(
    job: Job, step: JobStep, active: list[Pod], pods: Sequence[Pod], age_s: Age, around: Surroundings
) -> Parts[None]:
    """Adapt the number of active pods to the desired number. One step either deletes or creates pods, never both."""
    spec, succeeded = job.spec, _succeeded(job, step.status)
    over = completed_indexes(job) | failed_indexes(job)
    if spec.suspend:
        wanted = 0
    elif not spec.HasField("completions"):
        # After one success no new pods start, and the running ones may finish.
        wanted = len(active) if succeeded else spec.parallelism
    else:
        wanted = max(0, min(spec.parallelism, spec.completions - max(succeeded, len(over))))
    surplus = yield from _surplus(job, over, active, wanted, around)
    if surplus:
        step.give_up = surplus
        return
    missing = wanted - len(active) - (step.status.terminating if spec.podReplacementPolicy == "Failed" else 0)
    if missing <= 0:
        return
    waits = _waits_s(step.failures, age_s)
    if waits:
        step.recheck_s = min(waits.values())
    elif not spec.HasField("backoffLimitPerIndex") and (wait_s := _backoff_s(pods, age_s)) > 0:
        step.recheck_s = wait_s
        return
    step.create = min(missing, PODS_PER_STEP)
    if spec.completionMode == INDEXED:
        taken = waits.keys() | {index_of(pod) for pod in active}
        if spec.podReplacementPolicy == "Failed":
            taken |= {index_of(pod) for pod in pods if _is_terminating(pod)}
        step.indexes = list(
            islice((index for index in over.missing(spec.completions) if index not in taken), step.create)
        )
        step.create = len(step.indexes)


def _surplus(job: Job, over: IndexSet, active: list[Pod], wanted: int, around: Surroundings) -> Parts[list[Pod]]:
    """The pods to delete in this step."""
    count = min(max(0, len(active) - wanted), PODS_PER_STEP)
    if not count and job.spec.completionMode != INDEXED:
        return []
    order = yield from deletion_order(active, lambda _node: True)
    if job.spec.completionMode == INDEXED:
        if needless := _without_work(job, over, order):
            return needless[:PODS_PER_STEP]
        # Among equal pods, the newest loses the least work.
        order.sort(key=lambda pod: (_rank(pod), -pod.metadata.creationTimestamp.seconds, -index_of(pod)))
    return (yield from keep_spread(order, count, _rank, job.spec.template, around))


def _rank(pod: Pod) -> tuple[int, ...]:
    return deletion_rank(pod, lambda _node: True)


def _without_work(job: Job, over: IndexSet, order: Sequence[Pod]) -> list[Pod]:
    """The pods whose index is finished, is out of range, or has a pod that is later in the order of deletion."""
    taken: set[int] = set()
    needless: list[Pod] = []
    for pod in reversed(order):
        index = index_of(pod)
        if index in over or index in taken or not 0 <= index < job.spec.completions:
            needless.append(pod)
        taken.add(index)
    return needless


def _waits_s(failures: Mapping[int, Pod], age_s: Age) -> dict[int, float]:
    """Index → seconds until the index may be retried. Indexes that may be retried now are left out."""
    waits = {
        index: _pause_s(sum(failures_before(pod)) + 1, age_s(ended_s(pod)))
        for index, pod in failures.items()
        if not pod.metadata.HasField("deletionTimestamp")
    }
    return {index: wait_s for index, wait_s in waits.items() if wait_s > 0}


def _backoff_s(pods: Sequence[Pod], age_s: Age) -> float:
    """Seconds until another pod may be created, from the number of failures since the last success. Pods that were
    deleted or lost with their node are replaced at once."""
    last_success_s = max((ended_s(p) for p in pods if p.status.phase == "Succeeded"), default=0)
    failures = [
        at_s
        for pod in pods
        if pod.status.phase == "Failed" and not pod.metadata.HasField("deletionTimestamp")
        if (at_s := ended_s(pod)) >= last_success_s
    ]
    return _pause_s(len(failures), min(map(age_s, failures))) if failures else 0.0


def _pause_s(failures: int, waited_s: float) -> float:
    """The rest of the back-off delay after this number of failures. The delay is 10 seconds after one failure and
    doubles with each further failure."""
    return doubled(_BACKOFF_BASE_S, failures - 1, _BACKOFF_MAX_S) - waited_s


def ended_s(pod: Pod) -> int:
    """When a finished pod has ended, in seconds since 1970."""
    containers = max((c.state.terminated.finishedAt.seconds for c in pod.status.containerStatuses), default=0)
    return containers or pod.metadata.creationTimestamp.seconds


# -- conditions ------------------------------------------------------------------------------------------------------


def _set(status: JobStatus, wanted: JobCondition, now_s: int, *, value: str = "True") -> None:
    stored = next((c for c in status.conditions if c.type == wanted.type), None)
    if stored is not None and stored.status == value:
        return
    condition = status.conditions.add() if stored is None else stored
    condition.CopyFrom(wanted)
    condition.status = value
    condition.lastProbeTime.seconds = condition.lastTransitionTime.seconds = now_s


def _finish(status: JobStatus, outcome: JobCondition, now_s: int) -> None:
    complete = outcome.type == "SuccessCriteriaMet"
    final = JobCondition(type="Complete" if complete else "Failed", reason=outcome.reason, message=outcome.message)
    _set(status, final, now_s)
    if not status.HasField("startTime"):  # the Job is suspended, but the API requires the time of a finished Job
        status.startTime.seconds = now_s
    if complete:
        status.completionTime.seconds = max(now_s, status.startTime.seconds)  # the clock may have been set back
    status.ClearField("uncountedTerminatedPods")
    status.uncountedTerminatedPods.SetInParent()


def _tell_suspension(job: Job, status: JobStatus, now_s: int) -> None:
    was = condition_of(status, "Suspended") is not None
    if job.spec.suspend:
        _set(status, JobCondition(type="Suspended", reason="JobSuspended", message="Job suspended"), now_s)
        status.ClearField("startTime")
    elif was:
        resumed = JobCondition(type="Suspended", reason="JobResumed", message="Job resumed")
        _set(status, resumed, now_s, value="False")
        status.startTime.seconds = now_s  # the deadline starts again


# -- pods ------------------------------------------------------------------------------------------------------------


def new_pod(job: Job, suffix: str, index: int | None = None, last: Pod | None = None) -> Pod:
    """Create a pod of the Job, with this index if the Job is indexed. ``last`` is the failed pod that it replaces, if
    failures are counted for each index."""
    name, of_index = job.metadata.name, "" if index is None else f"-{index}"
    pod = pod_of(job, job.spec.template, f"{name[: _NAME_MAX - len(of_index)]}{of_index}-{suffix}")
    pod.metadata.generateName = f"{name}{of_index}-"
    pod.metadata.finalizers.append(FINALIZER)
    if index is None:
        return pod
    pod.metadata.annotations[INDEX] = pod.metadata.labels[INDEX] = str(index)
    pod.metadata.annotations.update(failures_for_next(job, last))
    pod.spec.hostname = f"{name}{of_index}"
    for container in (*pod.spec.initContainers, *pod.spec.containers):
        if not any(variable.name == _INDEX_VARIABLE for variable in container.env):
            variable = container.env.add(name=_INDEX_VARIABLE)
            variable.valueFrom.fieldRef.fieldPath = f"metadata.annotations['{INDEX}']"
            variable.valueFrom.fieldRef.apiVersion = "v1"
    return pod
