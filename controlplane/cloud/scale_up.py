"""Decide how many machines the waiting pods need, by adding nodes to the scheduler's simulation. This module does no
I/O."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.processes.options import parse_duration_s
from controlplane.cloud import templates
from controlplane.cloud.provider import NodeGroup
from controlplane.cloud.view import PREFIX, ClusterView, Notice, ScalingPlan, is_fixed, waits
from controlplane.controllers.ownership import controller_of
from controlplane.controllers.workloads import daemonset_decide
from controlplane.kube.protections import demands_of, refusal_on
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["GroupState", "ScaleUp", "asks_for_node"]

#: The most machines that one scan adds to a group.
_MACHINES_MAX: Final = 100


@dataclass(frozen=True, slots=True)
class GroupState:
    """A group, and what the scaler remembers about it.

    Attributes:
        learned: the template that its nodes show, or have shown. None if it has never had a node.
        coming: the positions in the group of the machines that will soon take pods. A position after the last name is
            a machine that the provider does not list yet.
        added_at_s: when the group last grew, by the wall clock.
        is_backed_off: an attempt to grow has failed a short time ago.
    """

    group: NodeGroup
    learned: Node | None = None
    coming: Sequence[int] = ()
    added_at_s: float = 0.0
    is_backed_off: bool = False

    @property
    def size(self) -> int:
        """The number of machines, including all that are coming."""
        return max(len(self.group.nodes), max(self.coming, default=-1) + 1)


@dataclass(frozen=True, slots=True)
class _Option:
    """The result of growing one group. ``failures`` says why each other pod is not helped, by uid."""

    count: int
    helped: list[Pod]
    failures: dict[str, str]


def asks_for_node(pod: Pod) -> bool:
    """Whether the scheduler has found no node for the pod, and is not making room for it by preemption."""
    return waits(pod) and not pod.status.nominatedNodeName and not is_fixed(pod)


class ScaleUp:
    """The growth of all groups in one scan."""

    def __init__(self, view: ClusterView, states: Sequence[GroupState], plan: ScalingPlan) -> None:
        self._view, self._states, self._plan = view, states, plan

    def decide(self, unplaced: Sequence[Pod]) -> None:
        """Plan machines for pods that fit on no existing node."""
        unplaced = [pod for pod in unplaced if not is_fixed(pod)]
        if not unplaced:
            return
        for state in self._states:
            template, zones = self._template(state, unplaced), templates.zones_of(state.group, self._view.nodes)
            for position in state.coming:
                self._add_node(templates.new_node(template, _name_at(state.group, position), position, zones))
        if any(state.coming for state in self._states):
            unplaced = self._view.place(unplaced)
        waiting, states = list(filter(asks_for_node, unplaced)), list(self._states)
        reasons: dict[str, list[str]] = {pod.metadata.uid: [] for pod in waiting}
        while waiting and states:
            # Prefer the group that helps the most pods, and then the one that needs the fewest machines.
            options = [(self._option(state, waiting), state) for state in states]
            best, chosen = max(options, key=lambda one: (len(one[0].helped), -one[0].count))
            for option, state in [(best, chosen)] if best.count else options:
                states.remove(state)
                for uid, why in option.failures.items():
                    reasons[uid].append(f"group {state.group.name}: {why}")
            if best.count:
                self._plan.grow[chosen.group.name], self._plan.helped[chosen.group.name] = best.count, best.helped
                helped = {pod.metadata.uid for pod in best.helped}
                waiting = [pod for pod in waiting if pod.metadata.uid not in helped]
        for pod in waiting:
            if said := reasons[pod.metadata.uid]:
                message = f"pod didn't trigger scale-up: {'; '.join(said)}"
                self._plan.notices.append(Notice(pod, "NotTriggerScaleUp", message))

    def _option(self, state: GroupState, waiting: Sequence[Pod]) -> _Option:
        """Add machines one by one, as long as they take pods. The simulation does not keep them."""
        group, simulation = state.group, self._view.simulation
        due = [pod for pod in waiting if self._is_due(pod, group)]
        room = group.size_max - state.size
        if room <= 0 or state.is_backed_off or not due:
            why = "max node group size reached" if room <= 0 else "in backoff after failed scale-up"
            return _Option(0, [], {pod.metadata.uid: why for pod in due})
        # A guess justifies only one machine. Its Node then shows what the machines are like.
        limit = max(0, 1 - len(state.coming)) if _is_guessed(state) else min(room, _MACHINES_MAX)
        template, zones = self._template(state, due), templates.zones_of(group, self._view.nodes)
        left, count, failures = due, 0, dict[str, str]()
        with simulation.trial():
            # A machine that takes no pod may be the price for the next one, which is in another zone.
            for number in range(limit):
                if not left or number - count >= max(1, len(zones)):
                    break
                position = state.size + number
                self._add_node(templates.new_node(template, _name_at(group, position), position, zones))
                outcome = simulation.place(left, preempts=False)
                left, failures = [pod for pod in left if pod.metadata.uid in outcome.failures], outcome.failures
                count = number + 1 if outcome.nodes else count
        helped = [pod for pod in due if limit and pod.metadata.uid not in failures]
        if count == limit:  # the next scan says why the other pods wait
            return _Option(count, helped, {})
        return _Option(count, helped, {uid: f"a new node would not help: {why}" for uid, why in failures.items()})

    def _is_due(self, pod: Pod, group: NodeGroup) -> bool:
        delay_s = group.new_pod_scale_up_delay_s
        if text := pod.metadata.annotations.get(f"{PREFIX}pod-scale-up-delay"):
            with suppress(ValueError):  # as in cluster-autoscaler, the group's delay then applies
                delay_s = max(delay_s, parse_duration_s(text))
        return not delay_s or self._view.age_s(pod.metadata.creationTimestamp.seconds) >= delay_s

    def _template(self, state: GroupState, pods: Sequence[Pod]) -> Node:
        if state.learned is not None:
            return templates.template_of(state.group, state.learned)
        return templates.template_of(state.group, templates.guessed_template(list(self._view.nodes.values()), pods))

    def _add_node(self, node: Node) -> None:
        """Add a node to the simulation, with the pods of DaemonSets that it does not have yet."""
        let_others_run()
        view, name = self._view, node.metadata.name
        view.simulation.set_node(node)
        owners = (controller_of(pod.metadata) for pod in (*view.on_node[name], *view.arrived[name]))
        present = {owner.uid for owner in owners if owner is not None}
        daemons = []
        for daemon_set in view.daemon_sets:
            pod = daemonset_decide.new_pod(daemon_set, name, "", "new")
            pod.metadata.uid = f"{daemon_set.metadata.uid}/{name}"
            is_wanted, _ = daemonset_decide.fits(pod.spec, node)
            is_refused = refusal_on(node, list(demands_of(pod.metadata.annotations, pod.spec)))
            if is_wanted and not is_refused and daemon_set.metadata.uid not in present:
                daemons.append(pod)
        view.simulation.place(daemons, preempts=False)


def _is_guessed(state: GroupState) -> bool:
    given = state.group.template
    return state.learned is None and (given is None or not given.status.allocatable)


def _name_at(group: NodeGroup, position: int) -> str:
    """The name of a machine, or a name that no real node can have."""
    return group.nodes[position] if position < len(group.nodes) else f"<{group.name} {position + 1}>"
