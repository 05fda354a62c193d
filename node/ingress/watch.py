"""Finds the Ingresses that a node serves."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from controlplane.base.clock import Clock, run_until_first
from controlplane.base.rand import Rand
from controlplane.client.informer import Informer
from controlplane.client.interface import ObjectSource
from controlplane.kube.ingresses import (
    INGRESS_CLASSES,
    INGRESSES,
    MOVABLE_ANNOTATION,
    NODES_ANNOTATION,
    addresses_of,
    built_in_classes,
    class_of,
)
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from node.proxy.table import is_ipv4

__all__ = ["IngressWatch"]

#: The Ingresses by their class: those with any address, and those with the address of this node.
_PUBLISHED: Final = "published"
_HERE: Final = "here"
#: The longest pause between two attempts.
_RETRY_S_MAX: Final = 10.0
#: A node that is no longer ready may hold the movable address for some more seconds, and serves it for this long.
_UNLISTED_S: Final = 20.0


class IngressWatch:
    """The Ingresses of the built-in classes that the node with the address ``ip`` serves. ``changed`` is called when
    they may differ."""

    def __init__(self, client: ObjectSource, ip: str, changed: Callable[[], None], *, clock: Clock, rand: Rand) -> None:
        self._ingresses: Informer[Unstructured]
        self._classes: Informer[Unstructured]
        self._ingresses, self._classes = (
            Informer(client, kind, clock=clock, rand=rand, backoff_cap_s=_RETRY_S_MAX)
            for kind in (INGRESSES, INGRESS_CLASSES)
        )
        self._ip = ip
        self._clock = clock
        self._listed_s = -float("inf")
        self._ingresses.add_index(_PUBLISHED, lambda one: [class_of(one)] if addresses_of(one) else [])
        self._ingresses.add_index(_HERE, lambda one: [class_of(one)] if ip in addresses_of(one) else [])
        self.on_change(changed)

    def on_change(self, changed: Callable[[], None]) -> None:
        """Call a further function when the Ingresses may differ."""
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
        if not self._ingresses.index_keys(_PUBLISHED):
            return []
        index = _PUBLISHED if self._serves_movable() or self._is_listed() else _HERE
        return [one for name in built_in_classes(self._classes.list()) for one in self._ingresses.by_index(index, name)]

    def classes(self) -> Sequence[Unstructured]:
        """Return all IngressClasses."""
        return self._classes.list()

    def addresses(self) -> set[str]:
        """Return the addresses at which the node serves them."""
        classes = built_in_classes(self._classes.list())
        is_here = self._is_listed() or not classes.isdisjoint(self._ingresses.index_keys(_HERE))
        return {*([self._ip] if is_here else []), *([self.movable_address()] if self._serves_movable() else [])}

    def movable_address(self) -> str:
        """Return the movable address of the Ingresses. Empty if they have none, or if there are none."""
        is_used = not built_in_classes(self._classes.list()).isdisjoint(self._ingresses.index_keys(_PUBLISHED))
        return ip if is_used and is_ipv4(ip := self._annotation(MOVABLE_ANNOTATION)) else ""

    def _is_listed(self) -> bool:
        return self._ip in self._annotation(NODES_ANNOTATION).split(",")

    def _serves_movable(self) -> bool:
        """A node that is not listed may lack the right to read certificates. But if a Service has the ports of the
        nodes, none is listed."""
        if self._is_listed():
            self._listed_s = self._clock.monotonic()
        was_listed = self._clock.monotonic() - self._listed_s < _UNLISTED_S
        return bool(self.movable_address()) and (was_listed or not self._annotation(NODES_ANNOTATION))

    def _annotation(self, key: str) -> str:
        classes = (self._classes.get(name) for name in sorted(built_in_classes(self._classes.list())))
        return next((value for one in classes if one and (value := one.metadata.annotations.get(key))), "")
