"""Finds the nodes and Services that have served, and do not serve now."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from controlplane.base.clock import Clock
from controlplane.client.caches import Caches
from controlplane.kube.objects import SUSPECT_CONDITION, node_is_suspect, node_serves, split_key
from controlplane.pb.k8s.core_v1_pb2 import Node, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice

__all__ = ["Outages"]

#: After a restore, the leader finds the lost nodes again within this time.
_DOUBT_S: Final = 60.0


class Outages:
    """Follows caches that every replica has anyway, and calls ``wake`` when an outage may have begun or ended."""

    def __init__(self, caches: Caches, wake: Callable[[], None], clock: Clock) -> None:
        self._nodes, self._services, self._slices = caches.of(Node), caches.of(Service), caches.of(EndpointSlice)
        self._wake = wake
        self._clock = clock
        self._doubted_s: dict[str, float] = {}
        #: The nodes and Services that this process has seen stop serving, as ``node/NAME`` and ``service/NS/NAME``.
        self._suspects: set[str] = set()
        self._slices.add_index("serves", _served_by)
        self._slices.on_change(self._slice_changed)
        self._nodes.on_change(self._node_changed)

    def find(self, known: Mapping[str, int]) -> dict[str, str]:
        """Describe the outages, by subject. ``known`` has the wall times at which recorded outages began."""
        found = {about: text for about in self._suspects.union(known) if (text := self._describe(about))}
        self._suspects = set(found)
        now_s, doubted = self._clock.monotonic(), (one for one in known if self._is_older(one, known[one]))
        self._doubted_s = {about: self._doubted_s.get(about, now_s) for about in doubted if about not in found}
        return found | {about: "" for about, since_s in self._doubted_s.items() if now_s - since_s < _DOUBT_S}

    def _is_older(self, about: str, lost_ms: int) -> bool:
        """Whether a Node's conditions date from before its loss. Then a restore, not its return, has made it ready."""
        node = self._nodes.get(about.removeprefix("node/"))
        conditions = () if node is None else node.status.conditions
        return 0 < max((one.lastTransitionTime.seconds for one in conditions), default=0) < lost_ms // 1000

    def _describe(self, about: str) -> str:
        kind, _, name = about.partition("/")
        if kind == "node" and (node := self._nodes.get(name)) is not None and not node_serves(node):
            cause = SUSPECT_CONDITION if node_is_suspect(node) else "Ready"
            why = next((one.message for one in node.status.conditions if one.type == cause), "")
            return f"node {name} was lost: {why or 'it is not ready'}"
        if kind == "service" and not self._slices.by_index("serves", about):
            service = self._services.get(*reversed(split_key(name)))
            if service is not None and service.spec.selector:
                return f"Service {name} had no ready pod"
        return ""

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if old is not None and node_serves(old) != (new is not None and node_serves(new)):
            self._suspects.add(f"node/{old.metadata.name}")
            self._wake()

    def _slice_changed(self, old: EndpointSlice | None, new: EndpointSlice | None) -> None:
        if (served := _served_by(old)) != _served_by(new):
            self._suspects.update(served)
            self._wake()


def _served_by(slice_: EndpointSlice | None) -> tuple[str, ...]:
    """The Service of a slice, if the slice has a ready pod. With publishNotReadyAddresses, only ``serving`` tells."""
    if slice_ is None or not any(one.conditions.ready and one.conditions.serving for one in slice_.endpoints):
        return ()
    return (f"service/{slice_.metadata.namespace}/{slice_.metadata.labels.get('kubernetes.io/service-name', '')}",)
