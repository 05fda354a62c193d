"""Finds the Ingresses that a node serves."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.rand import Rand
from controlplane.client.informer import Informer
from controlplane.client.interface import ApiClient
from controlplane.kube.ingresses import INGRESS_CLASSES, INGRESSES, addresses_of, built_in_classes, class_of
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["IngressWatch"]

_BY_CLASS: Final = "class"
#: The longest pause between two attempts. Replicas of earlier releases refuse these watches.
_RETRY_S_MAX: Final = 10.0


class IngressWatch:
    """The Ingresses that have a built-in class and the address ``ip``. ``changed`` is called when they may differ."""

    def __init__(self, client: ApiClient, ip: str, changed: Callable[[], None], *, clock: Clock, rand: Rand) -> None:
        self._ingresses: Informer[Unstructured]
        self._classes: Informer[Unstructured]
        self._ingresses, self._classes = (
            Informer(client, kind, clock=clock, rand=rand, backoff_cap_s=_RETRY_S_MAX)
            for kind in (INGRESSES, INGRESS_CLASSES)
        )
        self._ingresses.add_index(_BY_CLASS, lambda one: [class_of(one)] if ip in addresses_of(one) else [])
        for informer in (self._ingresses, self._classes):
            informer.on_change(lambda _old, _new: changed())

    async def run(self) -> None:
        """Watch the API until cancelled."""
        await run_until_first(self._ingresses.run(), self._classes.run())

    async def wait_synced(self) -> None:
        """Return when the Ingresses and their classes are known."""
        await self._ingresses.wait_synced()
        await self._classes.wait_synced()

    def served(self) -> list[Unstructured]:
        """Return the Ingresses that the node serves now."""
        classes = built_in_classes(self._classes.list()) if self._ingresses.index_keys(_BY_CLASS) else frozenset()
        return [one for name in classes for one in self._ingresses.by_index(_BY_CLASS, name)]
