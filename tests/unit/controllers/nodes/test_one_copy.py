"""A successor that must wait for a pod's end also waits if the pod's node is silent. API and controllers are real."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.base.rand import SeededRand
from controlplane.controllers.nodes.one_copy import OneCopyMarks
from controlplane.kube.pod_mobility import is_interchangeable
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Node
from tests.unit.controllers.workload_rig import Fleet, fleet

WEB = """
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec: {replicas: 1, selector: {matchLabels: {app: web}}}
"""
JOB = "{apiVersion: batch/v1, kind: Job, metadata: {name: %s}, spec: {}}"
CRON_JOB = "{apiVersion: batch/v1, kind: CronJob, metadata: {name: forbid}, spec: {schedule: '* * * * *'}}"
DAEMON = (
    "{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: daemon}, spec: {selector: {matchLabels: {app: daemon}}}}"
)
SINGLE = (
    "{apiVersion: v1, kind: %s, metadata: {name: data}, spec: {storageClassName: '', accessModes: [ReadWriteOncePod]}}"
)
RECREATE = {"type": "Recreate", "rollingUpdate": None}
#: With this toleration, a pod is deleted after 50 s of silence.
IMPATIENT = [
    {"key": "node.kubernetes.io/unreachable", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 0}
]


def template(app: str = "web", image: str = "v1", **spec: Any) -> dict[str, Any]:
    return {"metadata": {"labels": {"app": app}}, "spec": {"containers": [{"name": "main", "image": image}], **spec}}


def versions(f: Fleet) -> list[str]:
    """The images of the pods that really run."""
    return sorted(pod.spec.containers[0].image for pod in f.alive.values())


def copies(f: Fleet, app: str) -> int:
    return sum(pod.metadata.labels["app"] == app for pod in f.alive.values())


async def start_and_silence(f: Fleet, **changes: Any) -> str:
    await f.apply(WEB, **changes)
    await f.live(0.5)
    (pod,) = f.alive.values()
    f.silent.add(pod.spec.nodeName)
    await f.pass_time(6)
    return pod.spec.nodeName


async def roll_out(f: Fleet, image: str, **changes: Any) -> None:
    patch = {"spec": {"template": {"spec": {"containers": [{"name": "main", "image": image}]}}, **changes}}
    await f.client.patch(Deployment, "web", patch, namespace="default")


@pytest.mark.parametrize("grace_s", [0, 2])
async def test_recreate_starts_no_pod_while_a_silent_node_may_run_the_old_one(grace_s: int) -> None:
    """Regression: version 2 ran beside version 1, whose agent was only paused."""
    async with fleet() as f:
        await start_and_silence(f, strategy=RECREATE, template=template(terminationGracePeriodSeconds=grace_s))
        assert versions(f) == ["v1"]
        await roll_out(f, "v2")
        await f.pass_time(4)
        assert versions(f) == ["v1"]
        f.silent.clear()
        await f.pass_time(3)
        assert versions(f) == ["v2"]


@pytest.mark.parametrize("is_marked", [True, False])
async def test_a_change_to_recreate_also_waits_for_a_lost_pod(is_marked: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not is_marked:  # the manager is of an earlier release, or late
        monkeypatch.setattr(OneCopyMarks, "enqueue", lambda *_: None)
    async with fleet() as f:
        node = await start_and_silence(f, template=template())
        assert versions(f) == ["v1", "v1"]
        await roll_out(f, "v2", strategy=RECREATE)
        await f.pass_time(3)
        assert versions(f) == ["v1"]
        taints = [{"key": "node.kubernetes.io/out-of-service", "effect": "NoExecute"}]
        await f.client.patch(Node, node, {"spec": {"taints": taints}})
        await f.pass_time(3)
        assert "v2" in versions(f)


async def test_existing_pods_follow_the_strategy_under_a_new_manager(monkeypatch: pytest.MonkeyPatch) -> None:
    async with fleet() as f:
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr(OneCopyMarks, "enqueue", lambda *_: None)
            await f.apply(WEB, strategy=RECREATE, template=template())
            await f.live(0.5)
        await f.lead()
        await f.live(0.2)
        (pod,) = (await f.pods()).values()
        assert not is_interchangeable(pod)
        f.silent.add(pod.spec.nodeName)
        await roll_out(f, "v1", strategy={"type": "RollingUpdate"})
        await f.pass_time(6)
        assert versions(f) == ["v1", "v1"]


async def test_the_end_of_a_toleration_starts_only_the_successors_that_need_not_wait() -> None:
    def on_first_node(app: str, **spec: Any) -> dict[str, Any]:
        first = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-0"]}
        terms = [{"weight": 100, "preference": {"matchExpressions": [first]}}]
        affinity = {"nodeAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": terms}}
        return template(app, affinity=affinity, tolerations=IMPATIENT, terminationGracePeriodSeconds=1, **spec)

    def batch(app: str, **spec: Any) -> dict[str, Any]:
        return {"template": on_first_node(app, restartPolicy="Never"), **spec}

    async with fleet() as f:
        await f.apply(CRON_JOB, concurrencyPolicy="Forbid", jobTemplate={"spec": batch("forbid", backoffLimit=0)})
        f.clock.advance(60)
        await f.pass_time(2)
        await f.apply(JOB % "plain", **batch("plain"))
        await f.apply(JOB % "failed", **batch("failed", podReplacementPolicy="Failed"))
        rules = [{"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]}]
        await f.apply(JOB % "rules", **batch("rules", podFailurePolicy={"rules": rules}))
        await f.apply(WEB, strategy=RECREATE, template=on_first_node("web"))
        await f.apply(DAEMON, template=template("daemon", tolerations=IMPATIENT, terminationGracePeriodSeconds=1))
        await f.apply(SINGLE % "PersistentVolume", capacity={"storage": "1Mi"}, hostPath={"path": "/data"})
        await f.apply(SINGLE % "PersistentVolumeClaim", resources={"requests": {"storage": "1Mi"}})
        volumes = [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]
        await f.apply(JOB % "claim", template=on_first_node("claim", restartPolicy="Never", volumes=volumes))
        await f.pass_time(2)
        apps = ("forbid", "failed", "rules", "claim", "plain", "web")
        assert [copies(f, app) for app in apps] == [1] * 6
        f.silent.add("node-0")
        await f.pass_time(125)
        assert [copies(f, app) for app in apps] == [1, 1, 1, 1, 2, 2]  # Recreate orders only versions
        stored = {pod.metadata.uid for pod in (await f.pods()).values()}
        assert [pod.metadata.labels["app"] for uid, pod in f.alive.items() if uid not in stored] == ["plain"]
        await roll_out(f, "v2")
        await f.pass_time(3)
        assert "v2" not in versions(f)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
async def test_flapping_nodes_and_new_managers_never_let_two_versions_run(seed: int) -> None:
    rand = SeededRand(seed)
    async with fleet(4) as f:
        await f.apply(WEB, replicas=3, strategy=RECREATE, template=template(terminationGracePeriodSeconds=1))
        for step in range(8):
            await f.live(0.5)
            f.silent = {f"node-{rand.randint(0, 3)}" for _ in range(rand.randint(0, 2))}
            if not rand.randint(0, 3):
                await f.lead()
            if rand.randint(0, 1):
                await roll_out(f, f"step-{step}")
            for _ in range(rand.randint(1, 8)):
                await f.pass_time(1)
                assert len(set(versions(f))) <= 1
        f.silent.clear()
        await f.pass_time(8)
        assert len(versions(f)) == 3
