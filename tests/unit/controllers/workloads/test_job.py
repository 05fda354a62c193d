"""Jobs from their manifest to their completion, on the real API."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.client.interface import InvalidError
from controlplane.controllers.cluster_time import ages_at
from controlplane.controllers.workloads.job import JobController
from controlplane.controllers.workloads.job_count_decide import FINALIZER
from controlplane.controllers.workloads.job_decide import decide, expires_in_s
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.controllers import objects
from tests.unit.controllers.workload_rig import fleet
from tests.unit.controllers.workloads.job_support import JOB, RUNS_ON, depose_after_writes, template, true

pytestmark = pytest.mark.usefixtures("managers_client")


async def test_a_job_runs_one_pod_to_success_and_is_complete() -> None:
    async with fleet() as f:
        assert await f.apply(JOB) == []
        await f.live(1)
        status = await f.status(Job, "sum")
        assert true(status) == {"SuccessCriteriaMet": "CompletionsReached", "Complete": "CompletionsReached"}
        assert (status["succeeded"], status.get("failed"), status.get("active")) == (1, None, None)
        assert status["startTime"] <= status["completionTime"]
        (pod,) = (await f.pods()).values()
        assert pod.metadata.labels["job-name"] == "sum"
        assert FINALIZER not in pod.metadata.finalizers


async def test_completions_run_in_parallel_and_each_counts_once() -> None:
    async with fleet() as f:
        await f.apply(JOB, completions=7, parallelism=3)
        most = 0
        for _ in range(30):
            await f.live(0.1)
            most = max(most, sum(p.status.phase in ("Pending", "Running") for p in (await f.pods()).values()))
        status = await f.status(Job, "sum")
        assert (status["succeeded"], most, len(await f.pods())) == (7, 3, 7)
        assert "Complete" in true(status)


@pytest.mark.parametrize("mode", ["NonIndexed", "Indexed"])
async def test_pods_that_are_still_to_be_counted_are_not_made_again(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: of a thousand pods that ended at once, half ran again."""
    for module in ("job", "job_count_decide"):
        monkeypatch.setattr(f"controlplane.controllers.workloads.{module}.COUNTED_PER_STEP", 2)
    async with fleet() as f:
        made = set[str]()
        f.caches.of(Pod).on_change(lambda _old, new: made.add(new.metadata.name) if new is not None else None)
        await f.apply(JOB, completions=7, parallelism=7, completionMode=mode)
        while len(await f.pods()) < 7:
            await f.live(0.1)
        with monkeypatch.context() as nobody:
            nobody.setattr(JobController, "reconcile", _leads_nowhere)
            await f.live(3)
        await f.apply(JOB, completions=7, parallelism=7, completionMode=mode, activeDeadlineSeconds=3_600)
        await f.live(3)
        assert ((await f.status(Job, "sum"))["succeeded"], len(made)) == (7, 7)


async def _leads_nowhere(_controller: JobController, _key: str) -> None:
    """Do nothing, as if there were no leader."""


async def test_each_index_is_run_and_told_to_its_pod() -> None:
    async with fleet() as f:
        await f.apply(JOB, completions=4, parallelism=4, completionMode="Indexed")
        await f.live(1.5)
        status = await f.status(Job, "sum")
        assert (status["succeeded"], status["completedIndexes"]) == (4, "0-3")
        pods = (await f.pods()).values()
        assert sorted(p.spec.hostname for p in pods) == [f"sum-{i}" for i in range(4)]
        assert {p.spec.containers[0].env[0].name for p in pods} == {"JOB_COMPLETION_INDEX"}


async def test_failures_are_tried_again_with_longer_pauses_up_to_the_limit() -> None:
    async with fleet() as f:
        await f.apply(JOB, backoffLimit=2, template=template(3))
        await f.pass_time(8)
        assert len(await f.pods()) == 1
        await f.pass_time(5)
        assert len(await f.pods()) == 2
        await f.pass_time(15)
        assert len(await f.pods()) == 2
        await f.pass_time(10)
        status = await f.status(Job, "sum")
        assert (status["failed"], len(await f.pods())) == (3, 3)
        assert true(status) == {"FailureTarget": "BackoffLimitExceeded", "Failed": "BackoffLimitExceeded"}


async def test_a_job_that_takes_too_long_ends_with_its_pods() -> None:
    async with fleet() as f:
        await f.apply(JOB, activeDeadlineSeconds=5, parallelism=2, completions=2, template=RUNS_ON)
        await f.pass_time(4)
        assert (await f.status(Job, "sum"))["active"] == 2
        await f.pass_time(4)
        status = await f.status(Job, "sum")
        assert true(status)["Failed"] == "DeadlineExceeded"
        assert (status["failed"], await f.pods()) == (2, {})


async def test_a_suspended_job_gives_up_its_pods_without_counting_them_and_goes_on_when_resumed() -> None:
    async with fleet() as f:
        await f.apply(JOB, template=RUNS_ON)
        await f.live(0.5)
        assert len(await f.pods()) == 1
        await f.apply(JOB, template=RUNS_ON, suspend=True)
        await f.live(1)
        status = await f.status(Job, "sum")
        assert (await f.pods(), status.get("failed"), true(status)) == ({}, None, {"Suspended": "JobSuspended"})
        await f.apply(JOB, template=RUNS_ON, suspend=False)
        await f.live(1)
        assert len(await f.pods()) == 1
        assert true(await f.status(Job, "sum")) == {}


async def test_a_job_adopts_orphans_and_releases_pods_that_no_longer_match() -> None:
    async with fleet() as f:
        await f.apply(JOB, completions=2, parallelism=2, template=RUNS_ON)
        await f.live(1)
        uid = (await f.get(Job, "sum")).metadata.uid
        orphan, stranger = (await f.pods()).values()
        orphan.metadata.ClearField("ownerReferences")
        stranger.metadata.ClearField("labels")
        await f.client.update(orphan)
        await f.client.update(stranger)
        await f.live(1)
        pods = await f.pods()
        adopted, released = pods.pop(orphan.metadata.name), pods.pop(stranger.metadata.name)
        assert [owner.uid for owner in adopted.metadata.ownerReferences] == [uid]
        assert list(adopted.metadata.finalizers) == [FINALIZER]
        assert (list(released.metadata.ownerReferences), list(released.metadata.finalizers)) == ([], [])
        assert [owner.uid for pod in pods.values() for owner in pod.metadata.ownerReferences] == [uid]
        assert (await f.status(Job, "sum"))["active"] == 2


async def test_an_orphan_that_no_job_adopts_is_not_kept_by_the_finalizer() -> None:
    async with fleet() as f:
        await f.apply(JOB, template=RUNS_ON)
        await f.live(1)
        (pod,) = (await f.pods()).values()
        pod.metadata.ClearField("ownerReferences")
        pod.metadata.ClearField("labels")
        await f.client.update(pod)
        await f.live(1)
        assert list((await f.pods())[pod.metadata.name].metadata.finalizers) == []
        assert len(await f.pods()) == 2


async def test_a_finished_job_goes_when_its_time_is_up() -> None:
    async with fleet() as f:
        await f.apply(JOB, ttlSecondsAfterFinished=3)
        await f.live(1)
        assert len(await f.pods()) == 1
        await f.pass_time(5)
        assert await f.pods() == {}
        row: Any = info_of(Job).as_type
        assert (await f.client.list(row)).items == []


async def test_pods_of_a_deleted_job_are_let_go() -> None:
    async with fleet() as f:
        await f.apply(JOB, template=RUNS_ON)
        await f.live(0.5)
        row: Any = info_of(Job).as_type
        await f.client.delete(row, "sum", namespace="default")
        await f.live(1)
        assert await f.pods() == {}


async def test_a_deleted_job_frees_more_running_pods_than_one_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.controllers.workloads.job.COUNTED_PER_STEP", 2)
    async with fleet() as f:
        await f.apply(JOB, completions=5, parallelism=5, template=RUNS_ON)
        await f.live(1)
        row: Any = info_of(Job).as_type
        await f.client.patch(row, "sum", {"metadata": {"finalizers": ["example.com/keep"]}}, namespace="default")
        await f.client.delete(row, "sum", namespace="default", propagation_policy="Background")
        await f.live(1)
        assert [list(pod.metadata.finalizers) for pod in (await f.pods()).values()] == [[]] * 5


@pytest.mark.parametrize(("action", "failed"), [("FailJob", 1), ("Ignore", None)])
async def test_a_failure_policy_tells_apart_what_failures_mean(action: str, failed: int | None) -> None:
    rules = [{"action": action, "onExitCodes": {"operator": "In", "values": [3]}}]
    async with fleet() as f:
        await f.apply(JOB, backoffLimit=0, podFailurePolicy={"rules": rules}, template=template(3))
        await f.live(1.5)
        status = await f.status(Job, "sum")
        assert status.get("failed") == failed
        assert true(status).get("Failed") == ("PodFailurePolicy" if failed else None)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"template": template(0, "Always")}, "spec.template.spec.restartPolicy: Required value"),
        ({"completionMode": "Indexed"}, None),
        ({"completionMode": "Indexed", "parallelism": 2}, "spec.completions: Required value"),
        ({"backoffLimitPerIndex": 1}, "spec.backoffLimitPerIndex: Invalid value: 1: requires indexed completion mode"),
        ({"selector": {"matchLabels": {"app": "x"}}}, "`selector` does not match template `labels`"),
        ({"completions": -1}, "must be greater than or equal to 0"),
    ],
)
async def test_what_a_job_cannot_mean_is_refused(changes: dict[str, Any], said: str | None) -> None:
    async with fleet(0) as f:
        if said is None:
            await f.apply(JOB, **changes)
            return
        with pytest.raises(InvalidError) as refused:
            await f.apply(JOB, **changes)
        assert said in str(refused.value)


async def test_an_indexed_job_has_a_name_that_its_pods_can_have_as_host_names() -> None:
    async with fleet(0) as f:
        with pytest.raises(InvalidError, match=r"the host name of the last pod would be sum\.up-1"):
            await f.apply(JOB.replace("name: sum", "name: sum.up"), completionMode="Indexed", completions=2)


async def test_what_its_pods_are_made_of_never_changes() -> None:
    async with fleet(0) as f:
        await f.apply(JOB)
        await f.apply(JOB, parallelism=2)
        with pytest.raises(InvalidError, match=r"spec.template: .*field is immutable"):
            await f.apply(JOB, template=template(1))


async def test_a_leader_that_is_deposed_after_any_write_loses_no_success_and_counts_none_twice() -> None:
    async with fleet() as f:
        depose_after_writes(f, lambda: True)
        await f.apply(JOB, completions=6, parallelism=2)
        leaders = 0
        while "Complete" not in true(await f.status(Job, "sum")):
            if not (f.manager.leading and f.scheduler.leading):
                leaders += 1
                await f.lead()
            await f.live(0.1)
            assert leaders < 200
        status = await f.status(Job, "sum")
        succeeded = [p for p in (await f.pods()).values() if p.status.phase == "Succeeded"]
        assert (status["succeeded"], len(succeeded), leaders > 8) == (6, 6, True)


async def test_a_success_counts_once_though_the_cache_shows_the_pod_as_it_was_before() -> None:
    """A new leader's cache may be older than the pods that the previous leader has counted."""
    async with fleet() as f:
        await f.apply(JOB, completions=2, parallelism=1)
        while (await f.status(Job, "sum")).get("succeeded") != 1:
            await f.live(0.1)
        f.silent = {"node-0", "node-1", "node-2"}
        counted = next(pod for pod in (await f.pods()).values() if pod.status.phase == "Succeeded")
        counted.metadata.finalizers.append(FINALIZER)
        controller = next(one for one in f.manager._controllers if isinstance(one, JobController))
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(controller._pods, "by_index", lambda *_: [counted])
            await controller.reconcile("default/sum")
        assert (await f.status(Job, "sum"))["succeeded"] == 1


async def test_a_pod_that_the_cache_shows_while_others_are_counted_is_not_made_again() -> None:
    """Regression: a Job could create one pod too many, because it compared a list of pods from before with the current
    cache."""
    async with fleet() as f:
        await f.apply(JOB, template=RUNS_ON)
        await f.live(0.5)
        ((name, pod),) = (await f.pods()).items()
        controller = next(one for one in f.manager._controllers if isinstance(one, JobController))
        controller._control.expectations.expect_creation("default/sum", name)

        async def count(*_: object) -> bool:
            controller._control.note("default/sum", name, pod)
            return True

        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(controller._pods, "by_index", lambda *_: [])
            patched.setattr(controller, "_count", count)
            await controller.reconcile("default/sum")
        assert list(await f.pods()) == [name]


async def test_a_job_whose_new_status_is_seen_late_runs_no_pod_again(monkeypatch: pytest.MonkeyPatch) -> None:
    async with fleet() as f:
        await f.apply(JOB, template=RUNS_ON)
        await f.live(0.5)
        cache = f.caches.of(info_of(Job).as_type)
        before = cache.get("sum", "default")
        with monkeypatch.context() as late:  # the cache of pods is newer than the cache of Jobs
            late.setattr(cache, "get", lambda *_: before)
            (pod,) = (await f.pods()).values()
            del f.alive[pod.metadata.uid]
            pod.status.phase = "Succeeded"
            await f.client.update_status(pod)
            await f.live(1)
        await f.live(1)
        assert len(await f.pods()) == 1
        assert "Complete" in true(await f.status(Job, "sum"))


@pytest.mark.quick
def test_a_finished_job_expires_only_after_its_ttl() -> None:
    job = Job(status={"conditions": [{"type": "Complete", "status": "True", "lastTransitionTime": {"seconds": 100}}]})
    assert expires_in_s(job, ages_at(110)) is None
    job.spec.ttlSecondsAfterFinished = 30
    assert expires_in_s(job, ages_at(110)) == 20


@pytest.mark.quick
@pytest.mark.parametrize(("seen", "is_deleted", "count"), [(True, False, 1), (False, False, 0), (True, True, 0)])
def test_a_job_gives_up_no_pod_while_the_cache_is_behind_or_the_job_is_being_deleted(
    seen: bool, is_deleted: bool, count: int
) -> None:
    job = Job(metadata={"deletionTimestamp": {"seconds": 1} if is_deleted else None}, spec={"suspend": True})
    assert len(objects.whole(decide(job, [objects.pod("a")], 0, seen=seen)).give_up) == count
