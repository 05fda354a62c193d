"""The interface of a scheduler plugin.

A plugin never sees a Pod or a Node while it filters and scores. It sees the *key* that it made of the pod, and the sets
of nodes that have the *facts* that it gave for them. The scheduler treats pods with equal keys alike, and ignores a
change of a node that changes no fact. So a plugin cannot depend on a field that the scheduler overlooks.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import ClassVar, NamedTuple

from google.protobuf.message import Message

from controlplane.kube.protections import ProtectionDemand
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeSelectorTerm, PodSpec
from controlplane.scheduler.snapshot import PodFacts, Snapshot

__all__ = [
    "ClaimNeeds",
    "Exclusion",
    "PendingPod",
    "Plugin",
    "PluginContext",
    "PluginInput",
    "Scores",
    "Strategy",
    "Tiers",
    "as_key",
    "excluded",
]


#: A reason for users, and the nodes that it excludes.
Exclusion = tuple[str, int]
#: Nodes by their score, from 0 to 100. Higher is better, and nodes that are not listed have 0.
Scores = Mapping[int, int] | Mapping[float, int]
#: Nodes by the weighted sum of their scores so far.
Tiers = Mapping[float, int]


class Strategy(Enum):
    """Which nodes are preferred: the emptiest, to spread load, or the fullest, so that other nodes can be removed."""

    LEAST_ALLOCATED = "LeastAllocated"
    MOST_ALLOCATED = "MostAllocated"


class PluginInput(Enum):
    """What a plugin's result for a node depends on. This decides how often the plugin is asked."""

    #: Only the node. The plugin is asked once in a plan for each class of pods.
    NODE = auto()
    #: Also the pods on the node. After a placement, only that node is checked again.
    PODS_ON_NODE = auto()
    #: Also the pods on other nodes. All nodes are checked again for every pod.
    ALL_PODS = auto()


class ClaimNeeds(NamedTuple):
    """What the PersistentVolumeClaims of a pod require.

    Attributes:
        terms: the nodes that the claims allow. A node must match one term of each list.
        unsupported: the field of a volume that our agents cannot mount; empty if there is none.
        exclusive: the keys of the claims that only one pod may use.
    """

    terms: Sequence[Sequence[NodeSelectorTerm]] = ()
    unsupported: str = ""
    exclusive: tuple[str, ...] = ()


class PendingPod(NamedTuple):
    """The parts of a pod from which plugins make their keys."""

    spec: PodSpec
    facts: PodFacts
    claims: ClaimNeeds
    #: ``as_key(spec.tolerations)``, which several plugins need.
    tolerations: tuple[bytes, ...]
    #: The node that the rebalancer has chosen for the pod, or an empty string.
    moves_to: str = ""
    #: The protections that the pod asks for.
    demands: tuple[ProtectionDemand, ...] = ()


@dataclass(frozen=True, slots=True)
class PluginContext:
    """The input of all plugins for one class of pods. The snapshot changes as pods are placed."""

    snapshot: Snapshot
    strategy: Strategy
    #: The nodes that each plugin with ``PluginInput.NODE`` excludes.
    excluded_by: dict[type, int] = field(default_factory=dict)


class Plugin[KeyT: Hashable]:
    """One rule of the scheduler. An instance serves one class of pods in one plan. All sets of nodes are integers
    (``nodesets``)."""

    reads: ClassVar[PluginInput] = PluginInput.NODE
    #: The factor of this plugin's scores. The load of a node has the weight 1.
    weight: ClassVar[int] = 1
    #: Whether a node counts under all reasons of this plugin that exclude it, instead of only the first.
    counts_all_reasons: ClassVar[bool] = False

    def __init__(self, key: KeyT, context: PluginContext) -> None:
        self.key = key
        self.context = context
        self.snapshot = context.snapshot

    @staticmethod
    def pod_key(pod: PendingPod) -> KeyT | None:
        """All that the plugin needs to know of a pod. None means that the rule does not concern the pod."""
        raise NotImplementedError

    @staticmethod
    def node_facts(node: Node) -> Iterable[Hashable]:
        """All that the plugin needs to know of a node, besides its name, labels and allocatable amounts. Facts are
        members of the plugin's own enum, or instances of its own frozen dataclass. ``Snapshot.having`` finds them."""
        return ()

    def filter(self, nodes: int) -> Iterable[Exclusion]:
        """The nodes among ``nodes`` that cannot take the pod. The result may contain other nodes too."""
        return ()

    def score(self, nodes: int) -> Iterable[Scores]:
        """The scores of ``nodes`` for each preference of the pod. The result may contain other nodes too."""
        return ()

    # -- optional, to save work --------------------------------------------------------------------------------------

    @staticmethod
    def waits_for_pods(key: KeyT) -> bool:
        """With ``PluginInput.ALL_PODS``: whether an unschedulable pod may fit after another pod has changed."""
        return True

    def applies(self) -> bool:
        """With ``PluginInput.ALL_PODS``: whether any node may be excluded or preferred now."""
        return True

    def involves(self, other: PodFacts) -> bool:
        """Whether the removal of this placed pod may change the filter's result."""
        return True

    def read_nodes(self) -> None:
        """With ``PluginInput.ALL_PODS``: update what the plugin has derived from ``context.excluded_by``."""

    def recheck(self, nodes: int, rows: Sequence[int]) -> int:
        """The nodes among ``nodes`` that pass the filter. All of them pass, except possibly ``rows``."""
        return nodes & ~excluded(self.filter(nodes))

    def add_scores(self, tiers: Tiers) -> Tiers:
        """Add the weighted scores to the sums of the earlier plugins."""
        nodes = 0
        for tier in tiers.values():
            nodes |= tier
        for scores in self.score(nodes):
            tiers = _refine(tiers, self.weight, scores)
        return tiers


def as_key(messages: Iterable[Message]) -> tuple[bytes, ...]:
    """Serialize parts of a pod for a key. The plugin parses them again, once for each class of pods."""
    return tuple([message.SerializeToString(deterministic=True) for message in messages])


def excluded(exclusions: Iterable[Exclusion]) -> int:
    """The nodes that are excluded for any reason."""
    union = 0
    for _, nodes in exclusions:
        union |= nodes
    return union


def _refine(tiers: Tiers, weight: int, scores: Scores) -> Tiers:
    if not scores:
        return tiers
    refined: dict[float, int] = {}
    for bonus, nodes in tiers.items():
        for score, there in scores.items():
            both = nodes & there
            if both:
                refined[bonus + weight * score] = refined.get(bonus + weight * score, 0) | both
                nodes ^= both
        if nodes:
            refined[bonus] = refined.get(bonus, 0) | nodes
    return refined
