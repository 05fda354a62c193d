"""Reads the metrics of a HorizontalPodAutoscaler.

CPU time and memory come from the extension server for ``metrics.k8s.io`` if there is one, or else from the agents.
Metrics of the types Pods and Object come from ``custom.metrics.k8s.io``, and those of the type External from
``external.metrics.k8s.io``, which servers such as prometheus-adapter and KEDA provide.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeVar
from urllib.parse import quote, urlencode

from controlplane.api.columns import selector_text
from controlplane.base.formats.json_limits import parse_json
from controlplane.client.caches import KindSource
from controlplane.controllers.workloads.podautoscaler_metric_decide import MetricReading, MetricSample
from controlplane.controllers.workloads.podautoscaler_usage import AgentUsage, PodUsage, parse_pod_metrics, samples_of
from controlplane.kube.errors import ApiError, NotFoundError, bad_request
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.quantity import to_milli
from controlplane.kube.validation import validate_label_selector
from controlplane.pb.k8s.autoscaling_v2_pb2 import CrossVersionObjectReference, HorizontalPodAutoscaler, MetricSpec
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector

__all__ = ["MetricsClient", "ReadExtension"]

T = TypeVar("T")

#: Returns the document at a path such as ``/apis/GROUP/VERSION/things?a=b``. It raises NotFoundError if the API has no
#: extension server, and another ApiError if the server fails.
ReadExtension = Callable[[str], Awaitable[bytes]]


class _Api(NamedTuple):
    """An API for metrics: its name in messages, its group, and its versions with the preferred one first."""

    name: str
    group: str
    versions: tuple[str, ...]


_RESOURCE: Final = _Api("resource metrics API", "metrics.k8s.io", ("v1beta1",))
_CUSTOM: Final = _Api("custom metrics API", "custom.metrics.k8s.io", ("v1beta2", "v1beta1"))
_EXTERNAL: Final = _Api("external metrics API", "external.metrics.k8s.io", ("v1beta1",))
_OF_RESOURCES: Final = ("Resource", "ContainerResource")


class _NotServedError(Exception):
    """No extension server serves an API."""


class MetricsClient:
    """A client of the three APIs for metrics."""

    def __init__(self, read: ReadExtension, agents: AgentUsage, kinds: KindSource) -> None:
        self._read = read
        self._agents = agents
        self._kinds = kinds

    async def of(
        self, autoscaler: HorizontalPodAutoscaler, selector: str, pods: Sequence[Pod], period_s: float
    ) -> list[MetricReading]:
        """Read each metric of an autoscaler whose target selects ``pods`` with ``selector``."""
        namespace, metrics = autoscaler.metadata.namespace, autoscaler.spec.metrics
        usage: Mapping[str, PodUsage] = {}
        problem = ""
        if any(one.type in _OF_RESOURCES for one in metrics):
            try:
                usage = await self._usage(namespace, selector, pods, period_s)
            except ApiError as error:
                problem = error.message

        async def reading(metric: MetricSpec) -> MetricReading:
            if metric.type not in _OF_RESOURCES:
                return await self._extension_reading(metric, namespace, selector)
            resource = metric.resource.name or metric.containerResource.name
            return MetricReading(samples_of(usage, resource, metric.containerResource.container), problem)

        return await asyncio.gather(*map(reading, metrics))

    async def _usage(self, namespace: str, selector: str, pods: Sequence[Pod], period_s: float) -> dict[str, PodUsage]:
        try:
            path = _path("namespaces", namespace, "pods", labelSelector=selector)
            usage = await self._fetch(_RESOURCE, path, parse_pod_metrics)
        except _NotServedError:
            usage = await self._agents.of(pods, period_s)
        if not usage:
            raise bad_request(f"no metrics returned from {_RESOURCE.name}")
        return usage

    async def _extension_reading(self, spec: MetricSpec, namespace: str, pods: str) -> MetricReading:
        api = _EXTERNAL if spec.type == "External" else _CUSTOM
        try:
            if spec.type == "External":
                metric = spec.external.metric
                path = _path("namespaces", namespace, metric.name, labelSelector=_selector(metric.selector))
                values = await self._fetch(api, path, _series)
            elif spec.type == "Pods":
                metric = spec.pods.metric
                selectors = {"labelSelector": pods, "metricLabelSelector": _selector(metric.selector)}
                path = _path("namespaces", namespace, "pods", "*", metric.name, **selectors)
                values = await self._fetch(api, path, _by_object)
            else:
                values = await self._of_object(spec, namespace)
        except _NotServedError:
            return MetricReading({}, _failed(api, f"no APIService serves {api.group}; install a metrics adapter"))
        except ApiError as error:
            return MetricReading({}, error.message)
        return MetricReading(values, "" if values else f"no metrics returned from {api.name}")

    async def _of_object(self, spec: MetricSpec, namespace: str) -> dict[str, MetricSample]:
        metric, of_object = spec.object.metric, self._segments(spec.object.describedObject)
        path = _path("namespaces", namespace, *of_object, metric.name, metricLabelSelector=_selector(metric.selector))
        values = await self._fetch(_CUSTOM, path, _series)
        if len(values) != 1:
            why = f"the custom metrics API server returned {len(values)} results when we asked for exactly one"
            raise bad_request(_failed(_CUSTOM, why))
        return values

    def _segments(self, described: CrossVersionObjectReference) -> tuple[str, ...]:
        """The path of an object's metrics in the autoscaler's namespace. A Namespace always means that namespace."""
        group = described.apiVersion.rpartition("/")[0]
        if (group, described.kind) == ("", "Namespace"):
            return ("metrics",)
        for kind in self._kinds.all():
            if (kind.api_version.rpartition("/")[0], kind.kind) == (group, described.kind):
                plural = kind.resource.partition(".")[0]
                return f"{plural}.{group}" if group else plural, described.name
        raise bad_request(_failed(_CUSTOM, f'no matches for kind "{described.kind}" in group "{group}"'))

    async def _fetch(self, api: _Api, path: str, parse: Callable[[Sequence[Any]], T]) -> T:
        """Read a list and parse its items. Raises _NotServedError or ApiError."""
        for version in api.versions:
            try:
                return parse(parse_json(await self._read(f"/apis/{api.group}/{version}/{path}")).get("items") or ())
            except NotFoundError:
                continue
            except ApiError as error:
                raise bad_request(_failed(api, error.message)) from error
            except (AttributeError, KeyError, TypeError, ValueError) as error:
                raise bad_request(_failed(api, f"the answer is not a list of metric values: {error!r}")) from error
        raise _NotServedError


def _failed(api: _Api, why: str) -> str:
    return f"unable to fetch metrics from {api.name}: {why}"


def _path(*segments: str, **selectors: str) -> str:
    """Build a path with its query. The control plane reads it with all permissions, so each name must stay one
    segment."""
    for segment in segments:
        if segment in ("", ".", "..") or "/" in segment or "%" in segment:
            raise bad_request(f"{segment!r} is not a valid name: it must not be empty, '.' or '..', or contain / or %")
    query = urlencode({name: selector for name, selector in selectors.items() if selector})
    return "/".join(quote(segment, safe="*") for segment in segments) + (f"?{query}" if query else "")


def _selector(selector: LabelSelector) -> str:
    """Convert the selector of a metric to text. The API accepts any selector there, so it is validated here."""
    validate_label_selector(selector, "selector", faults := FieldErrors())
    if faults.causes:
        raise bad_request(f"{faults.causes[0].field}: {faults.causes[0].message}")
    expressions = [(one.key, one.operator, one.values) for one in selector.matchExpressions]
    return selector_text(selector.matchLabels, expressions) if selector.matchLabels or expressions else ""


def _series(items: Sequence[Any]) -> dict[str, MetricSample]:
    return {str(number): MetricSample(to_milli(str(item["value"]))) for number, item in enumerate(items)}


def _by_object(items: Sequence[Any]) -> dict[str, MetricSample]:
    return {item["describedObject"]["name"]: MetricSample(to_milli(str(item["value"]))) for item in items}
