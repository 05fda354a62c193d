"""What the annotations of an Ingress and of its class mean to the built-in controller. This module does no I/O.

Other controllers restrict access by annotations, which ours does not implement. To ignore them would publish what their
author wanted to protect. They are recognised by words in their names, because each controller has its own prefix, and
some let users change it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import Final

from controlplane.base.formats.wording import some_of
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.values import at
from controlplane.kube.ingresses import CONTROLLER, DEFAULT_CLASS
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "OLD_RESTRICTED",
    "REDIRECT",
    "TRUSTED_PROXIES",
    "TRUSTED_PROXIES_MAX",
    "IngressRestriction",
    "Networks",
    "https_redirect",
    "parse_proxies",
    "restriction_of",
    "restriction_of_backend",
    "settings_by_class",
    "show_names",
]

#: Annotation of a class: the addresses and networks of proxies whose ``X-Forwarded-*`` headers are believed.
TRUSTED_PROXIES: Final = "quarterdeck.dev/trusted-proxies"
TRUSTED_PROXIES_MAX: Final = 256
#: Annotation of an Ingress, or of a class for all hosts with a certificate: ``true`` redirects HTTP to HTTPS.
REDIRECT: Final = "quarterdeck.dev/ssl-redirect"
#: Annotation of a class. Unless it is ``refuse``, agents up to 0.9.0 serve Ingresses whose restrictions they ignore.
OLD_RESTRICTED: Final = "quarterdeck.dev/restricted-ingresses"

Networks = tuple[IPv4Network | IPv6Network, ...]

_NAMES_SHOWN: Final = 3
#: Parts of the names of annotations that restrict access, or that name configuration which may do so.
_RESTRICTS: Final = re.compile(
    r"auth(?!or(?!i[sz]))|oidc|openid|jwt|saml|ldap|htpasswd|api-?key|\biap\b|\bsso\b"  # who the client is
    r"|mtls|client-(ca|cert|crl)\b|verify-client|ssl-profile|^router-tls-options$"  # client certificates
    r"|(white|black|allow|deny|block)-?list|source-range|cidrs|security-group|prefix-lists|private-ip"  # addresses
    r"|^allowed-|^(allow|block)-(http-methods|user-agents|referers)|\bacls?\b|access-control$|^(conditions|methods)\b"
    r"|\bwaf|modsecurity|owasp|app-protect"  # firewalls
    r"|middleware|snippet|plugin|polic(y|ies)$|^config-(backend|frontend)|skipper-(filter|predicate|routes)"
)
#: Parts of the names of annotations that limit the rate of requests, or that ask for other TLS than ours.
_PROTECTS_BACKEND: Final = re.compile(
    r"^backend-config$|rate-?limit|^limit-(rps|rpm|connections)$"
    r"|ssl-passthrough|^proxy-ssl-(secret|verify)$|^(secure-backends|server-ssl|ssl-services|ssl-ciphers)$"
)
#: Names that have such a part but restrict nobody.
_HARMLESS: Final = re.compile(r"cors|limit-.*list|(ssl|tls|retry|referrer|rotation|affinity|balancing|lb)-policy$")
#: Prefixes of programs that read Ingresses but serve no requests.
_NO_CONTROLLER: Final = re.compile(
    r"checksum|cert-manager|external-dns|argoproj|fluxcd|helm\.sh|kyverno|homepage|hajimari|forecastle|gatus|quarterdeck"
)
#: Prefixes with which Ingress controllers read the annotations of a Service. Others concern its load balancer.
_FOR_BACKENDS: Final = re.compile(r"ingress|nginx|haproxy|konghq|apisix|^(beta\.)?cloud\.google\.com$")
#: Annotations whose value says whether the connection to the backend needs TLS.
_PROTOCOLS: Final = ("backend-protocol", "service-serversscheme", "protocol")
_OFF: Final = frozenset({"", "false", "none", "off"})
_ALLOWS: Final = re.compile(r"(white|allow)-?list|inbound-cidrs")
#: Other controllers' annotations that redirect all hosts, and the one that redirects hosts with a certificate.
_FORCES_HTTPS: Final = frozenset({"force-ssl-redirect", "force-https", "redirect-to-https", "http-to-https"})
_PREFERS_HTTPS: Final = "ssl-redirect"


@dataclass(frozen=True, slots=True)
class IngressRestriction:
    """The annotations with which an Ingress or its backend restricts access. Its requests are refused."""

    annotations: tuple[str, ...]

    @property
    def admits_everybody(self) -> bool:
        """Whether the annotations ask only for limits or for TLS, but not who the client is."""
        names = (_split(key)[1] for key in self.annotations)
        return all(name in _PROTOCOLS or _PROTECTS_BACKEND.search(name) for name in names)

    @property
    def problem(self) -> str:
        why = "the built-in controller cannot enforce annotations that restrict access"
        return f"all requests get 403, because {why} ({show_names(self.annotations)})"

    @property
    def remedy(self) -> str:
        return "Use the class of a controller that enforces them, or remove them"

    def __str__(self) -> str:
        return f"{self.problem}. {self.remedy}"


def settings_by_class(classes: Iterable[Unstructured]) -> dict[str, Mapping[str, str]]:
    """Return the annotations of each built-in class. The empty name stands for the newest default among them."""
    found: dict[str, Mapping[str, str]] = {}
    for one in sorted(classes, key=lambda one: (one.metadata.creationTimestamp.seconds, one.metadata.name)):
        if at(fields_of(one), "spec", "controller") == CONTROLLER:
            found[one.metadata.name] = annotations = one.metadata.annotations
            if annotations.get(DEFAULT_CLASS) == "true":
                found[""] = annotations
    return found


def restriction_of(annotations: Mapping[str, str]) -> IngressRestriction | None:
    """Return how an Ingress with these annotations restricts access, if it does."""
    found = tuple(sorted(key for key, value in annotations.items() if _restricts(key, value)))
    return IngressRestriction(found) if found else None


def restriction_of_backend(annotations: Mapping[str, str]) -> IngressRestriction | None:
    """Return how a Service with these annotations restricts access through Ingresses, if it does."""
    return restriction_of({key: value for key, value in annotations.items() if _FOR_BACKENDS.search(_split(key)[0])})


def show_names(names: Sequence[str]) -> str:
    """Return the first names of annotations for a message."""
    return some_of(names, _NAMES_SHOWN)


def _restricts(key: str, value: str) -> bool:
    prefix, name = _split(key)
    if _NO_CONTROLLER.search(prefix):
        return False
    if name in _PROTOCOLS:
        return value.lower() in ("https", "grpcs", "h1-ssl", "h2-ssl")
    if not (_RESTRICTS.search(name) or _PROTECTS_BACKEND.search(name) or name in ("scheme", "router-entrypoints")):
        return False
    items = _items(value)
    if name == "scheme":
        return items == {"internal"}
    if name == "router-entrypoints":  # Traefik's other entry points are often reachable only from inside
        return bool(items) and items.isdisjoint({"web", "websecure", "http", "https"})
    return not (items <= _OFF or _HARMLESS.search(name) or ("0.0.0.0/0" in items and _ALLOWS.search(name)))


def https_redirect(annotations: Mapping[str, str], settings: Mapping[str, str]) -> tuple[bool, bool]:
    """Return whether HTTP is redirected to HTTPS for hosts with a certificate, and whether for all other hosts."""
    if REDIRECT in annotations:
        return (annotations[REDIRECT] == "true",) * 2
    with_certificate = settings.get(REDIRECT) == "true"
    for key, value in sorted(annotations.items()):
        prefix, name = _split(key)
        if _forces_https(prefix, name, value):
            return True, True
        if name == _PREFERS_HTTPS:
            with_certificate = value.lower() == "true"
    return with_certificate, False


def _forces_https(prefix: str, name: str, value: str) -> bool:
    """Whether an annotation redirects all hosts, or turns HTTP off."""
    if name in _FORCES_HTTPS:
        return value.lower() in ("true", "enabled")
    if name == _PREFERS_HTTPS:
        return value.isdigit()  # the port, for the load balancers of AWS
    if name == "router-entrypoints" or (prefix, name) == ("konghq.com", "protocols"):
        return _items(value) in ({"websecure"}, {"https"})
    return (name, value.lower()) in (("ingress-allow-http", "false"), ("router-tls", "true"))


def parse_proxies(text: str) -> Networks:
    """Parse the value of :data:`TRUSTED_PROXIES`. Raises ValueError."""
    items = sorted(_items(text))
    if len(items) > TRUSTED_PROXIES_MAX:
        raise ValueError(f"it has more than {TRUSTED_PROXIES_MAX} entries")
    return tuple(map(ip_network, items))


def _split(key: str) -> tuple[str, str]:
    """Return the prefix and the name of a key. The words of the name are joined by hyphens."""
    prefix, _, name = key.lower().rpartition("/")
    return prefix, name.replace("_", "-").replace(".", "-")


def _items(value: str) -> set[str]:
    return set(value.lower().replace(",", " ").split())
