"""Reads the CPU and memory usage of pods: from an extension server for ``metrics.k8s.io``, such as metrics-server, or
from the agents."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final
from urllib.parse import urlencode

from controlplane.base.clock import Clock
from controlplane.base.options import parse_duration_s
from controlplane.controllers.workloads.podautoscaler_decide import PodUsage
from controlplane.controllers.workloads.podautoscaler_metrics import ReadExtension
from controlplane.kube.errors import ApiError, bad_request
from controlplane.kube.quantity import to_nano
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["AgentUsage", "Usage", "read_pod_usage"]

log = logging.getLogger("quarterdeck.workloads")

#: Returns the resource usage of the pods on a node.
Usage = Callable[[api_pb2.UsageRequest], Awaitable[api_pb2.UsageResponse]]
#: The usage of pods, by namespace and name.
_ByPod = Mapping[tuple[str, str], PodUsage]

#: The agents average CPU usage over the period of the autoscaler, within these limits. The kernel counts in steps of
#: 10 ms, so a shorter window would be too coarse for small pods.
_WINDOW_MIN_S: Final = 3
_WINDOW_MAX_S: Final = 15
_ASKED_AT_ONCE: Final = 32


class AgentUsage:
    """Asks the agents of the nodes on which pods run. Autoscalers with the same period share an answer for a third of
    that period."""

    def __init__(self, usage: Usage, clock: Clock) -> None:
        self._usage = usage
        self._clock = clock
        self._turn = asyncio.Semaphore(_ASKED_AT_ONCE)
        #: For each period in whole seconds: the time at which its answers expire, and the answers by node.
        self._answers: dict[int, tuple[float, dict[str, _ByPod]]] = {}

    async def of(self, pods: Sequence[Pod], period_s: float) -> _ByPod:
        """Return the usage of these pods during the last period. Pods whose agent does not answer are left out."""
        period, now_s = min(int(period_s), _WINDOW_MAX_S), self._clock.monotonic()
        window_s = max(period, _WINDOW_MIN_S)
        self._answers = {other: kept for other, kept in self._answers.items() if kept[0] > now_s}
        _, by_node = self._answers.setdefault(period, (now_s + period / 3, {}))
        running = [pod for pod in pods if pod.spec.nodeName and pod.status.phase == "Running"]
        nodes = sorted({pod.spec.nodeName for pod in running} - by_node.keys())
        by_node.update(zip(nodes, await asyncio.gather(*(self._ask(node, window_s) for node in nodes)), strict=True))
        places = (((pod.metadata.namespace, pod.metadata.name), by_node[pod.spec.nodeName]) for pod in running)
        return {key: on_node[key] for key, on_node in places if key in on_node}

    async def _ask(self, node: str, window_s: int) -> _ByPod:
        try:
            async with self._turn:
                answer = await self._usage(api_pb2.UsageRequest(node=node, window_ms=window_s * 1000))
        except ApiError as error:
            log.debug("event=usage_unknown node=%s reason=%s", node, error)
            return {}
        found: dict[tuple[str, str], PodUsage] = {}
        for measured in answer.nodes:
            containers: dict[tuple[str, str], dict[str, dict[str, int]]] = {}
            for one in measured.containers:
                used = {"cpu": one.cpu_nanocores, "memory": one.memory_bytes * 10**9}
                containers.setdefault((one.namespace, one.pod), {})[one.container] = used
            times = measured.at_ms / 1000, measured.window_ms / 1000
            found.update((pod, PodUsage(used_by, *times)) for pod, used_by in containers.items())
        return found


async def read_pod_usage(read: ReadExtension, namespace: str, selector: str) -> dict[tuple[str, str], PodUsage]:
    """Return the usage of the selected pods, by namespace and name.

    Raises:
        NotFoundError: no extension server serves the API.
        ApiError: the server has failed, or its answer is malformed.
    """
    query = urlencode({"labelSelector": selector})
    document = await read(f"/apis/metrics.k8s.io/v1beta1/namespaces/{namespace}/pods?{query}")
    try:
        return {(namespace, item["metadata"]["name"]): _usage(item) for item in json.loads(document).get("items") or ()}
    except (AttributeError, KeyError, RecursionError, TypeError, ValueError) as error:
        raise bad_request(f"the answer is not a list of pod metrics: {error!r}") from error


def _usage(item: Any) -> PodUsage:
    containers = {
        one["name"]: {resource: to_nano(str(one["usage"][resource])) for resource in ("cpu", "memory")}
        for one in item["containers"]
    }
    return PodUsage(containers, datetime.fromisoformat(item["timestamp"]).timestamp(), parse_duration_s(item["window"]))
