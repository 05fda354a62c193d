"""The number of pods that an autoscaler wants, with the examples and rules of Kubernetes' documentation."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.controllers.workloads.podautoscaler_decide import PodUsage, ScaleDecision, ScaleHistory, decide
from controlplane.pb.k8s.autoscaling_v2_pb2 import HorizontalPodAutoscaler, HPAScalingPolicy
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.controllers import objects

NOW = 100_000.0
MILLI = 10**6


def autoscaler(percent: int = 50, least: int = 1, most: int = 20) -> HorizontalPodAutoscaler:
    made = HorizontalPodAutoscaler()
    made.spec.minReplicas, made.spec.maxReplicas = least, most
    metric = made.spec.metrics.add(type="Resource")
    metric.resource.name = "cpu"
    metric.resource.target.type, metric.resource.target.averageUtilization = "Utilization", percent
    return made


def pod(name: str, *, ready: bool = True, phase: str = "Running", age_s: float = 3600) -> Pod:
    """A pod that requests 100m."""
    made = objects.pod(name, ready=ready, phase=phase)
    made.status.startTime.seconds = int(NOW - age_s)
    made.status.conditions[0].lastTransitionTime.seconds = int(NOW - age_s)
    made.spec.containers.add(name="main").resources.requests["cpu"].string = "100m"
    return made


def using(pods: list[Pod], *millis: int, memory: int = 0) -> dict[tuple[str, str], PodUsage]:
    return {
        ("default", pod.metadata.name): PodUsage({"main": {"cpu": milli * MILLI, "memory": memory * 10**9}}, NOW, 15)
        for pod, milli in zip(pods, millis, strict=False)
    }


def settled(current: int) -> ScaleHistory:
    """The history of an autoscaler without other recommendations in the last hour."""
    return ScaleHistory([(NOW - 3601, current)])


def wanted(scaler: HorizontalPodAutoscaler, *millis: int, **options: Any) -> ScaleDecision:
    pods = [pod(f"p{number}") for number in range(len(millis))]
    return decide(scaler, len(pods), pods, using(pods, *millis, **options), settled(len(pods)), NOW)


def condition(decision: ScaleDecision, type: str) -> tuple[bool, str]:
    return next((one.status, one.reason) for one in decision.conditions if one.type == type)


@pytest.mark.parametrize(
    ("millis", "replicas"),
    [((100, 100), 4), ((50, 50), 2), ((54, 54), 2), ((56, 56), 3), ((25, 25), 1), ((30, 30, 30, 30), 3)],
    ids=["twice", "right", "tolerated", "a-little-more", "half", "less"],
)
def test_replicas_follow_the_ratio_of_use_to_target(millis: tuple[int, ...], replicas: int) -> None:
    made = wanted(autoscaler(50), *millis)
    assert made.replicas == replicas
    assert condition(made, "ScalingActive") == (True, "ValidMetricFound")
    assert made.metrics[0].resource.current.averageUtilization == millis[0]


def test_each_direction_has_its_own_tolerance() -> None:
    scaler = autoscaler(50)
    scaler.spec.behavior.scaleUp.tolerance.string = "0.25"
    scaler.spec.behavior.scaleDown.tolerance.string = "0"
    assert [wanted(scaler, *[millis] * 4).replicas for millis in (62, 64, 50, 37)] == [4, 6, 4, 3]


def test_the_metric_that_wants_most_counts() -> None:
    scaler = autoscaler(50)
    metric = scaler.spec.metrics.add(type="Resource")
    metric.resource.name = "memory"
    metric.resource.target.averageValue.string = "100M"
    made = wanted(scaler, 50, 50, memory=200 * 10**6)
    assert (made.replicas, made.why) == (4, "memory resource above target")
    assert made.metrics[1].resource.current.averageValue.string == "200M"


def test_a_pod_that_only_starts_takes_no_part_in_scaling_up() -> None:
    pods = [pod("old"), pod("new", ready=False, age_s=20)]
    # The old pod's usage alone would require 3 pods. Together, the two pods are at the target.
    made = decide(autoscaler(50), 2, pods, using(pods, 105, 500), settled(2), NOW)
    assert made.replicas == 2


def test_unmeasured_pods_keep_others_from_being_removed() -> None:
    pods = [pod("a"), pod("b"), pod("c")]
    assert decide(autoscaler(50), 3, pods, using(pods, 10), settled(3), NOW).replicas == 3
    assert decide(autoscaler(50), 3, pods, using(pods, 10, 10, 10), settled(3), NOW).replicas == 1


def test_without_any_measurement_nothing_changes() -> None:
    made = decide(autoscaler(), 3, [pod("a")], {}, settled(3), NOW)
    assert (made.replicas, condition(made, "ScalingActive")) == (3, (False, "FailedGetResourceMetric"))


def test_a_container_without_a_request_is_named() -> None:
    one = pod("a")
    one.spec.containers.add(name="bare")
    made = decide(autoscaler(), 1, [one], using([one], 90), settled(1), NOW)
    assert made.conditions[0].message.endswith("missing request for cpu in container bare of Pod a")


def test_a_metric_that_is_not_measured_here_prevents_scaling_down_only() -> None:
    scaler = autoscaler(50)
    scaler.spec.metrics.add(type="External")
    assert wanted(scaler, 100, 100).replicas == 4
    made = wanted(scaler, 10, 10)
    assert (made.replicas, condition(made, "ScalingActive")) == (2, (False, "FailedGetExternalMetric"))


def test_it_scales_down_to_the_highest_recommendation_of_five_minutes() -> None:
    pods = [pod(f"p{number}") for number in range(8)]
    history = ScaleHistory([(NOW - 299, 6)])
    made = decide(autoscaler(50), 8, pods, using(pods, *[10] * 8), history, NOW)
    assert (made.replicas, condition(made, "AbleToScale")) == (6, (True, "ScaleDownStabilized"))
    assert decide(autoscaler(50), 8, pods, using(pods, *[10] * 8), history, NOW + 2).replicas == 2


def test_a_new_leader_does_not_scale_down_at_once() -> None:
    pods = [pod("a"), pod("b")]
    assert decide(autoscaler(50), 2, pods, using(pods, 1, 1), ScaleHistory(), NOW).replicas == 2


def test_it_grows_by_four_or_doubles_in_15_seconds() -> None:
    scaler = autoscaler(10, most=100)
    made = wanted(scaler, 1000)
    assert (made.replicas, condition(made, "ScalingLimited")) == (5, (True, "ScaleUpLimit"))
    pods = [pod("a")] * 5
    history = settled(1)
    history.changes.append((NOW - 5, 4))
    assert decide(scaler, 5, pods, using(pods, 1000), history, NOW).replicas == 5
    assert decide(scaler, 5, pods, using(pods, 1000), history, NOW + 11).replicas == 10


def test_behavior_sets_the_pace() -> None:
    scaler = autoscaler(50)
    down = scaler.spec.behavior.scaleDown
    down.stabilizationWindowSeconds = 0
    down.policies.append(HPAScalingPolicy(type="Pods", value=1, periodSeconds=60))
    assert wanted(scaler, 10, 10, 10).replicas == 2
    down.selectPolicy = "Disabled"
    assert wanted(scaler, 10, 10, 10).replicas == 3


@pytest.mark.parametrize(
    ("current", "most", "replicas"), [(1, 9, 2), (12, 9, 9), (0, 9, 0)], ids=["too-few", "too-many", "switched-off"]
)
def test_the_range_holds_without_any_measurement(current: int, most: int, replicas: int) -> None:
    assert decide(autoscaler(least=2, most=most), current, [], {}, settled(current), NOW).replicas == replicas


def test_the_range_limits_what_metrics_want() -> None:
    made = wanted(autoscaler(50, most=3), 100, 100)
    assert (made.replicas, condition(made, "ScalingLimited")) == (3, (True, "TooManyReplicas"))
    made = wanted(autoscaler(50, least=2), 1, 1, 1)
    assert (made.replicas, condition(made, "ScalingLimited")) == (2, (True, "TooFewReplicas"))
