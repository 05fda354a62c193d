"""An extension server for the three APIs of metrics, which plays the scripts of the cases for one controller."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

from aiohttp import web

from controlplane.kube.encoding.jsonpb import time_text
from tests.api_diff.values import Object
from tests.autoscaler_diff.cases import EMPTY, FAILS, POD_SPECS, Case
from tests.ports import free_port

#: The versions that are served, with one resource of each. Discovery ignores a version without resources.
APIS: Final = {
    "metrics.k8s.io/v1beta1": ("pods", "PodMetrics"),
    "custom.metrics.k8s.io/v1beta2": ("pods/any", "MetricValueList"),
    "external.metrics.k8s.io/v1beta1": ("any", "ExternalMetricValueList"),
}
#: A busy kube-controller-manager may decide twice in a row. The cases need more than their shortest period in between.
_BETWEEN_STEPS_S: Final = 1.5


class ScriptedMetrics:
    """Answers each request for a metric with the next step of its script.

    Args:
        cases: by name. The metric with index N of a case is called ``NAME.N``.
        now_s: the time of all measurements.
        asks_for_each: whether the controller repeats its request for the usage of pods for each resource metric.
    """

    def __init__(self, cases: Mapping[str, Case], now_s: int, *, asks_for_each: bool) -> None:
        self.port = free_port()
        #: The number of requests for each metric.
        self.requests: Counter[str] = Counter()
        self._cases = cases
        self._now = time_text(now_s)
        self._asks_for_each = asks_for_each
        self._answered_s: dict[str, float] = {}

    @asynccontextmanager
    async def serving(self, tls: ssl.SSLContext) -> AsyncIterator[None]:
        app = web.Application()
        app.router.add_get("/apis/{group}/{version}", self._discovery)
        app.router.add_get("/apis/metrics.k8s.io/v1beta1/namespaces/default/pods", self._usage)
        app.router.add_get("/apis/{group}/{version}/namespaces/default/{path:.+}", self._metric)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", self.port, ssl_context=tls).start()
            yield
        finally:
            await asyncio.sleep(0.5)  # the event loop sees that the clients have closed their connections
            await runner.cleanup()

    async def _discovery(self, request: web.Request) -> web.Response:
        version = "{group}/{version}".format_map(request.match_info)
        name, kind = APIS[version]
        resources = [{"name": name, "singularName": "", "namespaced": True, "kind": kind, "verbs": ["get"]}]
        head = {"kind": "APIResourceList", "apiVersion": "v1"}
        return web.json_response({**head, "groupVersion": version, "resources": resources})

    async def _next(self, name: str, index: int, count: int, repeats: int = 1) -> list[tuple[int, Any]] | None:
        """Return the values of the next step with their positions, or None if the step is a failure."""
        script, key = self._cases[name].metrics[index][1], f"{name}.{index}"
        if key in self._answered_s and self.requests[key] % repeats == 0:
            await asyncio.sleep(self._answered_s[key] + _BETWEEN_STEPS_S - time.monotonic())
        self._answered_s[key] = time.monotonic()
        step = script[min(self.requests[key] // repeats, len(script) - 1)]
        self.requests[key] += 1
        if step == FAILS:
            return None
        values = [] if step == EMPTY else step if isinstance(step, list) else [step] * count
        return [(number, value) for number, value in enumerate(values) if value is not None]

    async def _usage(self, request: web.Request) -> web.Response:
        name = request.query["labelSelector"].removeprefix("app=")
        case = self._cases[name]
        indexes = [index for index, (metric, _) in enumerate(case.metrics) if metric["type"].endswith("Resource")]
        values = await self._next(name, indexes[0], len(case.states), len(indexes) if self._asks_for_each else 1)
        spec = POD_SPECS[case.pod_spec]
        running = [*spec["containers"], *(one for one in spec.get("initContainers", ()) if "restartPolicy" in one)]

        def item(number: int, value: float) -> Object:
            used = {"cpu": f"{round(value * 10**6 / len(running))}n", "memory": f"{round(value * 1024)}Ki"}
            containers = [{"name": one["name"], "usage": used} for one in running]
            metadata = {"name": f"{name}-{number}", "namespace": "default", "labels": {"app": name}}
            return {"metadata": metadata, "timestamp": self._now, "window": "15s", "containers": containers}

        return _answer("metrics.k8s.io/v1beta1", "PodMetricsList", values, item)

    async def _metric(self, request: web.Request) -> web.Response:
        version, path = "{group}/{version}".format_map(request.match_info), request.match_info["path"]
        metric = path.rpartition("/")[2]
        name, _, index = metric.partition(".")
        values = await self._next(name, int(index), len(self._cases[name].states) if path.startswith("pods/") else 1)
        # Each selector gives other values, so that a wrong one shows in the status.
        selector = request.query.get("labelSelector" if version.startswith("external") else "metricLabelSelector", "")
        factor = {"": 1, "a=b,c in (d,e)": 1.5}.get(selector, 7)

        def item(number: int, value: float) -> Object:
            described = {"describedObject": {"kind": "Pod", "name": f"{name}-{number}"}, "metric": {"name": metric}}
            about = {"metricName": metric} if version.startswith("external") else described
            return {**about, "timestamp": self._now, "value": f"{round(value * factor * 10**6)}u"}

        return _answer(version, APIS[version][1], values, item)


def _answer(
    version: str, kind: str, values: list[tuple[int, Any]] | None, item: Callable[[int, float], Object]
) -> web.Response:
    if values is None:
        status = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}
        return web.json_response({**status, "message": "the adapter has no such metric"}, status=404)
    return web.json_response(
        {"kind": kind, "apiVersion": version, "metadata": {}, "items": [item(*one) for one in values]}
    )
