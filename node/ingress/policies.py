"""Applies the annotations of Ingresses and their classes: refusals, redirects to HTTPS, and trusted proxies."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.rand import Rand
from controlplane.client.caches import EventSink
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiClient
from controlplane.kube.ingress_annotations import (
    REFUSE,
    RESTRICTED,
    TRUSTED_PROXIES,
    IngressRestriction,
    Networks,
    https_redirect,
    parse_proxies,
    restriction_of,
    settings_by_class,
)
from controlplane.kube.ingresses import INGRESS_CLASSES, OLD_CLASS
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
    """The policies of the served Ingresses. While :meth:`run` runs, each restriction is recorded in an Event."""

    def __init__(self, client: ApiClient, events: EventSink, *, clock: Clock, rand: Rand) -> None:
        self._events = events
        self._classes: Informer[Unstructured] = Informer(client, INGRESS_CLASSES, clock=clock, rand=rand)
        self._classes.on_change(lambda _old, _new: self.follow(self._ingresses))
        self._ingresses: list[Ingress] = []
        self._changed = asyncio.Event()
        self._settings: dict[str, Mapping[str, str]] = {}
        #: By the UID and resource version of the Ingress.
        self._policies: dict[tuple[str, str], IngressPolicy] = {}

    async def run(self) -> None:
        """Watch the classes until cancelled."""
        await run_until_first(self._classes.run(), self._report())

    def follow(self, ingresses: Iterable[Ingress]) -> None:
        """Replace the served Ingresses."""
        self._ingresses = list(ingresses)
        self._settings = settings_by_class(self._classes.list())
        self._policies.clear()
        self._changed.set()

    async def of(self, ingress: Ingress) -> IngressPolicy:
        """Return the policy of an Ingress. This waits until the classes are known."""
        key = ingress.metadata.uid, ingress.metadata.resourceVersion
        if key not in self._policies:
            await self._classes.wait_synced()
            self._policies[key] = self._decide(ingress)
        return self._policies[key]

    def _decide(self, ingress: Ingress) -> IngressPolicy:
        annotations = ingress.metadata.annotations
        name = ingress.spec.ingressClassName or annotations.get(OLD_CLASS, "")
        settings = self._settings.get(name, {RESTRICTED: REFUSE})  # the class has just been created or deleted
        try:
            proxies = parse_proxies(settings.get(TRUSTED_PROXIES, ""))
        except ValueError as error:  # replicas of earlier releases do not validate it
            log.warning("event=bad_trusted_proxies class=%s reason=%r", name, str(error))
            proxies = ()
        return IngressPolicy(restriction_of(annotations, settings), proxies, *https_redirect(annotations, settings))

    async def _report(self) -> None:
        reported: dict[str, IngressRestriction | None] = {}
        while await self._changed.wait():
            self._changed.clear()
            before, reported = reported, {}
            for ingress in self._ingresses:
                found = reported[ingress.metadata.uid] = (await self.of(ingress)).restriction
                if found is not None and found != before.get(ingress.metadata.uid):
                    self._events.event(ingress, "Warning", "AccessNotEnforced", str(found))
