"""Give a pod address range to every Node that registers itself. Agents get their range when they open a session."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.api.nodes.podcidr import PodCIDRs
from controlplane.client.interface import ApiError
from controlplane.controllers.base import Controller, Environment
from controlplane.kube.objects import node_is_simulated
from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = ["NodeIpam"]

#: When all ranges are in use, no node asks again for this time.
_EXHAUSTED_S: Final = 30.0


class NodeIpam(Controller):
    """The keys are node names."""

    name = "nodeipam"

    def __init__(self, env: Environment, cidrs: PodCIDRs) -> None:
        super().__init__(env)
        self._cidrs = cidrs
        self._nodes = env.caches.of(Node)
        self._exhausted_until_s = 0.0
        #: The range of each node that has been reserved in this term.
        self._reserved: dict[str, str] = {}
        self._nodes.on_change(self._node_changed)

    def keys(self) -> Iterable[str]:
        return [node.metadata.name for node in self._nodes.list()]

    def on_lead(self) -> None:
        self._reserved.clear()

    def _node_changed(self, old: Node | None, new: Node | None) -> None:
        if new is not None and (old is None or old.spec.podCIDR != new.spec.podCIDR):
            self.enqueue(new.metadata.name)
        elif new is None and old is not None:
            self._reserved.pop(old.metadata.name, None)

    async def reconcile(self, key: str) -> float | None:
        node = self._nodes.get(key)
        # Simulated nodes would use up the ranges of real nodes, and KWOK has its own range for pods.
        if node is None or node_is_simulated(node):
            return None
        if node.spec.podCIDR:
            await self._reserve(node)
            return None
        now_s = self.env.clock.monotonic()
        if now_s < self._exhausted_until_s:
            return _EXHAUSTED_S
        for other in self._nodes.list():  # after a migration, the store does not know their ranges yet
            await self._reserve(other)
        try:
            cidr = await self._cidrs.claim(key, self._exists)
        except ApiError as error:
            if error.reason != "NoPodCIDR":
                raise
            self._exhausted_until_s = now_s + _EXHAUSTED_S
            self.env.events.event(node, "Warning", "CIDRNotAvailable", error.message)
            return _EXHAUSTED_S
        await self.env.client.patch(Node, key, {"spec": {"podCIDR": cidr, "podCIDRs": [cidr]}})
        return None

    async def _reserve(self, node: Node) -> None:
        name, cidr = node.metadata.name, node.spec.podCIDR
        if cidr and self._reserved.get(name) != cidr and not node_is_simulated(node):
            await self._cidrs.reserve(name, cidr, self._exists)
            self._reserved[name] = cidr

    async def _exists(self, name: str) -> bool:
        return (self._nodes.get(name) or await self.env.client.find(Node, name)) is not None
