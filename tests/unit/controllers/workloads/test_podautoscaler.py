"""HorizontalPodAutoscalers on the real API. The agents report the usage that the test sets."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.client.interface import InvalidError
from controlplane.kube.kinds import info_of
from controlplane.kube.pod_mobility import with_lost_mark
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.api.support import Cluster
from tests.unit.controllers.real_api_support import web
from tests.unit.controllers.workload_rig import add_node
from tests.unit.controllers.workloads.podautoscaler_support import MANIFEST, Scaled

pytestmark = pytest.mark.usefixtures("managers_client")


@pytest.fixture
async def site() -> AsyncIterator[Scaled]:
    made = Scaled(await Cluster().start())
    await add_node(made, "node-0")  # type: ignore[arg-type]
    await made.lead()
    yield made
    await made.stop()


async def test_a_deployment_grows_with_what_its_pods_use_and_shrinks_later(site: Scaled) -> None:
    deployment = web("default")
    deployment.spec.replicas = 2
    await site.client.create(deployment)
    await site.pass_time(330)  # the processor time of a pod's first minutes does not count
    await site.client.apply(MANIFEST)
    await site.pass_time(16)
    assert await site.replicas() == 2
    site.millicores = 160
    await site.pass_time(16)
    assert await site.replicas() == 4
    assert "SuccessfulRescale" in site.events.reasons()
    site.millicores = 20
    await site.pass_time(200)
    assert await site.replicas() == 4
    await site.pass_time(150)
    assert await site.replicas() == 1
    status = await site.status()
    conditions = {one["type"]: (one["status"], one["reason"]) for one in status["conditions"]}
    assert conditions["ScalingActive"] == ("True", "ValidMetricFound")
    assert status["currentMetrics"][0]["resource"]["current"]["averageUtilization"] == 20
    assert await site.row() == ["Deployment/web", "cpu: 20%/80%", "1", 9, 1]


async def test_an_annotation_shortens_the_period_and_the_window_of_cpu_usage(site: Scaled) -> None:
    deployment = web("default")
    deployment.spec.replicas = 2
    await site.client.create(deployment)
    await site.client.apply(MANIFEST)
    await site.pass_time(3)
    annotations = {"quarterdeck.dev/sync-period": "2s"}
    await site.client.apply({**MANIFEST, "metadata": {**MANIFEST["metadata"], "annotations": annotations}})
    await site.pass_time(1)
    site.millicores = 160
    await site.pass_time(3)
    assert await site.replicas() == 4


@pytest.mark.parametrize("text", ["soon", "", "500ms", "2h", "-5s", "5"])
async def test_an_invalid_period_is_reported_and_ignored(site: Scaled, text: str) -> None:
    await site.pass_time(5)  # otherwise the term's first pass may find the autoscaler too
    annotations = {"quarterdeck.dev/sync-period": text}
    await site.client.apply({**MANIFEST, "metadata": {**MANIFEST["metadata"], "annotations": annotations}})
    await site.pass_time(8)
    assert site.events.reasons().count("InvalidSyncPeriod") == 1


async def test_a_missing_target_is_reported_and_no_agent_is_asked(site: Scaled) -> None:
    await site.client.apply(MANIFEST)
    await site.pass_time(2)
    condition = (await site.status())["conditions"][0]
    assert (condition["type"], condition["status"], condition["reason"]) == ("AbleToScale", "False", "FailedGetScale")
    assert condition["message"].endswith('deployments.apps "web" not found')
    assert site.questions == 0  # the controller asks agents only if there is something to scale


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"minReplicas": 10}, "spec.maxReplicas"),
        ({"metrics": [{"type": "Resource"}]}, "spec.metrics[0].resource"),
        (
            {
                "metrics": [
                    {
                        "type": "Resource",
                        "resource": {"name": "cpu", "target": {"type": "AverageValue", "averageValue": "0"}},
                    }
                ]
            },
            "spec.metrics[0].resource.target.averageValue",
        ),
        ({"behavior": {"scaleUp": {"stabilizationWindowSeconds": 9999}}}, "spec.behavior.scaleUp"),
        ({"behavior": {"scaleDown": {"policies": []}}}, "spec.behavior.scaleDown.policies: Required"),
    ],
    ids=["range", "metric", "target", "window", "policies"],
)
async def test_an_invalid_autoscaler_is_refused(site: Scaled, changes: dict[str, Any], field: str) -> None:
    with pytest.raises(InvalidError, match=field.replace("[", r"\[")):
        await site.client.apply({**MANIFEST, "spec": MANIFEST["spec"] | changes})


async def test_an_update_may_not_empty_the_policies(site: Scaled) -> None:
    await site.client.apply({**MANIFEST, "spec": MANIFEST["spec"] | {"behavior": {"scaleUp": {}}}})
    row: Any = info_of(HorizontalPodAutoscaler).as_type
    with pytest.raises(InvalidError, match="must specify at least one Policy"):
        await site.client.patch(row, "web", {"spec": {"behavior": {"scaleUp": {"policies": []}}}}, namespace="default")


async def test_kubectl_before_1_33_makes_the_same_object(site: Scaled) -> None:
    """Regression: ``kubectl autoscale`` failed with: no matches for kind "HorizontalPodAutoscaler" in version
    "autoscaling/v1"."""
    spec = {**MANIFEST["spec"], "minReplicas": 2, "targetCPUUtilizationPercentage": 70}
    await site.client.apply({**MANIFEST, "apiVersion": "autoscaling/v1", "spec": spec})
    assert await site.row() == ["Deployment/web", "cpu: <unknown>/70%", "2", 9, 0]
    with pytest.raises(InvalidError, match=r"spec\.maxReplicas"):
        await site.client.apply({**MANIFEST, "apiVersion": "autoscaling/v1", "spec": spec | {"minReplicas": 10}})


EXTERNAL = "/apis/external.metrics.k8s.io/v1beta1/namespaces/default"
CUSTOM = "/apis/custom.metrics.k8s.io/v1beta2/namespaces/default"
QUEUE = {"name": "queue", "selector": {"matchLabels": {"a": "b"}}}
AVERAGE, TOTAL = {"type": "AverageValue", "averageValue": "10"}, {"type": "Value", "value": "10"}
INGRESS = {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "front"}


async def scale_by(site: Scaled, kind: str, source: dict[str, Any], path: str, items: Any = None, **spec: Any) -> None:
    """Let an autoscaler decide once for two pods. By default, the metric has the value 15 for each pod."""
    deployment = web("default")
    deployment.spec.replicas = 2
    await site.client.create(deployment)
    await site.live(0.5)
    pods = (await site.client.list(Pod)).items
    of_pods = [{"describedObject": {"name": pod.metadata.name}, "value": "15000m"} for pod in pods]
    site.documents[path] = {"items": items if items is not None else [{"value": "30"}] if kind == "Object" else of_pods}
    metrics = [{"type": kind, kind.lower(): source}]
    await site.client.apply({**MANIFEST, "spec": {**MANIFEST["spec"], "metrics": metrics, **spec}})
    await site.live(0.2)


@pytest.mark.parametrize(
    ("kind", "source", "path", "replicas", "shown"),
    [
        ("External", {"target": AVERAGE}, f"{EXTERNAL}/queue?labelSelector=a%3Db", 3, "15/10 (avg)"),
        ("External", {"target": TOTAL}, f"{EXTERNAL}/queue?labelSelector=a%3Db", 4, "30/10"),
        ("External", {"target": {**TOTAL, "value": "29"}}, f"{EXTERNAL}/queue?labelSelector=a%3Db", 2, "30/29"),
        ("Pods", {"target": AVERAGE}, f"{CUSTOM}/pods/*/queue?labelSelector=app%3Dweb&metricLabelSelector=a%3Db", 3,
         "15/10"),
        ("Object", {"target": AVERAGE, "describedObject": INGRESS},
         f"{CUSTOM}/ingresses.networking.k8s.io/front/queue?metricLabelSelector=a%3Db", 3, "15/10 (avg)"),
        ("Object", {"target": TOTAL, "describedObject": {"apiVersion": "v1", "kind": "Namespace", "name": "other"}},
         f"{CUSTOM.replace('beta2', 'beta1')}/metrics/queue?metricLabelSelector=a%3Db", 4, "30/10"),
    ],
)  # fmt: skip
async def test_metrics_of_extension_servers_scale_a_deployment(
    site: Scaled, kind: str, source: dict[str, Any], path: str, replicas: int, shown: str
) -> None:
    await scale_by(site, kind, {"metric": QUEUE, **source}, path)
    assert (await site.replicas(), (await site.row())[1]) == (replicas, shown)


@pytest.mark.parametrize(
    ("name", "items", "why"),
    [
        ("other", None, "no APIService serves external.metrics.k8s.io"),
        ("queue", [], "no metrics returned"),
        ("queue", [{"value": "many"}], "not a list of metric values"),
    ],
)
async def test_a_metric_that_cannot_be_read_changes_nothing(site: Scaled, name: str, items: Any, why: str) -> None:
    await scale_by(site, "External", {"metric": {"name": name}, "target": AVERAGE}, f"{EXTERNAL}/queue", items)
    active = next(one for one in (await site.status())["conditions"] if one["type"] == "ScalingActive")
    assert (await site.replicas(), active["reason"]) == (2, "FailedGetExternalMetric")
    assert why in active["message"]


@pytest.mark.parametrize("last_value", [None, "90"], ids=["no value", "outdated value"])
async def test_a_lost_pod_does_not_count(site: Scaled, last_value: str | None) -> None:
    """Regression: a metrics adapter still had the last value of a lost pod, which added replicas."""
    deployment = web("default")
    deployment.spec.replicas = 2
    await site.client.create(deployment)
    await site.live(0.5)
    lost = with_lost_mark((await site.client.list(Pod)).items[0], "NodeUnreachable", site.clock.wall_ms())
    next(one for one in lost.status.conditions if one.type == "Ready").status = "False"
    await site.client.update_status(lost)
    await site.live(0.5)
    values = {pod.metadata.name: "15" for pod in (await site.client.list(Pod)).items} | {lost.metadata.name: last_value}
    assert len(values) == 3
    items = [{"describedObject": {"name": name}, "value": value} for name, value in values.items() if value]
    site.documents[f"{CUSTOM}/pods/*/queue?labelSelector=app%3Dweb"] = {"items": items}
    metrics = [{"type": "Pods", "pods": {"metric": {"name": "queue"}, "target": AVERAGE}}]
    await site.client.apply({**MANIFEST, "spec": {**MANIFEST["spec"], "metrics": metrics}})
    await site.live(0.2)
    assert (await site.replicas(), (await site.row())[1]) == (3, "15/10")


@pytest.mark.parametrize("target", [AVERAGE, TOTAL])
async def test_a_deployment_scales_to_zero_and_back(site: Scaled, target: dict[str, str]) -> None:
    path, eager = f"{EXTERNAL}/queue", {"scaleDown": {"stabilizationWindowSeconds": 0}}
    spec = {"minReplicas": 0, "behavior": eager}
    await scale_by(site, "External", {"metric": {"name": "queue"}, "target": target}, path, [{"value": "0"}], **spec)
    assert (await site.replicas(), (await site.row())[2]) == (0, "0")
    assert (await reasons(site))["ScaledToZero"] == "ScaledToZero"
    site.documents[path] = {"items": [{"value": "10"}]}
    site.clock.advance(15)
    await site.live(0.2)
    assert (await site.replicas(), (await reasons(site))["ScaledToZero"]) == (1, "NotScaledToZero")


async def scale_by_queue(site: Scaled, length: str) -> None:
    source, eager = {"metric": {"name": "queue"}, "target": AVERAGE}, {"scaleDown": {"stabilizationWindowSeconds": 0}}
    await scale_by(site, "External", source, f"{EXTERNAL}/queue", [{"value": length}], minReplicas=0, behavior=eager)


async def next_decision(site: Scaled) -> None:
    site.clock.advance(15)
    await site.live(0.2)


async def test_a_target_that_somebody_else_has_scaled_to_zero_stays_stopped(site: Scaled) -> None:
    """Regression: the autoscaler started pods that a user or a restore had stopped."""
    await scale_by_queue(site, "20")
    deployment = await site.client.get(Deployment, "web", namespace="default")
    deployment.spec.replicas = 0
    await site.client.update(deployment)
    for _ in range(2):
        await next_decision(site)
        assert (await site.replicas(), (await reasons(site))["ScalingActive"]) == (0, "ScalingDisabled")


async def test_a_higher_minimum_starts_a_target_that_the_autoscaler_has_stopped(site: Scaled) -> None:
    """Regression: the target stayed without pods."""
    await scale_by_queue(site, "0")
    await site.client.apply({**MANIFEST, "spec": {**MANIFEST["spec"], "minReplicas": 2}})
    await next_decision(site)
    assert await site.replicas() == 2


async def test_a_new_autoscaler_starts_a_target_without_replicas(site: Scaled) -> None:
    """A restored autoscaler has no status that says who has stopped its target."""
    deployment = web("default")
    deployment.spec.replicas = 0
    await site.client.create(deployment)
    site.documents[f"{EXTERNAL}/queue"] = {"items": [{"value": "0"}]}
    metrics = [{"type": "External", "external": {"metric": {"name": "queue"}, "target": AVERAGE}}]
    await site.client.apply({**MANIFEST, "spec": {**MANIFEST["spec"], "metrics": metrics, "minReplicas": 0}})
    await next_decision(site)
    site.documents[f"{EXTERNAL}/queue"] = {"items": [{"value": "10"}]}
    await next_decision(site)
    assert await site.replicas() == 1


POD_METRICS = "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods?labelSelector=app%3Dweb"
MEMORY = {"name": "memory", "target": {"type": "AverageValue", "averageValue": "10Mi"}}


async def test_metrics_server_replaces_the_figures_of_agents(site: Scaled) -> None:
    await scale_by(site, "Resource", MEMORY, POD_METRICS, [])
    used = {"containers": [{"name": "web", "usage": {"cpu": "5000n", "memory": "20480Ki"}}]}
    used_at = {"timestamp": "2030-01-01T00:00:00Z", "window": "14.985s"}
    pods = (await site.client.list(Pod)).items
    site.documents[POD_METRICS] = {"items": [{"metadata": {"name": p.metadata.name}, **used, **used_at} for p in pods]}
    site.clock.advance(15)
    await site.live(0.2)
    assert (await site.replicas(), site.questions) == (4, 0)


async def test_the_agent_of_a_dead_node_is_not_asked(site: Scaled) -> None:
    """Regression: each decision waited for the timeout, so the loss of a zone delayed all autoscalers by minutes."""
    await scale_by(site, "Resource", MEMORY, "")
    node = await site.client.get(Node, "node-0")
    node.status.conditions[0].status = "Unknown"
    await site.client.update_status(node)
    await site.live(0.1)
    site.clock.advance(15)
    await site.live(0.2)
    assert (site.questions, (await reasons(site))["ScalingActive"]) == (1, "FailedGetResourceMetric")


async def test_a_malformed_answer_of_metrics_server_changes_nothing(site: Scaled) -> None:
    await scale_by(site, "Resource", MEMORY, POD_METRICS, [{"metadata": {"name": "a"}, "window": "soon"}])
    active = next(one for one in (await site.status())["conditions"] if one["type"] == "ScalingActive")
    assert (await site.replicas(), active["reason"], site.questions) == (2, "FailedGetResourceMetric", 0)


async def reasons(site: Scaled) -> dict[str, str]:
    return {one["type"]: one["reason"] for one in (await site.status())["conditions"]}


async def test_two_autoscalers_of_the_same_pods_stop_also_after_an_election(site: Scaled) -> None:
    source, path = {"metric": {"name": "queue"}, "target": AVERAGE}, f"{EXTERNAL}/queue"
    await scale_by(site, "External", source, path, [{"value": "20"}])
    await site.client.apply({**MANIFEST, "metadata": {"name": "zzz", "namespace": "default"}})
    site.documents[path] = {"items": [{"value": "40"}]}
    await site.lead()
    await site.live(0.3)
    assert (await site.replicas(), (await reasons(site))["ScalingActive"]) == (2, "AmbiguousSelector")
    assert site.events.said[-1][2].endswith("are controlled by more than one HPA (e.g. [default/web default/zzz])")
    await site.client.delete(info_of(HorizontalPodAutoscaler).as_type, "zzz", namespace="default")
    await site.live(0.1)
    site.clock.advance(15)
    await site.live(0.2)
    assert await site.replicas() == 4


async def test_a_failing_metric_clears_its_value_keeps_the_desired_replicas_and_then_writes_nothing(
    site: Scaled,
) -> None:
    path = f"{EXTERNAL}/queue"
    await scale_by(site, "External", {"metric": {"name": "queue"}, "target": AVERAGE}, path, [{"value": "20"}])
    del site.documents[path]
    versions = set()
    for _ in range(2):
        site.clock.advance(15)
        await site.live(0.2)
        row: Any = info_of(HorizontalPodAutoscaler).as_type
        versions.add((await site.client.get(row, "web", namespace="default")).metadata.resourceVersion)
    status = await site.status()
    assert (len(status["currentMetrics"]), status["desiredReplicas"], len(versions)) == (1, 2, 1)
    assert ((await reasons(site))["AbleToScale"], (await site.row())[1]) == ("SucceededGetScale", "<unknown>/10 (avg)")


async def test_a_change_that_a_window_has_limited_is_reported_as_a_rescale(site: Scaled) -> None:
    source, path = {"metric": {"name": "queue"}, "target": AVERAGE}, f"{EXTERNAL}/queue"
    await scale_by(site, "External", source, path, [{"value": "90"}])
    site.documents[path] = {"items": [{"value": "50"}]}
    site.clock.advance(15)
    await site.live(0.2)
    assert (await site.replicas(), (await reasons(site))["AbleToScale"]) == (8, "SucceededRescale")


async def test_a_metric_with_an_invalid_selector_is_not_read(site: Scaled) -> None:
    metric = {"name": "queue", "selector": {"matchExpressions": [{"key": "a", "operator": "Near"}]}}
    await scale_by(site, "External", {"metric": metric, "target": AVERAGE}, f"{EXTERNAL}/queue?labelSelector=a")
    assert (await site.replicas(), (await reasons(site))["ScalingActive"]) == (2, "FailedGetExternalMetric")
