"""Finds the URLs of an application in its manifests, and the Service port behind each URL. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from chaos.app.manifests import DEFINITION, Application, Manifest, items, name_of, namespace_of
from chaos.judge.urls import shown_url
from chaos.workload.application import manifest
from chaos.workload.url_client import checked_url
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.values import at

__all__ = ["UrlRoute", "guess_routes", "route_of", "with_probe_services"]

_PORTS: Final = {"http": 80, "https": 443, "tcp": 0}
#: The host of requests to an Ingress rule that accepts every host, and the label that replaces a wildcard.
_ANY_HOST: Final = "any-host"


@dataclass(frozen=True, slots=True)
class UrlRoute:
    """The way from a URL to a Service.

    Attributes:
        service: ``NAMESPACE/NAME``. It is empty if the backend of an Ingress is not a Service.
        port: the number or the name of the Service's port.
        ingress: ``NAMESPACE/NAME`` of the Ingress that receives the requests. Empty: they go to the Service itself.
        fallback: the URL to try if this one is a guess and does not answer.
    """

    url: str
    service: str
    port: int | str
    ingress: str = ""
    fallback: str = ""


def route_of(application: Application, url: str) -> UrlRoute:
    """Return the route of a URL whose host is that of an Ingress rule or the name of a Service.

    Raises:
        ConfigError: the URL is invalid, or the application does not serve it.
    """
    parts, shown = checked_url(url), shown_url(url)
    host, port = parts.raw_host or "", parts.port
    rules = [rule for rule in _rules(application) if port == _PORTS[parts.scheme] and rule.accepts(host, parts.path)]
    best = max(rules, key=lambda one: (one.host == host, bool(one.host), len(one.path), one.is_exact), default=None)
    named = [one for one in application.of_kind("Service") if host in _names(one)]
    if best is not None and (best.host or not named):
        return UrlRoute(url, best.service, best.port, best.ingress)
    if not named:
        known = ", ".join(route.url for route in guess_routes(application)) or "none"
        raise ConfigError(
            f"{shown}: no Ingress rule and no Service of the manifests matches it; their URLs are: {known}"
        )
    if len(named) > 1:
        raise ConfigError(f"{shown}: several namespaces have this Service; write {host}.{namespace_of(named[0])}")
    service = named[0]
    if at(service, "spec", "type") == "ExternalName":
        raise ConfigError(f"{shown}: the Service {_key(service)} leads out of the cluster")
    if port is None or port not in (ports := [one.get("port") for one in _tcp_ports(service)]):
        listed = ", ".join(map(str, ports)) or "none"
        raise ConfigError(f"{shown}: the Service {_key(service)} has no TCP port {port}; it has: {listed}")
    return UrlRoute(url, _key(service), port)


def guess_routes(application: Application) -> list[UrlRoute]:
    """Return a route for each path of an Ingress, and then for each TCP port of a Service that selects pods."""
    routes: dict[str, UrlRoute] = {}
    services = {_key(one): one for one in application.of_kind("Service")}
    for rule in _rules(application):
        origin = f"http://{rule.host.replace('*', _ANY_HOST) or _ANY_HOST}"
        backend = services.get(rule.service, {})
        probed = (_probe_of(application, backend, port) for port in _tcp_ports(backend))
        path = next((str(probe.get("path") or "/") for probe in probed if probe is not None), "")
        fallback = origin + path if path != rule.path and path and rule.accepts(rule.host, path) else ""
        url = origin + rule.path
        routes.setdefault(url, UrlRoute(url, rule.service, rule.port, rule.ingress, fallback))
    # A bare pod, or a pod that an operator creates, belongs to none of the workloads.
    may_select_others = bool(application.of_kind("Pod", "ReplicaSet", "ReplicationController", DEFINITION))
    for key, service in services.items():
        is_unique = sum(name_of(one) == name_of(service) for one in services.values()) == 1
        host = name_of(service) if is_unique else f"{name_of(service)}.{namespace_of(service)}"
        has_pods = _containers(application, service) or (may_select_others and at(service, "spec", "selector"))
        for port in _tcp_ports(service) if has_pods else ():
            url = plain = f"tcp://{host}:{port['port']}"
            if (probe := _probe_of(application, service, port)) is not None:
                scheme, path = str(probe.get("scheme") or "http").lower(), str(probe.get("path") or "")
                url = f"{scheme}://{host}:{port['port']}/{path.removeprefix('/')}"
            routes.setdefault(url, UrlRoute(url, key, port["port"], fallback=plain if url != plain else ""))
    return list(routes.values())


def with_probe_services(application: Application) -> Application:
    """If the application has no URL, add a Service for each workload whose readiness probe uses a port."""
    if guess_routes(application):
        return application
    objects, notes = list(application.objects), list(application.notes)
    taken = {_key(one) for one in application.of_kind("Service")}
    for name, workload in application.workloads.items():
        containers = items(workload, "spec", "template", "spec", "containers")
        probed = (at(one, "readinessProbe", kind, "port") for kind in ("httpGet", "tcpSocket") for one in containers)
        if (port := next(filter(None, probed), None)) is None:
            continue
        labels = at(workload, "spec", "template", "metadata", "labels")
        spec = {"selector": labels, "ports": [{"port": _PORTS["http"], "targetPort": port}]}
        service = manifest("Service", f"probe-{name.name.replace('.', '-')}"[:63].rstrip("-"), spec, name.namespace)
        if _key(service) not in taken:
            taken.add(_key(service))
            objects.append((str(name), service))
            notes.append(f"the Service {_key(service)} was added to request the readiness probe of {name}")
    return Application(tuple(objects), tuple(notes))


@dataclass(frozen=True, slots=True)
class _Rule:
    """One path of an Ingress. An empty host stands for all hosts."""

    ingress: str
    host: str
    path: str
    is_exact: bool
    service: str
    port: int | str

    def accepts(self, host: str, path: str) -> bool:
        if self.host not in ("", host, f"*.{host.partition('.')[2]}"):
            return False
        return (path or "/") == self.path if self.is_exact else f"{path}/".startswith(f"{self.path.rstrip('/')}/")


def _rules(application: Application) -> Iterator[_Rule]:
    for ingress in application.of_kind("Ingress"):
        paths = [(rule, path) for rule in items(ingress, "spec", "rules") for path in items(rule, "http", "paths")]
        if default := at(ingress, "spec", "defaultBackend"):
            paths.append(({}, {"backend": default}))
        for rule, path in paths:
            name = at(path, "backend", "service", "name")
            service = f"{namespace_of(ingress)}/{name}" if name else ""
            port = at(path, "backend", "service", "port", "number") or at(path, "backend", "service", "port", "name")
            is_exact = path.get("pathType") == "Exact"
            yield _Rule(_key(ingress), rule.get("host") or "", path.get("path") or "/", is_exact, service, port or 0)


def _key(one: Manifest) -> str:
    return f"{namespace_of(one)}/{name_of(one)}"


def _names(service: Manifest) -> Sequence[str]:
    short = f"{name_of(service)}.{namespace_of(service)}"
    return name_of(service), short, f"{short}.svc", f"{short}.svc.cluster.local"


def _tcp_ports(service: Manifest) -> list[Manifest]:
    return [
        one for one in items(service, "spec", "ports") if one.get("port") and (one.get("protocol") or "TCP") == "TCP"
    ]


def _containers(application: Application, service: Manifest) -> list[Manifest]:
    """Return the containers of the workloads whose pods a Service selects."""
    selector = at(service, "spec", "selector") or {}
    return [
        container
        for name, workload in application.workloads.items()
        if selector and name.namespace == namespace_of(service)
        if selector.items() <= (at(workload, "spec", "template", "metadata", "labels") or {}).items()
        for container in items(workload, "spec", "template", "spec", "containers")
    ]


def _probe_of(application: Application, service: Manifest, port: Manifest) -> Manifest | None:
    """Return the ``httpGet`` of a probe that asks the same container port as this port of the Service. A readiness
    probe is preferred."""
    containers = _containers(application, service)
    named = {one.get("name"): one.get("containerPort") for each in containers for one in items(each, "ports")}

    def number(value: Any) -> Any:
        return named.get(value, value) if isinstance(value, str) else value

    wanted = number(port.get("targetPort") or port["port"])
    probes = (at(one, kind, "httpGet") for kind in ("readinessProbe", "livenessProbe") for one in containers)
    return next((probe for probe in probes if probe and number(probe.get("port")) == wanted), None)
