"""Finds the URLs of an application in its manifests, and the Service port behind each URL. This module does no I/O."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final
from urllib.parse import quote

from chaos.app.manifests import GATEWAY_API, Application, Manifest, items, name_of, namespace_of
from chaos.judge.objects import POD_LABELS
from chaos.judge.urls import shown_url
from chaos.workload.application import manifest
from chaos.workload.stores import STORE_PORTS
from chaos.workload.url_client import checked_url
from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.values import at

__all__ = ["UrlRoute", "guess_routes", "route_of", "with_probe_services"]

_PORTS: Final = {"http": 80, "https": 443, "tcp": 0, "grpc": 0}
_PROTOCOLS: Final = ("http", "https", "grpc", "tcp")
#: The host of requests to an Ingress rule that accepts every host, and the label that replaces a wildcard.
_ANY_HOST: Final = "any-host"


@dataclass(frozen=True, slots=True)
class UrlRoute:
    """The way from a URL to a Service.

    Attributes:
        service: ``NAMESPACE/NAME``. It is empty if the backend of an Ingress is not a Service.
        port: the number or the name of the Service's port.
        ingress: ``NAMESPACE/NAME`` of the Ingress that receives the requests. Empty: they go to the Service itself.
        fallbacks: the URLs to try, in this order, if this one is a guess and does not answer.
        is_protocol_unknown: nothing in the manifests says that the port speaks the URL's protocol.
        path: the path that an HTTPRoute sends to the Service. Empty: the URL is not that of an HTTPRoute.
    """

    url: str
    service: str
    port: int | str
    ingress: str = ""
    fallbacks: tuple[str, ...] = ()
    is_protocol_unknown: bool = False
    path: str = ""


def route_of(application: Application, url: str) -> UrlRoute:
    """Return the route of a URL whose host is that of an Ingress rule or an HTTPRoute, or the name of a Service.

    Raises:
        ConfigError: the URL is invalid, or the application does not serve it.
    """
    parts, shown = checked_url(url), shown_url(url)
    host, port = parts.raw_host or "", parts.port
    rules = [rule for rule in _rules(application) if port == _PORTS[parts.scheme] and rule.accepts(host, parts.path)]
    best = max(rules, key=lambda one: (one.host == host, bool(one.host), len(one.path), one.is_exact), default=None)
    named = [one for one in application.of_kind("Service") if host in _names(one)]
    if best is not None and (best.host or not named):
        return UrlRoute(url, best.service, best.port, best.ingress, path=best.sent(parts.raw_path))
    if not named:
        known = ", ".join(route.url for route in guess_routes(application)) or "none"
        raise ConfigError(
            f"{shown}: no Ingress, HTTPRoute or Service of the manifests matches it; their URLs are: {known}"
        )
    if len(named) > 1:
        raise ConfigError(f"{shown}: several namespaces have this Service; write {host}.{namespace_of(named[0])}")
    service = named[0]
    if at(service, "spec", "type") == "ExternalName":
        raise ConfigError(f"{shown}: the Service {_key(service)} leads out of the cluster")
    ports = [one.get("port") for one in _tcp_ports(service)]
    if port is None or port not in ports:
        listed = ", ".join(map(str, ports)) or "none"
        raise ConfigError(f"{shown}: the Service {_key(service)} has no TCP port {port}; it has: {listed}")
    return UrlRoute(url, _key(service), port)


def guess_routes(application: Application) -> list[UrlRoute]:
    """Return a route for each path of an Ingress or HTTPRoute, and then for each TCP port of a Service with pods."""
    routes: dict[str, UrlRoute] = {}
    services = {_key(one): one for one in application.of_kind("Service")}
    for rule in _rules(application):
        origin = f"http://{rule.host.replace('*', _ANY_HOST) or _ANY_HOST}"
        backend = services.get(rule.service, {})
        probed = (_probe_of(application, backend, port) for port in _tcp_ports(backend))
        path = next((str(probe.get("path") or "/") for probe in probed if probe is not None), "")
        may_probe = rule.ingress and path != rule.path and path and rule.accepts(rule.host, path)
        url, fallbacks = origin + rule.path, (origin + path,) if may_probe else ()
        routes.setdefault(
            url, UrlRoute(url, rule.service, rule.port, rule.ingress, fallbacks, path=rule.sent(rule.path))
        )
    for service in services.values():
        is_unique = sum(name_of(one) == name_of(service) for one in services.values()) == 1
        host = name_of(service) if is_unique else f"{name_of(service)}.{namespace_of(service)}"
        for port in _tcp_ports(service) if _selected(application, service) else ():
            route = _port_route(application, service, port, f"{host}:{port['port']}")
            routes.setdefault(route.url, route)
    return list(routes.values())


def _port_route(application: Application, service: Manifest, port: Manifest, address: str) -> UrlRoute:
    """Guess the protocol of a port from its probe, its name or its number. An open port is the last resort."""
    urls = {scheme: f"{scheme}://{address}{'/' * scheme.startswith('http')}" for scheme in _PROTOCOLS}
    words = re.findall(r"[a-z]+", f"{port.get('appProtocol')} {port.get('name')} {port.get('targetPort')}".lower())
    named = next((scheme for scheme in ("grpc", "https", "http") if scheme in words), "")
    if (probe := _probe_of(application, service, port)) is not None:
        named = str(probe.get("scheme") or "http").lower()
        urls[named] = f"{named}://{address}/{str(probe.get('path') or '').removeprefix('/')}"
    elif (probe := _probe_of(application, service, port, "grpc")) is not None:
        named, urls["grpc"] = "grpc", f"grpc://{address}/{probe.get('service') or ''}".removesuffix("/")
    elif not named and {port["port"], port.get("targetPort")} & STORE_PORTS.keys():
        return UrlRoute(urls["tcp"], _key(service), port["port"])  # some databases block clients that send HTTP
    first = urls.pop(named or "http")
    return UrlRoute(first, _key(service), port["port"], fallbacks=tuple(urls.values()), is_protocol_unknown=not named)


def with_probe_services(application: Application) -> Application:
    """If the application has no URL, add a Service for each workload whose readiness probe uses a port."""
    if guess_routes(application) or application.may_generate:
        return application
    objects, notes = list(application.objects), list(application.notes)
    taken = {_key(one) for one in application.of_kind("Service")}
    for name, workload in application.workloads.items():
        containers = items(workload, "spec", "template", "spec", "containers")
        probed = (
            at(one, "readinessProbe", kind, "port") for kind in ("httpGet", "grpc", "tcpSocket") for one in containers
        )
        if (port := next(filter(None, probed), None)) is None:
            continue
        labels = at(workload, "spec", "template", "metadata", "labels")
        spec = {"selector": labels, "ports": [{"port": _PORTS["http"], "targetPort": port}]}
        service = manifest("Service", f"probe-{name.name.replace('.', '-')}"[:63].rstrip("-"), spec, name.namespace)
        if _key(service) not in taken:
            taken.add(_key(service))
            objects.append((str(name), service))
            notes.append(f"the Service {_key(service)} was added to request the readiness probe of {name}")
    return replace(application, objects=tuple(objects), notes=tuple(notes))


@dataclass(frozen=True, slots=True)
class _Rule:
    """One path of an Ingress, or without ``ingress`` of an HTTPRoute. An empty host stands for all hosts.
    ``rewrite`` is the path of a ``URLRewrite`` filter."""

    ingress: str
    host: str
    path: str
    is_exact: bool
    service: str
    port: int | str
    rewrite: Any = None

    def sent(self, path: str) -> str:
        """Return :attr:`UrlRoute.path`."""
        if self.ingress:
            return ""
        if (prefix := at(self.rewrite, "replacePrefixMatch")) is not None:
            path = str(prefix).rstrip("/") + path.removeprefix(self.path.rstrip("/"))
        return quote(str(at(self.rewrite, "replaceFullPath") or path or "/"), safe="/%:@!$&'()*+,;=")

    def accepts(self, host: str, path: str) -> bool:
        """The wildcard of an Ingress stands for one label, and that of an HTTPRoute for several."""
        is_below = not self.ingress and self.host.startswith("*.") and host.endswith(self.host[1:])
        if self.host not in ("", host, f"*.{host.partition('.')[2]}") and not is_below:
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
    for route in application.of_custom_kind(GATEWAY_API, "HTTPRoute"):
        yield from _route_rules(route, application.of_custom_kind(GATEWAY_API, "Gateway"))


def _route_rules(route: Manifest, gateways: Sequence[Manifest]) -> Iterator[_Rule]:
    """Yield the matches that a plain GET meets. Of several backends, take the Service with the most weight."""
    hosts = items(route, "spec", "hostnames") or [
        at(listener, "hostname") or ""
        for parent in items(route, "spec", "parentRefs")
        for gateway in gateways
        if _key(gateway) == f"{at(parent, 'namespace') or namespace_of(route)}/{at(parent, 'name')}"
        for listener in items(gateway, "spec", "listeners")
        if at(parent, "sectionName") in (None, at(listener, "name"))
    ]
    for rule in items(route, "spec", "rules"):
        backends = [one for one in items(rule, "backendRefs") if at(one, "kind") in (None, "Service") and _weight(one)]
        if (backend := max(backends, key=_weight, default=None)) is None:
            continue
        service = f"{at(backend, 'namespace') or namespace_of(route)}/{at(backend, 'name')}"
        rewrite = next(filter(None, (at(one, "urlRewrite", "path") for one in items(rule, "filters"))), None)
        for match in items(rule, "matches") or [{}]:
            kind, path = at(match, "path", "type"), str(at(match, "path", "value") or "/")
            needs_more = at(match, "headers") or at(match, "queryParams") or at(match, "method") not in (None, "GET")
            for host in () if needs_more or kind == "RegularExpression" else hosts or [""]:
                yield _Rule("", str(host), path, kind == "Exact", service, at(backend, "port") or 0, rewrite)


def _weight(backend: Any) -> int:
    return weight if isinstance(weight := at(backend, "weight"), int) else 1


def _key(one: Manifest) -> str:
    return f"{namespace_of(one)}/{name_of(one)}"


def _names(service: Manifest) -> Sequence[str]:
    short = f"{name_of(service)}.{namespace_of(service)}"
    return name_of(service), short, f"{short}.svc", f"{short}.svc.cluster.local"


def _tcp_ports(service: Manifest) -> list[Manifest]:
    return [
        one for one in items(service, "spec", "ports") if one.get("port") and (one.get("protocol") or "TCP") == "TCP"
    ]


def _selected(application: Application, service: Manifest) -> list[Manifest]:
    """Return the pods and pod templates that a Service selects."""
    selector, templates = at(service, "spec", "selector") or {}, []
    if not selector or selector.keys() & POD_LABELS:
        return []
    for one in (*application.workloads.values(), *application.of_kind("Pod")):
        template = at(one, "spec", "template") or one
        labels = at(template, "metadata", "labels") or {}
        if namespace_of(one) == namespace_of(service) and selector.items() <= labels.items():
            templates.append(template)
    return templates


def _probe_of(application: Application, service: Manifest, port: Manifest, handler: str = "httpGet") -> Manifest | None:
    """Return the handler of a probe that asks the same container port as this port of the Service. A readiness
    probe is preferred."""
    containers = [one for pod in _selected(application, service) for one in items(pod, "spec", "containers")]
    named = {one.get("name"): one.get("containerPort") for each in containers for one in items(each, "ports")}

    def number(value: Any) -> Any:
        return named.get(value, value) if isinstance(value, str) else value

    wanted = number(port.get("targetPort") or port["port"])
    probes = (at(one, kind, handler) for kind in ("readinessProbe", "livenessProbe") for one in containers)
    return next((probe for probe in probes if probe and number(probe.get("port")) == wanted), None)
