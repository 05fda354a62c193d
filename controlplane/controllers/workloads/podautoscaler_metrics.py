"""Reads the metrics of a HorizontalPodAutoscaler that extension servers provide, such as prometheus-adapter and KEDA.

Metrics of the types Pods and Object come from ``custom.metrics.k8s.io``, and those of the type External from
``external.metrics.k8s.io``.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import quote, urlencode

from controlplane.api.columns import selector_text
from controlplane.client.caches import KindSource
from controlplane.controllers.workloads.podautoscaler_decide import MetricReading
from controlplane.kube.errors import ApiError, NotFoundError, bad_request
from controlplane.kube.quantity import to_nano
from controlplane.pb.k8s.autoscaling_v2_pb2 import CrossVersionObjectReference, HorizontalPodAutoscaler, MetricSpec
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector

__all__ = ["ExtensionMetrics", "ReadExtension"]

#: Returns the document at a path such as ``/apis/GROUP/VERSION/things?a=b``. It raises NotFoundError if the API has no
#: extension server, and another ApiError if the server fails.
ReadExtension = Callable[[str], Awaitable[bytes]]

#: The versions of each API, with the preferred one first.
_CUSTOM: Final = ("custom.metrics.k8s.io/v1beta2", "custom.metrics.k8s.io/v1beta1")
_EXTERNAL: Final = ("external.metrics.k8s.io/v1beta1",)


class ExtensionMetrics:
    """A client of the APIs for custom and external metrics."""

    def __init__(self, read: ReadExtension, kinds: KindSource) -> None:
        self._read = read
        self._kinds = kinds

    async def of(self, autoscaler: HorizontalPodAutoscaler, pods: str) -> dict[int, MetricReading]:
        """Read the metrics of an autoscaler whose target selects ``pods``. The keys are indexes of ``spec.metrics``."""
        wanted = {n: one for n, one in enumerate(autoscaler.spec.metrics) if one.type in ("External", "Object", "Pods")}
        readings = (self._reading(one, autoscaler.metadata.namespace, pods) for one in wanted.values())
        return dict(zip(wanted, await asyncio.gather(*readings), strict=True))

    async def _reading(self, spec: MetricSpec, namespace: str, pods: str) -> MetricReading:
        metric = getattr(spec, spec.type.lower()).metric
        selector = _selector(metric.selector) if metric.selector.ByteSize() else ""
        try:
            if spec.type == "External":
                path = _path("namespaces", namespace, metric.name, labelSelector=selector)
            elif spec.type == "Pods":
                selectors = {"labelSelector": pods, "metricLabelSelector": selector}
                path = _path("namespaces", namespace, "pods", "*", metric.name, **selectors)
            else:
                of_object = self._segments(spec.object.describedObject)
                path = _path("namespaces", namespace, *of_object, metric.name, metricLabelSelector=selector)
            return MetricReading(_values(await self._fetch(_EXTERNAL if spec.type == "External" else _CUSTOM, path)))
        except ApiError as error:
            return MetricReading({}, f"unable to get metric {metric.name}: {error.message}")

    def _segments(self, described: CrossVersionObjectReference) -> tuple[str, ...]:
        """The path of an object's metrics in the autoscaler's namespace. A Namespace always means that namespace."""
        group = described.apiVersion.rpartition("/")[0]
        if (group, described.kind) == ("", "Namespace"):
            return ("metrics",)
        for kind in self._kinds.all():
            if (kind.api_version.rpartition("/")[0], kind.kind) == (group, described.kind):
                plural = kind.resource.partition(".")[0]
                return f"{plural}.{group}" if group else plural, described.name
        raise bad_request(f'no matches for kind "{described.kind}" in group "{group}"')

    async def _fetch(self, versions: Sequence[str], path: str) -> bytes:
        for api_version in versions:
            try:
                return await self._read(f"/apis/{api_version}/{path}")
            except NotFoundError:
                continue
        raise bad_request(f"no APIService serves {versions[0].partition('/')[0]}; install a metrics adapter")


def _path(*segments: str, **selectors: str) -> str:
    """Build a path with its query. The control plane reads it with all permissions, so each name must stay one
    segment."""
    for segment in segments:
        if segment in ("", ".", "..") or "/" in segment or "%" in segment:
            raise bad_request(f"{segment!r} is not a valid name: it must not be empty, '.' or '..', or contain / or %")
    query = urlencode({name: selector for name, selector in selectors.items() if selector})
    return "/".join(quote(segment, safe="*") for segment in segments) + (f"?{query}" if query else "")


def _selector(selector: LabelSelector) -> str:
    return selector_text(selector.matchLabels, ((e.key, e.operator, e.values) for e in selector.matchExpressions))


def _values(document: bytes) -> Mapping[str, int]:
    """Add up the values of a list of metrics for each object. External metrics belong to no object."""
    values: dict[str, int] = {}
    try:
        items: Any = json.loads(document).get("items") or ()
        for item in items:
            name = (item.get("describedObject") or {}).get("name", "")
            values[name] = values.get(name, 0) + to_nano(str(item["value"]))
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError) as error:
        raise bad_request(f"the answer is not a list of metric values: {error!r}") from error
    if not values:
        raise bad_request("no metrics returned")
    return values
