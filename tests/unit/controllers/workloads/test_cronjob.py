"""CronJobs and their Jobs, on the real API."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any

import pytest

from controlplane.client.interface import InvalidError
from controlplane.controllers.workloads.cronjob import CronJobController
from controlplane.controllers.workloads.cronjob_decide import new_job, surplus
from controlplane.kube.cron import parse
from controlplane.kube.encoding.messages import as_unstructured
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.batch_v1_pb2 import CronJob, Job
from tests.fakes.api import FakeApi
from tests.unit.controllers.frozen_caches import with_frozen_caches
from tests.unit.controllers.workload_rig import Fleet, fleet

pytestmark = pytest.mark.usefixtures("managers_client")

CRON = """
apiVersion: batch/v1
kind: CronJob
metadata: {name: tick}
spec:
  schedule: "*/2 * * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: Never
          containers: [{name: main, image: host, command: [sh], args: [exit, "0"]}]
"""
LONG = {"spec": {"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "a", "image": "host"}]}}}}


async def jobs(f: Fleet) -> list[str]:
    row: Any = info_of(Job).as_type
    return sorted(one.metadata.name for one in (await f.client.list(row)).items)


def minute_of(f: Fleet) -> int:
    return f.clock.wall_ms() // 60_000


async def test_a_job_is_made_when_its_time_has_come_and_the_last_three_are_kept() -> None:
    async with fleet() as f:
        assert await f.apply(CRON) == []
        await f.pass_time(60 * 11, step_s=5)
        await f.live(1)
        last = minute_of(f) // 2 * 2
        assert await jobs(f) == [f"tick-{last - 4}", f"tick-{last - 2}", f"tick-{last}"]
        status = await f.status(CronJob, "tick")
        assert status["lastScheduleTime"] == datetime.fromtimestamp(last * 60, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        assert (status.get("active"), "lastSuccessfulTime" in status) == (None, True)


async def test_an_interval_counts_from_the_creation_of_the_cron_job() -> None:
    async with fleet() as f:
        await f.pass_time(20, step_s=5)
        await f.apply(CRON, schedule="@every 2m30s")
        created_s = (await f.get(CronJob, "tick")).metadata.creationTimestamp.seconds
        await f.pass_time(320, step_s=5)
        await f.live(1)
        assert await jobs(f) == [f"tick-{(created_s + 150 * number) // 60}" for number in (1, 2)]
        assert f.events.reasons().count("SawCompletedJob") == 2


@pytest.mark.parametrize(("policy", "running"), [("Allow", 3), ("Forbid", 1), ("Replace", 1)])
async def test_jobs_overlap_wait_or_make_room_as_told(policy: str, running: int) -> None:
    async with fleet() as f:
        await f.apply(CRON, concurrencyPolicy=policy, jobTemplate=LONG)
        first = (minute_of(f) // 2 + 1) * 2
        await f.pass_time(60 * 6, step_s=5)
        made = [f"tick-{first + 2 * i}" for i in range(3)]
        assert await jobs(f) == {"Allow": made, "Forbid": made[:1], "Replace": made[-1:]}[policy]
        assert len((await f.status(CronJob, "tick"))["active"]) == running


@pytest.mark.parametrize(("policy", "told"), [("Forbid", "JobAlreadyActive"), ("Replace", "SuccessfulDelete")])
async def test_each_start_but_the_first_meets_the_job_before_it_once(policy: str, told: str) -> None:
    async with fleet() as f:
        await f.apply(CRON, concurrencyPolicy=policy, jobTemplate=LONG, schedule="*/10 * * * *")
        before = minute_of(f) // 10
        await f.pass_time(60 * 30, step_s=10)
        starts = minute_of(f) // 10 - before
        made = [said for _, _, said in f.events.said if said.startswith("Created job ")]
        assert (len(made), f.events.reasons().count(told)) == (starts if policy == "Replace" else 1, starts - 1)


async def test_a_start_happens_once_though_the_leader_changes_before_it_is_noted() -> None:
    async with fleet() as f:
        await f.apply(CRON)
        for _ in range(150):
            await f.live(0.1)
            await f.manager.stop_leading()
            await f.lead()
            f.clock.advance(1)
        made = [said for _, _, said in f.events.said if said.startswith("Created job ")]
        assert made == [f"Created job {name}" for name in await jobs(f)]
        assert len(made) == 2


async def test_after_a_long_pause_the_last_start_is_made_up_for_unless_its_deadline_has_passed() -> None:
    async with fleet() as f:
        await f.apply(CRON, schedule="0 * * * *", suspend=True)
        late = CRON.replace("tick", "late")
        await f.apply(late, schedule="0 * * * *", suspend=True, startingDeadlineSeconds=10)
        f.clock.advance(3600 * 200 - f.clock.wall_ms() / 1000 % 3600 + 60)  # one minute after a full hour
        await f.live(0.5)
        assert await jobs(f) == []
        await f.apply(CRON, schedule="0 * * * *", suspend=False)
        await f.apply(late, schedule="0 * * * *", suspend=False, startingDeadlineSeconds=10)
        await f.live(0.5)
        assert await jobs(f) == [f"tick-{minute_of(f) // 60 * 60}"]
        assert {"TooManyMissedTimes", "MissSchedule"} <= set(f.events.reasons())


@pytest.mark.parametrize("change", [{"schedule": "0 12 * * *"}, {"timeZone": "Asia/Tokyo"}])
@pytest.mark.parametrize("replaced", [False, True])
async def test_a_changed_schedule_or_time_zone_waits_for_its_next_start(change: dict[str, str], replaced: bool) -> None:
    """This also holds after a change of leader, and after ``kubectl replace`` has removed the annotations."""
    async with fleet() as f:
        f.clock.advance(86_400 * 2 - f.clock.wall_ms() / 1000 % 86_400)
        await f.apply(CRON, schedule="0 5 * * *")
        await f.live(0.2)
        # the Job ran at 5:00; at 22:00 the new start time, 12:00 or 20:00, has already passed
        f.clock.advance(3600 * 22)
        await f.live(0.2)
        ran = await jobs(f)
        assert len(ran) == 1
        if replaced:
            old = await f.get(CronJob, "tick")
            old.metadata.ClearField("annotations")
            fields = json.loads(old.fields.text)
            fields["spec"] |= change
            old.fields.text = json.dumps(fields).encode()
            await f.client.update(old)
        else:
            await f.apply(CRON, **({"schedule": "0 5 * * *"} | change))
        await f.live(0.2)
        await f.manager.stop_leading()
        await f.lead()
        await f.live(0.2)
        assert await jobs(f) == ran
        f.clock.advance(3600 * 24)
        await f.live(0.2)
        assert len(await jobs(f)) == 2


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"schedule": "61 * * * *"}, "minute: '61' must be 0 to 59"),
        ({"timeZone": "Mars/Olympus"}, "unknown time zone Mars/Olympus"),
        ({"concurrencyPolicy": "Maybe"}, 'supported values: "Allow", "Forbid", "Replace"'),
        ({"jobTemplate": {"spec": {**LONG["spec"], "manualSelector": True}}}, "manualSelector: Unsupported value"),
        ({"jobTemplate": {"spec": {"template": {"spec": {"containers": []}}}}}, "restartPolicy: Required value"),
    ],
)
async def test_what_a_cron_job_cannot_mean_is_refused(changes: dict[str, Any], said: str) -> None:
    async with fleet(0) as f:
        with pytest.raises(InvalidError) as refused:
            await f.apply(CRON, **changes)
        assert said in str(refused.value)


@pytest.mark.quick
@pytest.mark.parametrize(("limit", "deleted"), [(1, ["a"]), (2, []), (3, [])])
def test_only_finished_jobs_that_stay_count_for_the_history_limit(limit: int, deleted: list[str]) -> None:
    jobs = [
        Job(metadata={"name": name}, status={"conditions": [{"type": "Complete", "status": "True"}]}) for name in "abc"
    ]
    jobs[2].metadata.deletionTimestamp.seconds = 1
    jobs.append(Job(metadata={"name": "running"}))
    cron_job = CronJob(spec={"successfulJobsHistoryLimit": limit})
    assert [job.metadata.name for job in surplus(cron_job, jobs, 0)] == deleted


@pytest.mark.quick
@pytest.mark.parametrize(
    ("policy", "age_s", "is_deleted"), [("Replace", 60, True), ("Allow", 60, False), ("Replace", 0, False)]
)
async def test_only_the_policy_replace_deletes_a_running_job_and_only_one_of_an_earlier_start(
    policy: str, age_s: int, is_deleted: bool
) -> None:
    api = FakeApi()
    due_s = api.clock.wall_ms() // 60_000 * 60
    metadata = {"name": "tick", "namespace": "default", "uid": "tick", "creationTimestamp": {"seconds": due_s - 90}}
    cron_job = CronJob(metadata=metadata, spec={"schedule": "* * * * *", "concurrencyPolicy": policy})
    template = cron_job.spec.jobTemplate.spec.template.spec
    template.restartPolicy = "Never"
    template.containers.add(name="main", image="host")
    for one in (cron_job, new_job(cron_job, parse("* * * * *"), due_s - age_s)):
        api.put(as_unstructured(one, "batch/v1"))
    await (await with_frozen_caches(api, CronJobController)).reconcile("default/tick")
    assert any(verb == "delete" for verb, _, _ in api.writes) == is_deleted
