"""Jobs and CronJobs."""

import time

from tests.conformance.objects import Space, condition, crud_works, is_discovered, names, owner, status_works, uids
from tests.conformance.support import BUSYBOX, PATIENCE, pod, unique


def job(name="work", command="exit 0", restart="Never", volumes=None, mounts=None, **spec):
    one = pod(
        name,
        command,
        image=BUSYBOX,
        container={"volumeMounts": mounts} if mounts else None,
        restartPolicy=restart,
        **({"volumes": volumes} if volumes else {}),
    )
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name},
        "spec": {"template": {"metadata": {"labels": {"of": name}}, "spec": one["spec"]}, **spec},
    }


def ended(at, kind, name="work", seconds=120):
    """Wait until a Job ends, check that it has this condition, and return its status."""

    def look():
        found = at.get("jobs", name)
        return found if any(condition(found, k)["status"] == "True" for k in ("Complete", "Failed")) else None

    found = at.api.wait(look, seconds, "the end of the Job")
    assert condition(found, kind)["status"] == "True", found["status"]
    return found["status"]


def indexes(text):
    """``0-2,4`` as a list of numbers."""
    ends = [tuple(map(int, part.split("-"))) for part in text.split(",") if part]
    return [i for part in ends for i in range(part[0], part[-1] + 1)]


def why(status, kind):
    return condition({"status": status}, kind)["reason"]


#: Only the pod of this index ends well, the others run on.
ONLY = 'test "$JOB_COMPLETION_INDEX" = 0 || exec sleep 100000'


def test_job_adopts_and_releases(at):
    """[sig-apps] Job should adopt matching orphans and release non-matching pods"""
    uid = at.create("jobs", job(command="exec sleep 100000", parallelism=2, completions=2))["metadata"]["uid"]
    first, second = sorted(names(at.ready("of=work", 2)))
    at.patch("pods", first, {"metadata": {"ownerReferences": None}})
    at.api.wait(lambda: owner(at.get("pods", first)) == uid, 60, "the orphan to be adopted")
    at.patch("pods", second, {"metadata": {"labels": None}})
    at.api.wait(lambda: owner(at.get("pods", second)) is None, 60, "the pod to be released")
    assert second not in names(at.ready("of=work", 2))


def test_job_ignores_disruptions(at):
    """[sig-apps] Job should allow to use a pod failure policy to ignore failure matching on DisruptionTarget
    condition"""
    policy = {
        "rules": [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
            {"action": "FailJob", "onExitCodes": {"operator": "NotIn", "values": [0]}},
        ]
    }
    # the marker of an index is a ConfigMap that its second pod finds
    volumes = [{"name": "m", "configMap": {"name": "marker", "optional": True}}]
    at.create(
        "jobs",
        job(
            command="test -e /marker/done || exec sleep 100000",
            volumes=volumes,
            mounts=[{"name": "m", "mountPath": "/marker"}],
            completionMode="Indexed",
            parallelism=2,
            completions=2,
            backoffLimit=0,
            podFailurePolicy=policy,
        ),
    )
    first = names(at.ready("of=work", 2))
    at.create("configmaps", {"metadata": {"name": "marker"}, "data": {"done": ""}})
    for name in first:
        at.api.ok(
            "POST",
            at.path("pods", name, "eviction"),
            {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}},
        )
    status = ended(at, "Complete")
    assert (status["succeeded"], status.get("failed", 0), indexes(status["completedIndexes"])) == (2, 0, [0, 1])


def test_job_fails_on_exit_code(at):
    """[sig-apps] Job should allow to use the pod failure policy on exit code to fail the job early"""
    policy = {"rules": [{"action": "FailJob", "onExitCodes": {"containerName": "c", "operator": "In", "values": [3]}}]}
    at.create("jobs", job(command="exit 3", backoffLimit=5, podFailurePolicy=policy))
    status = ended(at, "Failed")
    assert (why(status, "Failed"), status["failed"]) == ("PodFailurePolicy", 1)


def test_job_status(at):
    """[sig-apps] Job should apply changes to a job status"""
    at.create("jobs", job(command="exec sleep 100000", parallelism=2, completions=2))
    at.ready("of=work", 2)
    at.api.wait(lambda: at.get("jobs", "work")["status"].get("ready") == 2, 60)
    assert status_works(at, "jobs", "work")["metadata"]["annotations"]["patched"] == "yes"


def test_job_indexed(at):
    """[sig-apps] Job should create pods for an Indexed job with completion indexes and specified hostname"""
    at.create(
        "jobs",
        job(command="echo $JOB_COMPLETION_INDEX $(hostname)", completionMode="Indexed", parallelism=2, completions=3),
    )
    assert ended(at, "Complete")["completedIndexes"] == "0-2"
    found = {
        p["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"]: p["metadata"]["name"]
        for p in at.pods("of=work")
    }
    assert set(found) == {"0", "1", "2"}
    for index, name in found.items():
        assert at.api.kubectl("logs", name, "-n", at.ns) == f"{index} work-{index}"


def test_job_deleted(at):
    """[sig-apps] Job should delete a job"""
    at.create("jobs", job(command="exec sleep 100000", parallelism=2, completions=2))
    at.ready("of=work", 2)
    at.api.wait(lambda: at.get("jobs", "work")["status"]["active"] == 2, 30)
    at.delete("jobs", "work", propagation="Foreground")
    at.api.wait(lambda: at.gone("jobs", "work"), 60)
    assert not at.list("pods")


def test_job_backoff_per_index(at):
    """[sig-apps] Job should execute all indexes despite some failing when using backoffLimitPerIndex"""
    at.create(
        "jobs",
        job(
            command="exit $((JOB_COMPLETION_INDEX % 2))",
            completionMode="Indexed",
            parallelism=2,
            completions=4,
            backoffLimitPerIndex=1,
        ),
    )
    status = ended(at, "Failed", seconds=180)
    assert (
        status["completedIndexes"],
        status["failedIndexes"],
        status["succeeded"],
        status["failed"],
        why(status, "Failed"),
    ) == ("0,2", "1,3", 2, 4, "FailedIndexes")


def test_job_lifecycle(at):
    """[sig-apps] Job should manage the lifecycle of a job"""
    label = unique("of")
    at.create("jobs", job(suspend=True, parallelism=2, completions=2))
    at.create("jobs", job("other", suspend=True))
    assert (
        at.patch("jobs", "work", {"metadata": {"labels": {label: "yes"}}}, kind="strategic")["metadata"]["labels"][
            label
        ]
        == "yes"
    )
    at.update("jobs", "work", lambda j: j["metadata"].setdefault("annotations", {}).update(updated="yes"))
    assert at.get("jobs", "work")["metadata"]["annotations"]["updated"] == "yes"
    assert names(Space(at.api).list("jobs", label)) == {"work"}
    assert at.api.wait(lambda: condition(at.get("jobs", "work"), "Suspended")["status"] == "True", 30)
    assert not at.list("pods")
    at.delete("jobs", selector=label)
    at.api.wait(lambda: names(at.list("jobs")) == {"other"}, 30)


def test_job_fail_index(at):
    """[sig-apps] Job should mark indexes as failed when the FailIndex action is matched in podFailurePolicy"""
    policy = {"rules": [{"action": "FailIndex", "onExitCodes": {"operator": "In", "values": [42]}}]}
    at.create(
        "jobs",
        job(
            command='test "$JOB_COMPLETION_INDEX" != 1 || exit 42',
            completionMode="Indexed",
            parallelism=2,
            completions=2,
            backoffLimitPerIndex=3,
            podFailurePolicy=policy,
        ),
    )
    status = ended(at, "Failed")
    assert (status["completedIndexes"], status["failedIndexes"], status["failed"]) == ("0", "1", 1)


def test_job_restarts_locally(at):
    """[sig-apps] Job should run a job to completion when tasks sometimes fail and are locally restarted"""
    volumes, mounts = [{"name": "d", "emptyDir": {}}], [{"name": "d", "mountPath": "/data"}]
    at.create(
        "jobs",
        job(
            command="test -e /data/seen || { touch /data/seen; exit 1; }",
            restart="OnFailure",
            volumes=volumes,
            mounts=mounts,
            parallelism=2,
            completions=3,
        ),
    )
    status = ended(at, "Complete")
    assert (status["succeeded"], status.get("failed", 0)) == (3, 0)
    assert [p["status"]["containerStatuses"][0]["restartCount"] for p in at.pods("of=work")] == [1, 1, 1]


def test_job_max_failed_indexes(at):
    """[sig-apps] Job should terminate job execution when the number of failed indexes exceeds maxFailedIndexes"""
    at.create(
        "jobs",
        job(
            command='test "$JOB_COMPLETION_INDEX" -gt 1 && exec sleep 100000; exit 1',
            completionMode="Indexed",
            parallelism=3,
            completions=10,
            backoffLimitPerIndex=0,
            maxFailedIndexes=1,
        ),
    )
    status = ended(at, "Failed")
    assert (why(status, "Failed"), indexes(status["failedIndexes"])[:2], status.get("succeeded", 0)) == (
        "MaxFailedIndexesExceeded",
        [0, 1],
        0,
    )
    at.api.wait(lambda: not at.pods("of=work", "Running"), 30, "the rest to be stopped")
    assert len(at.list("pods")) < 10


def succeeds(at, policy, command, done, **spec):
    at.create("jobs", job(command=command, completionMode="Indexed", successPolicy={"rules": [policy]}, **spec))
    status = ended(at, "Complete")
    assert (why(status, "SuccessCriteriaMet"), why(status, "Complete"), indexes(status["completedIndexes"])) == (
        "SuccessPolicy",
        "SuccessPolicy",
        done,
    )
    assert condition({"status": status}, "SuccessCriteriaMet")["status"] == "True"
    at.api.wait(lambda: not at.pods("of=work", "Running"), 30, "the rest to be stopped")


def test_job_success_all(at):
    """[sig-apps] Job with successPolicy should succeeded when all indexes succeeded"""
    succeeds(at, {"succeededIndexes": "0-1"}, "exit 0", [0, 1], parallelism=2, completions=2)


def test_job_success_count(at):
    """[sig-apps] Job with successPolicy succeededCount rule should succeeded even when some indexes remain pending"""
    succeeds(at, {"succeededCount": 1}, ONLY, [0], parallelism=2, completions=3)


def test_job_success_indexes(at):
    """[sig-apps] Job with successPolicy succeededIndexes rule should succeeded even when some indexes remain pending"""
    succeeds(at, {"succeededIndexes": "0"}, ONLY, [0], parallelism=2, completions=3)


def cronjob(name="cron", command="exec sleep 100000", schedule="* * * * *", **spec):
    return {
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": {"name": name},
        "spec": {"schedule": schedule, "jobTemplate": {"spec": job(name, command)["spec"]}, **spec},
    }


def of(at, name="cron"):
    """The CronJob's Jobs, oldest first."""
    uid = at.get("cronjobs", name)["metadata"]["uid"]
    return sorted(
        (j for j in at.list("jobs") if owner(j) == uid and "deletionTimestamp" not in j["metadata"]),
        key=lambda j: (j["metadata"]["creationTimestamp"], j["metadata"]["name"]),
    )


def ticks(at, count):
    """Wait until this number of minutes has begun. Another CronJob serves as the clock."""
    at.create("cronjobs", cronjob("clock", "exit 0", successfulJobsHistoryLimit=10))
    at.api.wait(lambda: len(of(at, "clock")) >= count, 60 * count + 30, "the clock's Jobs")
    time.sleep(5 * PATIENCE)


def test_cronjob_suspended(at):
    """[sig-apps] CronJob should not schedule jobs when suspended"""
    at.create("cronjobs", cronjob(suspend=True))
    ticks(at, 1)
    assert not of(at)
    assert not at.get("cronjobs", "cron").get("status", {}).get("active")
    at.patch("cronjobs", "cron", {"spec": {"suspend": False}})
    at.api.wait(lambda: of(at), 90, "a Job when it is resumed")


def test_cronjob_forbid(at):
    """[sig-apps] CronJob should not schedule new jobs when ForbidConcurrent"""
    at.create("cronjobs", cronjob(concurrencyPolicy="Forbid"))
    first = uids(at.api.wait(lambda: of(at), 90))
    ticks(at, 1)
    assert uids(of(at)) == first
    assert len(at.get("cronjobs", "cron")["status"]["active"]) == 1


def test_cronjob_replace(at):
    """[sig-apps] CronJob should replace jobs when ReplaceConcurrent"""
    at.create("cronjobs", cronjob(concurrencyPolicy="Replace"))
    (first,) = at.api.wait(lambda: of(at), 90)
    second = at.api.wait(
        lambda: (found := of(at)) and uids(found) != uids([first]) and len(found) == 1 and found[0],
        90,
        "one Job, another",
    )
    at.api.wait(
        lambda: [a["name"] for a in at.get("cronjobs", "cron")["status"]["active"]] == [second["metadata"]["name"]], 30
    )
    at.api.wait(
        lambda: {owner(p) for p in at.pods("of=cron")} == {second["metadata"]["uid"]}, 60, "pods of the new Job only"
    )


def test_cronjob_allow(at):
    """[sig-apps] CronJob should schedule multiple jobs concurrently"""
    at.create("cronjobs", cronjob(concurrencyPolicy="Allow"))
    at.api.wait(
        lambda: len(of(at)) == 2 and len(at.get("cronjobs", "cron")["status"]["active"]) == 2, 150, "two Jobs at a time"
    )
    at.api.wait(lambda: len(at.pods("of=cron", "Running")) == 2, 60)


def test_cronjob_api(api, at):
    """[sig-apps] CronJob should support CronJob API operations"""
    is_discovered(api, "batch", "v1", "cronjobs", "cronjobs/status")
    bodies = [cronjob(f"never-{i}", schedule="0 0 31 2 *") for i in range(3)]
    for body in bodies:
        body["metadata"]["labels"] = {"of": at.ns}
    crud_works(at, "cronjobs", bodies, lambda c: c["spec"].update(schedule="0 0 30 2 *"), f"of={at.ns}")
    at.create("cronjobs", bodies[0])
    when = [f"2024-01-0{i}T00:00:00Z" for i in (1, 2)]
    at.patch(
        "cronjobs",
        "never-0",
        {"metadata": {"annotations": {"patched": "yes"}}, "status": {"lastScheduleTime": when[0]}},
        "status",
    )
    found = at.get("cronjobs", "never-0", "status")
    assert (found["status"]["lastScheduleTime"], found["metadata"]["annotations"]["patched"]) == (when[0], "yes")
    at.update("cronjobs", "never-0", lambda c: c["status"].update(lastScheduleTime=when[1]), "status")
    assert at.get("cronjobs", "never-0")["status"]["lastScheduleTime"] == when[1]
