"""Requests that the node of a pod must answer: logs, commands, port forwarding, and resource usage.

This module finds the pod, its container and its node. The agent or kubelet of the node does the rest.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, Final, Protocol

from controlplane.api.registry import kind_of_resource
from controlplane.api.stored.listing import list_page
from controlplane.api.stored.objects import ObjectStore
from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, UnavailableError, bad_request
from controlplane.kube.node_kinds import has_kubelet
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["AgentCalls", "ContainerAddress", "RunningPods"]

_PODS: Final = kind_of_resource("pods")
_NODES: Final = kind_of_resource("nodes")
#: How many agents are asked for resource usage at the same time, and the timeout for each.
_ASKED_AT_ONCE: Final = 32
_USAGE_S: Final = 2.0


class AgentCalls(Protocol):
    """Calls to node agents. ``method`` is a method of ``quarterdeck.v1.Agent``. Both methods raise ApiError."""

    async def ask(self, node: Node, method: str, request: Any, *, timeout_s: float) -> Any:
        """Call a method with a single answer."""
        ...

    def stream(self, node: Node, method: str, request: Any) -> AsyncGenerator[Any]:
        """Call a method and yield its answers. ``request`` is a message, or an async iterator of messages for a
        bidirectional method."""
        ...


@dataclass(frozen=True, slots=True)
class ContainerAddress:
    """The node, the pod and the container that a request is for. ``container`` is empty for the whole pod."""

    agents: AgentCalls
    node: Node
    pod: Pod
    container: str

    def stream(self, method: str, request: Any) -> AsyncGenerator[Any]:
        """Call the node's agent; see :class:`AgentCalls`."""
        return self.agents.stream(self.node, method, request)


class RunningPods:
    """Sends requests for running pods to the agents of their nodes. If ``agents`` is None, every request is refused.

    Attributes:
        kubelets: calls the nodes that have a kubelet. A replica sets it when its HTTP client is loaded.
    """

    def __init__(self, store: ObjectStore, agents: AgentCalls | None) -> None:
        self._store = store
        self._agents = agents
        self.kubelets: AgentCalls | None = None

    async def find(self, namespace: str, name: str, container: str | None) -> ContainerAddress:
        """Find the node of a container. An empty ``container`` means the only one of the pod, and None means the whole
        pod.

        Raises:
            NotFoundError: there is no such pod.
            ApiError: the pod has no such container, has several, or is not on a node yet.
        """
        agents = self._reachable()
        pod: Pod = (await self._store.require(_PODS, namespace, name)).message()
        if container is not None:
            container = _container_of(pod, container)
        if not pod.spec.nodeName:
            raise bad_request(f'pod "{name}" does not have a host assigned yet')
        node: Node = (await self._store.require(_NODES, "", pod.spec.nodeName)).message()
        return ContainerAddress(self._calls_to(node, agents), node, pod, container or "")

    async def logs(self, request: api_pb2.LogsRequest) -> AsyncGenerator[api_pb2.LogChunk]:
        """Stream the log of a container."""
        place = await self.find(request.namespace, request.pod, request.container)
        asked = api_pb2.LogsRequest()
        asked.CopyFrom(request)
        asked.container = place.container
        async with aclosing(place.stream("Logs", asked)) as chunks:
            async for chunk in chunks:
                yield chunk

    async def usage(self, request: api_pb2.UsageRequest) -> api_pb2.UsageResponse:
        """The resource usage of the pods on one node, or on all nodes. With all nodes, those that do not answer in time
        are left out."""
        agents = self._reachable()
        if request.node:
            node = (await self._store.require(_NODES, "", request.node)).message()
            calls = self._calls_to(node, agents)
            return await calls.ask(node, "Usage", request, timeout_s=_USAGE_S)  # type: ignore[no-any-return]
        nodes = (await list_page(self._store.kv, _NODES, "")).objects()
        turn = asyncio.Semaphore(_ASKED_AT_ONCE)

        async def ask(node: Node) -> Any:
            async with turn:
                try:
                    one = api_pb2.UsageRequest(node=node.metadata.name, window_ms=request.window_ms)
                    return (await self._calls_to(node, agents).ask(node, "Usage", one, timeout_s=_USAGE_S)).nodes
                except ApiError:  # the agent cannot be reached, or its release lacks this method
                    return ()

        answers = await asyncio.gather(*map(ask, nodes))
        return api_pb2.UsageResponse(nodes=[node for answer in answers for node in answer])

    def _calls_to(self, node: Node, agents: AgentCalls) -> AgentCalls:
        if not has_kubelet(node):
            return agents
        if self.kubelets is None:
            raise UnavailableError(Code.UNAVAILABLE, "this API server is starting: try again", reason="Unavailable")
        return self.kubelets

    def _reachable(self) -> AgentCalls:
        if self._agents is None:
            raise ApiError(Code.UNIMPLEMENTED, "this API server cannot connect to agents", reason="NotImplemented")
        return self._agents


def _container_of(pod: Pod, wanted: str) -> str:
    name = pod.metadata.name
    names = [container.name for container in (*pod.spec.containers, *pod.spec.initContainers)]
    names += [one.ephemeralContainerCommon.name for one in pod.spec.ephemeralContainers]
    if wanted and wanted not in names:
        raise bad_request(f"container {wanted} is not valid for pod {name}; it has: {', '.join(names)}")
    if not wanted and len(pod.spec.containers) > 1:
        raise bad_request(f"a container name must be specified for pod {name}, choose one of: {', '.join(names)}")
    return wanted or names[0]
