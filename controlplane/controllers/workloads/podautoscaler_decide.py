"""Compute the number of replicas that a HorizontalPodAutoscaler wants, as Kubernetes does. All functions are pure.

Each metric proposes a number, and the largest one is used. For pods without measurements, the assumed usage is the one
that makes the change smaller. So missing measurements never cause scaling in either direction.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple, Self

from controlplane.base.autoscaler_settings import AutoscalerSettings
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.quantity import canonical, to_nano
from controlplane.pb.k8s.autoscaling_v2_pb2 import (
    HorizontalPodAutoscaler,
    HorizontalPodAutoscalerBehavior,
    HPAScalingPolicy,
    HPAScalingRules,
    MetricSpec,
    MetricStatus,
    MetricTarget,
    MetricValueStatus,
)
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["Condition", "MetricReading", "PodUsage", "ScaleDecision", "ScaleHistory", "decide"]

#: Retention time of the history. It is the longest stabilization window and policy period that validation accepts.
_HISTORY_S: Final = 3600

_UP: Final = HPAScalingRules(
    stabilizationWindowSeconds=0,
    selectPolicy="Max",
    policies=[
        HPAScalingPolicy(type="Pods", value=4, periodSeconds=15),
        HPAScalingPolicy(type="Percent", value=100, periodSeconds=15),
    ],
)
_DOWN: Final = HPAScalingRules(
    selectPolicy="Max",
    policies=[HPAScalingPolicy(type="Percent", value=100, periodSeconds=15)],
)


@dataclass(frozen=True, slots=True)
class PodUsage:
    """The resource usage of a pod's containers, by resource, in billionths of the unit. It is the average over the
    ``window_s`` seconds that ended at ``at_s``."""

    containers: Mapping[str, Mapping[str, int]]
    at_s: float
    window_s: float


@dataclass(frozen=True, slots=True)
class MetricReading:
    """The values of a metric from an extension server, by object name, in billionths of the unit. If there are none,
    ``problem`` says why."""

    values: Mapping[str, int]
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Condition:
    """A condition in the status of the autoscaler."""

    type: str
    status: bool
    reason: str
    message: str


@dataclass(slots=True)
class ScaleDecision:
    """The number of replicas that the target should have. ``why`` is the reason for the Event."""

    replicas: int
    why: str = ""
    metrics: list[MetricStatus] = field(default_factory=list)
    conditions: list[Condition] = field(default_factory=list)


@dataclass(slots=True)
class ScaleHistory:
    """Recent recommendations for one autoscaler and recent changes of its target, each with its time."""

    recommended: list[tuple[float, int]] = field(default_factory=list)
    changes: list[tuple[float, int]] = field(default_factory=list)

    def forget(self, now_s: float) -> None:
        """Remove entries that are older than every window and period."""
        self.recommended = [one for one in self.recommended if one[0] > now_s - _HISTORY_S]
        self.changes = [one for one in self.changes if one[0] > now_s - _HISTORY_S]


class _UnmeasuredError(Exception):
    """A metric cannot propose a number. ``reason`` is the reason for the condition and the Event."""

    def __init__(self, reason: str, message: str) -> None:
        super().__init__(message)
        self.reason = reason


@dataclass(frozen=True, slots=True)
class _Proposal:
    replicas: int
    metric: str
    status: MetricStatus


def decide(
    autoscaler: HorizontalPodAutoscaler,
    current: int,
    pods: Sequence[Pod],
    use: Mapping[tuple[str, str], PodUsage],
    history: ScaleHistory,
    now_s: float,
    readings: Mapping[int, MetricReading] | None = None,
    settings: AutoscalerSettings = AutoscalerSettings(),  # noqa: B008 - it is frozen
) -> ScaleDecision:
    """Decide the number of replicas.

    Args:
        current: the replicas in the spec of the target.
        pods: the pods that the target selects.
        use: the resource usage of pods, by namespace and name.
        readings: the metrics of the types Pods, Object and External, by their index in ``spec.metrics``.
    """
    spec = autoscaler.spec
    least = spec.minReplicas if spec.HasField("minReplicas") else 1
    if not current and least:
        message = "scaling is disabled since the replica count of the target is zero"
        return ScaleDecision(0, conditions=[Condition("ScalingActive", False, "ScalingDisabled", message)])
    if not history.recommended:  # a new leader starts with the current number as its first recommendation
        history.recommended.append((now_s, current))
    if current > spec.maxReplicas:
        return ScaleDecision(spec.maxReplicas, "Current number of replicas above Spec.MaxReplicas")
    if current < least:
        return ScaleDecision(least, "Current number of replicas below Spec.MinReplicas")
    made = _by_metrics(spec.metrics, current, pods, use, readings or {}, now_s, _Tolerance.of(spec.behavior, settings))
    if made.conditions[0].status:
        _limit(made, autoscaler, current, least, history, now_s, settings)
    return made


def _by_metrics(
    metrics: Iterable[MetricSpec],
    current: int,
    pods: Sequence[Pod],
    use: Mapping[tuple[str, str], PodUsage],
    readings: Mapping[int, MetricReading],
    now_s: float,
    tolerance: _Tolerance,
) -> ScaleDecision:
    proposals: list[_Proposal] = []
    failures: list[_UnmeasuredError] = []
    for number, metric in enumerate(metrics):
        try:
            if number in readings:
                proposals.append(_propose_by_reading(metric, readings[number], current, pods, now_s, tolerance))
            else:
                proposals.append(_propose(metric, current, pods, use, now_s, tolerance))
        except _UnmeasuredError as failure:
            failures.append(failure)
    best = max(proposals, key=lambda one: one.replicas, default=None)
    statuses = [one.status for one in proposals]
    if best is None or (failures and best.replicas < current):
        first = failures[0] if failures else _UnmeasuredError("InvalidMetricSourceType", "the HPA names no metric")
        message = f"the HPA was unable to compute the replica count: {first}"
        return ScaleDecision(current, "", statuses, [Condition("ScalingActive", False, first.reason, message)])
    message = f"the HPA was able to successfully calculate a replica count from {best.metric}"
    why = f"{best.metric} above target" if best.replicas > current else "All metrics below target"
    return ScaleDecision(best.replicas, why, statuses, [Condition("ScalingActive", True, "ValidMetricFound", message)])


# -- a single metric ---------------------------------------------------------------------------------------------------


def _propose(
    metric: MetricSpec,
    current: int,
    pods: Sequence[Pod],
    use: Mapping[tuple[str, str], PodUsage],
    now_s: float,
    tolerance: _Tolerance,
) -> _Proposal:
    match metric.type:
        case "Resource":
            resource, container, target = metric.resource.name, "", metric.resource.target
            reason = "FailedGetResourceMetric"
            status = MetricStatus(type=metric.type)
            status.resource.name = resource
            measured = status.resource.current
        case "ContainerResource":
            source = metric.containerResource
            resource, container, target = source.name, source.container, source.target
            reason = "FailedGetContainerResourceMetric"
            status = MetricStatus(type=metric.type)
            status.containerResource.name, status.containerResource.container = resource, container
            measured = status.containerResource.current
        case other:
            raise _UnmeasuredError(f"FailedGet{other}Metric", f"the metric of type {other} was not read")
    if resource not in ("cpu", "memory"):
        raise _UnmeasuredError(reason, f"the resource {resource} is not measured; use cpu or memory")
    groups = _Groups.of(pods, use, resource, container, now_s, tolerance.settings)
    if not groups.known:
        raise _UnmeasuredError(reason, "did not receive metrics for targeted pods (pods might be unready)")
    replicas = _wanted(groups, current, _ratio(target, groups, container, resource, measured, reason), tolerance)
    kind = "utilization (percentage of request)" if target.HasField("averageUtilization") else ""
    return _Proposal(replicas, f"{resource} {'container ' if container else ''}resource {kind}".rstrip(), status)


def _propose_by_reading(
    metric: MetricSpec, reading: MetricReading, current: int, pods: Sequence[Pod], now_s: float, tolerance: _Tolerance
) -> _Proposal:
    reason, member = f"FailedGet{metric.type}Metric", metric.type.lower()
    if not reading.values:
        raise _UnmeasuredError(reason, reading.problem)
    status = MetricStatus(type=metric.type)
    source, shown = getattr(metric, member), getattr(status, member)
    shown.metric.CopyFrom(source.metric)
    if metric.type == "Object":
        shown.describedObject.CopyFrom(source.describedObject)
    if metric.type == "Pods":
        use = {
            (pod.metadata.namespace, pod.metadata.name): PodUsage({"": {"": reading.values[pod.metadata.name]}}, 0, 0)
            for pod in pods
            if pod.metadata.name in reading.values
        }
        groups = _Groups.of(pods, use, "", "", now_s, tolerance.settings)
        if not groups.known:
            raise _UnmeasuredError(reason, "did not receive metrics for targeted pods (pods might be unready)")
        replicas = _wanted(groups, current, _ratio(source.target, groups, "", "", shown.current, reason), tolerance)
    else:
        total = sum(reading.values.values())
        replicas = _wanted_for_total(total, source.target, shown.current, current, pods, tolerance, reason)
    return _Proposal(replicas, f"{member} metric {source.metric.name}", status)


def _wanted_for_total(
    total: int,
    target: MetricTarget,
    measured: MetricValueStatus,
    current: int,
    pods: Sequence[Pod],
    tolerance: _Tolerance,
    reason: str,
) -> int:
    """The number of replicas for a value that all pods share, such as the length of a queue. This also fills in the
    ``measured`` part of the status."""
    is_average = target.HasField("averageValue") and (target.type == "AverageValue" or not target.HasField("value"))
    wanted = to_nano((target.averageValue if is_average else target.value).string or "0")
    if wanted <= 0:
        raise _UnmeasuredError(reason, "the metric's target is neither a value nor an average value above 0")
    if is_average:
        measured.averageValue.string = _quantity(total // max(current, 1), "")
    else:
        measured.value.string = _quantity(total, "")
    if is_average or not current:
        return current if current and tolerance.covers(total / (wanted * current)) else -(-total // wanted)
    if not pods:
        raise _UnmeasuredError(reason, "no pods returned by selector while calculating replica count")
    ready = sum(pod.status.phase == "Running" and pod_is_ready(pod) for pod in pods)
    return current if tolerance.covers(total / wanted) else -(-total * ready // wanted)


@dataclass(frozen=True, slots=True)
class _Groups:
    """The pods of a target by name: usage of the measured pods, pods without measurements, and pods that are still
    starting."""

    known: Mapping[str, int]
    missing: Sequence[str]
    starting: Sequence[str]
    pods: Mapping[str, Pod]

    @classmethod
    def of(
        cls,
        pods: Sequence[Pod],
        use: Mapping[tuple[str, str], PodUsage],
        resource: str,
        container: str,
        now_s: float,
        settings: AutoscalerSettings,
    ) -> _Groups:
        known: dict[str, int] = {}
        missing: list[str] = []
        starting: list[str] = []
        alive = [one for one in pods if not one.metadata.HasField("deletionTimestamp") and one.status.phase != "Failed"]
        for pod in alive:
            name = pod.metadata.name
            used = use.get((pod.metadata.namespace, name))
            if pod.status.phase == "Pending":
                starting.append(name)
            elif used is None or (container and container not in used.containers):
                missing.append(name)
            elif resource == "cpu" and _starts(pod, used, now_s, settings):
                starting.append(name)
            else:
                counted = [used.containers[container]] if container else used.containers.values()
                known[name] = sum(one.get(resource, 0) for one in counted)
        return cls(known, missing, starting, {pod.metadata.name: pod for pod in alive})


def _starts(pod: Pod, used: PodUsage, now_s: float, settings: AutoscalerSettings) -> bool:
    """Whether the measured CPU usage comes from the start of the pod."""
    since = next((c.lastTransitionTime.seconds for c in pod.status.conditions if c.type == "Ready"), None)
    if since is None or not pod.status.HasField("startTime"):
        return True
    started = pod.status.startTime.seconds
    if started + settings.cpu_initialization_period_s > now_s:
        return not pod_is_ready(pod) or used.at_s < since + used.window_s
    return not pod_is_ready(pod) and started + settings.initial_readiness_delay_s > since


#: Two functions. The first returns the ratio of the pods' usage to the target. The second returns the usage of a
#: pod that is exactly on target.
_Ratio = tuple[Callable[[Mapping[str, int]], float], Callable[[str], int]]


def _ratio(
    target: MetricTarget, groups: _Groups, container: str, resource: str, measured: MetricValueStatus, reason: str
) -> _Ratio:
    """Compute the ratio functions for a target, and fill in the ``measured`` part of the status."""
    average = sum(groups.known.values()) // len(groups.known)
    measured.averageValue.string = _quantity(average, resource)
    if (to_nano(target.averageValue.string) if target.averageValue.string else target.averageUtilization) <= 0:
        raise _UnmeasuredError(
            reason, "the metric's target is neither an average utilization nor an average value above 0"
        )
    if target.averageValue.string:
        wanted = to_nano(target.averageValue.string)
        return lambda use: sum(use.values()) / len(use) / wanted, lambda _: wanted
    requests = {name: _request(pod, container, resource, reason) for name, pod in groups.pods.items()}

    def percent(use: Mapping[str, int]) -> int:
        return 100 * sum(use.values()) // sum(requests[name] for name in use)

    measured.averageUtilization = percent(groups.known)
    wanted = target.averageUtilization
    return lambda use: percent(use) / wanted, lambda name: requests[name] * max(100, wanted) // 100


def _request(pod: Pod, container: str, resource: str, reason: str) -> int:
    running = [*pod.spec.containers, *(one for one in pod.spec.initContainers if one.restartPolicy == "Always")]
    total = 0
    for one in running:
        if container and one.name != container:
            continue
        if resource not in one.resources.requests:
            raise _UnmeasuredError(
                reason, f"missing request for {resource} in container {one.name} of Pod {pod.metadata.name}"
            )
        total += to_nano(one.resources.requests[resource].string)
    if not total:
        raise _UnmeasuredError(reason, f"no request for {resource} in Pod {pod.metadata.name}")
    return total


def _quantity(nano: int, resource: str) -> str:
    return canonical(str(nano // 10**9) if resource == "memory" else f"{-(-nano // 10**6)}m")


class _Tolerance(NamedTuple):
    """How far the ratio of usage to target may be below and above 1 before the number of pods changes."""

    below: float
    above: float
    settings: AutoscalerSettings

    @classmethod
    def of(cls, behavior: HorizontalPodAutoscalerBehavior, settings: AutoscalerSettings) -> Self:
        """The tolerances of an autoscaler's behavior, or the defaults."""
        rules = (behavior.scaleDown, behavior.scaleUp)
        below, above = (
            to_nano(r.tolerance.string) / 1e9 if r.HasField("tolerance") else settings.tolerance for r in rules
        )
        return cls(below, above, settings)

    def covers(self, ratio: float) -> bool:
        return 1 - self.below <= ratio <= 1 + self.above


def _wanted(groups: _Groups, current: int, ratio: _Ratio, tolerance: _Tolerance) -> int:
    of, on_target = ratio
    measured = of(groups.known)
    starting = groups.starting if measured > 1 else ()
    if not starting and not groups.missing:
        return current if tolerance.covers(measured) else math.ceil(measured * len(groups.known))
    use = dict(groups.known)
    use.update((name, on_target(name) if measured < 1 else 0) for name in groups.missing)
    use.update(dict.fromkeys(starting, 0))
    adjusted = of(use)
    if tolerance.covers(adjusted) or (measured - 1) * (adjusted - 1) < 0:
        return current
    wanted = math.ceil(adjusted * len(use))
    return current if (adjusted - 1) * (wanted - current) < 0 else wanted


# -- limits on the rate and range of scaling ---------------------------------------------------------------------------


def _rules(given: HPAScalingRules, default: HPAScalingRules) -> HPAScalingRules:
    rules = HPAScalingRules()
    rules.CopyFrom(default)
    if given.HasField("stabilizationWindowSeconds"):
        rules.stabilizationWindowSeconds = given.stabilizationWindowSeconds
    if given.selectPolicy:
        rules.selectPolicy = given.selectPolicy
    if given.policies:
        del rules.policies[:]
        rules.policies.extend(given.policies)
    return rules


def _limit(
    made: ScaleDecision,
    autoscaler: HorizontalPodAutoscaler,
    current: int,
    least: int,
    history: ScaleHistory,
    now_s: float,
    settings: AutoscalerSettings,
) -> None:
    """Limit the decision by recent recommendations, by the allowed rate, and by the minimum and maximum."""
    up = _rules(autoscaler.spec.behavior.scaleUp, _UP)
    down = _rules(autoscaler.spec.behavior.scaleDown, _DOWN)
    if not autoscaler.spec.behavior.scaleDown.HasField("stabilizationWindowSeconds"):
        down.stabilizationWindowSeconds = int(settings.downscale_stabilization_s)
    wanted, most = made.replicas, autoscaler.spec.maxReplicas
    history.forget(now_s)
    history.recommended.append((now_s, wanted))
    lowest = min((n for at, n in history.recommended if at > now_s - up.stabilizationWindowSeconds), default=wanted)
    highest = max((n for at, n in history.recommended if at > now_s - down.stabilizationWindowSeconds), default=wanted)
    steady = min(max(current, lowest), highest)
    if steady != wanted:
        direction, compared, chosen = ("Up", "lower", "lowest") if wanted > current else ("Down", "higher", "highest")
        message = (
            f"recent recommendations were {compared} than current one, applying the {chosen} recent recommendation"
        )
        made.conditions.append(Condition("AbleToScale", True, f"Scale{direction}Stabilized", message))
    if steady > current:
        pace = max(current, _furthest(up, current, history, now_s, sign=1))
        reason, why = "ScaleUpLimit", "increasing faster than the maximum scale rate"
        replicas = min(steady, pace)
    else:
        pace = min(current, _furthest(down, current, history, now_s, sign=-1))
        reason, why = "ScaleDownLimit", "decreasing faster than the maximum scale rate"
        replicas = max(steady, pace)
    if replicas > most or (replicas == most < steady):
        replicas, reason, why = most, "TooManyReplicas", "more than the maximum replica count"
    elif replicas < least or (replicas == least > steady):
        replicas, reason, why = least, "TooFewReplicas", "less than the minimum replica count"
    limited = replicas != steady
    message = f"the desired replica count is {why}" if limited else "the desired count is within the acceptable range"
    made.conditions.append(Condition("ScalingLimited", limited, reason if limited else "DesiredWithinRange", message))
    made.replicas = replicas


def _furthest(rules: HPAScalingRules, current: int, history: ScaleHistory, now_s: float, *, sign: int) -> int:
    """The furthest number of replicas that the policies allow, upwards (``sign`` 1) or downwards (-1). Each policy
    counts from the number of replicas at the start of its period."""
    if rules.selectPolicy == "Disabled":
        return current
    ends = []
    for policy in rules.policies:
        start = current - sum(by for at, by in history.changes if at > now_s - policy.periodSeconds)
        if policy.type == "Pods":
            ends.append(start + sign * policy.value)
        elif sign > 0:
            ends.append(math.ceil(start * (100 + policy.value) / 100))
        else:
            ends.append(start * (100 - policy.value) // 100)
    return max(ends) if (rules.selectPolicy == "Max") == (sign > 0) else min(ends)
