"""Compute the number of replicas that one metric of a HorizontalPodAutoscaler asks for. All functions are pure.

For pods without measurements, the assumed usage is the one that makes the change smaller. So missing measurements never
cause scaling in either direction. Unlike in Kubernetes, a metric below its target never asks for more replicas, and one
above it never for fewer. Otherwise the surge of a rollout would add replicas, and missing pods would remove some.

The arithmetic is that of Kubernetes, because another rounding can give another number of pods: values are whole
thousandths, utilization is a whole percentage, and ratios are floats. The messages are Kubernetes' too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from controlplane.controllers.autoscaler_settings import AutoscalerSettings
from controlplane.kube.objects import pod_is_ready
from controlplane.kube.pod_amounts import of_pod
from controlplane.kube.pod_mobility import is_lost
from controlplane.kube.quantity import canonical, to_milli, to_nano
from controlplane.pb.k8s.autoscaling_v2_pb2 import (
    HorizontalPodAutoscaler,
    MetricIdentifier,
    MetricSpec,
    MetricStatus,
    MetricTarget,
    MetricValueStatus,
)
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["MetricError", "MetricReading", "MetricSample", "Proposal", "ReplicaCalculator", "TargetState"]

_INT32_MAX: Final = 2**31 - 1
_NO_PODS: Final = "no pods returned by selector while calculating replica count"


class MetricSample(NamedTuple):
    """A value in thousandths of its unit. CPU usage is the average over ``window_s`` seconds that end at ``at_s``."""

    milli: int
    at_s: float = 0
    window_s: float = 0


@dataclass(frozen=True, slots=True)
class MetricReading:
    """The values of a metric: by the name of the pod for the metrics of pods, and otherwise under any keys. If the
    metric could not be read, ``problem`` says why."""

    values: Mapping[str, MetricSample]
    problem: str = ""


@dataclass(frozen=True, slots=True)
class TargetState:
    """The target of an autoscaler at the Unix time ``wall_s``.

    Attributes:
        replicas, status_replicas: the numbers in the spec and in the status of its scale.
        pods: the pods that it selects.
    """

    replicas: int
    status_replicas: int
    pods: Sequence[Pod]
    wall_s: float


class Proposal(NamedTuple):
    """The replicas that a metric asks for. ``metric`` describes the metric in conditions and Events."""

    replicas: int
    metric: str
    status: MetricStatus
    is_below_target: bool


class MetricError(Exception):
    """A metric cannot propose a number. ``reason`` is the reason of the condition and the Event. ``summary`` is a
    message that also names the metric."""

    def __init__(self, reason: str, message: str, summary: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.summary = summary


class _UnusableError(Exception):
    """The values of a metric, or the pods, do not allow a calculation."""


class _Groups(NamedTuple):
    """The values that count by pod name, the pods without a value, and the pods that are still starting."""

    known: dict[str, int]
    missing: list[str]
    starting: list[str]


class ReplicaCalculator:
    """Evaluates the metrics of one autoscaler for one state of its target."""

    def __init__(self, autoscaler: HorizontalPodAutoscaler, target: TargetState, settings: AutoscalerSettings) -> None:
        self._namespace = autoscaler.metadata.namespace
        self._target = target
        self._settings = settings
        self._below, self._above = (
            to_nano(rules.tolerance.string) / 1e9 if rules.HasField("tolerance") else settings.tolerance
            for rules in (autoscaler.spec.behavior.scaleDown, autoscaler.spec.behavior.scaleUp)
        )

    def propose(self, metric: MetricSpec, reading: MetricReading) -> Proposal:
        """Return the replicas that a metric asks for. Raises MetricError."""
        status = MetricStatus(type=metric.type)
        match metric.type:
            case "Resource":
                calculate, about = self._by_resource, f"{metric.resource.name} resource"
            case "ContainerResource":
                calculate, about = self._by_resource, f"{metric.containerResource.container} container"
            case "Pods":
                calculate, about = self._by_pods, "pods"
            case "Object":
                calculate, about = self._by_object, "object"
            case "External":
                calculate, about = self._by_external, f"{metric.external.metric.name} external"
            case _:
                message = f'unknown metric source type "{metric.type}"'
                raise MetricError("InvalidMetricSourceType", message, message)
        try:
            replicas, description = calculate(metric, reading, status)
        except _UnusableError as error:
            summary = f"failed to get {about} metric value: {_context(metric)}{error}"
            raise MetricError(f"FailedGet{metric.type}Metric", str(error), summary) from error
        excess = _excess(metric, status)
        current = self._target.replicas
        has_pods = current > 0 and self._target.status_replicas > 0  # otherwise the status shows no average
        if has_pods and excess * (replicas - current) < 0:
            replicas = current
        return Proposal(min(replicas, _INT32_MAX), description, status, excess < 0)

    # -- the types of metrics: each fills in the status, and returns the replicas and its description ------------------

    def _by_resource(self, metric: MetricSpec, reading: MetricReading, status: MetricStatus) -> tuple[int, str]:
        if container := metric.containerResource.container:
            resource, target = metric.containerResource.name, metric.containerResource.target
            status.containerResource.name, status.containerResource.container = resource, container
            shown = status.containerResource.current
        else:
            resource, target = metric.resource.name, metric.resource.target
            status.resource.name, shown = resource, status.resource.current
        is_average = target.HasField("averageValue")
        try:
            groups = self._groups(_values(reading, f"unable to get metrics for resource {resource}"), resource)
            if is_average:
                return self._for_average(groups, target, shown, resource), f"{resource} resource"
            replicas = self._for_utilization(groups, target.averageUtilization, shown, resource, container)
        except _UnusableError as error:
            measure = "usage" if is_average else "utilization"
            raise _UnusableError(f"failed to get {resource} {measure}: {error}") from error
        return replicas, f"{resource} {'container ' if container else ''}resource utilization (percentage of request)"

    def _by_pods(self, metric: MetricSpec, reading: MetricReading, status: MetricStatus) -> tuple[int, str]:
        name = metric.pods.metric.name
        status.pods.metric.CopyFrom(metric.pods.metric)
        groups = self._groups(_values(reading, f"unable to get metric {name}"), "")
        return self._for_average(groups, metric.pods.target, status.pods.current, ""), f"pods metric {name}"

    def _by_object(self, metric: MetricSpec, reading: MetricReading, status: MetricStatus) -> tuple[int, str]:
        source, target, described = metric.object, metric.object.target, metric.object.describedObject
        status.object.metric.CopyFrom(source.metric)
        status.object.describedObject.CopyFrom(described)
        is_total = target.type == "Value" and target.HasField("value")
        if not is_total and not (target.type == "AverageValue" and target.HasField("averageValue")):
            raise _UnusableError(
                "invalid object metric source: neither a value target nor an average value target was set"
            )
        failed = f"unable to get metric {source.metric.name} on {described.kind} {self._namespace}/{described.name}"
        total = sum(one.milli for one in _values(reading, failed).values())
        if is_total:
            replicas = self._for_total(total, target, status.object.current)
            return replicas, f"{described.kind} metric {source.metric.name}"
        return self._for_share(total, target, status.object.current), _external_description(source.metric)

    def _by_external(self, metric: MetricSpec, reading: MetricReading, status: MetricStatus) -> tuple[int, str]:
        source = metric.external
        status.external.metric.CopyFrom(source.metric)
        failed = f"unable to get external metric {self._namespace}/{source.metric.name}/{_go_selector(source.metric)}"
        total = sum(one.milli for one in _values(reading, failed).values())
        calculate = self._for_share if source.target.HasField("averageValue") else self._for_total
        return calculate(total, source.target, status.external.current), _external_description(source.metric)

    # -- one value for all pods, such as the length of a queue ---------------------------------------------------------

    def _for_total(self, total: int, target: MetricTarget, shown: MetricValueStatus) -> int:
        current, pods = self._target.replicas, self._target.pods
        ratio = total / _positive(to_milli(target.value.string or "0"))
        shown.value.string = _quantity(total)
        if not current:
            return math.ceil(ratio)
        if self._is_tolerated(ratio):
            return current
        if not pods:
            raise _UnusableError(f"unable to calculate ready pods: {_NO_PODS}")
        return math.ceil(ratio * sum(pod.status.phase == "Running" and pod_is_ready(pod) for pod in pods))

    def _for_share(self, total: int, target: MetricTarget, shown: MetricValueStatus) -> int:
        """The value is divided among the pods that exist. Without pods, the status shows the whole value."""
        existing, wanted = self._target.status_replicas, _positive(to_milli(target.averageValue.string))
        shown.averageValue.string = _quantity(math.ceil(total / max(existing, 1)))
        return existing if existing and self._is_tolerated(total / (wanted * existing)) else math.ceil(total / wanted)

    # -- a value for each pod ------------------------------------------------------------------------------------------

    def _groups(self, values: Mapping[str, MetricSample], resource: str) -> _Groups:
        if not self._target.pods:
            raise _UnusableError(_NO_PODS)
        groups = _Groups({name: one.milli for name, one in values.items()}, [], [])
        for pod in self._target.pods:
            name, phase = pod.metadata.name, pod.status.phase
            if pod.metadata.HasField("deletionTimestamp") or phase == "Failed" or is_lost(pod):
                groups.known.pop(name, None)
            elif phase != "Pending" and name not in values:
                groups.missing.append(name)
            elif phase == "Pending" or (resource == "cpu" and self._is_starting(pod, values[name])):
                groups.known.pop(name, None)
                groups.starting.append(name)
        if not groups.known:
            raise _UnusableError("did not receive metrics for targeted pods (pods might be unready)")
        return groups

    def _is_starting(self, pod: Pod, used: MetricSample) -> bool:
        """Whether the measured CPU usage may come from the start of the pod."""
        ready = next((one for one in pod.status.conditions if one.type == "Ready"), None)
        if ready is None or not pod.status.HasField("startTime"):
            return True
        started_s, changed_s = pod.status.startTime.seconds, ready.lastTransitionTime.seconds
        if started_s + self._settings.cpu_initialization_period_s > self._target.wall_s:
            return ready.status == "False" or used.at_s < changed_s + used.window_s
        return ready.status == "False" and started_s + self._settings.initial_readiness_delay_s > changed_s

    def _for_average(self, groups: _Groups, target: MetricTarget, shown: MetricValueStatus, resource: str) -> int:
        wanted = _positive(to_milli(target.averageValue.string or "0"))
        shown.averageValue.string = _quantity(_average(list(groups.known.values())), resource)
        return self._for_ratio(groups, lambda values: _average(list(values.values())) / wanted, lambda _: wanted)

    def _for_utilization(
        self, groups: _Groups, wanted: int, shown: MetricValueStatus, resource: str, container: str
    ) -> int:
        requests = {pod.metadata.name: _request(pod, container, resource) for pod in self._target.pods}

        def percent(values: Mapping[str, int]) -> int:
            names = values.keys() & requests.keys()
            if not (requested := sum(requests[name] for name in names)):
                raise _UnusableError("no metrics returned matched known pods")
            return max(0, min(100 * sum(values[name] for name in names) // requested, _INT32_MAX))

        shown.averageUtilization = percent(groups.known)
        counted = [value for name, value in groups.known.items() if name in requests]
        shown.averageValue.string = _quantity(_average(counted), resource)
        busy = max(100, _positive(wanted))
        return self._for_ratio(groups, lambda values: percent(values) / wanted, lambda pod: requests[pod] * busy // 100)

    def _for_ratio(
        self, groups: _Groups, ratio_of: Callable[[Mapping[str, int]], float], assumed: Callable[[str], int]
    ) -> int:
        """Return the replicas for the ratio of the pods' values to the target. Before scaling down, a pod without a
        value gets the ``assumed`` one. Before scaling up, it counts as idle, and so does a starting pod."""
        current, measured = self._target.replicas, ratio_of(groups.known)
        if not groups.missing and not (groups.starting and measured > 1):
            counted = sum(pod.metadata.name in groups.known for pod in self._target.pods)
            return current if self._is_tolerated(measured) else math.ceil(measured * counted)
        values = dict(groups.known)
        if measured < 1:
            values.update((name, assumed(name)) for name in groups.missing)
        elif measured > 1:
            values.update(dict.fromkeys((*groups.missing, *groups.starting), 0))
        adjusted = ratio_of(values)
        if self._is_tolerated(adjusted) or (measured - 1) * (adjusted - 1) < 0:
            return current
        replicas = math.ceil(adjusted * len(values))
        return current if (adjusted - 1) * (replicas - current) < 0 else replicas

    def _is_tolerated(self, ratio: float) -> bool:
        return 1 - self._below <= ratio <= 1 + self._above


def _excess(metric: MetricSpec, status: MetricStatus) -> int:
    """Return how far the value in a metric's status is above its target. The result is negative if it is below."""
    source = metric.type[0].lower() + metric.type[1:]
    shown: MetricValueStatus = getattr(status, source).current
    target: MetricTarget = getattr(metric, source).target
    if shown.HasField("averageUtilization"):
        return shown.averageUtilization - target.averageUtilization
    if shown.HasField("value"):
        return to_milli(shown.value.string) - to_milli(target.value.string)
    return to_milli(shown.averageValue.string) - to_milli(target.averageValue.string)


def _request(pod: Pod, container: str, resource: str) -> int:
    """Return the request of a container, or of the whole pod if ``container`` is empty, in thousandths."""
    spec, name = pod.spec, pod.metadata.name
    if not container and spec.resources.requests:
        if (nano := of_pod(spec, "requests").get(resource)) is None:
            raise _UnusableError(f"missing pod-level request for {resource} in Pod {name}")
        return -(-nano // 10**6)
    total = 0
    for one in (*spec.containers, *(one for one in spec.initContainers if one.restartPolicy == "Always")):
        if container in ("", one.name):
            if resource not in one.resources.requests:
                raise _UnusableError(f"missing request for {resource} in container {one.name} of Pod {name}")
            total += to_milli(one.resources.requests[resource].string)
    return total


def _values(reading: MetricReading, failed: str) -> Mapping[str, MetricSample]:
    if reading.problem:
        raise _UnusableError(f"{failed}: {reading.problem}")
    return reading.values


def _positive(target: int) -> int:
    """Validation refuses other targets, but not those that were written directly to the store."""
    if target <= 0:
        raise _UnusableError("the target of the metric must be above 0")
    return target


def _average(values: Sequence[int]) -> int:
    """Return the average, rounded toward zero."""
    total = sum(values)
    return total // len(values) if total >= 0 else -(-total // len(values))


def _quantity(milli: int, resource: str = "") -> str:
    is_binary = resource == "memory" and milli and milli % 1_024_000 == 0
    return canonical(f"{milli // 1_024_000}Ki" if is_binary else f"{milli}m")


def _context(metric: MetricSpec) -> str:
    """Return the words that Kubernetes puts before the failure of some metrics when it sums up all failures."""
    if metric.type == "External":
        name, is_share = metric.external.metric.name, metric.external.target.HasField("averageValue")
        return f"failed to get {name} external metric: " if is_share else f"failed to get external metric {name}: "
    is_share = metric.object.target.type == "AverageValue" and metric.object.target.HasField("averageValue")
    return f"failed to get {metric.object.metric.name} object metric: " if is_share else ""


def _external_description(metric: MetricIdentifier) -> str:
    return f"external metric {metric.name}({_go_selector(metric)})"


def _go_selector(metric: MetricIdentifier) -> str:
    """Format the selector of a metric as it appears in Kubernetes' messages."""
    if not metric.HasField("selector"):
        return "nil"
    labels = "".join(f"{key}: {value}," for key, value in sorted(metric.selector.matchLabels.items()))
    expressions = "".join(
        f"LabelSelectorRequirement{{Key:{one.key},Operator:{one.operator},Values:[{' '.join(one.values)}],}},"
        for one in metric.selector.matchExpressions
    )
    return (
        f"&LabelSelector{{MatchLabels:map[string]string{{{labels}}},"
        f"MatchExpressions:[]LabelSelectorRequirement{{{expressions}}},}}"
    )
