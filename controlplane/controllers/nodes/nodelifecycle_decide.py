"""Decide which nodes are alive, suspect or dead, and when to replace their pods. All functions are pure.

These rules are for nodes with an agent (``has_agent``); ``kubelet_lifecycle_decide`` has the rules for all others.

All times are in seconds of the leader's own monotonic clock.

A node is *heard* when a replica receives a message from its agent. A node becomes **Suspect** when its session broke
and was not reopened on any replica within a short time, or when it has not been heard for longer than a healthy node is
ever silent. Its endpoints are then removed from load balancing, and nothing else happens. If it stays Suspect, the node
is **dead**. The pods that a controller can replace elsewhere are then marked as lost (``kube.pod_mobility``).

Invariant: **silence deletes no pod earlier than Kubernetes would**, which is after 50 s and the pod's toleration. That
time starts again after most nodes were down. The exceptions are pods that were deleted already, and nodes whose agent
has reported that no pods are left.

Three causes of missing heartbeats are treated separately:

* The replica that holds the session may have failed. Agents then get time to connect to another replica.
* That replica or the leader may be late. The agents then get time until it has caught up, 50 s at most.
* The leader may be new. It declares a node dead or alive only from what it has observed itself, so it does neither at
  once. While it has not heard most nodes, it waits for 50 s.

In a large cluster, agents send heartbeats less often, and spread their moves to another replica. Each of these times
then grows with the additional interval (``NodeContact.slack_s``). They also grow while replicas are slow, or other
agents still arrive late (``NodeContact.patience_s``).

If a node is silent, the node may be dead, or the control plane may be disconnected from it. So the pods of a silent
node are replaced only if **other nodes are heard at the same time**:

* At most 55 % of the nodes may be down at once (``down_fraction``), however small the cluster is. If all nodes are
  silent, the control plane is the likely cause.
* At least 45 % of the nodes must have been heard since that node fell silent. Otherwise many nodes may have been
  disconnected together, because their silence is not detected at the same moment.
* Nodes without an agent are witnesses too, when they renew their Leases.
* After most nodes were down, silent nodes get another 5 s to return (``return_grace_s``).

A node that has not been heard since the cluster was restored from a snapshot gets 10 minutes (``restore_grace_s``),
because its agent may know only the addresses of the lost replicas. Such a node is recognized by the resource version of
its Node object: a restore raises the revision by a billion, and the Node object is written again once the node is
heard.

A node is **not ready** if it is heard but its agent reports that it cannot run pods, for example because the container
runtime is down or the machine shuts down. Its Ready condition is then False with the agent's message, and it gets the
same taints as in Kubernetes. ``tainteviction`` deletes its pods when their toleration expires. As in Kubernetes, pods
stay while most nodes are not ready.

The conditions on other nodes do not apply to a node whose agent reported, before it stopped, that no pods are left.
Nodes whose pods were already replaced are ignored in all counts.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Final

from controlplane.api.lifecycle import has_ordinal
from controlplane.api.nodes.node_leases import SeenLease
from controlplane.api.nodes.session_table import NodeContact
from controlplane.base.event_loop.cooperative import Parts
from controlplane.base.limits import RESTORE_REVISIONS
from controlplane.base.timing import default_timeouts
from controlplane.kube.objects import STOPPED_ANNOTATION, SUSPECT_CONDITION, SUSPECT_TAINT, pod_is_finished
from controlplane.kube.pod_mobility import is_interchangeable, is_one_copy, lost_mark
from controlplane.kube.tolerations import NOT_READY, UNREACHABLE, patient_toleration_s, tolerated_s, tolerates
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeCondition, Pod, Taint

__all__ = [
    "LEASE_GRACE_S",
    "NOT_READY_TAINT",
    "SUSPECT_TAINT",
    "UNREACHABLE_TAINT",
    "Cause",
    "EvictPods",
    "Intent",
    "LifecycleConfig",
    "LifecycleDecision",
    "MarkNode",
    "NodeHealth",
    "NodeVerdict",
    "PodFate",
    "decide",
    "deleted_after_s",
    "fate_of",
    "given_up_after_s",
    "has_agent",
    "is_heard",
    "is_marked_alive",
    "judge",
    "marked",
    "waits_for_its_node",
    "with_stored_goodbye",
]

UNREACHABLE_TAINT: Final = (UNREACHABLE, "NoExecute")
_UNREACHABLE_KEY: Final = (UNREACHABLE, "", "NoExecute")
_SUSPECT_KEY: Final = (SUSPECT_TAINT[0], "", SUSPECT_TAINT[1])
#: Taints of a node that is heard but not ready. The first keeps new pods away, and the second evicts existing pods
#: after some time.
_NO_NEW_PODS: Final = (NOT_READY, "NoSchedule")
NOT_READY_TAINT: Final = (NOT_READY, "NoExecute")
_NOT_READY: Final = {_NO_NEW_PODS, NOT_READY_TAINT}
#: kube-controller-manager adds this taint. It is removed here, because that program may be gone when the node returns.
_NO_PODS_WHILE_UNREACHABLE: Final = (UNREACHABLE_TAINT[0], "NoSchedule")
_OURS: Final = {SUSPECT_TAINT, UNREACHABLE_TAINT, _NO_PODS_WHILE_UNREACHABLE} | _NOT_READY
#: How long a node is alive after another program has renewed its Lease, as in Kubernetes.
LEASE_GRACE_S: Final = default_timeouts.KUBELET_LEASE_S
#: The reason in the conditions of a node that has not been heard since a restore. It tells this to the next leader.
_AWAITED: Final = "NotHeardSinceRestore"


@dataclass(frozen=True, slots=True)
class LifecycleConfig:
    """Thresholds, in seconds. The pods of a dead node are replaced after ``reopen_grace_s`` (or ``missed_s``) +
    ``not_ready_after_s``. All other thresholds protect live nodes.

    Attributes:
        reopen_grace_s: how long an agent may take to reopen a broken session on any replica.
        missed_s: how long an open session may be silent. This covers several heartbeats and reports.
        replica_stale_s: after this time without a report, the replica itself is suspected instead of its nodes.
        replica_grace_s: how long the agents of such a replica may take to connect to another one, counted from its last
            report. This is longer than the replica's isolation limit (``SessionConfig.isolation_ms``) plus the second
            that an agent needs.
        late_grace_s: how long agents may take to be heard again after their replica was late. This is longer than an
            agent's longest pause between two attempts.
        leader_grace_s: how long a new leader waits for the first report about an agent.
        goodbye_grace_s: how long an agent may take to restart, together with its machine's replica. A kubelet has
            as long.
        not_ready_after_s: how long a node is Suspect before it counts as dead.
        down_fraction: if more than this fraction of the nodes is down, the control plane counts as disconnected and
            evicts no pods.
        return_grace_s: after a disconnection, how long the last agents may take to return once most have.
        restore_grace_s: how long each leader waits for the first report about an agent after a restore.
        restore_revisions: the number that a restore adds to the revision.
        evictions_burst, evictions_per_s: the number of nodes whose pods may be replaced at once, and the number per
            second after that.
    """

    reopen_grace_s: float = 0.5
    missed_s: float = default_timeouts.NODE_SUSPECT_S
    replica_stale_s: float = 1.0
    replica_grace_s: float = 3.5
    late_grace_s: float = 5.0
    leader_grace_s: float = 4.0
    goodbye_grace_s: float = default_timeouts.KUBELET_LEASE_S
    not_ready_after_s: float = default_timeouts.NODE_DEAD_AFTER_S
    down_fraction: float = 0.55
    return_grace_s: float = 5.0
    restore_grace_s: float = 600.0
    restore_revisions: int = RESTORE_REVISIONS
    evictions_burst: int = 10
    evictions_per_s: float = 2.0


class Cause(Enum):
    """Why a node counts as dead. The value is a message for users; the name in lower case is a metric label."""

    DRAINED = "the agent stopped, and no pods are running"
    GOODBYE = "the agent ended its session and did not return"
    SESSION_BROKE = "the agent's session broke and was not reopened"
    NEVER_HEARD = "no replica has received a heartbeat from the agent"
    NOT_RETURNED = "the agent's replica restarted, and the agent has not reconnected"
    REPLICA_GONE = "the agent's replica is gone, and the agent has not connected to another one"
    SILENT = "the agent sends no heartbeats"


class NodeHealth(Enum):
    """The health of a node.

    UNSURE means that there is not enough evidence, so nothing changes. NOT_READY means that the node is heard, but its
    agent reports that it cannot run pods.
    """

    ALIVE = "alive"
    NOT_READY = "not ready"
    UNSURE = "unsure"
    SUSPECT = "suspect"
    DEAD = "dead"


#: States in which the node is heard.
_HEARD: Final = frozenset({NodeHealth.ALIVE, NodeHealth.NOT_READY})


@dataclass(frozen=True, slots=True)
class NodeVerdict:
    """The health of a node, the reason, and for how long it has been dead. ``cause``, ``silent_for_s`` and
    ``suspect_s``, the time at which the node became Suspect, are set only for a node that is not heard."""

    health: NodeHealth
    reason: str = ""
    dead_for_s: float = 0.0
    cause: Cause | None = None
    suspect_s: float = 0.0
    silent_for_s: float = 0.0


_ALIVE: Final = NodeVerdict(NodeHealth.ALIVE, "the agent sends heartbeats")


@dataclass(frozen=True, slots=True)
class MarkNode:
    """Write this health into the Node object. ``evict`` adds the taint that evicts pods. ``restored`` means that the
    node has not been heard since a restore, or is heard for the first time since."""

    node: str
    health: NodeHealth
    reason: str
    evict: bool = False
    restored: bool = False


@dataclass(frozen=True, slots=True)
class EvictPods:
    """Replace or delete the pods of the node whose time has come."""

    node: str
    cause: Cause


Intent = MarkNode | EvictPods


class PodFate(Enum):
    """What happens now to a pod of a dead node."""

    STAYS = "stays"
    LOST = "is marked as lost"
    DELETED = "is deleted"


@dataclass(frozen=True, slots=True)
class LifecycleDecision:
    """The actions for all nodes, and the counts behind them. ``cut_off`` means that most nodes are down now. ``brake``
    means that most nodes are down, or were down a moment ago."""

    intents: list[Intent] = field(default_factory=list)
    down: int = 0
    considered: int = 0
    cut_off: bool = False
    brake: bool = False


def judge(contact: NodeContact | None, now_s: float, config: LifecycleConfig) -> NodeVerdict:
    """Determine the health of one node."""
    if contact is None:
        return NodeVerdict(NodeHealth.UNSURE)
    suspect_s, cause = _suspect_at(contact, now_s, config)
    if not contact.drained:
        suspect_s = max(suspect_s + contact.patience_s, _excused_until(contact, config))
    dead_s = suspect_s if contact.drained else suspect_s + config.not_ready_after_s
    if now_s >= dead_s:
        return NodeVerdict(
            NodeHealth.DEAD, cause.value, now_s - dead_s, cause, suspect_s, now_s - contact.silent_since_s
        )
    if now_s >= suspect_s:
        return NodeVerdict(NodeHealth.SUSPECT, cause.value, cause=cause, suspect_s=suspect_s)
    is_active = contact.open and not contact.is_idle
    if is_active and contact.last_seen_s is not None and not _source_is_silent(contact, now_s, config):
        if (contact.source_heard_s or now_s) >= contact.last_seen_s + config.missed_s + contact.slack_s:
            return NodeVerdict(NodeHealth.UNSURE)  # the silence is excused, but that does not revive a dead node
        if contact.not_ready:
            return NodeVerdict(NodeHealth.NOT_READY, contact.not_ready)
        return _ALIVE
    return NodeVerdict(NodeHealth.UNSURE)


def is_heard(contact: NodeContact | None, now_s: float, config: LifecycleConfig) -> bool:
    """Whether the node's agent sends heartbeats."""
    return judge(contact, now_s, config).health in _HEARD


def has_agent(node: Node, contact: NodeContact | None, lease: SeenLease | None, now_s: float) -> bool:
    """Whether the session of an agent decides if this node is alive. Otherwise its Lease decides."""
    if contact is not None and contact.open:
        return True
    if lease is not None and lease.renewed_s is not None:
        return lease.is_ours and now_s - lease.renewed_s > LEASE_GRACE_S
    if (lease is not None and lease.is_ours) or (contact is not None and contact.last_seen_s is not None):
        return True
    return any(c.reason == "SessionOpen" or c.type == SUSPECT_CONDITION for c in node.status.conditions)


def _source_is_silent(contact: NodeContact, now_s: float, config: LifecycleConfig) -> bool:
    stale_s = config.replica_stale_s + contact.patience_s
    return contact.source_heard_s is not None and now_s - contact.source_heard_s > stale_s


def _excused_until(contact: NodeContact, config: LifecycleConfig) -> float:
    """The time until which the lateness of the leader or its replica explains the silence of a node. 0 if it does
    not."""
    if contact.source_late_s is None or contact.silent_since_s > contact.source_late_s + config.replica_stale_s:
        return 0.0
    return min(contact.source_late_s + config.late_grace_s + contact.slack_s, contact.silent_since_s + LEASE_GRACE_S)


def _suspect_at(contact: NodeContact, now_s: float, config: LifecycleConfig) -> tuple[float, Cause]:
    """The time at which the node became or will become Suspect, given the current evidence."""
    if contact.drained and contact.broken_since_s is not None:
        return contact.broken_since_s, Cause.DRAINED
    if contact.departed and contact.broken_since_s is not None:
        return contact.broken_since_s + config.goodbye_grace_s, Cause.GOODBYE
    if contact.fell_silent and contact.last_seen_s is not None:
        return contact.last_seen_s + config.missed_s + contact.slack_s, Cause.SILENT
    moving_s = default_timeouts.MOVING_SLACKS * contact.slack_s
    if contact.broken_since_s is not None:
        # The agent has noticed the failure already, which takes a slack.
        return contact.broken_since_s + config.reopen_grace_s + moving_s - contact.slack_s, Cause.SESSION_BROKE
    if contact.last_seen_s is None:
        return contact.known_since_s + config.leader_grace_s + moving_s, Cause.NEVER_HEARD
    if not contact.open:
        return contact.last_seen_s + config.replica_grace_s + moving_s, Cause.NOT_RETURNED
    if contact.source_heard_s is not None and _source_is_silent(contact, now_s, config):
        return contact.source_heard_s + config.replica_grace_s + moving_s, Cause.REPLICA_GONE
    return contact.last_seen_s + config.missed_s + contact.slack_s, Cause.SILENT


@dataclass(slots=True)
class _Case:
    node: Node
    verdict: NodeVerdict
    contact: NodeContact | None
    #: Whether the Node object has not been written since a restore.
    restored: bool

    def awaited_until(self, grace_s: float) -> float:
        """The time until which the agent may not know the new addresses, if the node has not been heard since a
        restore; otherwise 0."""
        if self.contact is None or self.contact.last_seen_s is not None:
            return 0.0
        unheard = self.restored or any(c.reason == _AWAITED for c in self.node.status.conditions)
        return self.contact.known_since_s + grace_s if unheard else 0.0

    @property
    def drained(self) -> bool:
        return self.contact is not None and self.contact.drained

    @property
    def given_up(self) -> bool:
        """Whether the pods of the node were already replaced or may be replaced. A new leader first suspects such a
        node before it finds it dead again."""
        return self.verdict.health in (NodeHealth.SUSPECT, NodeHealth.DEAD) and _has_taint(self.node, UNREACHABLE_TAINT)

    def heard_since(self, since_s: float) -> bool:
        return self.contact is not None and self.contact.last_seen_s is not None and self.contact.last_seen_s >= since_s


def decide(
    nodes: Sequence[Node],
    contact_of: Callable[[str], NodeContact | None],
    now_s: float,
    config: LifecycleConfig,
    *,
    cut_off_s: float | None = None,
    revision: int = 0,
    moved: bool = True,
    renewals: Sequence[float] = (),
    marked_alive: Container[str] = (),
) -> Parts[LifecycleDecision]:
    """Decide what to do about all nodes. The evidence for all nodes is read at one moment; then this yields for each
    node, so that other tasks can run.

    Args:
        cut_off_s: when most nodes were last down.
        revision: a revision of the store from the current term.
        moved: whether agents may lack the new addresses of the replicas, if there was a restore.
        renewals: for each ready node without an agent, a time after which it has renewed its Lease.
        marked_alive: names of nodes for which :func:`is_marked_alive` is known to hold. This only saves time.
    """
    cases = []
    for node in nodes:
        contact = contact_of(node.metadata.name)
        if STOPPED_ANNOTATION in node.metadata.annotations:
            contact = with_stored_goodbye(node, contact)
        restored = revision - int(node.metadata.resourceVersion or 0) >= config.restore_revisions
        cases.append(_Case(node, judge(contact, now_s, config), contact, restored))
    open_cases = [case for case in cases if not case.given_up and not case.drained]
    most = config.down_fraction * len(open_cases)
    _await_first_contacts(open_cases, now_s, most + config.down_fraction * len(renewals))
    down = sum(1 for case in open_cases if case.verdict.health in (NodeHealth.SUSPECT, NodeHealth.DEAD))
    silent_s = max(
        (case.verdict.suspect_s for case in open_cases if case.verdict.health is NodeHealth.DEAD), default=0.0
    )
    unheard = sum(1 for case in open_cases if not case.heard_since(silent_s))
    # Leases are renewed rarely, so they only add evidence: the agents alone can still be enough witnesses.
    most_of_all = most + config.down_fraction * len(renewals)
    confirmed = max(down, unheard) + sum(1 for renewed_s in renewals if renewed_s < silent_s) <= most_of_all
    witnessed = unheard <= most or (confirmed and bool(renewals))
    cut_off = down > most and not confirmed
    slack_s = next((case.contact.slack_s for case in cases if case.contact is not None), 0.0)
    brake = cut_off or (
        cut_off_s is not None and now_s - cut_off_s < config.return_grace_s + default_timeouts.MOVING_SLACKS * slack_s
    )
    unable = sum(1 for case in open_cases if case.verdict.health is NodeHealth.NOT_READY)
    intents: list[Intent] = []
    for case in cases:
        if case.verdict is _ALIVE and not case.restored and case.node.metadata.name in marked_alive:
            continue
        yield
        awaited = moved and now_s < case.awaited_until(config.restore_grace_s)
        if case.verdict.health is NodeHealth.NOT_READY:
            may_evict = down + unable <= most_of_all
        else:
            may_evict = case.given_up or case.drained or (witnessed and not brake and not awaited)
        intents.extend(_intents(case, may_evict=may_evict, awaited=awaited))
    return LifecycleDecision(intents, down=down, considered=len(open_cases), cut_off=cut_off, brake=brake)


def _await_first_contacts(cases: Sequence[_Case], now_s: float, most: float) -> None:
    """Withdraw the verdicts on nodes that were never heard, if there are more than ``most`` of them. The replicas have
    probably just started then, and cannot take sessions yet."""
    unheard = [(case, case.contact) for case in cases if case.contact is not None and case.contact.last_seen_s is None]
    for case, contact in unheard if len(unheard) > most else ():
        if now_s < contact.known_since_s + LEASE_GRACE_S + contact.patience_s and not case.restored:
            case.verdict = NodeVerdict(NodeHealth.UNSURE)


def with_stored_goodbye(node: Node, contact: NodeContact | None) -> NodeContact | None:
    """Add the goodbye that the Node object records. Its report may be missing, because the leader has changed or the
    agent's replica has stopped too, as in every restart of a machine's service."""
    is_stored = STOPPED_ANNOTATION in node.metadata.annotations and _status_of(node, "Ready") == "True"
    if contact is None or contact.departed or not is_stored:
        return contact
    return replace(contact, departed=True, broken_since_s=max(contact.known_since_s, contact.last_seen_s or 0.0))


def _intents(case: _Case, *, may_evict: bool, awaited: bool) -> Iterable[Intent]:
    node, verdict = case.node, case.verdict
    name = node.metadata.name
    if verdict.health is NodeHealth.UNSURE:
        return
    if verdict.health is NodeHealth.SUSPECT and _status_of(node, "Ready") == "Unknown":
        return  # it was already found dead, by this leader or another; Suspect would look like an improvement
    evict = verdict.health in (NodeHealth.DEAD, NodeHealth.NOT_READY) and may_evict
    restored = awaited or (case.restored and verdict.health in _HEARD)
    reason = (
        f"{verdict.reason} since the cluster was restored; the agent may not know the replicas' new addresses"
        if awaited
        else verdict.reason
    )
    if marked(node, verdict.health, reason=reason, evict=evict, restored=restored, wall_ms=0) is not None:
        yield MarkNode(name, verdict.health, reason, evict, restored)
    # Only dead nodes have a cause; pods of nodes that are heard are deleted gracefully.
    if evict and verdict.cause is not None:
        yield EvictPods(name, verdict.cause)


def fate_of(pod: Pod, verdict: NodeVerdict, may_move: Callable[[Pod], bool], wall_ms: int) -> PodFate:
    """Decide about a pod of a dead node. ``may_move`` is as in :func:`given_up_after_s`."""
    if verdict.health is not NodeHealth.DEAD:
        return PodFate.STAYS
    is_given_up = verdict.dead_for_s >= given_up_after_s(pod, may_move)
    if pod.metadata.HasField("deletionTimestamp"):
        # Only the object is removed here. A pod that may still be saving its data keeps its grace period.
        is_over = wall_ms >= 1000 * pod.metadata.deletionTimestamp.seconds or pod_is_finished(pod)
        is_over = is_over or lost_mark(pod) is not None or verdict.cause is Cause.DRAINED
        return PodFate.DELETED if is_given_up and is_over and not waits_for_its_node(pod) else PodFate.STAYS
    if pod_is_finished(pod):
        return PodFate.STAYS
    if verdict.silent_for_s >= deleted_after_s(pod) or (is_given_up and verdict.cause is Cause.DRAINED):
        return PodFate.DELETED
    if not is_given_up or lost_mark(pod) is not None or not is_interchangeable(pod):
        return PodFate.STAYS
    # Such a pod may be a replacement that was placed on the dead node. Its own replacement would follow it.
    may_repeat = pod.status.phase == "Pending" and tolerates(pod.spec.tolerations, _SUSPECT_KEY)
    return PodFate.STAYS if may_repeat else PodFate.LOST


def deleted_after_s(pod: Pod) -> float:
    """How long a node must be silent before this pod is deleted."""
    return LEASE_GRACE_S + patient_toleration_s(pod.spec.tolerations, _UNREACHABLE_KEY)


def given_up_after_s(pod: Pod, may_move: Callable[[Pod], bool]) -> float:
    """How long the control plane waits for a pod on a dead node. ``may_move`` says whether the pod's node selection
    allows another node.

    The pod's toleration decides. But the default of 0 s counts only for a pod that is replaced elsewhere at once. Other
    pods have that default if an earlier release created them, or if they have lost their controller since.
    """
    quick_s = tolerated_s(pod.spec.tolerations, _UNREACHABLE_KEY)
    patient_s = patient_toleration_s(pod.spec.tolerations, _UNREACHABLE_KEY)
    return quick_s if quick_s != patient_s and is_interchangeable(pod) and may_move(pod) else patient_s


def waits_for_its_node(pod: Pod) -> bool:
    """Whether the pod's object must stay until its node has stopped the pod, because a successor waits for that. A
    silent node may only be disconnected, and then its pods still run."""
    is_daemon = any(owner.controller and owner.kind == "DaemonSet" for owner in pod.metadata.ownerReferences)
    return has_ordinal(pod) or is_daemon or is_one_copy(pod)


# -- conditions and taints of Node objects -------------------------------------------------------------------------


def marked(
    node: Node,
    health: NodeHealth,
    *,
    reason: str,
    evict: bool,
    wall_ms: int,
    restored: bool = False,
    silent_for_s: float = 0.0,
) -> Node | None:
    """The Node with the conditions and taints that it should have, or None if it has them already."""
    statuses, taints = _wanted(node, health, evict=evict)
    returned, awaited = restored and health in _HEARD, restored and health not in _HEARD
    same = all(_status_of(node, name) == status for name, (status, _) in statuses.items())
    # The message of an agent may change while its node stays not ready.
    retold = health is NodeHealth.NOT_READY and _message_of(node, "Ready") != reason
    same = same and not retold
    if same and _our_taints(node) == taints and not returned:
        return None
    wanted = Node()
    wanted.CopyFrom(node)
    for name, (status, word) in statuses.items():
        _set_condition(wanted, name, status, _AWAITED if awaited else word, reason, wall_ms)
    has_died = health is NodeHealth.DEAD and _status_of(node, "Ready") != "Unknown"
    if returned or retold or has_died:
        ready = next(c for c in wanted.status.conditions if c.type == "Ready")
        ready.lastHeartbeatTime.seconds = int(wall_ms / 1000 - silent_for_s)
        if retold:
            ready.reason, ready.message = statuses["Ready"][1], reason
    _set_taints(wanted, taints, wall_ms)
    return wanted


def is_marked_alive(node: Node) -> bool:
    """Whether the Node has the conditions and taints of a node that is alive."""
    return marked(node, NodeHealth.ALIVE, reason="", evict=False, wall_ms=0) is None


def _wanted(node: Node, health: NodeHealth, *, evict: bool) -> tuple[dict[str, tuple[str, str]], set[tuple[str, str]]]:
    """The wanted conditions, as type -> (status, reason), and the wanted taints out of those that this controller
    manages."""
    if health in _HEARD:
        alive = health is NodeHealth.ALIVE
        statuses = {"Ready": ("True", "SessionOpen") if alive else ("False", "KubeletNotReady")}
        if _status_of(node, SUSPECT_CONDITION):
            statuses[SUSPECT_CONDITION] = ("False", "SessionOpen")
        return statuses, set() if alive else _NOT_READY if evict else {_NO_NEW_PODS}
    suspected = {SUSPECT_CONDITION: ("True", "NoContact")}
    present = _our_taints(node)
    taints = {SUSPECT_TAINT} | (present & {_NO_PODS_WHILE_UNREACHABLE})
    if health is NodeHealth.SUSPECT:
        return suspected, taints | (present & _NOT_READY)
    if evict:
        taints.add(UNREACHABLE_TAINT)
    return suspected | {"Ready": ("Unknown", "NodeStatusUnknown")}, taints


def _status_of(node: Node, condition_type: str) -> str:
    return next((c.status for c in node.status.conditions if c.type == condition_type), "")


def _message_of(node: Node, condition_type: str) -> str:
    return next((c.message for c in node.status.conditions if c.type == condition_type), "")


def _set_condition(node: Node, condition_type: str, status: str, reason: str, message: str, wall_ms: int) -> None:
    """Set a condition. Reason and times change only with the status, so that an unchanged status causes no write."""
    condition: NodeCondition | None = next((c for c in node.status.conditions if c.type == condition_type), None)
    if condition is None:
        condition = node.status.conditions.add()
        condition.type = condition_type
    if condition.status == status:
        return
    condition.status = status
    condition.reason = reason
    condition.message = message
    condition.lastTransitionTime.seconds = wall_ms // 1000
    condition.lastHeartbeatTime.seconds = wall_ms // 1000


def _has_taint(node: Node, taint: tuple[str, str]) -> bool:
    return any((t.key, t.effect) == taint for t in node.spec.taints)


def _our_taints(node: Node) -> set[tuple[str, str]]:
    return {(t.key, t.effect) for t in node.spec.taints} & _OURS


def _set_taints(node: Node, wanted: set[tuple[str, str]], wall_ms: int) -> None:
    """Replace the taints that this controller manages, and keep all others."""
    kept = [t for t in node.spec.taints if (t.key, t.effect) not in _OURS or (t.key, t.effect) in wanted]
    for key, effect in sorted(wanted - {(t.key, t.effect) for t in kept}):
        taint = Taint(key=key, effect=effect)
        taint.timeAdded.seconds = wall_ms // 1000
        kept.append(taint)
    del node.spec.taints[:]
    node.spec.taints.extend(kept)
