"""Choose a node for each pending pod. All functions are pure: they compute placements and reasons from a snapshot and
pods. The rules are in ``plugins``.

Pods are placed one after the other in the given order. Each pod gets the best node that the pods before it have left.
Pods for which every plugin has the same key form a *class*. The nodes that fit a class are computed once, and after a
placement only the changed node is checked again. Constraints between pods are evaluated again for every pod.

The score of a node is the weighted sum of its scores from all plugins. The given ``Rand`` decides between equal nodes,
so equal inputs give equal plans.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from controlplane.base.event_loop.work_marks import WorkMarks
from controlplane.base.rand import Rand
from controlplane.kube.objects import queue_key
from controlplane.kube.pod_moves import MOVES_TO
from controlplane.kube.protections import demands_of
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.scheduler.nodesets import draw
from controlplane.scheduler.plugins import PLUGINS
from controlplane.scheduler.plugins.base import (
    ClaimNeeds,
    Exclusion,
    PendingPod,
    Plugin,
    PluginContext,
    PluginInput,
    Strategy,
    Tiers,
    as_key,
    excluded,
)
from controlplane.scheduler.plugins.capacity import NodeResourcesFit
from controlplane.scheduler.snapshot import PodFacts, Snapshot

__all__ = ["Candidate", "Failure", "Placement", "PodClass", "SchedulingPlan", "Strategy", "message_of", "plan"]

_NEVER: Final = " preemption: not eligible due to preemptionPolicy=Never."
_NO_CLAIMS: Final = ClaimNeeds()
_BETWEEN_PODS: Final = [(i, plugin) for i, plugin in enumerate(PLUGINS) if plugin.reads is PluginInput.ALL_PODS]
#: The plugins that override these methods. A plan does not ask the others.
_FILTERS: Final = frozenset(plugin for plugin in PLUGINS if plugin.filter is not Plugin.filter)
_SCORERS: Final = frozenset(
    plugin for plugin in PLUGINS if (plugin.score, plugin.add_scores) != (Plugin.score, Plugin.add_scores)
)


@dataclass(frozen=True, slots=True)
class Candidate:
    """A pod to place, with the data that is computed from it once.

    ``class_key`` has the pod's key for each of the plugins.
    """

    pod: Pod
    facts: PodFacts
    class_key: tuple[Hashable, ...]

    @staticmethod
    def of(pod: Pod, facts: PodFacts | None = None) -> Candidate:
        """Compute the data of a pod."""
        facts = facts or PodFacts.of(pod)
        return Candidate(pod, facts, _class_key(pod, facts, _NO_CLAIMS))

    def with_claims(self, claims: ClaimNeeds) -> Candidate:
        """Add the constraints of the pod's claims."""
        return Candidate(self.pod, self.facts, _class_key(self.pod, self.facts, claims))

    @property
    def related(self) -> bool:
        """Whether changes of other pods can make room for this pod in ways other than freeing resources."""
        return any((key := self.class_key[i]) is not None and plugin.waits_for_pods(key) for i, plugin in _BETWEEN_PODS)


def _class_key(pod: Pod, facts: PodFacts, claims: ClaimNeeds) -> tuple[Hashable, ...]:
    spec = pod.spec
    annotations = pod.metadata.annotations
    demands = tuple(demands_of(annotations, spec))
    pending = PendingPod(spec, facts, claims, as_key(spec.tolerations), annotations.get(MOVES_TO, ""), demands)
    return tuple([plugin.pod_key(pending) for plugin in PLUGINS])


@dataclass(frozen=True, slots=True)
class Placement:
    """The node that was chosen for a pod."""

    candidate: Candidate
    node_name: str


@dataclass(frozen=True, slots=True)
class Failure:
    """A pod that fits no node, with the number of nodes for each reason. A node may count under several resources."""

    candidate: Candidate
    node_count: int
    reasons: Mapping[str, int]

    @property
    def message(self) -> str:
        never = self.candidate.pod.spec.preemptionPolicy == "Never"
        return message_of(self.node_count, self.reasons) + (_NEVER if never else "")


@dataclass(frozen=True, slots=True)
class SchedulingPlan:
    """The placements to bind and the failures to report, each in the order of the pods."""

    placements: tuple[Placement, ...]
    failures: tuple[Failure, ...]


def mark_of(candidate: Candidate) -> str:
    """The name by which :class:`WorkMarks` identifies a pending pod."""
    return f"scheduler|{queue_key(candidate.pod)}"


def message_of(node_count: int, reasons: Mapping[str, int]) -> str:
    """The message that Kubernetes uses: ``0/3 nodes are available: 1 Insufficient cpu, 2 node(s) were
    unschedulable.``"""
    if node_count == 0:
        return "no nodes available to schedule pods"
    parts = sorted(f"{count} {reason}" for reason, count in reasons.items() if count)
    return f"0/{node_count} nodes are available: {', '.join(parts)}."


def plan(
    snapshot: Snapshot,
    candidates: Sequence[Candidate],
    rand: Rand,
    strategy: Strategy = Strategy.LEAST_ALLOCATED,
    nominated: Mapping[str, tuple[PodFacts, str]] | None = None,
    marks: WorkMarks | None = None,
    avoided: Iterable[str] = (),
) -> SchedulingPlan:
    """Place the pods in order. This modifies the snapshot, so each plan needs a new one.

    ``nominated`` has pending pods by uid, with the nodes where other pods are evicted for them. The room on such a node
    is reserved for the nominated pod and for pods of higher priority. So nominated pods are placed before other pods of
    the same priority, and on their node if they fit there. ``marks`` records which pod is being placed. A pod
    gets one of the ``avoided`` nodes only if it fits no other.
    """
    marks = marks or WorkMarks()
    last_resort = sum(1 << snapshot.rows[name] for name in avoided if name in snapshot.rows)
    if nominated:
        candidates = sorted(candidates, key=lambda one: (-one.facts.priority, one.facts.uid not in nominated))
    classes: dict[tuple[Hashable, ...], PodClass] = {}
    changed: list[int] = []
    room = _KeptRoom(snapshot, changed, nominated or {}, candidates)
    placements: list[Placement] = []
    failures: list[Failure] = []
    for candidate in candidates:
        marks.set(mark_of(candidate))
        room.keep_from(candidate)
        own = room.give_to(candidate)
        pod_class = classes.get(candidate.class_key)
        if pod_class is None:
            pod_class = classes[candidate.class_key] = PodClass(snapshot, candidate, strategy, last_resort)
        row = own if own is not None and pod_class.fits(own) else pod_class.best_row(changed, rand)
        if row is None:
            failures.append(Failure(candidate, snapshot.node_count, pod_class.reasons()))
            if own is not None:
                room.keep(candidate.facts, own)
            continue
        snapshot.place(candidate.facts, row)
        changed.append(row)
        placements.append(Placement(candidate, snapshot.names[row]))
        if own not in (None, row):
            classes.clear()  # cached classes exclude nodes that became full, but this node has room again
    marks.clear()
    return SchedulingPlan(tuple(placements), tuple(failures))


class _KeptRoom:
    """Reserve room for pods that wait for evictions, by counting them as placed."""

    def __init__(
        self,
        snapshot: Snapshot,
        changed: list[int],
        nominated: Mapping[str, tuple[PodFacts, str]],
        candidates: Iterable[Candidate],
    ) -> None:
        self._snapshot = snapshot
        self._changed = changed
        # Use the facts of the planned pods, even if a label has changed since. A class caches groups, so the groups of
        # a pod must not change during a plan.
        planned = {one.facts.uid: one.facts for one in candidates} if nominated else {}
        rooms = [(planned.get(uid, facts), node_name) for uid, (facts, node_name) in nominated.items()]
        self._later = sorted(rooms, key=lambda one: one[0].priority)
        self._kept: dict[str, tuple[PodFacts, int]] = {}

    def keep_from(self, candidate: Candidate) -> None:
        """Reserve room for all nominated pods whose priority is at least that of ``candidate``."""
        while self._later and self._later[-1][0].priority >= candidate.facts.priority:
            facts, node_name = self._later.pop()
            row = self._snapshot.rows.get(node_name)
            if row is not None:
                self.keep(facts, row)

    def keep(self, facts: PodFacts, row: int) -> None:
        self._kept[facts.uid] = facts, row
        self._snapshot.place(facts, row)
        self._changed.append(row)

    def give_to(self, candidate: Candidate) -> int | None:
        """Release the room that is reserved for this pod, and return its row."""
        kept = self._kept.pop(candidate.facts.uid, None)
        if kept is None:
            return None
        self._snapshot.remove(*kept)
        return kept[1]


class PodClass:
    """The fitting nodes and their scores for a class of pods."""

    def __init__(self, snapshot: Snapshot, candidate: Candidate, strategy: Strategy, avoided: int = 0) -> None:
        self._snapshot, self._avoided = snapshot, avoided
        self._spreads = strategy is Strategy.LEAST_ALLOCATED
        context, present = PluginContext(snapshot, strategy), snapshot.present
        self._context = context
        # The results of the plugins that read only nodes. They hold for the whole plan.
        self._static_failing: list[Exclusion] = []
        self._static_tiers: Tiers = {0: present}
        # The other plugins.
        self._node_filters: list[Plugin[Any]] = []
        self._between_pods: list[Plugin[Any]] = []
        self._scorers: list[Plugin[Any]] = []
        for plugin, key in zip(PLUGINS, candidate.class_key, strict=True):
            if key is None:
                continue
            rule = plugin(key, context)
            if plugin.reads is PluginInput.NODE:
                failing = [*rule.filter(present)]
                self._static_failing += failing
                context.excluded_by[plugin] = excluded(failing)
                if plugin in _SCORERS:
                    self._static_tiers = rule.add_scores(self._static_tiers)
            elif plugin.reads is PluginInput.ALL_PODS:
                self._between_pods.append(rule)
            else:
                if plugin in _FILTERS:
                    self._node_filters.append(rule)
                if plugin in _SCORERS:
                    self._scorers.append(rule)
        self._fit = self._static_fit = present & ~excluded(self._static_failing)
        self._seen = -1  # number of placements that ``_fit`` includes; -1 means that no pods are included yet
        self._tied = 0
        self._tied_valid_at = -1
        self._reasons: tuple[int, Mapping[str, int]] | None = None

    def best_row(self, changed: Sequence[int], rand: Rand) -> int | None:
        """The row of the best node for the next pod of the class, or None if it fits no node. The caller places the pod
        there.

        ``changed`` lists the rows of all placements of the plan so far.
        """
        related = self._related()
        if len(changed) != self._tied_valid_at or related or (not self._tied and self._fit):
            self._fit_again(changed)
            self._tied = self._best(related)
            self._tied_valid_at = len(changed)
        if not self._tied:
            return None
        row = draw(self._tied, rand)
        # The other best nodes remain the best for the next pod of this class, as long as only pods of this class are
        # placed. Each placement lowers the score of its own node or keeps it, and improves no other node. With
        # MOST_ALLOCATED, a placement can improve the score of its node, so every pod needs a new search.
        self._tied = self._tied & ~(1 << row) if self._spreads else 0
        self._tied_valid_at = len(changed) + 1
        return row

    def read_nodes(self, other: PodClass) -> None:
        """Adopt the results of a newer class that has the same keys for the plugins that read only nodes."""
        self._static_failing, self._static_tiers = other._static_failing, other._static_tiers
        self._static_fit = other._static_fit
        self._context.excluded_by.update(other._context.excluded_by)
        for rule in self._between_pods:
            rule.read_nodes()

    def best_now(self) -> int:
        """The best nodes in the current state of the snapshot. Pods may have been removed from it."""
        self._fit, self._seen = self._static_fit, -1
        self._fit_again(())
        return self._fit and self._best(self._related())

    def allowed_by_pods(self, nodes: int) -> int:
        """The nodes among ``nodes`` that host ports and the constraints between pods allow."""
        for rule in self._conflicts():
            nodes &= ~excluded(rule.filter(nodes))
        return nodes

    def involves(self, others: Iterable[PodFacts]) -> bool:
        """Whether the removal of one of these pods may change :meth:`allowed_by_pods`."""
        rules = self._conflicts()
        return bool(rules) and any(rule.involves(other) for other in others for rule in rules)

    def _conflicts(self) -> list[Plugin[Any]]:
        return [rule for rule in self._node_filters if not isinstance(rule, NodeResourcesFit)] + self._related()

    def may_run_on(self) -> int:
        """Nodes that would accept the pod if no other pods ran there."""
        return self._static_fit

    def fits(self, row: int) -> bool:
        """Whether the pod fits the node in the current state of the snapshot. Pods may have been removed from it."""
        node = self._static_fit & 1 << row
        for rule in self._node_filters:
            node = node and rule.recheck(node, (row,))
        return bool(node) and all(rule.recheck(node, (row,)) for rule in self._related())

    def _related(self) -> list[Plugin[Any]]:
        """The plugins by which other pods constrain this class now."""
        return [rule for rule in self._between_pods if rule.applies()]

    def _fit_again(self, changed: Sequence[int]) -> None:
        if self._seen < 0:
            for rule in self._node_filters:
                self._fit &= ~excluded(rule.filter(self._fit))
        elif rows := changed[self._seen :]:
            for rule in self._node_filters:
                self._fit = rule.recheck(self._fit, rows)
        self._seen = len(changed)

    def _best(self, related: Sequence[Plugin[Any]]) -> int:
        """The nodes with the highest score."""
        fit = self._fit
        for rule in related:
            fit &= ~excluded(rule.filter(fit))
        if not fit:
            return 0
        fit = fit & ~self._avoided or fit
        tiers: Tiers = {score: nodes & fit for score, nodes in self._static_tiers.items() if nodes & fit}
        for rule in (*related, *self._scorers):
            tiers = rule.add_scores(tiers)
        return tiers[max(tiers)]

    def reasons(self) -> Mapping[str, int]:
        """Why the pod fits no node. Each node counts under the first rule that excludes it."""
        if self._reasons is not None and self._reasons[0] == self._seen:
            return self._reasons[1]
        _, counts = self.check(self._snapshot.present)
        self._reasons = (self._seen, counts)
        return counts

    def check(self, nodes: int) -> tuple[int, Mapping[str, int]]:
        """The nodes among ``nodes`` that fit the pod, and the number of the others for each reason."""
        counts: dict[str, int] = {}
        left = _count(self._static_failing, nodes, counts, all_reasons=False)
        for rule in (*self._node_filters, *self._related()):
            left = _count(rule.filter(left), left, counts, all_reasons=rule.counts_all_reasons)
        return left, counts

    def preferences(self) -> Tiers:
        """All nodes by their scores from affinities, soft spread constraints and soft taints. Load does not count."""
        tiers = self._static_tiers
        for rule in self._related():
            tiers = rule.add_scores(tiers)
        return tiers


def _count(exclusions: Iterable[Exclusion], nodes: int, counts: dict[str, int], *, all_reasons: bool) -> int:
    """Add the excluded nodes among ``nodes`` to the counts of their reasons, and return the other nodes."""
    left = nodes
    for reason, there in exclusions:
        if count := (there & (nodes if all_reasons else left)).bit_count():
            counts[reason] = counts.get(reason, 0) + count
        left &= ~there
    return left
