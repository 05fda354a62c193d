"""Finds the backend for the host and path of a request, and the Secret for a TLS server name. This module does no I/O.

The rules for the host itself come first, then those for its wildcard, then those without a host. Within each group, an
Exact path comes first, then the longest prefix. ImplementationSpecific means Prefix. If no rule matches, a default
backend is used. If several Ingresses have the same rule, the oldest one wins.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from urllib.parse import unquote

from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressBackend

__all__ = ["IngressRoute", "IngressRoutes", "TlsSecret"]


@dataclass(frozen=True, slots=True)
class IngressRoute:
    """A backend, and the Ingress that names it."""

    ingress: Ingress
    backend: IngressBackend


@dataclass(frozen=True, slots=True)
class TlsSecret:
    """A Secret with a certificate, and an Ingress that names it."""

    namespace: str
    name: str
    ingress: Ingress = field(compare=False)


@dataclass(slots=True)
class _Paths:
    """The rules for one host. ``depth`` is the number of segments of the longest prefix."""

    exact: dict[str, IngressRoute] = field(default_factory=dict)
    prefixes: dict[tuple[str, ...], IngressRoute] = field(default_factory=dict)
    depth: int = 0

    def add(self, path: str, path_type: str, route: IngressRoute) -> None:
        if path_type == "Exact":
            self.exact.setdefault(unquote(path), route)
        else:
            segments = _segments(path)
            self.prefixes.setdefault(segments, route)
            self.depth = max(self.depth, len(segments))

    def find(self, path: str) -> IngressRoute | None:
        segments = _segments(path)[: self.depth]
        prefixes = (self.prefixes.get(segments[:length]) for length in range(len(segments), -1, -1))
        return self.exact.get(unquote(path)) or next(filter(None, prefixes), None)


class IngressRoutes:
    """The rules of a set of Ingresses."""

    def __init__(self, ingresses: Iterable[Ingress] = ()) -> None:
        self._paths: dict[str, _Paths] = {}
        self._defaults: dict[str, IngressRoute] = {}
        self._secrets: dict[str, TlsSecret] = {}
        for ingress in sorted(ingresses, key=_seniority):
            self._add(ingress)

    def _add(self, ingress: Ingress) -> None:
        spec, hosts = ingress.spec, [rule.host.lower() for rule in ingress.spec.rules]
        for host, rule in zip(hosts, spec.rules, strict=True):
            for path in rule.ingressRuleValue.http.paths:
                paths = self._paths.setdefault(host, _Paths())
                paths.add(path.path, path.pathType, IngressRoute(ingress, path.backend))
        if spec.HasField("defaultBackend"):
            route = IngressRoute(ingress, spec.defaultBackend)
            for host in (*hosts, ""):
                self._defaults.setdefault(host, route)
            if not hosts and self._defaults[""].ingress.spec.rules:  # an Ingress without rules exists for this purpose
                self._defaults[""] = route
        for tls in spec.tls:
            for host in (tls.hosts or hosts or [""]) if tls.secretName else ():
                self._secrets.setdefault(host.lower(), TlsSecret(ingress.metadata.namespace, tls.secretName, ingress))

    def find(self, host: str, path: str) -> IngressRoute | None:
        """Return the route for the header Host, which may contain a port, and a percent-encoded path."""
        patterns = _patterns(host.partition(":")[0])
        by_rule = (paths.find(path) for pattern in patterns if (paths := self._paths.get(pattern)) is not None)
        return next(filter(None, by_rule), None) or next(filter(None, map(self._defaults.get, patterns)), None)

    def secret_for(self, server_name: str) -> TlsSecret | None:
        """Return the Secret for the name that a TLS client asks for. The name is empty if the client sent none."""
        return next(filter(None, map(self._secrets.get, _patterns(server_name))), None)

    def secrets(self) -> set[TlsSecret]:
        """Return all Secrets that :meth:`secret_for` may return."""
        return set(self._secrets.values())


def _patterns(host: str) -> tuple[str, ...]:
    """The hosts of the rules that match a name, the best one first. A wildcard stands for exactly one label."""
    host = host.lower().removesuffix(".")
    label, _, domain = host.partition(".")
    return (host, f"*.{domain}", "") if label and domain else (host, "")


def _segments(path: str) -> tuple[str, ...]:
    return tuple(unquote(segment) for segment in path.split("/") if segment)


def _seniority(ingress: Ingress) -> tuple[int, str, str]:
    meta = ingress.metadata
    return meta.creationTimestamp.seconds, meta.namespace, meta.name
