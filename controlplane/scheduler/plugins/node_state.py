"""Plugins for the states of a node that a pod can tolerate: cordons, taints, and not being ready."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from functools import lru_cache
from typing import Final

from controlplane.kube.objects import SUSPECT_TAINT, state_taint
from controlplane.kube.tolerations import HARD_EFFECTS, UNSCHEDULABLE, TaintKey, tolerates
from controlplane.pb.k8s.core_v1_pb2 import Node, Toleration
from controlplane.scheduler.nodesets import Planes, add, levels, points
from controlplane.scheduler.plugins.base import Exclusion, PendingPod, Plugin, Scores
from controlplane.scheduler.snapshot import Snapshot

__all__ = [
    "NodeReady",
    "NodeUnschedulable",
    "TaintToleration",
    "only_closes",
    "serving",
    "suspect",
    "trust_suspects",
    "usable",
]


class _Cordon(Enum):
    CORDONED = auto()


@dataclass(frozen=True, slots=True)
class _Taint:
    taint: TaintKey


@dataclass(frozen=True, slots=True)
class _NotServing:
    """The node is not ready, or has just missed heartbeats. A pod must tolerate ``taint`` to be placed there."""

    taint: TaintKey


_SUSPECT: Final = _NotServing((SUSPECT_TAINT[0], "", SUSPECT_TAINT[1]))

_Tolerations = tuple[bytes, ...]


@lru_cache(maxsize=4096)
def _tolerates(tolerations: _Tolerations, taint: TaintKey) -> bool:
    return tolerates(map(Toleration.FromString, tolerations), taint)


class _Tolerating(Plugin[_Tolerations]):
    @staticmethod
    def pod_key(pod: PendingPod) -> _Tolerations:
        return pod.tolerations


class NodeUnschedulable(_Tolerating):
    """Exclude cordoned nodes, unless the pod tolerates cordoning, as pods of DaemonSets do."""

    @staticmethod
    def node_facts(node: Node) -> Iterable[Hashable]:
        return (_Cordon.CORDONED,) if node.spec.unschedulable else ()

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        if not _tolerates(self.key, UNSCHEDULABLE):
            yield "node(s) were unschedulable", self.snapshot.having(_Cordon.CORDONED)


class TaintToleration(_Tolerating):
    """Exclude nodes with a hard taint that the pod does not tolerate. Prefer nodes with few such soft taints."""

    weight = 3

    @staticmethod
    def node_facts(node: Node) -> Iterable[Hashable]:
        return [_Taint((taint.key, taint.value, taint.effect)) for taint in node.spec.taints]

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        for (key, value, _), there in sorted(self._untolerated(hard=True)):
            yield f"node(s) had untolerated taint {{{key}: {value}}}", there

    def score(self, nodes: int) -> Iterator[Scores]:
        soft: Planes = ()
        for _, there in self._untolerated(hard=False):
            soft = add(soft, there)
        if soft:
            by_count = levels(soft, self.snapshot.present)
            most = max(by_count)
            yield points({most - count: there for count, there in by_count.items()}, 0, most)

    def _untolerated(self, *, hard: bool) -> list[tuple[TaintKey, int]]:
        return [
            (fact.taint, there)
            for fact, there in self.snapshot.by_fact(_Taint).items()
            if (fact.taint[2] in HARD_EFFECTS) == hard and not _tolerates(self.key, fact.taint)
        ]


class NodeReady(_Tolerating):
    """Exclude nodes that are not ready or have just missed heartbeats. If the pod tolerates that, they come last."""

    #: Larger than all other weights together.
    weight = 1000

    @staticmethod
    def node_facts(node: Node) -> Iterable[Hashable]:
        taint = state_taint(node)
        return () if taint is None else (_NotServing(taint),)

    def filter(self, nodes: int) -> Iterator[Exclusion]:
        for fact, there in self.snapshot.by_fact(_NotServing).items():
            if not _tolerates(self.key, fact.taint):
                yield "node(s) were not ready", there

    def score(self, nodes: int) -> Iterator[Scores]:
        if self.snapshot.by_fact(_NotServing):
            yield {100: serving(self.snapshot)}


def serving(snapshot: Snapshot) -> int:
    """The nodes that are ready and send heartbeats."""
    nodes = snapshot.present
    for there in snapshot.by_fact(_NotServing).values():
        nodes &= ~there
    return nodes


def suspect(snapshot: Snapshot) -> int:
    """The nodes that have just missed heartbeats and are not cordoned. Within a second or two they either serve again
    or are dead."""
    return snapshot.having(_SUSPECT) & ~snapshot.having(_Cordon.CORDONED)


def usable(snapshot: Snapshot) -> int:
    """The nodes that are neither dead nor cordoned."""
    return serving(snapshot) & ~snapshot.having(_Cordon.CORDONED) | suspect(snapshot)


def trust_suspects(snapshot: Snapshot) -> None:
    """Treat suspect nodes as serving in this snapshot."""
    snapshot.facts = snapshot.facts | {
        kind: {
            fact: nodes
            for fact, nodes in snapshot.facts.get(kind, {}).items()
            if (fact.taint[0], fact.taint[2]) != SUSPECT_TAINT
        }
        for kind in (_Taint, _NotServing)
    }


def only_closes(old: frozenset[Hashable], new: frozenset[Hashable]) -> bool:
    """Whether a node is cordoned or does not serve, and its facts have changed in no way that admits further pods. A
    change of another plugin's fact may always do that."""
    states = (_Cordon, _NotServing)
    return (
        any(isinstance(fact, states) for fact in new)
        and all(isinstance(fact, states) for fact in old - new)
        and all(isinstance(fact, (*states, _Taint)) for fact in new - old)
    )
