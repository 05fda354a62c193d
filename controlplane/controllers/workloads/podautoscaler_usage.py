"""The CPU and memory usage of pods, from the agents or from an extension server such as metrics-server."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from controlplane.base.clock import Clock
from controlplane.base.formats.times import time_s
from controlplane.base.processes.options import parse_duration_s
from controlplane.client.caches import Cache
from controlplane.controllers.workloads.podautoscaler_metric_decide import MetricSample
from controlplane.kube.errors import ApiError
from controlplane.kube.objects import node_is_silent
from controlplane.kube.quantity import to_nano
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["AgentUsage", "PodUsage", "Usage", "parse_pod_metrics", "samples_of"]

log = logging.getLogger("quarterdeck.workloads")

#: Returns the resource usage of the pods on a node.
Usage = Callable[[api_pb2.UsageRequest], Awaitable[api_pb2.UsageResponse]]

#: The agents average CPU usage over the period of the autoscaler, within these limits. The kernel counts in steps of
#: 10 ms, so a shorter window would be too coarse for small pods.
_WINDOW_MIN_S: Final = 3
_WINDOW_MAX_S: Final = 15
_ASKED_AT_ONCE: Final = 32


@dataclass(frozen=True, slots=True)
class PodUsage:
    """The resource usage of a pod's containers, by resource, in billionths of the unit. It is the average over the
    ``window_s`` seconds that ended at ``at_s``."""

    containers: Mapping[str, Mapping[str, int]]
    at_s: float
    window_s: float


#: The usage of the pods of a node, by namespace and name.
_ByPod = Mapping[tuple[str, str], PodUsage]


class AgentUsage:
    """Asks the agents of the nodes on which pods run. Autoscalers with the same period share an answer for a third of
    that period. Dead nodes are not asked, because each request would occupy a worker until its timeout."""

    def __init__(self, usage: Usage, nodes: Cache[Node], clock: Clock) -> None:
        self._usage = usage
        self._nodes = nodes
        self._clock = clock
        self._turn = asyncio.Semaphore(_ASKED_AT_ONCE)
        #: For each period in whole seconds: the time at which its answers expire, and the answers by node.
        self._answers: dict[int, tuple[float, dict[str, _ByPod]]] = {}

    async def of(self, pods: Sequence[Pod], period_s: float) -> dict[str, PodUsage]:
        """Return the usage of these pods in the last period, by name. Pods whose agent does not answer are left out."""
        period, now_s = min(int(period_s), _WINDOW_MAX_S), self._clock.monotonic()
        window_s = max(period, _WINDOW_MIN_S)
        self._answers = {other: kept for other, kept in self._answers.items() if kept[0] > now_s}
        _, by_node = self._answers.setdefault(period, (now_s + period / 3, {}))
        running = [pod for pod in pods if pod.spec.nodeName and pod.status.phase == "Running"]
        nodes = sorted({pod.spec.nodeName for pod in running} - by_node.keys())
        by_node.update(zip(nodes, await asyncio.gather(*(self._ask(node, window_s) for node in nodes)), strict=True))
        places = (((pod.metadata.namespace, pod.metadata.name), by_node[pod.spec.nodeName]) for pod in running)
        return {key[1]: on_node[key] for key, on_node in places if key in on_node}

    async def _ask(self, node: str, window_s: int) -> _ByPod:
        if (known := self._nodes.get(node)) is not None and node_is_silent(known):
            return {}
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


def parse_pod_metrics(items: Sequence[Any]) -> dict[str, PodUsage]:
    """Convert the items of a PodMetricsList. Malformed ones raise the errors of the conversions."""
    return {
        item["metadata"]["name"]: PodUsage(
            {
                one["name"]: {resource: to_nano(str(amount)) for resource, amount in (one.get("usage") or {}).items()}
                for one in item.get("containers") or ()
            },
            time_s(item["timestamp"]) if item.get("timestamp") else 0,
            parse_duration_s(item.get("window") or "0"),
        )
        for item in items
    }


def samples_of(usage: Mapping[str, PodUsage], resource: str, container: str) -> dict[str, MetricSample]:
    """Return each pod's usage of a resource, in one container or, if ``container`` is empty, in all. A pod is left out
    unless all these containers were measured."""
    samples = {}
    for pod, used in usage.items():
        amounts = [one.get(resource) for name, one in used.containers.items() if container in ("", name)]
        if amounts and None not in amounts:
            samples[pod] = MetricSample(sum(-(-(nano or 0) // 10**6) for nano in amounts), used.at_s, used.window_s)
    return samples
