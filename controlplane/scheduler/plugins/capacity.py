"""Plugins for what pods use up: host ports, claims and resources."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from controlplane.scheduler.nodesets import counted, rows_of
from controlplane.scheduler.plugins.base import (
    Exclusion,
    PendingPod,
    Plugin,
    PluginContext,
    PluginInput,
    Strategy,
    Tiers,
)
from controlplane.scheduler.resources import PODS
from controlplane.scheduler.snapshot import FULL, HostPort, Loads, PodFacts, load_of

__all__ = ["NodeLoad", "NodePorts", "NodeResourcesFit", "VolumeRestrictions"]

_FEW_NODES: Final = 100


class NodePorts(Plugin[tuple[HostPort, ...]]):
    """Exclude nodes where one of the pod's host ports is taken. An empty IP address conflicts with every address."""

    reads = PluginInput.PODS_ON_NODE

    @staticmethod
    def pod_key(pod: PendingPod) -> tuple[HostPort, ...] | None:
        return pod.facts.host_ports or None

    def involves(self, other: PodFacts) -> bool:
        return any(own[1:] == theirs[1:] for theirs in other.host_ports for own in self.key)

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        taken = 0
        for ip, protocol, number in self.key:
            for (other_ip, other_protocol, other_number), pods in self.snapshot.host_ports.items():
                if (protocol, number) == (other_protocol, other_number) and (not ip or not other_ip or ip == other_ip):
                    taken |= counted(pods)
        yield "node(s) didn't have free ports for the requested pod ports", taken


class VolumeRestrictions(Plugin[tuple[str, ...]]):
    """Exclude all nodes while another pod uses one of the pod's ``ReadWriteOncePod`` claims."""

    reads = PluginInput.ALL_PODS

    @staticmethod
    def pod_key(pod: PendingPod) -> tuple[str, ...] | None:
        return pod.claims.exclusive or None

    @staticmethod
    def waits_for_pods(key: tuple[str, ...]) -> bool:
        return False  # only the end of a pod helps

    def involves(self, other: PodFacts) -> bool:
        return any(claim in self.key for claim in other.claims)

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        if any(claim in self.snapshot.claims for claim in self.key):
            yield "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode", nodes


_Requests = tuple[tuple[str, int], ...]


class NodeResourcesFit(Plugin[_Requests]):
    """Exclude nodes that have too little of a resource left, or run their maximum number of pods."""

    reads = PluginInput.PODS_ON_NODE
    counts_all_reasons = True

    def __init__(self, key: _Requests, context: PluginContext) -> None:
        super().__init__(key, context)
        self._requests = [(name, amount) for name, amount in key if amount > 0]
        self._needs = [*self._requests, (PODS, 1)]

    @staticmethod
    def pod_key(pod: PendingPod) -> _Requests:
        return tuple(sorted(pod.facts.requests.items()))

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        left = self.snapshot.left
        yield "Too many pods", nodes & ~left[PODS].at_least(1, nodes)
        for name, amount in self._requests:
            yield f"Insufficient {name}", nodes & ~left[name].at_least(amount, nodes) if name in left else nodes

    def recheck(self, nodes: int, rows: Sequence[int]) -> int:
        for name, amount in self._needs:
            free = self.snapshot.left.get(name)
            if free is None:
                return 0
            for row in rows:
                if free.left[row] < amount:
                    nodes &= ~(1 << row)
        return nodes


class NodeLoad(Plugin[tuple[int, int]]):
    """Prefer the emptiest or the fullest nodes. Nearly every node has its own score here, so this plugin examines only
    the nodes with the best load in each good tier, and keeps only the best nodes."""

    reads = PluginInput.PODS_ON_NODE

    def __init__(self, key: tuple[int, int], context: PluginContext) -> None:
        super().__init__(key, context)
        self._spreads = context.strategy is Strategy.LEAST_ALLOCATED
        #: How much the pod increases the load of a node of each shape.
        self._load = {shape: load_of(shape, *key) for shape in self.snapshot.loads}

    @staticmethod
    def pod_key(pod: PendingPod) -> tuple[int, int]:
        return pod.facts.scoring_cpu, pod.facts.scoring_memory

    def add_scores(self, tiers: Tiers) -> Tiers:
        best, found = -1.0, 0
        for bonus in sorted(tiers, reverse=True):
            if bonus + 100 < best:
                break
            tier = tiers[bonus]
            for shape, loads in self.snapshot.loads.items():
                more = self._load[shape]
                for load in self._worth_a_look(loads, tier):
                    fullness = min(load + more, FULL) * 100 / FULL
                    score = bonus + (100 - fullness if self._spreads else fullness)
                    if score < best:
                        break
                    nodes = loads.nodes[load] & tier
                    if nodes:
                        found = found | nodes if score == best else nodes
                        best = score
        return {best: found}

    def _worth_a_look(self, loads: Loads, tier: int) -> Iterable[int]:
        """The loads of nodes of one shape, the best first. If the tier has few nodes, only their loads are returned.
        Otherwise each pod of a DaemonSet, which fits only one node, would search all loads."""
        if 4 * tier.bit_count() > len(loads.order) or tier.bit_count() > _FEW_NODES:
            return loads.order if self._spreads else reversed(loads.order)
        own = {self.snapshot.load[row] for row in rows_of(tier)}
        return sorted(own & loads.nodes.keys(), reverse=not self._spreads)
