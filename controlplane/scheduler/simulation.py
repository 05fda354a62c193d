"""Answer "if these nodes go or come, where do these pods fit?" by the scheduler's rules. The module has no side effects
outside a :class:`Simulation`, and equal inputs give equal answers::

    simulation = Simulation(nodes, pods)
    with simulation.trial():
        simulation.set_node(new_node)
        helped = simulation.place(pending_pods).nodes

The real scheduler chooses at random between equally good nodes, and sees pods in the order of their creation. So on a
nearly full cluster it may pack pods differently. A claim without a volume restricts its pod, but reserves no volume.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby, islice
from typing import Final

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.rand import Rand, SeededRand
from controlplane.kube.objects import MIRROR_ANNOTATION, pod_is_finished
from controlplane.kube.storage_tables import StorageTables
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta, Time
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.scheduler.claim_rules import ClaimRules, ClaimsError, Refused
from controlplane.scheduler.nodesets import counted, rows_of
from controlplane.scheduler.plan import Candidate, Strategy, plan
from controlplane.scheduler.preemption import DisruptionBudgets, Occupant, Preemption, PreemptionSearch
from controlplane.scheduler.snapshot import PodFacts, Snapshot
from controlplane.scheduler.table import NodeTable

__all__ = ["SimulatedPlacement", "Simulation", "SimulationTrial", "replacement_of"]

#: Up to this size, a preemption compares all nodes, as the scheduler does. In a larger cluster it starts at the pods of
#: lowest priority, and takes the first node where it violates no budget, or else the best of ``_OPTIONS_MAX`` nodes.
_EXACT_NODES_MAX: Final = 20
_OPTIONS_MAX: Final = 3
#: Other tasks can run after this many pods were planned.
_BATCH_MAX: Final = 200
_TERMINATING: Final = Pod(metadata=ObjectMeta(deletionTimestamp=Time(seconds=1)))


def replacement_of(pod: Pod) -> Pod:
    """The pending pod that a controller creates in place of a pod. It has the same name and uid."""
    new = Pod(metadata=pod.metadata, spec=pod.spec)
    new.spec.ClearField("nodeName")
    new.metadata.ClearField("annotations")
    new.spec.ClearField("volumes")
    # An ephemeral volume is created again.
    new.spec.volumes.extend(one for one in pod.spec.volumes if not one.volumeSource.HasField("ephemeral"))
    return new


@dataclass(slots=True)
class SimulationTrial:
    """A block whose changes of a simulation are undone, unless it calls :meth:`keep`."""

    is_kept: bool = False

    def keep(self) -> None:
        self.is_kept = True


@dataclass(frozen=True, slots=True)
class SimulatedPlacement:
    """The result of placing pods. All keys are uids of these pods."""

    #: The node of each pod that fits.
    nodes: dict[str, str] = field(default_factory=dict)
    #: The scheduler's message for each other pod.
    failures: dict[str, str] = field(default_factory=dict)
    #: The pods that were preempted for a pod. The simulation has removed them.
    victims: dict[str, tuple[Pod, ...]] = field(default_factory=dict)


class Simulation:
    """A copy of a cluster in which nodes and pods come and go. It never modifies the objects that it gets.

    Building it takes time in proportion to the cluster, and a :meth:`trial` in proportion to its changes. Inside
    ``call_cooperatively``, long calls let other tasks run, and can be cancelled.
    """

    def __init__(
        self,
        nodes: Iterable[Node],
        pods: Iterable[Pod],
        *,
        namespaces: Iterable[Namespace] = (),
        storage: StorageTables | None = None,
        budgets: Iterable[PodDisruptionBudget] = (),
        strategy: Strategy = Strategy.LEAST_ALLOCATED,
    ) -> None:
        given = storage or StorageTables()
        self._storage = StorageTables(given.claims.values(), given.volumes.values(), given.classes.values())
        self._strategy = strategy
        self._table = NodeTable()
        self._nodes: dict[str, Node] = {}
        self._occupants: dict[str, Occupant] = {}
        self._rules = ClaimRules(self._storage, self._table)
        self._candidates: dict[str, Candidate] = {}
        self._undo: list[Callable[[], object]] = []
        self._budgets = DisruptionBudgets()
        for budget in budgets:
            self._budgets.put(budget)
        for namespace in namespaces:
            self._table.set_namespace(namespace.metadata.name, dict(namespace.metadata.labels))
        for node in nodes:
            let_others_run()
            self.set_node(node)
        for pod in pods:
            let_others_run()
            if pod.spec.nodeName and not pod_is_finished(pod):
                self._add(Occupant(pod, PodFacts.of(pod)), pod.spec.nodeName)
        self._undo.clear()

    @contextmanager
    def trial(self) -> Iterator[SimulationTrial]:
        """Undo all changes at the end of the block. Trials can be nested."""
        before, trial = len(self._undo), SimulationTrial()
        try:
            yield trial
        finally:
            if not trial.is_kept:
                for undo in self._undo[before:][::-1]:
                    undo()
                del self._undo[before:]  # this includes the entries that undoing has added

    def snapshot(self) -> Snapshot:
        """The scheduler's view. It is valid until the next change of a node."""
        return self._table.snapshot()

    def is_down(self, node_name: str) -> bool:
        """Whether a node exists but does not serve."""
        return self._table.is_down(node_name)

    def set_node(self, node: Node) -> None:
        """Add a node, or replace it, for example by a cordoned copy."""
        name = node.metadata.name
        old, self._nodes[name] = self._nodes.get(name), node
        self._table.set_node(node)
        self._undo.append(partial(self.remove_node, name) if old is None else partial(self.set_node, old))

    def remove_node(self, name: str) -> None:
        """Remove a node. Its pods use their claims until they are removed too. Raises KeyError."""
        self._undo.append(partial(self.set_node, self._nodes.pop(name)))
        self._table.remove_node(name)

    def replace_volume(self, volume: PersistentVolume) -> None:
        """Replace a volume, for example by a copy with another node affinity. Raises KeyError."""
        volumes, name = self._storage.volumes, volume.metadata.name
        self._undo.append(partial(self.replace_volume, volumes[name]))
        volumes[name] = volume

    def remove_pod(self, uid: str) -> None:
        """Remove a pod from its node, if it has one."""
        if (node_name := self._table.home_of(uid)) is None:
            return
        occupant = self._occupants.pop(uid)
        self._table.remove_pod(uid)
        self._undo.append(partial(self._add, occupant, node_name))

    def terminate_pod(self, uid: str) -> None:
        """Leave a terminating copy of a placed pod on its node. The pod's uid is free for a replacement."""
        if (node_name := self._table.home_of(uid)) is None:
            return
        old, name = self._occupants[uid], f"{uid}/terminating"
        facts = replace(old.facts, uid=name, group=old.facts.group._replace(going=True))
        self._occupants[name] = Occupant(_TERMINATING, facts)
        self._table.terminate_pod(uid, facts)
        self._undo += partial(self._add, old, node_name), partial(self.remove_pod, name)

    def _add(self, occupant: Occupant, node_name: str) -> None:
        uid = occupant.facts.uid
        self._occupants[uid] = occupant
        self._table.assume(occupant.facts, node_name)
        self._undo.append(partial(self.remove_pod, uid))

    def place(self, pods: Iterable[Pod], *, preempts: bool = True) -> SimulatedPlacement:
        """Place pending pods one after the other, the highest priority first. They stay on their nodes.

        Their uids must differ from each other, and from those of the pods on nodes.
        """
        outcome, rand = SimulatedPlacement(), SeededRand(0)
        waiting = sorted(map(self._candidate, pods), key=lambda one: -one.facts.priority)
        while waiting:
            placed, preempting = len(outcome.nodes), len(outcome.victims)
            for _, alike in groupby(waiting, key=lambda one: one.facts.priority):
                # A pod with claims is planned alone, because it may take a claim from the next pod.
                for _, batch in groupby(alike, key=lambda one: one.facts.uid if one.facts.claims else ""):
                    while part := list(islice(batch, _BATCH_MAX)):
                        self._place_batch(self._admit(part, outcome), outcome, rand, preempts=preempts)
            # A placement can make room for an earlier pod, through an affinity, a spread constraint or a preemption.
            has_placed, has_preempted = len(outcome.nodes) > placed, len(outcome.victims) > preempting
            failed = [one for one in waiting if one.facts.uid in outcome.failures]
            waiting = [one for one in failed if has_preempted or (has_placed and one.related)]
        return outcome

    def _candidate(self, pod: Pod) -> Candidate:
        let_others_run()
        known = self._candidates.get(pod.metadata.uid)
        if known is None or known.pod is not pod:
            known = self._candidates[pod.metadata.uid] = Candidate.of(pod)
        return known

    def _admit(self, candidates: Iterable[Candidate], outcome: SimulatedPlacement) -> list[Candidate]:
        admitted = []
        for one in candidates:
            try:
                has_claims = one.facts.claims or one.pod.spec.resourceClaims
                admitted.append(one.with_claims(self._rules.needs(one.pod)) if has_claims else one)
            except ClaimsError as error:
                outcome.failures[one.facts.uid] = Refused(one, len(self._table), {}, str(error)).message
        return admitted

    def _place_batch(
        self, batch: Sequence[Candidate], outcome: SimulatedPlacement, rand: Rand, *, preempts: bool
    ) -> None:
        decided = plan(self._table.snapshot(), batch, rand, self._strategy)
        let_others_run()
        for placement in decided.placements:
            self._bind(placement.candidate, placement.node_name, outcome)
        in_vain = set()
        for failure in decided.failures:
            one = failure.candidate
            if not preempts or one.pod.spec.preemptionPolicy == "Never" or one.class_key in in_vain:
                outcome.failures[one.facts.uid] = failure.message
            elif not self._preempt(one, outcome, rand):
                outcome.failures[one.facts.uid] = failure.message
                in_vain.add(one.class_key)

    def _bind(self, candidate: Candidate, node_name: str, outcome: SimulatedPlacement) -> None:
        self._add(Occupant(candidate.pod, candidate.facts), node_name)
        outcome.nodes[candidate.facts.uid] = node_name
        outcome.failures.pop(candidate.facts.uid, None)

    def _preempt(self, candidate: Candidate, outcome: SimulatedPlacement, rand: Rand) -> bool:
        """Place a pod where that costs the least victims. Returns whether this was possible."""
        priority = candidate.facts.priority
        if not self._table.has_lower(priority):
            return False
        snapshot = self._table.snapshot()
        search = PreemptionSearch(snapshot, candidate, self._budgets, rand)
        if search.is_there:
            self._place_batch([candidate], outcome, rand, preempts=False)  # an earlier preemption has left room
            return candidate.facts.uid in outcome.nodes
        is_large, options = len(self._table) > _EXACT_NODES_MAX, []
        for lowest, name in _by_lowest_priority(snapshot, set(search.node_names())):
            let_others_run()
            if not search.has_enough(name, self._table.pods_on(name)):
                continue
            option = self._option(search, name, lowest + 1) if is_large else None
            if option := option or self._option(search, name, priority):
                options.append(option)
                violates_budget = option.cost[0] > 0
                if is_large and (not violates_budget or len(options) == _OPTIONS_MAX):
                    break
        if not options:
            return False
        best = min(options, key=lambda one: one.cost)
        for victim in best.victims:
            self.remove_pod(victim.metadata.uid)
        self._bind(candidate, best.node_name, outcome)
        outcome.victims[candidate.facts.uid] = best.victims
        return True

    def _option(self, search: PreemptionSearch, node_name: str, priority: int) -> Preemption | None:
        lower = [self._occupants[one.uid] for one in self._table.pods_on(node_name) if one.priority < priority]
        lower = [one for one in lower if MIRROR_ANNOTATION not in one.pod.metadata.annotations]
        return search.on(node_name, sorted(lower, key=lambda one: one.facts.name))


def _by_lowest_priority(snapshot: Snapshot, names: set[str]) -> Iterator[tuple[int, str]]:
    """Yield the lowest priority on each of these nodes with the node's name, in ascending order."""
    left = snapshot.present
    for priority, pods in sorted(snapshot.priorities.items()):
        nodes = counted(pods) & left
        left &= ~nodes
        yield from ((priority, snapshot.names[row]) for row in rows_of(nodes) if snapshot.names[row] in names)
