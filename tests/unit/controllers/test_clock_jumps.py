"""Controllers on the real API while the wall clock jumps. ``tests/controller_diff/limits.py`` has the other limits."""

import pytest

from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, Job
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.controllers.workload_rig import Fleet, fleet

DAY_S = 86_400
CRON = """
apiVersion: batch/v1
kind: CronJob
metadata: {name: tick}
spec:
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: main, image: host, command: [sh], args: [exit, "0"]}]
"""
WEB = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {terminationGracePeriodSeconds: 20, containers: [{name: main, image: host}]}
"""


async def jobs(f: Fleet) -> list[str]:
    return sorted(one.metadata.name for one in (await f.client.list(info_of(Job).as_type)).items)


def jump(f: Fleet, seconds: int) -> None:
    wall_ms = f.clock.wall_ms
    f.clock.wall_ms = lambda: wall_ms() + 1000 * seconds


@pytest.mark.parametrize("schedule", ["* * * * *", "@every 1m"])
@pytest.mark.parametrize("is_created_ahead", [False, True])
async def test_a_cron_job_goes_on_after_the_clock_was_ahead(schedule, is_created_ahead):
    async with fleet(1) as f:
        if not is_created_ahead:
            await f.apply(CRON, schedule=schedule, successfulJobsHistoryLimit=1)
        jump(f, DAY_S)
        await f.apply(CRON, schedule=schedule, successfulJobsHistoryLimit=1)
        await f.pass_time(120, step_s=10)
        ahead, status = await jobs(f), await f.status(CronJob, "tick")
        jump(f, -DAY_S)
        await f.pass_time(160, step_s=10)
        assert (await jobs(f))[-1] < ahead[0]
        assert (await f.status(CronJob, "tick"))["lastSuccessfulTime"] < status["lastSuccessfulTime"]


async def test_a_cron_job_repeats_no_start_after_the_clock_was_behind():
    async with fleet(1) as f:
        await f.apply(CRON, schedule="@daily", successfulJobsHistoryLimit=0)
        jump(f, DAY_S)
        for seconds in (0, -400 * DAY_S, 400 * DAY_S):
            jump(f, seconds)
            await f.pass_time(100, step_s=20)
        assert f.events.reasons().count("SawCompletedJob") == 1


async def test_a_pod_on_a_dead_node_keeps_its_grace_period_when_the_clock_jumps():
    async with fleet() as f:
        await f.apply(WEB)
        await f.live(1)
        ((name, pod),) = (await f.pods()).items()
        f.silent.add(pod.spec.nodeName)
        await f.client.delete(Pod, name, namespace="default")
        await f.live(0.5)
        jump(f, DAY_S)
        await f.live(5)
        await f.pass_time(10)
        assert name in await f.pods()
        await f.pass_time(6)
        assert name not in await f.pods()
