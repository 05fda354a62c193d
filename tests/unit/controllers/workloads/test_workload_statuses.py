"""The controllers of workloads write statuses that the API accepts, also in unusual states. ``fleet`` fails if not."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet, Deployment, StatefulSet
from controlplane.pb.k8s.batch_v1_pb2 import Job
from tests.unit.controllers.workload_rig import Fleet, fleet
from tests.unit.controllers.workloads.adoption_support import manifest
from tests.unit.controllers.workloads.job_support import JOB, RUNS_ON, true


async def change(f: Fleet, kind: Any, name: str, part: str, **values: Any) -> None:
    subresource = "status" if part == "status" else ""
    await f.client.patch(info_of(kind).as_type, name, {part: values}, namespace="default", subresource=subresource)


async def test_a_job_with_ready_pods_can_be_suspended_and_resumed() -> None:
    async with fleet(1) as f:
        await f.apply(JOB, template=RUNS_ON, parallelism=2)
        await f.live(0.6)
        assert (await f.status(Job, "sum"))["ready"] == 2
        for suspend, ready in ((True, 0), (False, 2)):
            await change(f, Job, "sum", "spec", suspend=suspend)
            await f.live(1)
            assert (await f.status(Job, "sum"))["ready"] == ready


async def test_a_job_that_fails_while_it_is_suspended_gets_a_start_time() -> None:
    async with fleet(1) as f:
        await f.apply(JOB, suspend=True, backoffLimit=0)
        await f.live(0.3)
        await change(f, Job, "sum", "status", failed=1)
        await f.live(0.3)
        assert true(await f.status(Job, "sum"))["Failed"] == "BackoffLimitExceeded"


async def test_a_suspended_job_has_no_deadline() -> None:
    async with fleet(1) as f:
        await f.apply(JOB, suspend=True, activeDeadlineSeconds=0)
        await f.live(0.3)
        assert true(await f.status(Job, "sum")) == {"Suspended": "JobSuspended"}


async def test_a_job_completes_although_its_start_time_is_in_the_future() -> None:
    async with fleet(1) as f:
        await f.apply(JOB, suspend=True)
        await f.live(0.3)
        job = await f.get(Job, "sum")
        job.fields.text = job.fields.text.replace(b'"suspend":true', b'"suspend":false')
        job.status.text = b'{"startTime":"2999-01-01T00:00:00Z"}'
        await f.store_unchecked(job)
        await f.live(1)
        assert (await f.status(Job, "sum"))["completionTime"] == "2999-01-01T00:00:00Z"


@pytest.mark.parametrize("parallelism", [2, 1])
async def test_indexes_that_were_scaled_away_do_not_complete_a_job(parallelism: int) -> None:
    async with fleet(1) as f:
        f.exits = {"2": 0, "3": 0}
        await f.apply(JOB, template=RUNS_ON, completionMode="Indexed", completions=4, parallelism=4)
        await f.live(1)
        await f.manager.stop_leading()
        await change(f, Job, "sum", "spec", completions=2, parallelism=2)
        await change(f, Job, "sum", "spec", parallelism=parallelism)
        await f.lead()
        await f.live(0.5)
        status = await f.status(Job, "sum")
        assert (status.get("completedIndexes"), true(status)) == (None, {})
        f.exits = {"0": 0, "1": 0}
        await f.live(1.5)
        assert "Complete" in true(await f.status(Job, "sum"))


async def test_a_job_with_two_billion_indexes_runs_its_last_ones() -> None:
    async with fleet(1) as f:
        await f.apply(JOB, completionMode="Indexed", completions=2_000_000_000, suspend=True)
        await change(f, Job, "sum", "status", completedIndexes="1-1999999998")
        await change(f, Job, "sum", "spec", suspend=False)
        await f.live(1.5)
        status = await f.status(Job, "sum")
        assert (status["completedIndexes"], "Complete" in true(status)) == ("0-1999999999", True)
        assert sorted(pod.spec.hostname for pod in (await f.pods()).values()) == ["sum-0", "sum-1999999999"]


@pytest.mark.parametrize("kind", [Deployment, StatefulSet, DaemonSet])
async def test_a_count_of_collisions_is_kept(kind: Any) -> None:
    async with fleet(1) as f:
        await f.apply(manifest(kind))
        await change(f, kind, "db", "status", collisionCount=2)
        await f.live(1)
        status = await f.status(kind, "db")
        assert (status["collisionCount"], status["observedGeneration"]) == (2, 1)


async def test_a_deployment_reports_that_its_pods_are_refused_until_they_are_not() -> None:
    quota = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "pods"}, "spec": {"hard": {"pods": "0"}}}
    async with fleet(1) as f:
        await f.client.apply(quota)
        await f.live(0.5)  # as in Kubernetes, a quota limits only what its status lists
        await f.apply(manifest(Deployment))
        await f.live(0.5)
        assert true(await f.status(Deployment, "db"))["ReplicaFailure"] == "FailedCreate"
        await f.client.apply({**quota, "spec": {"hard": {"pods": "1"}}})
        await f.pass_time(5)
        assert "ReplicaFailure" not in true(await f.status(Deployment, "db")), f.events.said[-1:]
