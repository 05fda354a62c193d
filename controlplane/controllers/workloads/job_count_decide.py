"""Decide which finished pods of a Job to count, and how. All functions are pure.

Each finished pod must count exactly once, although the pod may be deleted and the leader may fail at any moment. So
each pod has a finalizer, and is counted in three steps, as in Kubernetes. First its uid is added to the Job's status
(``uncountedTerminatedPods``). Then its finalizer is removed. Finally the uid is replaced by a higher count. ``count``
prepares the first step, and ``settle`` does the last one. Successes of an Indexed Job are stored directly as a set of
indexes.

A pod that is deleted while it runs counts as failed. A pod that the Job itself deletes because it needs fewer pods
loses its finalizer first, and does not count. The same holds for the unfinished pods of a Job that is being deleted.

With ``backoffLimitPerIndex``, an annotation of each pod stores how often its index had failed before. The number is
stored nowhere else. So the last failed pod of an index (:func:`last_failures`) is kept and not counted until its
replacement exists. The exception is a pod that is deleted while the Job creates no pods. It is counted at once, because
a drain would otherwise wait as long as the Job is suspended. The failure count of its index then starts again from
zero.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import lru_cache
from typing import Final

from controlplane.api.rules.job_status import INDEXED, condition_of
from controlplane.kube.job_indexes import IndexSet
from controlplane.pb.k8s.batch_v1_pb2 import Job, JobStatus, PodFailurePolicyRule
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = [
    "COUNTED_PER_STEP",
    "FINALIZER",
    "INDEX",
    "completed_indexes",
    "count",
    "failed_indexes",
    "failures_before",
    "failures_for_next",
    "has_failed",
    "index_of",
    "last_failures",
    "record_indexes",
    "rule_for",
    "settle",
    "to_count",
    "uncounted",
]

FINALIZER: Final = "batch.kubernetes.io/job-tracking"
INDEX: Final = "batch.kubernetes.io/job-completion-index"
_FAILURES: Final = "batch.kubernetes.io/job-index-failure-count"
_IGNORED_FAILURES: Final = "batch.kubernetes.io/job-index-ignored-failure-count"
#: Maximum number of pods that one reconcile counts.
COUNTED_PER_STEP: Final = 500


# -- results of pods -------------------------------------------------------------------------------------------------


def has_failed(job: Job, pod: Pod) -> bool:
    """Whether the pod counts as failed.

    A pod that is being deleted also counts as failed, unless the Job waits until its pods have terminated. The Job does
    not wait for a pod that is deleted by force, because its final status will never be reported. Nor does it wait
    once it has failed.
    """
    if pod.status.phase == "Failed":
        return True
    if not pod.metadata.HasField("deletionTimestamp") or pod.status.phase == "Succeeded":
        return False
    waits = job.spec.podReplacementPolicy == "Failed" and condition_of(job.status, "FailureTarget") is None
    return not waits or not pod.metadata.deletionGracePeriodSeconds


def rule_for(job: Job, pod: Pod) -> tuple[str, str]:
    """The action of the first rule of the pod failure policy that matches a failed pod, and the reason. The action is
    Count if no rule matches."""
    for number, rule in enumerate(job.spec.podFailurePolicy.rules):
        met = _met_by_exit_code(rule, pod) or _met_by_condition(rule, pod)
        if met:
            return rule.action, f"{met} matching {rule.action} rule at index {number}"
    return "Count", ""


def _met_by_exit_code(rule: PodFailurePolicyRule, pod: Pod) -> str:
    if not rule.HasField("onExitCodes"):
        return ""
    wanted = rule.onExitCodes
    for container in (*pod.status.initContainerStatuses, *pod.status.containerStatuses):
        code = container.state.terminated.exitCode
        named = wanted.containerName in ("", container.name)
        if code and named and (code in wanted.values) == (wanted.operator == "In"):
            where = f"Container {container.name} for pod {pod.metadata.namespace}/{pod.metadata.name}"
            return f"{where} failed with exit code {code}"
    return ""


def _met_by_condition(rule: PodFailurePolicyRule, pod: Pod) -> str:
    wanted = {(pattern.type, pattern.status or "True") for pattern in rule.onPodConditions}
    for condition in pod.status.conditions:
        if (condition.type, condition.status) in wanted:
            return f"Pod {pod.metadata.namespace}/{pod.metadata.name} has condition {condition.type}"
    return ""


# -- indexes ---------------------------------------------------------------------------------------------------------


def _number(pod: Pod, annotation: str) -> int:
    """The number in this annotation of the pod, or -1 if it has none."""
    text = pod.metadata.annotations.get(annotation, "")
    return int(text) if text.isdecimal() and len(text) <= 10 else -1


def index_of(pod: Pod) -> int:
    """The completion index of the pod, or -1 if it has none."""
    return _number(pod, INDEX)


@lru_cache(maxsize=4)
def _read_once(text: str, completions: int) -> IndexSet:
    """The parsed indexes. They are cached because one reconcile needs them several times, and the text may be long."""
    return IndexSet.parse(text, completions)


def completed_indexes(job: Job) -> IndexSet:
    """The indexes that have succeeded."""
    return _read_once(job.status.completedIndexes, job.spec.completions)


def failed_indexes(job: Job) -> IndexSet:
    """The indexes that have failed and are not retried. If an earlier leader that did not know the limit retried an
    index and it succeeded, it does not count as failed."""
    failed = _read_once(job.status.failedIndexes, job.spec.completions)
    return failed - completed_indexes(job) if failed else failed


def failures_before(pod: Pod) -> tuple[int, int]:
    """How many counted failures the pod's index had before this pod, and how many ignored failures."""
    return max(0, _number(pod, _FAILURES)), max(0, _number(pod, _IGNORED_FAILURES))


def failures_for_next(job: Job, last: Pod | None) -> dict[str, str]:
    """Annotations for the next pod of an index. ``last`` is the failed pod that it replaces, or None if it is the first
    pod of the index."""
    if not job.spec.HasField("backoffLimitPerIndex"):
        return {}
    counted, ignored = (0, 0) if last is None else failures_before(last)
    if last is not None and rule_for(job, last)[0] == "Ignore":
        ignored += 1
    elif last is not None:
        counted += 1
    return {_FAILURES: str(counted)} | ({_IGNORED_FAILURES: str(ignored)} if ignored else {})


def last_failures(job: Job, pods: Iterable[Pod]) -> dict[int, Pod]:
    """Index → the last failed pod of each index that will be retried. A Job that is being deleted retries nothing,
    because it may be waiting for its pods to be deleted."""
    if not job.spec.HasField("backoffLimitPerIndex") or _is_decided(job) or job.metadata.HasField("deletionTimestamp"):
        return {}
    makes_none = job.spec.suspend or not job.spec.parallelism
    over = completed_indexes(job) | failed_indexes(job)
    latest: dict[int, tuple[int, bool, str, Pod]] = {}
    for pod in pods:
        index = index_of(pod)
        if FINALIZER in pod.metadata.finalizers and 0 <= index < job.spec.completions and index not in over:
            found = (sum(failures_before(pod)), not has_failed(job, pod), pod.metadata.uid, pod)
            latest[index] = max(found, latest.get(index, found), key=lambda one: one[:3])
    return {
        index: pod
        for index, (_, well, _, pod) in latest.items()
        if not well and not _fails_its_index(job, pod)
        if not (makes_none and pod.metadata.HasField("deletionTimestamp"))
    }


def _fails_its_index(job: Job, pod: Pod) -> bool:
    """Whether the index of a failed pod has used up its retries."""
    if not job.spec.HasField("backoffLimitPerIndex"):
        return False
    action, _ = rule_for(job, pod)
    return action == "FailIndex" or (action != "Ignore" and failures_before(pod)[0] >= job.spec.backoffLimitPerIndex)


def _is_decided(job: Job) -> bool:
    """Whether the result of the Job is already decided. Pods that fail from then on do so because the Job stops
    them."""
    return any(c.status == "True" and c.type in ("SuccessCriteriaMet", "FailureTarget") for c in job.status.conditions)


# -- counting --------------------------------------------------------------------------------------------------------


def uncounted(job: Job, pods: Iterable[Pod]) -> list[Pod]:
    """The finished pods that are not counted yet."""
    known = {*job.status.uncountedTerminatedPods.succeeded, *job.status.uncountedTerminatedPods.failed}
    return [
        pod
        for pod in pods
        if FINALIZER in pod.metadata.finalizers
        and pod.metadata.uid not in known
        and (pod.status.phase == "Succeeded" or has_failed(job, pod))
    ]


def to_count(job: Job, pods: Collection[Pod]) -> list[Pod]:
    """The finished pods to count in this reconcile."""
    kept = {pod.metadata.uid for pod in last_failures(job, pods).values()}
    return [pod for pod in uncounted(job, pods) if pod.metadata.uid not in kept][:COUNTED_PER_STEP]


def count(job: Job, ended: Iterable[Pod]) -> JobStatus:
    """The Job status after adding these finished pods. They come from :func:`to_count`, and the store still has them
    with their finalizer."""
    status = JobStatus()
    status.CopyFrom(job.status)
    named = status.uncountedTerminatedPods
    done, failed = set[int](), set[int]()
    for pod in ended:
        is_of_index = 0 <= index_of(pod) < job.spec.completions
        if has_failed(job, pod):
            if (is_of_index or job.spec.completionMode != INDEXED) and rule_for(job, pod)[0] != "Ignore":
                named.failed.append(pod.metadata.uid)
            if is_of_index and not _is_decided(job) and _fails_its_index(job, pod):
                failed.add(index_of(pod))
        elif job.spec.completionMode != INDEXED:
            named.succeeded.append(pod.metadata.uid)
        elif is_of_index:
            done.add(index_of(pod))
    if job.spec.completionMode == INDEXED:
        record_indexes(
            job, status, completed_indexes(job) | IndexSet.of(done), failed_indexes(job) | IndexSet.of(failed)
        )
    return status


def record_indexes(job: Job, status: JobStatus, done: IndexSet, failed: IndexSet) -> None:
    """Write the results of the indexes of an Indexed Job into a status."""
    status.completedIndexes = str(done)
    # Indexes disappear when a Job is scaled down. The API lets the count fall only while the Job has the form that
    # scaling requires.
    may_fall = job.spec.completions == job.spec.parallelism
    status.succeeded = len(done) if may_fall else max(len(done), status.succeeded)
    if job.spec.HasField("backoffLimitPerIndex"):
        status.failedIndexes = str(failed - done)


def settle(status: JobStatus, free: Collection[str]) -> None:
    """Replace uids in the status by higher counts. ``free`` has the uids of pods that certainly have no finalizer any
    more."""
    named = status.uncountedTerminatedPods
    for name, uids in (("succeeded", named.succeeded), ("failed", named.failed)):
        left = [uid for uid in uids if uid not in free]
        setattr(status, name, getattr(status, name) + len(uids) - len(left))
        del uids[:]
        uids.extend(left)
