"""Decide which pods to evict from a node for a pod of higher priority that fits nowhere. All functions are pure.

The algorithm is that of Kubernetes. In a simulation, all pods of lower priority are removed from the node. Then each of
them is put back, unless the new pod would no longer fit. Pods that a PodDisruptionBudget protects come first, then the
more important ones. Pods that cannot be put back are the victims. Pods that are already terminating never count as
victims.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from controlplane.base.rand import Rand
from controlplane.kube.labels import Predicate, compile_selector
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.scheduler.nodesets import rows_of
from controlplane.scheduler.plan import Candidate, PodClass, Strategy
from controlplane.scheduler.snapshot import Group, PodFacts, Snapshot

__all__ = ["DisruptionBudgets", "Occupant", "Preemption", "PreemptionSearch"]

#: Added to the priority of each victim, which may be negative, so that more victims always cost more.
_PRIORITY_SPAN = 1 << 31


class DisruptionBudgets:
    """PodDisruptionBudgets, indexed by one of the labels in their selector. So each pod is compared with only a few of
    them."""

    def __init__(self) -> None:
        self._under: defaultdict[tuple[str, ...], dict[str, tuple[PodDisruptionBudget, Predicate]]] = defaultdict(dict)
        self._places: dict[tuple[str, str], tuple[str, ...]] = {}

    def put(self, budget: PodDisruptionBudget) -> None:
        """Add a budget, or replace its previous version."""
        meta, selector = budget.metadata, budget.spec.selector
        self.remove(meta.namespace, meta.name)
        if budget.spec.HasField("selector"):  # a budget without a selector applies to no pod
            place = meta.namespace, *min(selector.matchLabels.items(), default=())
            self._places[meta.namespace, meta.name] = place
            self._under[place][meta.name] = budget, compile_selector(selector)

    def remove(self, namespace: str, name: str) -> None:
        """Remove a budget, if it exists."""
        place = self._places.pop((namespace, name), None)
        if place is not None:
            del self._under[place][name]
            if not self._under[place]:
                del self._under[place]

    def of(self, group: Group) -> Iterator[PodDisruptionBudget]:
        """The budgets that apply to pods of this group."""
        labels = group.label_map
        for wanted in ((), *group.labels):
            for budget, matches in self._under.get((group.namespace, *wanted), {}).values():
                if matches(labels):
                    yield budget


@dataclass(frozen=True, slots=True)
class Occupant:
    """A pod on a node: the cached object, and the facts that the snapshot uses."""

    pod: Pod
    facts: PodFacts

    @property
    def is_going(self) -> bool:
        return self.pod.metadata.HasField("deletionTimestamp")

    @property
    def rank(self) -> tuple[int, int]:
        """The importance of the pod: by priority, then by age. Smaller values are more important."""
        return -self.facts.priority, self.pod.status.startTime.seconds


@dataclass(frozen=True, slots=True)
class Preemption:
    """The pods to evict on one node. There are none if enough pods are already terminating. A smaller ``cost`` is
    better."""

    node_name: str
    victims: tuple[Pod, ...]
    cost: tuple[int, ...]


class PreemptionSearch:
    """Search nodes for room for one pod. The snapshot is unchanged after each search."""

    def __init__(self, snapshot: Snapshot, candidate: Candidate, budgets: DisruptionBudgets, rand: Rand) -> None:
        self._snapshot = snapshot
        self._requests = candidate.facts.requests
        self._priority = candidate.facts.priority
        self._budgets = budgets
        self._class = PodClass(snapshot, candidate, Strategy.LEAST_ALLOCATED)
        #: Whether the pod fits a node without preemption.
        self.is_there = self._class.best_row((), rand) is not None
        self._nodes = self._class.may_run_on() & snapshot.with_lower(candidate.facts.priority)

    def node_names(self) -> list[str]:
        """Nodes where preemption could make room."""
        return [self._snapshot.names[row] for row in rows_of(self._nodes)]

    def may_help_on(self, node_name: str) -> bool:
        """Whether the node is among :meth:`node_names`."""
        return (row := self._snapshot.rows.get(node_name)) is not None and bool(self._nodes >> row & 1)

    def on(self, node_name: str, lower: Iterable[Occupant]) -> Preemption | None:
        """The preemption that is necessary on this node, or None if preemption cannot help there. ``lower`` has the
        pods of lower priority on the node."""
        if not self.may_help_on(node_name):
            return None
        row, occupants = self._snapshot.rows[node_name], sorted(lower, key=lambda one: one.rank)
        for one in occupants:
            self._snapshot.remove(one.facts, row)
        fits = self._class.fits(row)
        victims: list[Occupant] = []
        violations = 0
        if fits:
            staying = [one for one in occupants if not one.is_going]
            protected = self._protected(staying)
            for one in sorted(staying, key=lambda one: one.facts.uid not in protected):
                self._snapshot.place(one.facts, row)
                if not self._class.fits(row):
                    self._snapshot.remove(one.facts, row)
                    victims.append(one)
                    violations += one.facts.uid in protected
        back = victims + [one for one in occupants if one.is_going] if fits else occupants
        for one in back:
            self._snapshot.place(one.facts, row)
        if not fits:
            return None
        return Preemption(node_name, tuple(one.pod for one in victims), _cost(victims, violations))

    def has_enough(self, node_name: str, pods: Iterable[PodFacts]) -> bool:
        """Whether enough resources would be free if all pods of lower priority left the node. This quickly excludes
        most nodes where :meth:`on` would find nothing."""
        row = self._snapshot.rows.get(node_name)
        if row is None:
            return False
        lower = [pod.requests for pod in pods if pod.priority < self._priority]
        for name, amount in self._requests.items():
            resource = self._snapshot.left.get(name)
            short = amount - (resource.left[row] if resource is not None else 0)
            if amount > 0 and short > 0 and sum([requests.get(name, 0) for requests in lower]) < short:
                return False
        return True

    def _protected(self, occupants: Sequence[Occupant]) -> set[str]:
        """The uids of pods whose eviction would violate a budget, assuming that all less important pods are evicted
        first."""
        taken: Counter[tuple[str, str]] = Counter()
        protected = set()
        for one in reversed(occupants):
            meta = one.pod.metadata
            for budget in self._budgets.of(one.facts.group):
                if meta.name not in budget.status.disruptedPods:
                    key = meta.namespace, budget.metadata.name
                    taken[key] += 1
                    if taken[key] > budget.status.disruptionsAllowed:
                        protected.add(one.facts.uid)
        return protected


def _cost(victims: Sequence[Occupant], violations: int) -> tuple[int, ...]:
    """The cost of evicting these pods. The criteria are, in this order: the number of violated budgets, the highest
    priority, the sum of all priorities (which includes the number of victims), and how long the pods of highest
    priority have run."""
    if not victims:
        return (0,)
    highest = max(one.facts.priority for one in victims)
    since = min(one.pod.status.startTime.seconds for one in victims if one.facts.priority == highest)
    return violations, highest + _PRIORITY_SPAN, sum(one.facts.priority + _PRIORITY_SPAN for one in victims), -since
