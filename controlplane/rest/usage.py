"""The metrics API of Kubernetes (``metrics.k8s.io``), which ``kubectl top`` uses. It has the current resource usage of
nodes and pods."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, Final

from controlplane.api.options import ListOptions
from controlplane.api.registry import Kind, KindTable, kind_of_resource
from controlplane.api.stored.listing import Page
from controlplane.base.errors import Code
from controlplane.kube.encoding.jsonpb import time_text
from controlplane.kube.errors import NotFoundError
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.request_parsing import RequestTarget

__all__ = ["API_VERSION", "KINDS", "measured"]

API_VERSION: Final = "metrics.k8s.io/v1beta1"
#: Kinds of the metrics API. Their objects can only be read.
KINDS: Final = KindTable(
    Kind(API_VERSION, kind, resource, (), namespaced, api_pb2.Unstructured, "unstructured")
    for kind, resource, namespaced in (("NodeMetrics", "nodes", False), ("PodMetrics", "pods", True))
)

#: These two read with the permissions of the client.
ListObjects = Callable[[Kind, ListOptions], Awaitable[Page]]
AskAgents = Callable[[api_pb2.UsageRequest], Awaitable[api_pb2.UsageResponse]]


async def measured(
    list_objects: ListObjects, ask_agents: AskAgents, target: RequestTarget, query: Mapping[str, str]
) -> dict[str, Any]:
    """The usage of one node or pod, or a list. Objects without measurements are omitted, because they do not run or
    their node does not answer.

    Raises:
        NotFoundError: the requested object has no measurement.
    """
    resource, name = target.kind.resource, target.name
    fields = [text for text in (query.get("fieldSelector"), f"metadata.name={name}" if name else "") if text]
    options = ListOptions(target.namespace, query.get("labelSelector", ""), ",".join(fields))
    objects = (await list_objects(kind_of_resource(resource), options)).objects()
    asked = api_pb2.UsageRequest()
    if name and objects:  # ask only the node of this object
        asked.node = objects[0].spec.nodeName if resource == "pods" else name
    nodes = (await ask_agents(asked)).nodes if objects else ()
    items = list(_of_nodes(objects, nodes) if resource == "nodes" else _of_pods(objects, nodes))
    if not name:
        return {"kind": f"{target.kind.kind}List", "apiVersion": API_VERSION, "metadata": {}, "items": items}
    if not items:
        raise NotFoundError(
            Code.NOT_FOUND, f'{target.kind.qualified} "{name}" not found: it was not measured', reason="NotFound"
        )
    return {"kind": target.kind.kind, "apiVersion": API_VERSION, **items[0]}


def _of_nodes(objects: Iterable[Any], nodes: Iterable[api_pb2.NodeUsage]) -> Iterable[dict[str, Any]]:
    by_name = {usage.node: usage for usage in nodes}
    for node in objects:
        usage = by_name.get(node.metadata.name)
        if usage is not None:
            yield {**_head(node, usage), "usage": _quantities(usage)}


def _of_pods(objects: Iterable[Any], nodes: Iterable[api_pb2.NodeUsage]) -> Iterable[dict[str, Any]]:
    by_name: dict[tuple[str, str, str], tuple[api_pb2.NodeUsage, list[dict[str, Any]]]] = {}
    for usage in nodes:
        for one in usage.containers:
            _, containers = by_name.setdefault((usage.node, one.namespace, one.pod), (usage, []))
            containers.append({"name": one.container, "usage": _quantities(one)})
    for pod in objects:
        known = by_name.get((pod.spec.nodeName, pod.metadata.namespace, pod.metadata.name))
        if known is not None:
            yield {**_head(pod, known[0]), "containers": known[1]}


def _head(obj: Any, usage: api_pb2.NodeUsage) -> dict[str, Any]:
    metadata: dict[str, Any] = {"name": obj.metadata.name, "creationTimestamp": time_text(usage.at_ms // 1000)}
    if obj.metadata.namespace:
        metadata["namespace"] = obj.metadata.namespace
    if obj.metadata.labels:
        metadata["labels"] = dict(obj.metadata.labels)
    window = f"{usage.window_ms / 1000:g}s"
    return {"metadata": metadata, "timestamp": metadata["creationTimestamp"], "window": window}


def _quantities(used: api_pb2.NodeUsage | api_pb2.ContainerUsage) -> dict[str, str]:
    return {"cpu": f"{used.cpu_nanocores}n", "memory": f"{used.memory_bytes // 1024}Ki"}
