"""The number of pods that an autoscaler wants, with the examples and rules of Kubernetes' documentation."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

from controlplane.api.rules.autoscaling import default_pod_autoscaler
from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.controllers.workloads.podautoscaler_decide import ScaleDecision, Timers, decide, decide_by_range
from controlplane.controllers.workloads.podautoscaler_history import Recommendation, ReplicaChange, ScaleHistory
from controlplane.controllers.workloads.podautoscaler_metric_decide import MetricReading, MetricSample, TargetState
from controlplane.controllers.workloads.podautoscaler_usage import PodUsage, samples_of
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


def using(pods: list[Pod], *millis: int, memory: int = 0) -> dict[str, PodUsage]:
    return {
        pod.metadata.name: PodUsage({"main": {"cpu": milli * MILLI, "memory": memory * 10**9}}, NOW, 15)
        for pod, milli in zip(pods, millis, strict=False)
    }


def settled(current: int) -> ScaleHistory:
    """The history of an autoscaler without other recommendations in the last hour."""
    return ScaleHistory(Recommendation(NOW - 3601, current))


def decided(
    scaler: HorizontalPodAutoscaler,
    current: int,
    pods: list[Pod],
    use: dict[str, PodUsage],
    history: ScaleHistory,
    now_s: float,
    *,
    queue: int | None = None,
    existing: int | None = None,
    **settings: float,
) -> ScaleDecision:
    """Decide as the controller does. ``queue`` is the value of external metrics, which fail without it."""
    default_pod_autoscaler(scaler)
    external = MetricReading({}, "no adapter") if queue is None else MetricReading({"": MetricSample(queue * 1000)})
    readings = [
        MetricReading(samples_of(use, one.resource.name, "")) if one.type == "Resource" else external
        for one in scaler.spec.metrics
    ]
    target, chosen = TargetState(current, existing or current, pods, now_s), AutoscalerSettings(**settings)
    timers = Timers.of(scaler.spec, chosen, 15)
    by_range = decide_by_range(scaler.spec, current, is_own_zero=not scaler.spec.minReplicas)
    return by_range or decide(scaler, target, readings, history, now_s, chosen, timers)


def by_queue(most: int = 99) -> HorizontalPodAutoscaler:
    """An autoscaler that wants one pod for every 10 entries of a queue."""
    made = HorizontalPodAutoscaler()
    made.spec.maxReplicas = most
    source = made.spec.metrics.add(type="External").external
    source.metric.name, source.target.averageValue.string = "queue", "10"
    return made


def wanted(scaler: HorizontalPodAutoscaler, *millis: int, **options: Any) -> ScaleDecision:
    pods = [pod(f"p{number}") for number in range(len(millis))]
    return decided(scaler, len(pods), pods, using(pods, *millis, **options), settled(len(pods)), NOW)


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
    made = decided(autoscaler(50), 2, pods, using(pods, 105, 500), settled(2), NOW)
    assert made.replicas == 2


def test_unmeasured_pods_keep_others_from_being_removed() -> None:
    pods = [pod("a"), pod("b"), pod("c")]
    assert decided(autoscaler(50), 3, pods, using(pods, 10), settled(3), NOW).replicas == 3
    assert decided(autoscaler(50), 3, pods, using(pods, 10, 10, 10), settled(3), NOW).replicas == 1


def test_without_any_measurement_nothing_changes() -> None:
    made = decided(autoscaler(), 3, [pod("a")], {}, settled(3), NOW)
    assert (made.replicas, condition(made, "ScalingActive")) == (None, (False, "FailedGetResourceMetric"))


def test_a_container_without_a_request_is_named() -> None:
    one = pod("a")
    one.spec.containers.add(name="bare")
    made = decided(autoscaler(), 1, [one], using([one], 90), settled(1), NOW)
    assert made.conditions[0].message.endswith("missing request for cpu in container bare of Pod a")


def test_a_metric_that_is_not_measured_here_prevents_scaling_down_only() -> None:
    scaler = autoscaler(50)
    scaler.spec.metrics.add(type="External")
    assert wanted(scaler, 100, 100).replicas == 4
    made = wanted(scaler, 10, 10)
    assert (made.replicas, condition(made, "ScalingActive")) == (None, (False, "FailedGetExternalMetric"))


def test_it_scales_down_to_the_highest_recommendation_of_five_minutes() -> None:
    pods = [pod(f"p{number}") for number in range(8)]
    history = ScaleHistory(Recommendation(NOW - 299, 6))
    made = decided(autoscaler(50), 8, pods, using(pods, *[10] * 8), history, NOW)
    assert (made.replicas, condition(made, "AbleToScale")) == (6, (True, "ScaleDownStabilized"))
    assert decided(autoscaler(50), 8, pods, using(pods, *[10] * 8), history, NOW + 2).replicas == 2


def test_with_a_behavior_it_grows_by_four_or_doubles_in_15_seconds() -> None:
    scaler = autoscaler(10, most=100)
    assert wanted(scaler, 1000).replicas == 4
    scaler.spec.behavior.SetInParent()
    made = wanted(scaler, 1000)
    assert (made.replicas, condition(made, "ScalingLimited")) == (5, (True, "ScaleUpLimit"))
    pods = [pod("a")] * 5
    history = settled(1)
    history.changes.append(ReplicaChange(NOW - 5, 4))
    assert decided(scaler, 5, pods, using(pods, 1000), history, NOW).replicas == 5
    assert decided(scaler, 5, pods, using(pods, 1000), history, NOW + 11).replicas == 10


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
    assert decided(autoscaler(least=2, most=most), current, [], {}, settled(current), NOW).replicas == replicas


def test_the_range_limits_what_metrics_want() -> None:
    made = wanted(autoscaler(50, most=3), 100, 100)
    assert (made.replicas, condition(made, "ScalingLimited")) == (3, (True, "TooManyReplicas"))
    made = wanted(autoscaler(50, least=2), 1, 1, 1)
    assert (made.replicas, condition(made, "ScalingLimited")) == (2, (True, "TooFewReplicas"))


def test_the_settings_replace_the_tolerance_the_window_and_the_start_of_a_pod() -> None:
    pods = [pod("a"), pod("b")]
    assert decided(autoscaler(), 2, pods, using(pods, 53, 53), settled(2), NOW, tolerance=0.05).replicas == 3
    history = ScaleHistory(Recommendation(NOW - 11, 2))
    assert decided(autoscaler(), 2, pods, using(pods, 1, 1), history, NOW, downscale_stabilization_s=10).replicas == 1
    pods = [pod("new", age_s=5)]
    assert decided(autoscaler(), 1, pods, using(pods, 100), settled(1), NOW).replicas is None
    assert (
        decided(autoscaler(), 1, pods, using(pods, 100), settled(1), NOW, cpu_initialization_period_s=0).replicas == 2
    )
    pods = [pod("failing", ready=False)]
    assert decided(autoscaler(), 1, pods, using(pods, 100), settled(1), NOW).replicas is None
    assert decided(autoscaler(), 1, pods, using(pods, 100), settled(1), NOW, initial_readiness_delay_s=0).replicas == 2


def test_pod_level_requests_override_container_requests() -> None:
    one = pod("a")
    one.spec.containers.add(name="bare")
    one.spec.resources.requests["cpu"].string = "400m"
    made = decided(autoscaler(), 1, [one], using([one], 100), settled(1), NOW)
    assert made.metrics[0].resource.current.averageUtilization == 25


def test_a_metric_that_fails_keeps_its_position_and_causes_an_event() -> None:
    scaler = by_queue()
    scaler.spec.metrics.extend(autoscaler().spec.metrics)
    made = wanted(scaler, 100, 100)
    assert (made.replicas, [one.type for one in made.metrics]) == (4, ["", "Resource"])
    assert made.warnings == [("FailedGetExternalMetric", "unable to get external metric /queue/nil: no adapter")]
    assert wanted(scaler, 1, 1).warnings[-1][0] == "FailedComputeMetricsReplicas"


def test_only_a_pod_that_is_known_to_be_unready_counts_as_starting() -> None:
    one = pod("a", age_s=100)
    one.status.conditions[0].status = "Unknown"
    assert decided(autoscaler(), 1, [one], using([one], 100), settled(1), NOW).replicas == 2


def test_a_pod_with_an_unmeasured_container_counts_as_missing() -> None:
    usage = {"a": PodUsage({"main": {"cpu": 1}, "side": {}}, NOW, 15), "b": PodUsage({}, NOW, 15)}
    assert samples_of(usage, "cpu", "") == {}
    assert samples_of(usage, "cpu", "main") == {"a": MetricSample(1, NOW, 15)}


def test_memory_is_shown_in_binary_units() -> None:
    scaler = autoscaler()
    source = scaler.spec.metrics[0].resource
    source.name, source.target.averageValue.string = "memory", "1Gi"
    assert wanted(scaler, 1, memory=3 << 20).metrics[0].resource.current.averageValue.string == "3Mi"


def test_an_average_value_is_divided_among_the_pods_that_exist() -> None:
    made = decided(by_queue(), 2, [], {}, settled(2), NOW, queue=31, existing=3)
    assert (made.replicas, made.metrics[0].external.current.averageValue.string) == (3, "10334m")
    assert made.why == "external metric queue(nil) above target"


@pytest.mark.parametrize(("queue", "replicas"), [(50, 8), (10, 4)], ids=["above the target", "below the target"])
def test_without_a_behavior_a_busy_target_grows_to_the_highest_recent_recommendation(queue: int, replicas: int) -> None:
    made = decided(by_queue(), 4, [], {}, ScaleHistory(Recommendation(NOW - 15, 20)), NOW, queue=queue)
    assert (made.replicas, condition(made, "AbleToScale")) == (replicas, (True, "ScaleDownStabilized"))


@pytest.mark.parametrize("kind", ["Resource", "ContainerResource", "Pods", "Object", "External"])
@pytest.mark.parametrize("is_average", [True, False])
def test_surplus_or_missing_pods_never_turn_the_direction_of_scaling(kind: str, is_average: bool) -> None:
    """Regression: idle pods at 58 % with a target of 80 % grew from 2 to 8 replicas in one rollout."""
    scaler = HorizontalPodAutoscaler(spec={"minReplicas": 1, "maxReplicas": 99})
    source = getattr(scaler.spec.metrics.add(type=kind), kind[0].lower() + kind[1:])
    is_shared = kind in ("Object", "External")
    if kind.endswith("Resource"):
        source.name = "cpu"
    if kind == "ContainerResource":
        source.container = "main"
    if is_average or kind == "Pods":
        source.target.type, source.target.averageValue.string = "AverageValue", "80m"
    elif is_shared:
        source.target.type, source.target.value.string = "Value", "80m"
    else:
        source.target.type, source.target.averageUtilization = "Utilization", 80
    settings, changes = AutoscalerSettings(), set()
    for current, count, unmeasured, used in product((2, 6), (1, 3, 9), (0, 1), (20, 58, 76, 84, 100, 300)):
        pods = [pod(f"p{number}") for number in range(count + unmeasured)]
        values = {one.metadata.name: MetricSample(used, NOW, 15) for one in pods[:count]}
        if is_shared:
            values = {"": MetricSample(used * len(pods) if is_average else used)}
        target, timers = TargetState(current, len(pods), pods, NOW), Timers.of(scaler.spec, settings, 15)
        made = decide(scaler, target, [MetricReading(values)], settled(current), NOW, settings, timers)
        changes.add((used > 80, (made.replicas > current) - (made.replicas < current)))
    assert changes == {(False, -1), (False, 0), (True, 0), (True, 1)}


def test_a_percentage_is_rounded_as_in_kubernetes() -> None:
    scaler = by_queue()
    scaler.spec.behavior.scaleUp.policies.add(type="Percent", value=10, periodSeconds=60)
    assert decided(scaler, 50, [], {}, settled(50), NOW, queue=900).replicas == 56


def test_a_change_replaces_one_that_the_policies_of_its_direction_no_longer_count() -> None:
    history = ScaleHistory()
    for at_s, by in ((0, 2), (20, 4), (25, 8)):
        history.add_change(ReplicaChange(at_s, by), 15)
    assert history.replicas_before(16, 30, 600, sign=-1) == 4


def test_a_huge_value_asks_for_the_maximum() -> None:
    assert wanted(autoscaler(most=3), 10**15).replicas == 3
