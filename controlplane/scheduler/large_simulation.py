"""A simulation for hundreds of trials on a large cluster. Nodes may change their state, but not come or go.

It applies the same filters and scores as ``simulation``, but keeps each class of pods for all trials. A preemption
takes the first node whose victims have the lowest priority, and avoids pods whose budget allows no disruption.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, Final

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.rand import Rand
from controlplane.kube.objects import MIRROR_ANNOTATION
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.scheduler.nodesets import FreeAmounts, Planes, counted, draw, rows_of
from controlplane.scheduler.plan import Candidate, Failure, PodClass
from controlplane.scheduler.plugins import PLUGINS
from controlplane.scheduler.plugins.base import PluginInput
from controlplane.scheduler.preemption import Occupant
from controlplane.scheduler.resources import PODS
from controlplane.scheduler.simulation import SimulatedPlacement, Simulation, SimulationTrial
from controlplane.scheduler.snapshot import PodFacts

__all__ = ["LargeSimulation"]

_NODE_KEYS: Final = itemgetter(*[i for i, plugin in enumerate(PLUGINS) if plugin.reads is PluginInput.NODE])
_CONFLICT_KEY: Final = attrgetter("group", "priority", "anti_terms", "host_ports", "claims")
#: The highest priority of victims, and whether their budgets may be violated.
_Reach = tuple[int, bool]


class _KeptKeys(dict[Any, Planes]):
    """Counts that keep the key of a count of zero. Plugins examine only new keys, so no key may move."""

    def __delitem__(self, key: Any) -> None:
        self[key] = ()


@dataclass(slots=True)
class _KeptClass:
    rules: PodClass
    #: The class from which ``rules`` has its results for the nodes.
    source: PodClass | None = None
    #: Whether pods of lower priority matter for more than their resources. None until a preemption asks.
    is_entangled: bool | None = None


class LargeSimulation(Simulation):
    """A simulation that places only replacements of the pods that it was built with."""

    def __init__(self, nodes: Iterable[Node], pods: Iterable[Pod], **options: Any) -> None:
        self._classes: dict[Hashable, _KeptClass] = {}
        self._by_node_keys: dict[Hashable, PodClass] = {}
        #: The message for each class that has failed since the last change.
        self._failed: dict[Hashable, str] = {}
        #: The amounts that would be free without all victims in a reach, and the nodes for which they are current.
        self._room: defaultdict[tuple[_Reach, str], FreeAmounts] = defaultdict(lambda: FreeAmounts(len(self._table)))
        self._measured: defaultdict[_Reach, int] = defaultdict(int)
        #: The nodes that have changed since the last preemption, and those that have changed in this trial.
        self._stale = self._touched = 0
        super().__init__(nodes, pods, **options)
        now = self._now = self._table.current
        now.groups, now.anti_terms = _KeptKeys(now.groups), _KeptKeys(now.anti_terms)
        placed = self._occupants.values()
        self._samples = {_CONFLICT_KEY(one.facts): one.facts for one in placed}
        movable = [o.facts for o in placed if not o.is_going and MIRROR_ANNOTATION not in o.pod.metadata.annotations]
        guarded = {one for one in now.groups if any(b.status.disruptionsAllowed < 1 for b in self._budgets.of(one))}
        self._evictable = {one.uid for one in movable if one.group not in guarded}, {one.uid for one in movable}

    @contextmanager
    def trial(self) -> Iterator[SimulationTrial]:
        """Undo all changes at the end of the block. Trials can be neither nested nor kept."""
        now, occupants, restore = self._now, self._occupants.copy(), self._table.save_pods()
        with super().trial() as trial:
            yield trial
        groups = now.groups
        restore()
        now.groups, now.anti_terms = _KeptKeys(now.groups), _KeptKeys(now.anti_terms)
        now.groups.update(dict.fromkeys(islice(groups, len(now.groups), None), ()))
        self._occupants = occupants
        self._stale, self._touched = self._stale | self._touched, 0
        self._failed.clear()

    def set_node(self, node: Node) -> None:
        super().set_node(node)
        self._by_node_keys.clear()
        self._failed.clear()

    def remove_pod(self, uid: str) -> None:
        if (node_name := self._table.home_of(uid)) is not None:
            self._table.remove_pod(uid)
            self._touch(node_name)

    def terminate_pod(self, uid: str) -> None:
        before = len(self._undo)
        super().terminate_pod(uid)
        del self._undo[before:]
        self._failed.clear()

    def _candidate(self, pod: Pod) -> Candidate:
        if (known := self._candidates.get(uid := pod.metadata.uid)) is None or known.pod is not pod:
            facts = self._occupants[uid].facts  # a replacement differs at most in its claims
            known = self._candidates[uid] = Candidate.of(pod, None if facts.claims else facts)
        return known

    def _add(self, occupant: Occupant, node_name: str) -> None:
        self._occupants[occupant.facts.uid] = occupant
        self._table.assume(occupant.facts, node_name)
        self._touch(node_name)

    def _touch(self, node_name: str) -> None:
        node = 1 << self._table.current.rows.get(node_name, 0)
        self._stale, self._touched = self._stale | node, self._touched | node
        self._failed.clear()

    def _place_batch(
        self, batch: Sequence[Candidate], outcome: SimulatedPlacement, rand: Rand, *, preempts: bool
    ) -> None:
        now = self._now
        for one in batch:
            key = one.class_key, one.facts.priority, preempts and one.pod.spec.preemptionPolicy != "Never"
            if (message := self._failed.get(key)) is None:
                let_others_run()
                kept = self._class_of(key, one)
                if best := kept.rules.best_now():
                    self._bind(one, now.names[draw(best, rand)], outcome)
                    continue
                if key[2] and self._make_room(one, kept, outcome, rand):
                    continue
                message = self._failed[key] = Failure(one, now.node_count, kept.rules.check(now.present)[1]).message
            outcome.failures[one.facts.uid] = message

    def _class_of(self, key: Hashable, pod: Candidate) -> _KeptClass:
        if (kept := self._classes.get(key)) is None:
            kept = self._classes[key] = _KeptClass(PodClass(self._now, pod, self._strategy))
        if (source := self._by_node_keys.get(node_keys := _NODE_KEYS(pod.class_key))) is None:
            source = self._by_node_keys[node_keys] = PodClass(self._now, pod, self._strategy)
        if kept.source is not source:
            kept.source = source
            kept.rules.read_nodes(source)
        return kept

    def _make_room(self, pod: Candidate, kept: _KeptClass, outcome: SimulatedPlacement, rand: Rand) -> bool:
        """Place a pod by preemption. Returns whether this was possible."""
        now, facts = self._now, pod.facts
        if not (lower := sorted([one for one in now.priorities if one < facts.priority])):
            return False
        if kept.is_entangled is None:
            others = (one for one in self._samples.values() if one.priority < facts.priority)
            kept.is_entangled = kept.rules.involves(others)
        if kept.is_entangled:
            return self._preempt(pod, outcome, rand)
        for reach in self._measured:
            self._measured[reach] &= ~self._stale
        self._stale = 0
        needs = [*[need for need in facts.requests.items() if need[1] > 0], (PODS, 1)]
        allowed, nodes = kept.rules.allowed_by_pods(kept.rules.may_run_on()), 0
        for reach in (*[(priority, False) for priority in lower], (lower[-1], True)):
            nodes |= counted(now.priorities[reach[0]]) & allowed
            enough = measured = self._measured[reach] & nodes
            for name, amount in needs:
                enough = enough and self._room[reach, name].at_least(amount, enough)
            for row in rows_of(enough | nodes & ~measured):
                if victims := self._victims(row, reach, needs):
                    outcome.victims[facts.uid] = tuple([self._occupants[one.uid].pod for one in victims])
                    for one in victims:
                        self.remove_pod(one.uid)
                    self._bind(pod, now.names[row], outcome)
                    return True
        return False

    def _victims(self, row: int, reach: _Reach, needs: Sequence[tuple[str, int]]) -> list[PodFacts]:
        """The pods that must leave a node. If that cannot help, record the node's room, and return no pods."""
        now, highest, evictable = self._now, reach[0], self._evictable[reach[1]]
        pods = [one for one in self._table.pods_on(now.names[row]) if one.priority <= highest and one.uid in evictable]
        short = {name: lack for name, amount in needs if (lack := amount - now.amounts(name).left[row]) > 0}
        victims = []
        for one in sorted(pods, key=attrgetter("priority")):
            victims.append(one)
            short = {name: lack - _use(one, name) for name, lack in short.items()}
            if max(short.values()) <= 0:
                for spared in victims[-2::-1]:
                    if max((more := {name: lack + _use(spared, name) for name, lack in short.items()}).values()) <= 0:
                        short = more
                        victims.remove(spared)
                return victims
        for name, free in now.left.items():
            room = self._room[reach, name]
            room.change(row, free.left[row] + sum([_use(one, name) for one in pods]) - room.left[row])
        self._measured[reach] |= 1 << row
        return []


def _use(pod: PodFacts, resource: str) -> int:
    return 1 if resource == PODS else pod.requests.get(resource, 0)
