"""Play one failure or drain on the scheduler's simulation, by the rules of the controllers. All functions are pure.

A replacement has the uid of the pod that it replaces. It becomes ready if that pod was ready.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final

from controlplane.api.lifecycle import has_ordinal
from controlplane.api.rules.policy import is_free, may_go_unready
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.controllers.nodes import nodelifecycle_decide as lifecycle
from controlplane.controllers.nodes.kubelet_lifecycle_decide import Outage, outage_of, wanted_status
from controlplane.controllers.storage.attachments_decide import FORCE_DETACH_S, may_run
from controlplane.kube.backups import FAILOVER_S
from controlplane.kube.node_selection import selects_node
from controlplane.kube.objects import node_is_silent
from controlplane.kube.pod_mobility import is_interchangeable, is_one_copy
from controlplane.kube.tolerations import UNREACHABLE, tolerated_s
from controlplane.kube.volume_groups import claim_keys
from controlplane.pb.k8s.batch_v1_pb2 import Job
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, Taint
from controlplane.pb.k8s.policy_v1_pb2 import PodDisruptionBudget
from controlplane.qd.forecast.index import ClusterIndex
from controlplane.qd.forecast.volumes import TiedVolume

__all__ = ["Playback", "stops_evictions"]

_UNREACHABLE: Final = (UNREACHABLE, "", "NoExecute")
_UNTIL: Final = "until the node returns or is marked out-of-service"


def stops_evictions(index: ClusterIndex, lost: Collection[str]) -> bool:
    """Whether so many nodes would be silent that the node lifecycle controller replaces no pod."""
    if index.stock:
        return set(index.stock.tainted_after_s(lost).values()) == {math.inf}
    has_agent = {name in index.agents for name in lost}
    if False in has_agent:
        after = [_dead(node) if name in lost else node for name, node in index.nodes.items()]
        if outage_of(after) is not Outage.NORMAL:
            return True
    return True in has_agent and _are_agents_cut_off(index, lost)


def _dead(node: Node) -> Node:
    if not lifecycle.has_agent(node, None, None, 0.0):
        status = wanted_status(node, silent_s=math.inf, wall_ms=0) or node.status
        dead = Node(metadata=node.metadata, spec=node.spec, status=status)
        dead.spec.taints.extend(Taint(key=UNREACHABLE, effect=effect) for effect in ("NoSchedule", "NoExecute"))
        return dead
    return lifecycle.marked(node, lifecycle.NodeHealth.DEAD, reason="", evict=True, wall_ms=0) or node


def _lingers(pod: Pod) -> bool:
    return pod.spec.terminationGracePeriodSeconds != 0 or not pod.spec.HasField("terminationGracePeriodSeconds")


def _retries(job: Job) -> float:
    """How many evictions a Job survives."""
    rules = job.spec.podFailurePolicy.rules
    action = next((rule.action for rule in rules for one in rule.onPodConditions if one.type == "DisruptionTarget"), "")
    if action in ("FailJob", "FailIndex"):
        return 0
    is_limited = job.spec.HasField("backoffLimit") and action != "Ignore"
    return job.spec.backoffLimit - job.status.failed if is_limited else math.inf


def _are_agents_cut_off(index: ClusterIndex, lost: Collection[str]) -> bool:
    counted = {
        name: node
        for name, node in index.nodes.items()
        if not (node_is_silent(node) and any((t.key, t.value, t.effect) == _UNREACHABLE for t in node.spec.taints))
    }
    down = sum(name in lost or node_is_silent(node) for name, node in counted.items())
    return down > lifecycle.LifecycleConfig().down_fraction * len(counted)


class Playback:
    """One fault on the ``lost`` nodes. Call :meth:`fail` or :meth:`drain` once, inside a trial of the simulation.

    Attributes:
        down: the pods that do not run.
        moved: the new node of each replaced pod.
        gaps: the Services that have lost all endpoints, and the seconds until a replacement was created. Infinity
            means that they have no endpoint at the end.
        unplaced: the scheduler's message for each replacement that fits nowhere.
        stuck: why each other pod in ``down`` does not come back. Pods that belong to their node have no entry.
        late: the seconds after which pods were replaced, if that was not at once.
        preempted: for each victim, the pod that took its place.
        refused: the pods that a drain can never evict, by budget.
        slowed: the budgets for which a drain had to wait.
        ambiguous: the pods that cannot be evicted because they have several budgets.
        pinned: the pods that return to a drained node.
    """

    def __init__(self, index: ClusterIndex, lost: Sequence[str]) -> None:
        self.index, self.lost = index, lost
        self.down: set[str] = set()
        self.moved: dict[str, str] = {}
        self.gaps: dict[str, float] = {}
        self.unplaced: dict[str, str] = {}
        self.stuck: dict[str, str] = {}
        self.late: dict[str, float] = {}
        self.preempted: dict[str, str] = {}
        self.refused: defaultdict[str, list[str]] = defaultdict(list)
        self.slowed: set[str] = set()
        self.ambiguous: list[str] = []
        self.pinned: list[str] = []
        self._displaced = [uid for name in lost for uid in index.on_node[name]]
        #: The deleted pods that a controller wants to replace.
        self._wanted: dict[str, None] = {}
        #: How many ready pods each budget has lost.
        self._missing: Counter[str] = Counter()
        self._now_s = 0.0
        #: How many pods each controller has lost.
        self._deleted: Counter[str] = Counter()
        #: The pods that stay terminating, because their node does not confirm their end.
        self._lingering: set[str] = set()
        #: Why each of these replacements gets a node, but cannot start.
        self._unattached: dict[str, str] = {}
        #: The lost pods whose replacements could preempt others, and the time from which they may.
        self._preempts_from_s: dict[str, float] = {}

    # -- the two faults ----------------------------------------------------------------------------------------------

    def fail(self, failing_over: Sequence[TiedVolume], *, replaces: bool) -> None:
        """Let the nodes fall silent for good. ``replaces`` is False if the control plane does nothing about it."""
        index, simulation = self.index, self.index.simulation
        for name in self.lost:
            simulation.set_node(_dead(index.nodes[name]))
        self._stop(self._displaced)
        claims = {one.claim for one in failing_over}
        due: defaultdict[float, list[str]] = defaultdict(list)
        tainted_s = index.stock.tainted_after_s(self.lost) if index.stock else {}
        for uid in self._displaced:
            let_others_run()
            pod = index.pods[uid]
            if claims and claims.intersection(claim_keys(pod)):
                due[FAILOVER_S].append(uid)
            elif not replaces or uid in index.immobile:
                continue
            elif (stays_s := self._stays_s(pod, tainted_s)) == math.inf and not self._waiting_owner(uid):
                self.stuck[uid] = "a toleration has no time limit for an unreachable node"
            elif pod.spec.nodeName not in index.agents and stays_s < math.inf:
                self._lingering.update([uid] if _lingers(pod) else [])
                due[stays_s + self._detach_s(uid)].append(uid)
            elif why := self._waiting_owner(uid):
                self.stuck[uid] = why
            else:
                if is_one_copy(pod):
                    self._lingering.add(uid)
                due[stays_s].append(uid)
                if pod.spec.priority > index.lowest_priority:
                    self._preempts_from_s[uid] = lifecycle.deleted_after_s(pod)
                    due.setdefault(self._preempts_from_s[uid], [])
        for one in failing_over:
            simulation.replace_volume(one.moved())
        for self._now_s, uids in sorted(due.items()):
            for uid in uids:
                # A fail-over also creates a pod without a controller again.
                self._delete(uid, is_recreated=bool(claims and claims.intersection(claim_keys(index.pods[uid]))))
            self._replace()

    def drain(self, moving: Sequence[TiedVolume] = ()) -> None:
        """Cordon the nodes, and evict their pods as fast as the budgets allow."""
        index = self.index
        for name in self.lost:
            cordoned = Node()
            cordoned.CopyFrom(index.nodes[name])
            cordoned.spec.unschedulable = True
            index.simulation.set_node(cordoned)
        for one in moving:
            index.simulation.replace_volume(one.moved())
        left = [uid for uid in self._displaced if uid not in index.immobile]
        self.pinned = [uid for uid in left if index.is_pinned(uid)]
        self.ambiguous = [uid for uid in left if len(index.budgets_of[uid]) > 1 and not is_free(index.pods[uid])]
        left = [uid for uid in left if uid not in self.ambiguous and uid not in self.pinned]
        while left:
            waiting = [uid for uid in left if not self._evict(uid)]
            if len(waiting) == len(left):
                break
            self._replace()
            self.slowed.update(index.budgets_of[uid][0] for uid in waiting)
            left = waiting
        for uid in left:
            self.refused[index.budgets_of[uid][0]].append(uid)
        self.slowed -= self.refused.keys()

    def healthy(self, budget: str) -> int:
        """The number of ready pods of a budget now."""
        return self.index.budgets[budget].status.currentHealthy - self._missing[budget]

    def _waiting_owner(self, uid: str) -> str:
        """Why the controller does not replace a pod on a silent node, or an empty string."""
        pod, job = self.index.pods[uid], self.index.jobs.get(self.index.owners[uid])
        has_agent = pod.spec.nodeName in self.index.agents
        if has_ordinal(pod) and (has_agent or _lingers(pod)):
            return f"a StatefulSet waits {_UNTIL}"
        waits = job is not None and (job.spec.podReplacementPolicy == "Failed" or job.spec.HasField("podFailurePolicy"))
        return f"the Job replaces only failed pods, and waits {_UNTIL}" if waits else ""

    def _detach_s(self, uid: str) -> float:
        """How long a replacement waits for its volumes. If it waits for ever, record that, and return 0."""
        index = self.index
        if not (claims := index.attached_claims(uid)):
            return 0.0
        forces = index.stock is None or index.stock.forces_detach
        if forces and not (uid in self._lingering and may_run(index.pods[uid])):
            return FORCE_DETACH_S
        other_way = f", or for {FORCE_DETACH_S:g} s after you force the pod's deletion" if forces else ""
        self._unattached[uid] = f"volume {claims[0]} can move, but stays attached {_UNTIL}{other_way}"
        return 0.0

    def _stays_s(self, pod: Pod, tainted_s: Mapping[str, float]) -> float:
        """The time until the pod's controller can replace it."""
        nodes, own = self.index.nodes, pod.spec.nodeName
        if own in tainted_s:
            return tainted_s[own] + tolerated_s(pod.spec.tolerations, _UNREACHABLE)
        if own not in self.index.agents or not is_interchangeable(pod):
            return lifecycle.deleted_after_s(pod)
        others = (node for name, node in nodes.items() if name != own)
        return lifecycle.given_up_after_s(pod, lambda one: any(selects_node(one.spec, node) for node in others))

    def _evict(self, uid: str) -> bool:
        """Evict a pod if its budget allows that now."""
        index = self.index
        if index.budgets_of[uid] and not is_free(index.pods[uid]):
            key = index.budgets_of[uid][0]
            budget = PodDisruptionBudget(spec=index.budgets[key].spec, status=index.budgets[key].status)
            status = budget.status
            status.currentHealthy = self.healthy(key)
            is_counted = status.expectedPods > 0 and not index.budget_failure(key)
            has_spare = is_counted and status.currentHealthy > status.desiredHealthy
            if not has_spare and (uid in index.ready or not may_go_unready(budget)):
                return False
        self._stop([uid])
        self._delete(uid)
        return True

    # -- the reactions of the cluster --------------------------------------------------------------------------------

    def _stop(self, uids: Iterable[str]) -> None:
        index, services = self.index, set[str]()
        for uid in uids:
            self.down.add(uid)
            self.moved.pop(uid, None)
            for key in index.budgets_of[uid] if uid in index.ready else ():
                self._missing[key] += 1
            services.update(index.services_of[uid])
        self.gaps.update({key: math.inf for key in services if self.down.issuperset(index.endpoints[key])})

    def _start(self, uid: str, node: str) -> None:
        index = self.index
        del self._wanted[uid]
        self.down.remove(uid)
        self.moved[uid] = node
        if self._now_s:
            self.late[uid] = self._now_s
        for key in index.budgets_of[uid] if uid in index.ready else ():
            self._missing[key] -= 1
        self.gaps.update({key: self._now_s for key in index.services_of[uid] if self.gaps.get(key) == math.inf})

    def _delete(self, uid: str, *, is_recreated: bool = False) -> None:
        index, lingers = self.index, uid in self._lingering
        self._lingering.discard(uid)
        (index.simulation.terminate_pod if lingers else index.simulation.remove_pod)(uid)
        self._deleted[index.owners[uid]] += 1
        if lingers and (why := self._waiting_owner(uid)):
            self.stuck[uid] = why
        elif index.is_pinned(uid):
            self.stuck[uid] = "the template names the node in nodeName"
        elif not (index.owners[uid] or is_recreated):
            self.stuck[uid] = "there is no controller, so the pod is deleted for good"
        elif uid not in index.immobile:
            self._wanted[uid] = None

    def _replace(self) -> None:
        """Create and place replacements, also for preempted pods, until nothing changes."""
        index = self.index
        while self._wanted:
            obstacles = {uid: self._obstacle(uid) for uid in self._wanted}
            outcome = index.simulation.place(self._replacement(uid) for uid, why in obstacles.items() if not why)
            for uid, why in obstacles.items():
                self.stuck.pop(uid, None)
                self.unplaced.pop(uid, None)
                if why:
                    self.stuck[uid] = why
            self.unplaced |= outcome.failures
            for uid, node in outcome.nodes.items():
                if uid in self._unattached or index.simulation.is_down(node):
                    del self._wanted[uid]
                    why = f"tolerations let the scheduler choose {node}, which is down"
                    self.stuck[uid] = self._unattached.get(uid, why)
                else:
                    self.pinned += [uid] if node in self.lost else []
                    self._start(uid, node)
            for uid, victims in outcome.victims.items():
                for victim in (one.metadata.uid for one in victims):
                    self.preempted[victim] = uid
                    if victim not in self.down:
                        self._stop([victim])
                        self._delete(victim)
            if not outcome.victims and not (outcome.nodes and any(obstacles.values())):
                return

    def _replacement(self, uid: str) -> Pod:
        pod = self.index.replacement(uid)
        if self._now_s >= self._preempts_from_s.get(uid, 0.0):
            return pod
        waiting = Pod(metadata=pod.metadata, spec=pod.spec)
        waiting.spec.preemptionPolicy = "Never"
        return waiting

    def _obstacle(self, uid: str) -> str:
        """Why the replacement of a pod cannot be created now, or an empty string."""
        index = self.index
        job = index.jobs.get(index.owners[uid])
        if job and self._deleted[job.metadata.uid] > _retries(job):
            return "the Job exceeds its backoffLimit, and fails"
        for service, webhooks in index.webhooks.items():
            is_down = self.gaps.get(service) == math.inf or index.lacks_endpoints(service)
            for webhook in webhooks if is_down else ():
                if index.intercepts(webhook, uid):
                    return f"the webhook {webhook.name} has no endpoint, and so refuses new pods"
        for name, other in index.predecessors(uid):
            if other not in index.ready or other in self.down:
                return f"the StatefulSet waits for {name}"
        return ""
