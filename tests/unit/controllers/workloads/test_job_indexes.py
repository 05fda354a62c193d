"""Jobs whose indexes succeed and fail independently, and pod failures that do not count against the Job."""

from __future__ import annotations

from collections import defaultdict
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.client.interface import InvalidError
from controlplane.controllers.workloads.replicaset_decide import is_active
from controlplane.kube.job_indexes import IndexSet, problem_of_indexes
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.controllers.workload_rig import Fleet, fleet
from tests.unit.controllers.workloads.job_support import JOB, RUNS_ON, depose_after_writes, template, true

pytestmark = pytest.mark.usefixtures("managers_client")

INDEX = "batch.kubernetes.io/job-completion-index"
FAILURES = "batch.kubernetes.io/job-index-failure-count"
INDEXED = {"completionMode": "Indexed", "template": RUNS_ON}
DISRUPTED = {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}


async def failures(f: Fleet, index: str) -> list[str]:
    """The number of previous failures in the annotations of each pod with this index."""
    pods = [pod.metadata for pod in (await f.pods()).values() if pod.metadata.annotations[INDEX] == index]
    return sorted(meta.annotations[FAILURES] for meta in pods)


async def test_an_index_that_fails_too_often_leaves_the_others_alone() -> None:
    async with fleet() as f:
        f.exits = {"0": 0, "1": 3, "2": 0}
        await f.apply(JOB, completions=3, parallelism=3, backoffLimitPerIndex=1, **INDEXED)
        await f.live(1)
        status = await f.status(Job, "sum")
        assert (status["completedIndexes"], status["failedIndexes"], true(status)) == ("0,2", "", {})
        await f.pass_time(15)
        status = await f.status(Job, "sum")
        assert (status["completedIndexes"], status["failedIndexes"], status["failed"]) == ("0,2", "1", 2)
        assert true(status) == {"FailureTarget": "FailedIndexes", "Failed": "FailedIndexes"}
        assert await failures(f, "1") == ["0", "1"]


async def test_more_failed_indexes_than_allowed_end_the_job() -> None:
    async with fleet() as f:
        f.exits = {"0": 3, "1": 3}
        limits = {"backoffLimitPerIndex": 0, "maxFailedIndexes": 1}
        await f.apply(JOB, completions=4, parallelism=4, **limits, **INDEXED)
        await f.live(2)
        status = await f.status(Job, "sum")
        assert true(status)["Failed"] == "MaxFailedIndexesExceeded"
        assert (status["failedIndexes"], status["failed"], status.get("active")) == ("0,1", 4, None)


async def test_a_failure_that_waits_to_be_tried_again_counts_when_the_job_ends() -> None:
    async with fleet() as f:
        f.exits = {"0": 3}
        await f.apply(JOB, completions=2, parallelism=2, backoffLimitPerIndex=3, activeDeadlineSeconds=5, **INDEXED)
        await f.pass_time(3)
        assert true(await f.status(Job, "sum")) == {}
        await f.pass_time(5)
        status = await f.status(Job, "sum")
        assert (true(status)["Failed"], status["failed"], status["failedIndexes"]) == ("DeadlineExceeded", 2, "")


async def test_a_failure_stays_one_though_its_node_is_drained_before_it_is_tried_again() -> None:
    async with fleet() as f:
        f.exits = {"0": 3}
        rules = {"rules": [DISRUPTED]}
        await f.apply(JOB, completions=1, backoffLimitPerIndex=2, podFailurePolicy=rules, **INDEXED)
        await f.live(1)
        (name,) = await f.pods()
        await f.client.evict(name, namespace="default")
        await f.live(1)
        assert "1" in await failures(f, "0")


@pytest.mark.parametrize("idle", [{"suspend": True}, {"parallelism": 0}])
async def test_a_failed_pod_of_a_job_that_tries_nothing_does_not_hold_up_a_drain(idle: dict[str, Any]) -> None:
    """Regression: `kubectl drain` waited for ever for a failed pod of a suspended Job, because the pod kept its
    finalizer."""
    limited = {"completions": 1, "backoffLimitPerIndex": 3} | INDEXED
    async with fleet() as f:
        f.exits = {"0": 3}
        await f.apply(JOB, **limited)
        await f.live(1)
        await f.apply(JOB, **limited, **idle)
        await f.live(1)
        (name,) = await f.pods()
        await f.client.evict(name, namespace="default")
        await f.live(1)
        assert await f.pods() == {}
        assert (await f.status(Job, "sum"))["failed"] == 1
        f.exits = {"0": 0}
        await f.apply(JOB, **limited, suspend=False, parallelism=1)
        await f.live(2)
        assert "Complete" in true(await f.status(Job, "sum"))


async def test_a_failure_that_waits_to_be_tried_again_does_not_keep_a_job_that_is_deleted() -> None:
    async with fleet() as f:
        f.exits = {"0": 3}
        await f.apply(JOB, completions=2, parallelism=2, backoffLimitPerIndex=3, **INDEXED)
        await f.live(1)
        await f.client.delete(info_of(Job).as_type, "sum", namespace="default", propagation_policy="Foreground")
        await f.live(5)
        assert await f.pods() == {}
        assert (await f.client.list(info_of(Job).as_type)).items == []


async def test_a_rule_can_fail_an_index_at_once() -> None:
    rules = [{"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [3]}}]
    async with fleet() as f:
        f.exits = {"0": 3, "1": 0}
        await f.apply(
            JOB, completions=2, parallelism=2, backoffLimitPerIndex=5, podFailurePolicy={"rules": rules}, **INDEXED
        )
        await f.live(2)
        status = await f.status(Job, "sum")
        assert (status["failedIndexes"], status["failed"], true(status)["Failed"]) == ("0", 1, "FailedIndexes")


@pytest.mark.parametrize(
    ("rule", "ends"),
    [
        ({"succeededCount": 2}, True),
        ({"succeededIndexes": "0,3"}, False),
        ({"succeededIndexes": "0,3", "succeededCount": 1}, True),
        ({"succeededIndexes": "0-1"}, True),
    ],
)
async def test_a_job_succeeds_by_its_rules_and_stops_the_pods_that_are_left(rule: dict[str, Any], ends: bool) -> None:
    async with fleet() as f:
        f.exits = {"0": 0, "1": 0}
        await f.apply(JOB, completions=4, parallelism=4, successPolicy={"rules": [rule]}, **INDEXED)
        await f.live(2)
        status = await f.status(Job, "sum")
        assert status["completedIndexes"] == "0,1"
        wanted = {"SuccessCriteriaMet": "SuccessPolicy", "Complete": "SuccessPolicy"}
        assert true(status) == (wanted if ends else {})
        assert len(f.alive) == (0 if ends else 2)


async def test_a_disrupted_pod_is_replaced_without_being_counted() -> None:
    async with fleet() as f:
        await f.apply(JOB, backoffLimit=0, podFailurePolicy={"rules": [DISRUPTED]}, template=RUNS_ON)
        await f.live(0.5)
        (name,) = await f.pods()
        await f.client.evict(name, namespace="default")
        await f.live(1.5)
        status = await f.status(Job, "sum")
        assert (status.get("failed"), status["active"], true(status)) == (None, 1, {})
        assert name not in await f.pods()


async def test_a_deleted_pod_is_no_disrupted_one() -> None:
    async with fleet() as f:
        await f.apply(JOB, backoffLimit=0, podFailurePolicy={"rules": [DISRUPTED]}, template=RUNS_ON)
        await f.live(0.5)
        (name,) = await f.pods()
        await f.client.delete(Pod, name, namespace="default")
        await f.live(1.5)
        assert true(await f.status(Job, "sum"))["Failed"] == "BackoffLimitExceeded"


async def test_the_pods_of_a_job_may_have_a_deadline_each() -> None:
    async with fleet(0) as f:
        made = template(0)
        made["spec"]["activeDeadlineSeconds"] = 5
        assert await f.apply(JOB, template=made) == []


def test_indexes_are_read_from_any_text_in_the_time_of_one_look() -> None:
    assert set(IndexSet.parse("0-2,5,x,7-6,-1,3-,,99999999999,4-4,2-3,98-200", 100)) == {0, 1, 2, 3, 4, 5, 98, 99}
    # Anyone with permission to write a status can store this text. Parsing each span separately would block the leader
    # for minutes.
    assert len(IndexSet.parse("0-99999," * 100_000, 100_000)) == 100_000


@given(st.sets(st.integers(0, 20)), st.sets(st.integers(0, 20)))
def test_index_sets_behave_like_sets_of_numbers(left: set[int], right: set[int]) -> None:
    one, other = IndexSet.of(left), IndexSet.of(right)
    assert (set(one | other), set(one - other), set(one & other)) == (left | right, left - right, left & right)
    assert list(one.missing(15)) == sorted(set(range(15)) - left)
    assert ({index for index in range(-1, 22) if index in one}, len(one)) == (left, len(left))
    assert set(IndexSet.parse(str(one), 21)) == left
    assert problem_of_indexes(str(one), 21) is None


def with_rules(*rules: dict[str, Any], **changes: Any) -> dict[str, Any]:
    return {"podFailurePolicy": {"rules": list(rules)}} | changes


def by_success(**rule: Any) -> dict[str, Any]:
    return {"completionMode": "Indexed", "completions": 5, "successPolicy": {"rules": [rule] if rule else []}}


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        (
            {"completionMode": "Indexed", "completions": 2, "maxFailedIndexes": 1},
            "spec.backoffLimitPerIndex: Required value: when maxFailedIndexes is specified",
        ),
        (
            {"completionMode": "Indexed", "completions": 2, "backoffLimitPerIndex": 1, "maxFailedIndexes": 3},
            "spec.maxFailedIndexes: Invalid value: 3: must be less than or equal to completions",
        ),
        ({"backoffLimitPerIndex": -1}, "spec.backoffLimitPerIndex: Invalid value: -1: must be greater than or equal"),
        ({"successPolicy": {"rules": [{"succeededCount": 1}]}}, "requires indexed completion mode"),
        (by_success(), "spec.successPolicy.rules: Required value: a successPolicy needs at least one rule"),
        (by_success(succeededCount=6), "must be between 0 and 5 (the number of completions)"),
        (
            by_success(succeededIndexes="1-2", succeededCount=3),
            "must be between 0 and 2 (the number of indexes",
        ),
        (by_success(succeededIndexes="x"), 'cannot convert string to integer for index: "x"'),
        (by_success(succeededIndexes="1,5"), 'too large index: "5"'),
        (by_success(succeededIndexes="3,1"), "non-increasing order, previous: 3, current: 1"),
        (by_success(succeededIndexes="1-2-3"), "neither an index nor a range"),
        (
            by_success() | {"successPolicy": {"rules": [{"succeededIndexes": "1," * 40_000}]}},
            "may not be more than 65536 bytes",
        ),
        (
            with_rules(DISRUPTED, template=template(0, "OnFailure")),
            'restartPolicy: Invalid value: "OnFailure": only "Never" is supported when podFailurePolicy',
        ),
        (with_rules({"action": "Ignore"}), "exactly one of onExitCodes and onPodConditions"),
        (
            with_rules(DISRUPTED | {"onExitCodes": {"operator": "In", "values": [1]}}),
            "exactly one of onExitCodes and onPodConditions",
        ),
        (with_rules(DISRUPTED | {"action": "FailIndex"}), "requires the backoffLimitPerIndex to be set"),
        (
            with_rules({"action": "Ignore", "onPodConditions": [{"type": "a b", "status": "Yes"}]}),
            'onPodConditions[0].status: Unsupported value: "Yes"',
        ),
    ],
)
async def test_policies_that_cannot_mean_anything_are_refused(changes: dict[str, Any], said: str) -> None:
    async with fleet(0) as f:
        with pytest.raises(InvalidError) as refused:
            await f.apply(JOB, **changes)
        assert said in str(refused.value)


async def test_the_rules_by_which_a_job_ends_never_change() -> None:
    async with fleet(0) as f:
        fields = by_success(succeededCount=2) | {"backoffLimitPerIndex": 0}
        await f.apply(JOB, **fields)
        for changed in ({"backoffLimitPerIndex": 1}, {"successPolicy": {"rules": [{"succeededCount": 3}]}}):
            (name,) = changed
            with pytest.raises(InvalidError, match=rf"spec.{name}: .*field is immutable"):
                await f.apply(JOB, **(fields | changed))


# -- random order ----------------------------------------------------------------------------------------------------

ENDS = {"done": 0, "failed": 1, "fatal": 42}
COUNTED = ("failed", "fatal", "killed")


async def befall(f: Fleet, pod: Pod, how: str) -> None:
    """End a pod in one of several ways. Nobody reports the exit code of a killed pod."""
    name = pod.metadata.name
    if how == "evicted":
        await f.client.evict(name, namespace="default")
    elif how == "killed":
        await f.client.delete(Pod, name, namespace="default", grace_period_s=0)
    else:
        f.alive.pop(pod.metadata.uid, None)
        pod.status.phase = "Failed" if ENDS[how] else "Succeeded"
        ended = pod.status.containerStatuses[0].state.terminated
        ended.exitCode, ended.finishedAt.seconds = ENDS[how], f.clock.wall_ms() // 1000
        await f.client.update_status(pod)


@pytest.mark.parametrize("seed", range(8))
async def test_whatever_happens_each_index_fails_or_succeeds_by_its_own_pods_alone(seed: int) -> None:
    rand = Random(seed)
    limit = rand.randrange(3)
    fatal = {"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [42]}}
    befell: dict[int, list[str]] = defaultdict(list)
    async with fleet() as f:
        depose_after_writes(f, lambda: rand.random() < 0.1)
        rules = with_rules(DISRUPTED, fatal, backoffLimitPerIndex=limit, parallelism=rand.randint(1, 5))
        await f.apply(JOB, completions=5, **rules, **INDEXED)
        for _ in range(60):
            if not (f.manager.leading and f.scheduler.leading):
                await f.lead()
            await f.live(0.5)
            f.clock.advance(20)
            if {"Complete", "Failed"} & true(await f.status(Job, "sum")).keys():
                break
            running = [pod for pod in (await f.pods()).values() if is_active(pod) and pod.status.phase == "Running"]
            indexes = [int(pod.metadata.annotations[INDEX]) for pod in running]
            assert len(set(indexes)) == len(indexes)
            for index, pod in zip(indexes, running, strict=True):
                if rand.random() < 0.7:
                    befell[index].append(
                        rand.choice(("done", "failed", "failed", "failed", "fatal", "evicted", "killed"))
                    )
                    await befall(f, pod, befell[index][-1])
        status = await f.status(Job, "sum")
    counted = {index: sum(how in COUNTED for how in befell[index]) for index in range(5)}
    lost = {index for index in range(5) if counted[index] > limit or "fatal" in befell[index]}
    assert set(IndexSet.parse(status.get("failedIndexes", ""), 5)) == lost, befell
    assert set(IndexSet.parse(status.get("completedIndexes", ""), 5)) == set(range(5)) - lost
    assert all(befell[index][-1] == "done" for index in set(range(5)) - lost)
    assert status.get("failed", 0) == sum(counted.values())
    assert ("Failed" in true(status)) == bool(lost)
