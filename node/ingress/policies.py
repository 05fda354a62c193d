"""Applies the annotations of Ingresses and their classes: refusals, redirects to HTTPS, and trusted proxies."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from controlplane.client.caches import EventSink
from controlplane.kube.ingress_annotations import (
    TRUSTED_PROXIES,
    IngressRestriction,
    Networks,
    https_redirect,
    parse_proxies,
    restriction_of,
    settings_by_class,
)
from controlplane.kube.ingresses import OLD_CLASS
from controlplane.pb.k8s.networking_v1_pb2 import Ingress
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["IngressPolicies", "IngressPolicy"]

log = logging.getLogger("quarterdeck.ingress")


@dataclass(frozen=True, slots=True)
class IngressPolicy:
    """How the requests for one Ingress are treated.

    Attributes:
        redirects_tls_hosts, redirects_all_hosts: HTTP is redirected to HTTPS for hosts with a certificate, or for all.
    """

    restriction: IngressRestriction | None
    trusted_proxies: Networks
    redirects_tls_hosts: bool
    redirects_all_hosts: bool


class IngressPolicies:
    """The policies of the served Ingresses. Each new restriction is recorded in an Event."""

    def __init__(self, events: EventSink) -> None:
        self._events = events
        self._settings: dict[str, Mapping[str, str]] = {}
        #: The resource version and the policy of each Ingress, by its UID.
        self._policies: dict[str, tuple[str, IngressPolicy]] = {}

    def follow(self, ingresses: Iterable[Ingress], classes: Iterable[Unstructured]) -> None:
        """Replace the served Ingresses and the classes."""
        settings = settings_by_class(classes)
        has_same_settings, self._settings = settings == self._settings, settings
        known, self._policies = self._policies, {}
        for ingress in ingresses:
            meta = ingress.metadata
            version, before = known.get(meta.uid, ("", None))
            is_current = has_same_settings and version == meta.resourceVersion
            policy = before if before is not None and is_current else self._decide(ingress)
            self._policies[meta.uid] = meta.resourceVersion, policy
            if policy.restriction is not None and (before is None or policy.restriction != before.restriction):
                self._events.event(ingress, "Warning", "AccessNotEnforced", str(policy.restriction))

    def of(self, ingress: Ingress) -> IngressPolicy:
        """Return the policy of a served Ingress."""
        return self._policies[ingress.metadata.uid][1]

    def _decide(self, ingress: Ingress) -> IngressPolicy:
        annotations = ingress.metadata.annotations
        name = ingress.spec.ingressClassName or annotations.get(OLD_CLASS, "")
        settings = self._settings.get(name, {})  # an unreadable Ingress names no class
        try:
            proxies = parse_proxies(settings.get(TRUSTED_PROXIES, ""))
        except ValueError as error:  # the class was stored before the API validated this setting
            log.warning("event=bad_trusted_proxies class=%s reason=%r", name, str(error))
            proxies = ()
        return IngressPolicy(restriction_of(annotations), proxies, *https_redirect(annotations, settings))
