"""Finds the address of a pod, Service or node for requests that a replica forwards.

Replicas connect to pods directly, as kube-apiserver does. They never use the cluster IP of a Service, because only
nodes serve it.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from controlplane.base.errors import Code
from controlplane.base.rand import Rand
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import ApiError, NotFoundError, UnavailableError, bad_request
from controlplane.kube.objects import AGENT_HTTP_PORT
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Service
from controlplane.pb.k8s.discovery_v1_pb2 import Endpoint, EndpointSlice
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["Destination", "Destinations", "NodeDestinations", "ready_endpoints", "unavailable"]

_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
#: Maximum number of endpoints that are considered for one request.
_CANDIDATES_MAX: Final = 16
#: Clients name this port without reading the Node, so it also stands for an agent's port.
_USUAL_KUBELET_PORT: Final = "10250"


@dataclass(frozen=True, slots=True)
class Destination:
    """An HTTP server. ``scheme`` is ``http`` or ``https``."""

    scheme: str
    host: str
    port: int

    @property
    def address(self) -> str:
        """The host and port as a URL contains them."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class NodeDestinations:
    """The ports for a request to a node.

    Attributes:
        asked: the port that the request names, or the default.
        secure: the HTTPS port of the node's kubelet or agent; None: the request is for another program.
        is_agent: the request is for an agent.
    """

    node: Node
    asked: Destination
    secure: Destination | None = None
    is_agent: bool = False


def unavailable(message: str) -> ApiError:
    """Build the error for a destination that cannot be reached now."""
    return UnavailableError(Code.UNAVAILABLE, message, reason="ServiceUnavailable")


def ready_endpoints(slices: Iterable[EndpointSlice], port_name: str) -> Iterator[tuple[Endpoint, int]]:
    """Yield each ready endpoint of a Service's port, with the port number at that endpoint."""
    for part in slices:
        for port in part.ports:
            if port.name == port_name and port.port:
                for endpoint in part.endpoints:
                    if endpoint.addresses and (endpoint.conditions.ready or not endpoint.conditions.HasField("ready")):
                        yield endpoint, port.port


class Destinations:
    """Resolves objects to addresses. Every method raises ApiError, with the messages of Kubernetes.

    A ``target`` is the name in the URL of a proxy subresource: ``NAME``, ``NAME:PORT`` or ``SCHEME:NAME:PORT``.
    """

    def __init__(self, api: ResourceCalls, rand: Rand) -> None:
        self._api = api
        self._rand = rand

    async def of_pod(self, namespace: str, target: str) -> Destination:
        """Find a port of a pod. The default is the first port that its containers declare."""
        scheme, name, port = _split(target, "pod")
        pod: Pod = (await self._get("pods", namespace, name)).pod
        if not pod.status.podIP:
            raise bad_request(f'pod "{name}" has no IP address yet')
        declared = (one.containerPort for container in pod.spec.containers for one in container.ports)
        number = _number(port) if port else next(declared, _DEFAULT_PORTS[scheme])
        return Destination(scheme, _allowed(pod.status.podIP), number)

    async def of_node(self, target: str) -> Destination:
        """Find a port of a node. The default is the HTTP port of its agent, or the port of its kubelet."""
        return (await self.ports_of_node(target)).asked

    async def ports_of_node(self, target: str) -> NodeDestinations:
        """Find the port of :meth:`of_node`, and the port at which the node checks the certificate of a replica."""
        scheme, name, port = _split(target, "node")
        node = (await self._get("nodes", "", name)).node
        host = next((one.address for one in node.status.addresses if one.type == "InternalIP"), "")
        if not host:
            raise unavailable(f'node "{name}" has no InternalIP')
        kubelet_port = node.status.daemonEndpoints.kubeletEndpoint.Port
        agent_port = node.metadata.annotations.get(AGENT_HTTP_PORT)
        if port not in ("", str(kubelet_port)) and not (agent_port and port == _USUAL_KUBELET_PORT):
            return NodeDestinations(node, Destination(scheme, _allowed(host), _number(port)))
        secure = Destination("https", _allowed(host), kubelet_port) if kubelet_port else None
        if agent_port:
            return NodeDestinations(
                node, Destination("http", _allowed(host), _number(agent_port)), secure, is_agent=True
            )
        return NodeDestinations(node, Destination("https", _allowed(host), _number(str(kubelet_port))), secure)

    async def of_service(self, namespace: str, target: str) -> Destination:
        """Choose a ready pod of a Service. The port is the name or number of one of the Service's ports.

        Endpoints that are not pods of the namespace are skipped. Otherwise everybody who may write endpoints could send
        requests to any host that the replica reaches.
        """
        scheme, name, port = _split(target, "service")
        service: Service = (await self._get("services", namespace, name)).service
        port_name = _port_name(service, _number(port)) if port.isdigit() else port
        for endpoint, number in (await self._endpoints(service, port_name))[:_CANDIDATES_MAX]:
            if await self._is_pod(namespace, endpoint):
                return Destination(scheme, _allowed(endpoint.addresses[0]), number)
        raise unavailable(f'no endpoints available for service "{target}"')

    async def of_extension_server(self, namespace: str, name: str, port: int) -> list[Destination]:
        """Choose some ready endpoints of the Service that an APIService names. They need not be pods."""
        service: Service = (await self._get("services", namespace, name, local=True)).service
        if service.spec.type == "ExternalName":
            return [Destination("https", service.spec.externalName, port)]
        if found := (await self._endpoints(service, _port_name(service, port)))[:_CANDIDATES_MAX]:
            return [Destination("https", _allowed(endpoint.addresses[0]), number) for endpoint, number in found]
        raise unavailable(f'no endpoints available for service "{name}"')

    async def _get(self, resource: str, namespace: str, name: str, *, local: bool = False) -> api_pb2.Object:
        asked = api_pb2.GetRequest(resource=resource, namespace=namespace, name=name, serializable=local)
        return await self._api.get(asked)

    async def _endpoints(self, service: Service, port_name: str) -> list[tuple[Endpoint, int]]:
        """The ready endpoints of a port, beginning with a random one."""
        listed = api_pb2.ListRequest(
            resource="endpointslices",
            namespace=service.metadata.namespace,
            label_selector=f"kubernetes.io/service-name={service.metadata.name}",
            serializable=True,
        )
        slices = [item.endpoint_slice for item in (await self._api.list(listed)).items]
        found = list(ready_endpoints(slices, port_name))
        first = self._rand.randint(0, len(found) - 1) if found else 0
        return found[first:] + found[:first]

    async def _is_pod(self, namespace: str, endpoint: Endpoint) -> bool:
        """Whether an endpoint refers to a pod of the namespace, and has the address of this pod."""
        if not endpoint.targetRef.name:
            return False
        try:
            status = (await self._get("pods", namespace, endpoint.targetRef.name, local=True)).pod.status
        except NotFoundError:
            return False
        return endpoint.addresses[0] in (status.podIP, *(one.ip for one in status.podIPs))


def _split(target: str, kind: str) -> tuple[str, str, str]:
    """Split a target into scheme, name and port. The port may be empty."""
    parts = target.split(":")
    scheme, name, port = parts if len(parts) == 3 else ("", *parts, "")[:3]
    if len(parts) > 3 or not name or scheme not in ("", *_DEFAULT_PORTS):
        raise bad_request(f'invalid {kind} request "{target[:300]}": use NAME, NAME:PORT or https:NAME:PORT')
    return scheme or "http", name, port


def _number(port: str) -> int:
    if not (port.isascii() and port.isdigit() and len(port) < 6 and 0 < int(port) < 65_536):
        raise bad_request(f'invalid port "{port[:64]}": must be a number between 1 and 65535')
    return int(port)


def _port_name(service: Service, number: int) -> str:
    name = next((one.name for one in service.spec.ports if one.port == number), None)
    if name is None:
        raise unavailable(f'no service port {number} found for service "{service.metadata.name}"')
    return name


def _allowed(host: str) -> str:
    """Return an IP address if requests may be forwarded to it. Link-local addresses are refused, because clouds serve
    the credentials of a machine there. Loopback is allowed, because the pods of local clusters use it."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError as error:
        raise bad_request(f"address not allowed: {host[:64]!r} is not an IP address") from error
    ip = getattr(ip, "ipv4_mapped", None) or ip
    if ip.is_link_local or ip.is_multicast or ip.is_unspecified:
        raise bad_request(f"address not allowed: {host} is link-local, multicast or unspecified")
    return host
