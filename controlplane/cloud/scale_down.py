"""Decide which nodes are unneeded, and the next step of each drain. This module does no I/O.

All nodes that go share one simulation. So two nodes never count on the same room, or on each other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.cloud import node_marks, protection
from controlplane.cloud.provider import CALL_S
from controlplane.cloud.scale_up import GroupState, asks_for_node
from controlplane.cloud.view import PREFIX, ClusterView, Notice, ScalingPlan, is_daemon, is_expendable, is_fixed, waits
from controlplane.controllers.cluster_time import Age, past_grace_s
from controlplane.controllers.ownership import controller_of
from controlplane.kube.objects import node_is_ready, pod_is_ready, queue_key
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.scheduler.resources import CPU, MEMORY, allocatable, pod_requests

__all__ = ["VANISHING_S", "DrainHistory", "ScaleDown", "delays_removal", "may_be_vanishing"]

#: The most nodes that are drained at once, and the most that are marked as unneeded.
_DRAINS_MAX: Final = 10
_UNNEEDED_MAX: Final = 100
#: A closed node stays at least this long, so that load balancers and movable addresses can leave it.
_SETTLE_S: Final = 5
#: A pod no longer delays the removal if its grace period has ended this long ago.
_OVERDUE_S: Final = 60
#: After this many failed calls of the provider, the node is given back.
_REMOVALS_MAX: Final = 3
#: Nothing shrinks while more nodes than both of these are not ready, because the cause may be in the network.
_UNREADY_MAX, _UNREADY_SHARE_MAX = 3, 0.45
#: A drain takes at most one in this many pods of a workload at a time, but at least one pod.
_DISRUPTED_ONE_IN: Final = 4
#: A call of the provider's ``remove`` may take effect for this time after the node was marked for it.
VANISHING_S: Final = 2 * CALL_S
#: The clocks of two leaders may differ by this much.
_SKEW_S: Final = 5


@dataclass(slots=True)
class DrainHistory:
    """What this leader has done to one node. Times are those of ``ClusterTime``.

    Attributes:
        evicted_at_s: the last eviction.
        refusal: why the API last refused an eviction.
        spared: the uids of the pods of DaemonSets whose eviction was refused. They end with the machine.
        failed_removals: the number of failed calls of the provider's ``remove``.
        rests_until_s: no drain begins, and no removal is tried again, before this time.
    """

    evicted_at_s: float = 0.0
    refusal: str = ""
    spared: set[str] = field(default_factory=set)
    failed_removals: int = 0
    rests_until_s: float = 0.0


def may_be_vanishing(node: Node, age_s: Age) -> bool:
    """Whether a call of the provider's ``remove`` may still take effect. Such a node must not be given back."""
    requested_s = node_marks.removal_requested_at_s(node)
    return requested_s is not None and age_s(requested_s) < VANISHING_S


def delays_removal(pod: Pod, age_s: Age) -> bool:
    """Whether an unfinished pod must end before its machine goes."""
    meta = pod.metadata
    is_overdue = meta.HasField("deletionTimestamp") and past_grace_s(meta, age_s) > _OVERDUE_S
    return not (is_fixed(pod) or is_overdue)


class ScaleDown:
    """The shrinking of all groups in one scan. Call :meth:`continue_drains`, and later :meth:`find_unneeded`."""

    def __init__(
        self, view: ClusterView, states: Sequence[GroupState], history: Mapping[str, DrainHistory], plan: ScalingPlan
    ) -> None:
        self._view, self._states, self._history, self._plan = view, states, history, plan
        self._state_of = {name: state for state in states for name in state.group.nodes if name in view.nodes}
        self._ready = Counter(
            state.group.name for name, state in self._state_of.items() if node_is_ready(view.nodes[name])
        )
        #: The nodes that go according to this scan, and how many of each group: all of them, and the ready ones.
        self._going: list[str] = []
        self._leaving, self._leaving_ready = Counter[str](), Counter[str]()
        #: How many more ready pods each controller can spare, by uid.
        self._spare: dict[str, int] = {}

    @cached_property
    def _protected(self) -> dict[str, str]:
        objects = self._view.objects
        return protection.protected_nodes(objects.nodes, objects.storage, objects.slices)

    # -- drains ------------------------------------------------------------------------------------------------------

    def continue_drains(self, unplaced: Sequence[Pod]) -> Sequence[Pod]:
        """Plan the next step of each closed node. Returns the pods that still fit nowhere."""
        view, plan = self._view, self._plan
        nodes = (view.nodes[name] for name in self._state_of)
        draining = [node for node in nodes if node_marks.closed_at_s(node) is not None]
        for node in sorted(draining, key=lambda one: not may_be_vanishing(one, view.age_s)):
            name, is_vanishing = node.metadata.name, may_be_vanishing(node, view.age_s)
            if not is_vanishing and (helped := self._reopen_for(node, unplaced)):
                plan.cancel[name] = f"pod {queue_key(next(iter(helped.values())))} needs it"
                unplaced = [pod for pod in unplaced if pod.metadata.uid not in helped]
                continue
            failure = self._why_drain_fails(node)
            why = failure or self._why_drain_ends(node)
            if why and not is_vanishing:
                (plan.fail if failure else plan.cancel)[name] = why
                continue
            self._let_go(node)
            plan.is_draining = True
            if not why:
                self._drain(node)
        return unplaced

    def _reopen_for(self, node: Node, unplaced: Sequence[Pod]) -> dict[str, Pod]:
        """Open a node in the simulation if that helps waiting pods. Returns these pods by uid."""
        if not (waiting := list(filter(asks_for_node, unplaced))):
            return {}
        with self._view.simulation.trial() as trial:
            self._view.simulation.set_node(node_marks.opened(node))
            placed = self._view.simulation.place(waiting, preempts=False).nodes
            if placed:
                trial.keep()
        self._view.note_arrivals(waiting, placed)
        return {pod.metadata.uid: pod for pod in waiting if pod.metadata.uid in placed}

    def _why_drain_fails(self, node: Node) -> str:
        view, name = self._view, node.metadata.name
        history, closed_s = self._history.get(name, DrainHistory()), node_marks.closed_at_s(node) or 0
        if history.failed_removals >= _REMOVALS_MAX:
            return "the cloud provider does not remove the machine"
        left = [pod for pod in view.on_node[name] if not (is_fixed(pod) or view.is_leaving(pod))]
        for pod in left:
            if closed_s and pod.metadata.creationTimestamp.seconds > closed_s + 1:
                return f"pod {queue_key(pod)} has arrived during the drain"
        limit_s = self._state_of[name].group.max_pod_eviction_time_s
        if left and min(view.age_s(closed_s), view.age_s(history.evicted_at_s)) > limit_s + 1:
            why = history.refusal or "other pods of its workload are not ready"
            return f"pod {queue_key(left[0])} could not be evicted for {limit_s:g} s: {why}"
        return ""

    def _why_drain_ends(self, node: Node) -> str:
        """Why a closed node is needed after all. Otherwise, its pods have moved in the simulation."""
        if not node.spec.unschedulable:
            return "it is not cordoned"
        if (node_marks.closed_at_s(node) or 0) > self._view.now_s + _SKEW_S:
            return "the clock has jumped back"
        return self._why_kept(node) or self._view.vacate(node.metadata.name)

    def _drain(self, node: Node) -> None:
        """Evict the ordinary pods, then those of DaemonSets, and then remove the machine."""
        view, name = self._view, node.metadata.name
        history, closed_s = self._history.get(name, DrainHistory()), node_marks.closed_at_s(node) or 0
        if ordinary := [pod for pod in view.on_node[name] if delays_removal(pod, view.age_s)]:
            self._plan.evict += [pod for pod in ordinary if not view.is_leaving(pod) and self._take(pod, closed_s)]
        elif daemons := [pod for pod in view.on_node[name] if self._ends_first(pod, closed_s, history)]:
            self._plan.evict += [pod for pod in daemons if not view.is_leaving(pod)]
        elif view.age_s(closed_s) >= _SETTLE_S and view.now_s >= history.rests_until_s:
            self._plan.remove[name] = self._state_of[name].group.name

    def _ends_first(self, pod: Pod, closed_s: int, history: DrainHistory) -> bool:
        """Whether a pod of a DaemonSet must end before its machine. Its replacement need not."""
        meta = pod.metadata
        if meta.HasField("deletionTimestamp"):
            return is_daemon(pod) and past_grace_s(meta, self._view.age_s) <= _OVERDUE_S
        is_wanted = meta.annotations.get(f"{PREFIX}enable-ds-eviction") != "false" and meta.uid not in history.spared
        return is_daemon(pod) and is_wanted and meta.creationTimestamp.seconds < closed_s

    def _take(self, pod: Pod, since_s: float) -> bool:
        """Count the eviction of a pod, if its workload can spare it."""
        if not (owner := self._paced_owner(pod)):
            return True
        self._spare[owner] = self._spare_of(owner, since_s) - 1
        return self._spare[owner] >= 0

    @staticmethod
    def _paced_owner(pod: Pod) -> str:
        """The uid of the controller that loses a ready pod by this eviction, or an empty string."""
        owner = controller_of(pod.metadata)
        return owner.uid if owner is not None and owner.kind != "Job" and pod_is_ready(pod) else ""

    def _spare_of(self, owner: str, since_s: float) -> int:
        """How many available pods a controller can lose now. Pods that have waited for a node since before ``since_s``
        do not count as missing."""
        if owner not in self._spare:
            view, pods = self._view, self._view.of_owner[owner]
            wanted = view.pod_sets[owner].spec.replicas if owner in view.pod_sets else len(pods)
            wanted -= sum(waits(pod) and pod.metadata.creationTimestamp.seconds < since_s for pod in pods)
            available = sum(pod_is_ready(pod) and not view.is_leaving(pod) for pod in pods)
            if (pod_set := view.pod_sets.get(owner)) is not None and pod_set.spec.minReadySeconds:
                available = min(available, pod_set.status.availableReplicas)
            self._spare[owner] = max(1, wanted // _DISRUPTED_ONE_IN) - max(0, wanted - available)
        return self._spare[owner]

    # -- unneeded nodes ----------------------------------------------------------------------------------------------

    def find_unneeded(self) -> None:
        """Mark the lightly used nodes whose pods fit elsewhere, and close those that have been marked long enough."""
        view, plan, drains = self._view, self._plan, len(self._going)
        nodes = [view.nodes[name] for name in self._state_of if node_marks.closed_at_s(view.nodes[name]) is None]
        kept = set[str]()
        for node in self._light(nodes):
            let_others_run()
            name, since_s = node.metadata.name, node_marks.unneeded_at_s(node)
            if len(self._going) >= _UNNEEDED_MAX:
                break
            group, why, obstacle = self._state_of[name].group, self._why_kept(node), ""
            if why := why or (obstacle := self._passing_obstacle(name)) or view.vacate(name):
                # A rollout or another drain must not restart the timer.
                patience_s = group.scale_down_unneeded_time_s + group.max_pod_eviction_time_s
                if obstacle and since_s is not None and 0 <= view.now_s + _SKEW_S - since_s < patience_s:
                    kept.add(name)
                else:
                    plan.notices.append(Notice(node, "NoScaleDown", f"the node is lightly used, but stays: {why}"))
                continue
            self._let_go(node)
            kept.add(name)
            if since_s is None or since_s > view.now_s + _SKEW_S or not node_marks.is_marked_by_us(node):
                plan.mark.append(name)
            elif drains + len(plan.close) < _DRAINS_MAX and self._is_due(name, since_s):
                plan.close.append(name)
                plan.is_draining = True
        marked = (node for node in nodes if node_marks.is_marked_by_us(node))
        plan.unmark += [node.metadata.name for node in marked if node.metadata.name not in kept]

    def _light(self, nodes: Sequence[Node]) -> list[Node]:
        """The candidates for removal, the best first: dead, empty, marked, least used, newest."""
        view, ranked = self._view, []
        coming = {state.group.nodes[at] for state in self._states for at in state.coming if at < len(state.group.nodes)}
        for position, node in enumerate(nodes):
            let_others_run()
            name = node.metadata.name
            has_pods, used = bool(view.must_move(name)), self._utilization(node)
            threshold = self._state_of[name].group.scale_down_utilization_threshold
            if name not in coming and (not has_pods or (node_is_ready(node) and used < threshold)):
                is_new = node_marks.unneeded_at_s(node) is None
                ranked.append(((node_is_ready(node), has_pods, is_new, used, -position), node))
        return [node for _, node in sorted(ranked, key=lambda one: one[0])]

    def _utilization(self, node: Node) -> float:
        """The larger one of the requested shares of the node's processors and memory."""
        pods = self._view.on_node[node.metadata.name]
        asked = [pod_requests(pod) for pod in pods if not (is_expendable(pod) or self._view.is_leaving(pod))]
        room = allocatable(node)
        return max(sum(one.get(name, 0) for one in asked) / max(1, room.get(name, 0)) for name in (CPU, MEMORY))

    def _passing_obstacle(self, name: str) -> str:
        """Why a pod of the node cannot be evicted at this moment."""
        for pod in self._view.must_move(name):
            if why := protection.budget_refusal(self._view, pod):
                return why
            if (owner := self._paced_owner(pod)) and self._spare_of(owner, self._view.now_s + 1) < 1:
                return f"other pods of the workload of pod {queue_key(pod)} are not ready"
        return ""

    def _is_due(self, name: str, since_s: int) -> bool:
        state, now_s = self._state_of[name], self._view.now_s
        unready = len(self._state_of) - self._ready.total()
        return (
            self._view.age_s(since_s) >= state.group.scale_down_unneeded_time_s
            and now_s - state.added_at_s >= state.group.scale_down_delay_after_add_s
            and now_s >= self._history.get(name, DrainHistory()).rests_until_s
            and unready <= max(_UNREADY_MAX, _UNREADY_SHARE_MAX * len(self._state_of))
            and not self._plan.grow
            and not (self._view.must_move(name) and any(one.coming for one in self._states))
        )

    # -- rules for both ----------------------------------------------------------------------------------------------

    def _why_kept(self, node: Node) -> str:
        view, name = self._view, node.metadata.name
        group = self._state_of[name].group
        left = len(group.nodes) - self._leaving[group.name]
        if node_is_ready(node):  # dead machines must not use up the minimum
            left = self._ready[group.name] - self._leaving_ready[group.name]
        if left <= group.size_min:
            return f"group {group.name} would fall below its minimum size"
        refusals = (protection.pod_refusal(view, pod) for pod in view.must_move(name))
        return (
            self._protected.get(name)
            or protection.last_address_holder(view, name, self._going)
            or next(filter(None, refusals), "")
        )

    def _let_go(self, node: Node) -> None:
        group = self._state_of[node.metadata.name].group.name
        self._going.append(node.metadata.name)
        self._leaving[group] += 1
        self._leaving_ready[group] += node_is_ready(node)
