"""Finds the address at which a URL reaches a Service or an Ingress without DNS, and the URL of a workload."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final
from urllib.parse import SplitResult, urlsplit

from chaos.cluster.driver import Capability, ClusterDriver
from chaos.cluster.target import TargetUrl, WorkloadName
from chaos.cluster.workloads import list_messages, read_workload
from controlplane.base.errors import ConfigError
from controlplane.client import ApiClient
from controlplane.kube.ingresses import HTTP_PORT, HTTPS_PORT
from controlplane.pb.k8s.core_v1_pb2 import Container, PodSpec, Service, ServicePort
from controlplane.pb.k8s.intstr_pb2 import IntOrString
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressRule

__all__ = ["resolve_url", "service_url"]

#: The default port of each scheme.
_PORTS: Final = {"http": HTTP_PORT, "https": HTTPS_PORT, "tcp": 0}
#: Ports that are taken for HTTP although neither a name nor a probe says so.
_HTTP_PORTS: Final = frozenset({80, 3000, 8000, 8080})
#: Nothing says that the path ``/`` exists, so every answer but a server error is good.
_NO_SERVER_ERROR: Final = tuple(range(200, 500))


async def resolve_url(client: ApiClient, driver: ClusterDriver | None, url: str, namespace: str) -> TargetUrl:
    """Find the Ingress rule or the Service that a URL's host names. Any other host is left to DNS.

    A Service is named as in a pod of ``namespace``: ``NAME``, ``NAME.NAMESPACE`` or ``NAME.NAMESPACE.svc.DOMAIN``. Its
    port may be left out if it has only one.

    Raises:
        ConfigError: the URL is invalid, or its Service or Ingress has no such port or no address.
        ApiError: the cluster does not answer.
    """
    parsed = _parsed(url)
    host = (parsed.hostname or "").rstrip(".")
    if _port_of(parsed) in {HTTP_PORT, HTTPS_PORT} and (rules := _rules(host, await list_messages(client, Ingress))):
        return _at_ingress(url, parsed, rules)
    name, *rest = host.split(".")
    if rest[1:2] in ([], ["svc"]):
        for service in (await client.list(Service)).items:
            if (service.metadata.name, service.metadata.namespace) == (name, rest[0] if rest else namespace):
                return _at_service(driver, url, service, _port(service, parsed))
    return TargetUrl(url)


async def service_url(client: ApiClient, driver: ClusterDriver | None, workload: WorkloadName) -> TargetUrl | None:
    """Return a URL of a Service that selects the workload's pods, or None if no such Service has a cluster IP.

    The best port is that of an HTTP readiness probe, whose path the URL gets. The next best is another port for HTTP.
    Any other port only gets connections. Raises ApiError.
    """
    template = (await read_workload(client, workload)).spec.template
    labels = set(template.metadata.labels.items())
    found: list[tuple[int, bool, TargetUrl]] = []
    for service in (await client.list(Service, namespace=workload.namespace)).items:
        if _has_address(service) and service.spec.selector and set(service.spec.selector.items()) <= labels:
            for port in _tcp_ports(service):
                rank, scheme, path = _request(template.spec, port)
                url = f"{scheme}://{service.metadata.name}.{workload.namespace}:{port.port}{path}"
                at = _at_service(driver, url, service, port.port, _NO_SERVER_ERROR if rank == 1 else ())
                found.append((rank, service.metadata.name != workload.name, at))
    return min(found, key=lambda each: each[:2])[2] if found else None


def _parsed(url: str) -> SplitResult:
    """Parse a URL. The errors do not repeat it, because it may contain a secret."""
    try:
        parsed = urlsplit(url)
        is_valid = parsed.scheme in _PORTS and parsed.hostname and parsed.port != 0
    except ValueError as error:
        raise ConfigError("a URL has an invalid host or port; write it like http://shop.example:8080/cart") from error
    if not is_valid:
        raise ConfigError("a URL must start with http://, https:// or tcp://, and have a host")
    if "@" in parsed.netloc:
        raise ConfigError(f"the URL of {parsed.hostname} has a user or a password, which would be recorded; remove it")
    return parsed


def _port_of(url: SplitResult) -> int:
    return url.port or _PORTS[url.scheme]


# -- Services ----------------------------------------------------------------------------------------------------------


def _has_address(service: Service) -> bool:
    return service.spec.clusterIP not in {"", "None"}


def _tcp_ports(service: Service) -> list[ServicePort]:
    return [port for port in service.spec.ports if port.protocol in {"", "TCP"}]


def _port(service: Service, url: SplitResult) -> int:
    name, ports = f"{service.metadata.namespace}/{service.metadata.name}", [port.port for port in _tcp_ports(service)]
    if not _has_address(service):
        raise ConfigError(f"the Service {name} has no cluster IP; name another Service, or an address, in the URL")
    if _port_of(url) in ports:
        return _port_of(url)
    if url.port is None and len(ports) == 1:
        return ports[0]
    raise ConfigError(
        f"the Service {name} has no TCP port {_port_of(url)}; it has: {', '.join(map(str, ports)) or 'none'}"
    )


def _at_service(
    driver: ClusterDriver | None, url: str, service: Service, port: int, statuses: tuple[int, ...] = ()
) -> TargetUrl:
    name = f"{service.metadata.namespace}/{service.metadata.name}"
    inside = driver is not None and driver.can(Capability.POD_NETWORKS)
    return TargetUrl(url, (service.spec.clusterIP, port), name, inside, statuses)


def _request(pod: PodSpec, port: ServicePort) -> tuple[int, str, str]:
    """Return the rank of a Service's port (0 is the best), and the scheme and the path of a request to it."""
    for container in pod.containers:
        get = container.readinessProbe.handler.httpGet
        if (probed := _number(container, get.port)) and probed == _number(container, port.targetPort):
            return 0, get.scheme.lower() or "http", "/" + get.path.removeprefix("/")
    words = {port.appProtocol, port.name.partition("-")[0], port.targetPort.strVal.partition("-")[0]}
    if "https" in words or port.port == HTTPS_PORT:
        return 1, "https", "/"
    return (1, "http", "/") if "http" in words or port.port in _HTTP_PORTS else (2, "tcp", "")


def _number(container: Container, port: IntOrString) -> int:
    """Return the number of a port, or 0 if the container has no port of this name."""
    if not port.strVal:
        return port.intVal
    return next((each.containerPort for each in container.ports if each.name == port.strVal), 0)


# -- Ingresses ---------------------------------------------------------------------------------------------------------


def _rules(host: str, ingresses: Sequence[Ingress]) -> list[tuple[Ingress, IngressRule]]:
    """Return the rules for a host, the oldest first. A wildcard stands for one label, and yields to an exact name."""
    by_age = sorted(ingresses, key=lambda ingress: ingress.metadata.creationTimestamp.seconds)
    for name in (host, f"*.{host.partition('.')[2]}"):
        if found := [(ingress, rule) for ingress in by_age for rule in ingress.spec.rules if rule.host == name]:
            return found
    return []


def _at_ingress(url: str, parsed: SplitResult, rules: Sequence[tuple[Ingress, IngressRule]]) -> TargetUrl:
    _, ingress, backend = max(_backends(parsed.path or "/", rules), key=lambda each: each[0])
    namespace = ingress.metadata.namespace
    address = next((each.ip for each in ingress.status.loadBalancer.ingress if each.ip), "")
    if not address:
        raise ConfigError(
            f"the Ingress {namespace}/{ingress.metadata.name} has no address; see `qd -n {namespace} describe ingress "
            f"{ingress.metadata.name}`, or name its Service in the URL"
        )
    return TargetUrl(url, (address, _port_of(parsed)), backend and f"{namespace}/{backend}")


def _backends(path: str, rules: Sequence[tuple[Ingress, IngressRule]]) -> Iterator[tuple[int, Ingress, str]]:
    """Yield the precedence, the Ingress and the Service of each backend that matches the path."""
    for ingress, rule in rules:
        yield -1, ingress, ingress.spec.defaultBackend.service.name
        for each in rule.ingressRuleValue.http.paths:
            is_exact = each.pathType == "Exact"
            if path == each.path if is_exact else f"{path}/".startswith(f"{each.path.rstrip('/')}/"):
                yield 2 * len(each.path) + is_exact, ingress, each.backend.service.name
