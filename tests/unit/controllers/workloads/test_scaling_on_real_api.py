"""Workloads shrink without emptying a zone, and a long Job does the same work for each completion."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from controlplane.controllers.workloads import job as job_controller
from controlplane.pb.k8s.batch_v1_pb2 import Job
from tests.unit.controllers.workload_rig import add_node, fleet
from tests.unit.controllers.workloads.job_support import JOB, RUNS_ON

LABELS = {"app": "web"}
RULE = {"topologyKey": "zone", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "size", "spec"),
    [
        ("apps/v1 Deployment", "replicas", {"selector": {"matchLabels": LABELS}}),
        ("v1 ReplicationController", "replicas", {}),
        ("batch/v1 Job", "parallelism", {}),
        ("batch/v1 Job", "parallelism", {"completionMode": "Indexed", "completions": 20}),
    ],
)
async def test_a_workload_that_shrinks_keeps_a_pod_in_each_zone(kind: str, size: str, spec: dict[str, Any]) -> None:
    manifest = "{{apiVersion: {}, kind: {}, metadata: {{name: web}}, spec: {{}}}}".format(*kind.split())
    pod_spec = RUNS_ON["spec"] | {"restartPolicy": "Never" if "Job" in kind else "Always"}
    pod_spec["topologySpreadConstraints"] = [RULE | {"labelSelector": {"matchLabels": LABELS}}]
    async with fleet(nodes=0) as f:
        for node in ("a1", "b1", "b2", "b3", "c1", "c2", "c3"):
            await add_node(f, node, {"zone": node[0]})
        for count in (9, 3):
            template = {"metadata": {"labels": LABELS}, "spec": pod_spec}
            await f.apply(manifest, template=template, **spec, **{size: count})
            await f.live(1)
            assert Counter(pod.spec.nodeName[0] for pod in f.alive.values()) == dict.fromkeys("abc", count // 3)


@pytest.mark.slow
@pytest.mark.parametrize(("replicas", "surge", "unavailable"), [(3, 1, 0), (6, 1, 0), (6, 2, 1), (9, 3, 2), (6, 6, 0)])
@pytest.mark.parametrize("when", ["DoNotSchedule", "ScheduleAnyway"])
async def test_a_rollout_ends_with_even_zones(replicas: int, surge: int, unavailable: int, when: str) -> None:
    """The new pods must not gather in the zone with the most room, because all old pods go in the end."""
    manifest = "{apiVersion: apps/v1, kind: Deployment, metadata: {name: web}, spec: {}}"
    strategy = {"rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}}
    spec = {"replicas": replicas, "selector": {"matchLabels": LABELS}, "strategy": strategy}
    async with fleet(nodes=0) as f:
        for node in ("a1", "a2", "a3", "a4", "a5", "a6", "b1", "c1"):
            await add_node(f, node, {"zone": node[0]})
        for image in ("v1", "v2"):
            rules = [RULE | {"whenUnsatisfiable": when, "labelSelector": {"matchLabels": LABELS}}]
            pod_spec = {"containers": [{"name": "main", "image": image}], "topologySpreadConstraints": rules}
            await f.apply(manifest, template={"metadata": {"labels": LABELS}, "spec": pod_spec}, **spec)
            await f.live(0.3 * replicas)
            zones = Counter((pod.spec.nodeName[0], pod.spec.containers[0].image) for pod in f.alive.values())
            assert zones == {(zone, image): replicas // 3 for zone in "abc"}


@pytest.mark.slow
async def test_a_job_does_not_examine_its_counted_pods_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each reconcile examined all pods that had ever succeeded."""
    examined, decide = [], job_controller.decide

    def counting(job: Job, pods: Any, *args: Any, **options: Any) -> Any:
        examined.append(len(pods))
        return decide(job, pods, *args, **options)

    monkeypatch.setattr(job_controller, "decide", counting)
    async with fleet(nodes=1) as f:
        await f.apply(JOB, completions=16, parallelism=4)
        await f.live(3)
        assert (await f.status(Job, "sum"))["succeeded"] == 16
    assert max(examined) <= 4 + 1
