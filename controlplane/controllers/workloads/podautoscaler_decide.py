"""Decide the number of replicas of a HorizontalPodAutoscaler's target. This module does no I/O.

Each metric proposes a number (``podautoscaler_metric_decide``), and the largest one is the recommendation. Recent
recommendations, the allowed rate, and the minimum and maximum then limit it. The rules are those of Kubernetes, except
that the target never grows while all metrics are below their targets, and never shrinks while one is above.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple, Self

from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.controllers.workloads.podautoscaler_history import ScaleHistory
from controlplane.controllers.workloads.podautoscaler_metric_decide import (
    MetricError,
    MetricReading,
    Proposal,
    ReplicaCalculator,
    TargetState,
)
from controlplane.pb.k8s.autoscaling_v2_pb2 import (
    HorizontalPodAutoscaler,
    HorizontalPodAutoscalerSpec,
    HPAScalingRules,
    MetricStatus,
)

__all__ = [
    "Condition",
    "ScaleDecision",
    "Timers",
    "decide",
    "decide_by_range",
    "owns_zero",
    "without_selector",
    "zero_conditions",
]


class Condition(NamedTuple):
    """A condition in the status of the autoscaler."""

    type: str
    status: bool
    reason: str
    message: str


@dataclass(slots=True)
class ScaleDecision:
    """The result of one period.

    Attributes:
        replicas: the number that the target should have, or None if it could not be computed.
        why: the reason for the Event about a change.
        metrics: the status of each metric of the spec. That of a metric that failed is empty.
        warnings: the reason and the message of each Event about a failure.
    """

    replicas: int | None
    why: str = ""
    metrics: list[MetricStatus] = field(default_factory=list)
    conditions: list[Condition] = field(default_factory=list)
    warnings: list[tuple[str, str]] = field(default_factory=list)


class Timers(NamedTuple):
    """The times of one autoscaler: its period, its stabilization windows, and the longest periods of its policies."""

    period_s: float
    up_window_s: float
    down_window_s: float
    up_policies_s: float
    down_policies_s: float

    @classmethod
    def of(cls, spec: HorizontalPodAutoscalerSpec, settings: AutoscalerSettings, period_s: float) -> Self:
        up, down = spec.behavior.scaleUp, spec.behavior.scaleDown
        has_window = down.HasField("stabilizationWindowSeconds")
        down_s = down.stabilizationWindowSeconds if has_window else settings.downscale_stabilization_s
        up_policies_s = max((one.periodSeconds for one in up.policies), default=period_s)
        down_policies_s = max((one.periodSeconds for one in down.policies), default=0)
        return cls(period_s, up.stabilizationWindowSeconds, down_s, up_policies_s, down_policies_s)

    def expire(self, history: ScaleHistory, now_s: float) -> None:
        history.forget(now_s, self.up_window_s, self.down_window_s, max(self.up_policies_s, self.down_policies_s))


def decide_by_range(spec: HorizontalPodAutoscalerSpec, current: int, *, is_own_zero: bool) -> ScaleDecision | None:
    """Decide without metrics if the target is switched off or outside the range. Otherwise return None. A target
    without replicas is switched off, unless ``is_own_zero`` says that the autoscaler has removed them."""
    if not current and not is_own_zero:
        message = "scaling is disabled since the replica count of the target is zero"
        return ScaleDecision(0, conditions=[Condition("ScalingActive", False, "ScalingDisabled", message)])
    if current > spec.maxReplicas:
        return ScaleDecision(spec.maxReplicas, "Current number of replicas above Spec.MaxReplicas")
    if current < spec.minReplicas:
        return ScaleDecision(spec.minReplicas, "Current number of replicas below Spec.MinReplicas")
    return None


def owns_zero(autoscaler: HorizontalPodAutoscaler, history: ScaleHistory) -> bool:
    """Return whether the stored autoscaler may start its target if that has no replicas. One that has never decided
    may, because a restore of the autoscaler loses the condition ``ScaledToZero``."""
    conditions = {one.type: one.status for one in autoscaler.status.conditions}
    is_new = "ScalingActive" not in conditions and not autoscaler.spec.minReplicas
    is_stopping = history.scaling is not None and history.scaling[1] == 0
    return is_new or is_stopping or conditions.get("ScaledToZero") == "True"


def zero_conditions(autoscaler: HorizontalPodAutoscaler, *, is_own_zero: bool) -> list[Condition]:
    """Return the condition ``ScaledToZero``. It first appears when the autoscaler keeps its target without replicas."""
    if is_own_zero:
        return [Condition("ScaledToZero", True, "ScaledToZero", "the target has no replicas until a metric rises")]
    ended = Condition("ScaledToZero", False, "NotScaledToZero", "the autoscaler does not keep the target at zero")
    return [ended] if any(one.type == ended.type for one in autoscaler.status.conditions) else []


def without_selector(reason: str, message: str) -> ScaleDecision:
    """Return the decision for a target whose selector is absent, malformed or ambiguous."""
    condition = Condition("ScalingActive", False, reason, message)
    if reason == "SelectorRequired":
        condition = condition._replace(reason="InvalidSelector", message="the HPA target's scale is missing a selector")
    warnings = [(reason, message), ("FailedComputeMetricsReplicas", message)]
    return ScaleDecision(None, conditions=[condition], warnings=warnings)


def decide(
    autoscaler: HorizontalPodAutoscaler,
    target: TargetState,
    readings: Sequence[MetricReading],
    history: ScaleHistory,
    now_s: float,
    settings: AutoscalerSettings,
    timers: Timers,
) -> ScaleDecision:
    """Decide by the metrics, and add the recommendation to the history. A metric that fails prevents scaling down, but
    not scaling up.

    Args:
        autoscaler: an autoscaler with its defaults.
        readings: one for each metric of the spec.
        now_s: the time on the clock of the history.
    """
    calculator, made = ReplicaCalculator(autoscaler, target, settings), ScaleDecision(None)
    best: Proposal | None = None
    failures: list[MetricError] = []
    may_grow = False
    for metric, reading in zip(autoscaler.spec.metrics, readings, strict=True):
        try:
            proposal = calculator.propose(metric, reading)
        except MetricError as failure:
            failures.append(failure)
            made.metrics.append(MetricStatus(type=""))
            made.warnings.append((failure.reason, str(failure)))
        else:
            made.metrics.append(proposal.status)
            may_grow |= not proposal.is_below_target
            if best is None or not best.replicas or proposal.replicas > best.replicas:
                best = proposal
    if best is None or (failures and best.replicas < target.replicas):
        first, share = failures[0], f"{len(failures)} invalid out of {len(readings)}"
        message = f"the HPA was unable to compute the replica count: {first}"
        made.conditions.append(Condition("ScalingActive", False, first.reason, message))
        message = f"invalid metrics ({share}), first error is: {first.summary}"
        made.warnings.append(("FailedComputeMetricsReplicas", message))
        return made
    wanted, current = max(best.replicas, 0), target.replicas
    if wanted != current:
        made.why = f"{best.metric} above target" if wanted > current else "All metrics below target"
    history.recommend(now_s, wanted)
    timers.expire(history, now_s)
    steady, able = _stabilized(autoscaler.spec, current, wanted, history, may_grow=may_grow)
    made.replicas, limited = _limited(autoscaler.spec, current, steady, history, now_s, timers.period_s)
    message = f"the HPA was able to successfully calculate a replica count from {best.metric}"
    made.conditions += [able, Condition("ScalingActive", True, "ValidMetricFound", message), limited]
    return made


def _stabilized(
    spec: HorizontalPodAutoscalerSpec, current: int, wanted: int, history: ScaleHistory, *, may_grow: bool
) -> tuple[int, Condition]:
    """Move only as far as all recommendations of a window agree. Without a behavior, Kubernetes takes the highest
    recommendation, even if the target has fewer replicas. That is allowed only with ``may_grow``."""
    highest = max([wanted, *(one.replicas for one in history.higher)])
    lowest = min([wanted, *(one.replicas for one in history.lower)])
    has_behavior = spec.HasField("behavior")
    steady = min(max(current, lowest), highest) if has_behavior else highest
    if not may_grow:
        steady = min(steady, max(current, wanted))
    if steady == wanted:
        return steady, Condition("AbleToScale", True, "ReadyForNewScale", "recommended size matches current size")
    is_up = has_behavior and wanted >= current
    direction, compared, chosen = ("Up", "lower", "lowest") if is_up else ("Down", "higher", "highest")
    message = f"recent recommendations were {compared} than current one, applying the {chosen} recent recommendation"
    return steady, Condition("AbleToScale", True, f"Scale{direction}Stabilized", message)


def _limited(
    spec: HorizontalPodAutoscalerSpec, current: int, wanted: int, history: ScaleHistory, now_s: float, period_s: float
) -> tuple[int, Condition]:
    """Apply the allowed rate, the minimum and the maximum. Without a behavior, the target may double or grow to 4 in
    each period, and shrink at any rate."""
    if spec.HasField("behavior"):
        most = _furthest(spec.behavior.scaleUp, current, history, now_s, sign=1)
        least = _furthest(spec.behavior.scaleDown, current, history, now_s, sign=-1)
    else:
        most, least = max(2 * min(current, history.replicas_before(current, now_s, period_s, sign=1)), 4), 0
    most, least = max(most, current), min(least, current)
    if wanted > most < spec.maxReplicas:
        replicas, reason, why = most, "ScaleUpLimit", "increasing faster than the maximum scale rate"
    elif wanted > spec.maxReplicas:
        replicas, reason, why = spec.maxReplicas, "TooManyReplicas", "more than the maximum replica count"
    elif wanted < least > spec.minReplicas:
        replicas, reason, why = least, "ScaleDownLimit", "decreasing faster than the maximum scale rate"
    elif wanted < spec.minReplicas:
        replicas, reason, why = spec.minReplicas, "TooFewReplicas", "less than the minimum replica count"
    else:
        message = "the desired count is within the acceptable range"
        return wanted, Condition("ScalingLimited", False, "DesiredWithinRange", message)
    return replicas, Condition("ScalingLimited", True, reason, f"the desired replica count is {why}")


def _furthest(rules: HPAScalingRules, current: int, history: ScaleHistory, now_s: float, *, sign: int) -> int:
    """Return the furthest number of replicas that the policies allow, upwards (``sign`` 1) or downwards (-1). Each
    policy counts from the number of replicas at the start of its period."""
    if rules.selectPolicy == "Disabled":
        return current
    ends = []
    for policy in rules.policies:
        start = history.replicas_before(current, now_s, policy.periodSeconds, sign=sign)
        if policy.type == "Pods":
            ends.append(start + sign * policy.value)
        else:  # with floats, as in Kubernetes: 10% more than 50 pods is 56
            ends.append((math.ceil if sign > 0 else int)(start * (1 + sign * policy.value / 100)))
    return max(ends) if (rules.selectPolicy != "Min") == (sign > 0) else min(ends)
