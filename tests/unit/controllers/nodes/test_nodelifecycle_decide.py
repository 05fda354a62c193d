"""Node health verdicts and the eviction brake, as tables of evidence and expected decisions."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.api.nodes.session_table import NodeContact
from controlplane.api.rules.core.pod_defaults import add_default_tolerations
from controlplane.controllers.nodes.nodelifecycle_decide import (
    SUSPECT_TAINT,
    UNREACHABLE_TAINT,
    Cause,
    EvictPods,
    LifecycleConfig,
    MarkNode,
    NodeHealth,
    NodeVerdict,
    PodFate,
    decide,
    fate_of,
    given_up_after_s,
    judge,
    marked,
)
from controlplane.kube.objects import STOPPED_ANNOTATION
from controlplane.kube.pod_mobility import with_lost_mark
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.controllers.objects import whole

CONFIG = LifecycleConfig(
    reopen_grace_s=0.4,
    missed_s=2.5,
    replica_stale_s=1.0,
    replica_grace_s=3.5,
    leader_grace_s=4.0,
    goodbye_grace_s=15.0,
    not_ready_after_s=1.5,
)
#: The node was heard at 100 through a replica that reported at 100. The session table was armed at 50.
HEARD = NodeContact(known_since_s=50.0, last_seen_s=100.0, open=True, source_heard_s=100.0)
BROKEN = NodeContact(known_since_s=50.0, last_seen_s=100.0, source_heard_s=100.0, broken_since_s=100.0)
NEVER = NodeContact(known_since_s=100.0)


def at(contact: NodeContact | None, after_s: float, *, source_after_s: float | None = None) -> NodeHealth:
    """The verdict ``after_s`` after 100. The replica's last report came at ``source_after_s``."""
    if contact is not None and contact.source_heard_s is not None:
        contact = replace(contact, source_heard_s=100.0 + (after_s if source_after_s is None else source_after_s))
    return judge(contact, 100.0 + after_s, CONFIG).health


@pytest.mark.parametrize(
    ("contact", "after_s", "health"),
    [
        pytest.param(None, 999.0, NodeHealth.UNSURE, id="never expected"),
        pytest.param(HEARD, 0.0, NodeHealth.ALIVE, id="heard now"),
        pytest.param(HEARD, 2.4, NodeHealth.ALIVE, id="a few heartbeats missed"),
        pytest.param(HEARD, 2.5, NodeHealth.SUSPECT, id="too many missed"),
        pytest.param(HEARD, 3.9, NodeHealth.SUSPECT, id="still suspect"),
        pytest.param(HEARD, 4.0, NodeHealth.DEAD, id="silent for good"),
        pytest.param(BROKEN, 0.3, NodeHealth.UNSURE, id="just broken"),
        pytest.param(BROKEN, 0.4, NodeHealth.SUSPECT, id="broken and not reopened"),
        pytest.param(BROKEN, 1.8, NodeHealth.SUSPECT, id="not dead yet"),
        pytest.param(BROKEN, 1.9, NodeHealth.DEAD, id="broken for good"),
        pytest.param(replace(BROKEN, departed=True), 14.9, NodeHealth.UNSURE, id="said goodbye"),
        pytest.param(replace(BROKEN, departed=True), 15.0, NodeHealth.SUSPECT, id="did not come back"),
        pytest.param(replace(BROKEN, departed=True, drained=True), 0.0, NodeHealth.DEAD, id="left nothing behind"),
        pytest.param(NEVER, 3.9, NodeHealth.UNSURE, id="a new leader listens first"),
        pytest.param(NEVER, 4.0, NodeHealth.SUSPECT, id="nobody ever heard from it"),
        pytest.param(NEVER, 5.5, NodeHealth.DEAD, id="nor later"),
        pytest.param(replace(HEARD, open=False), 3.4, NodeHealth.UNSURE, id="its replica started again"),
        pytest.param(replace(HEARD, open=False), 3.5, NodeHealth.SUSPECT, id="and it went nowhere"),
    ],
)
def test_verdict(contact: NodeContact | None, after_s: float, health: NodeHealth) -> None:
    assert at(contact, after_s) is health


@pytest.mark.parametrize("after_s", [0.9, 1.1, 2.5, 3.4])
def test_a_silent_replica_makes_none_of_its_nodes_suspect_while_they_have_time_to_move(after_s: float) -> None:
    assert at(HEARD, after_s, source_after_s=0.0) in (NodeHealth.ALIVE, NodeHealth.UNSURE)


def test_a_node_that_died_with_its_replica_is_found_all_the_same() -> None:
    assert at(HEARD, 3.5, source_after_s=0.0) is NodeHealth.SUSPECT
    assert at(HEARD, 5.0, source_after_s=0.0) is NodeHealth.DEAD


@pytest.mark.parametrize("contact", [HEARD, BROKEN, NEVER], ids=["silent", "session broke", "never heard"])
def test_no_node_is_suspect_until_its_late_replica_has_caught_up(contact: NodeContact) -> None:
    late = replace(contact, source_late_s=120.0)
    assert at(late, 24.9) in (NodeHealth.ALIVE, NodeHealth.UNSURE)
    assert at(late, 25.0) is NodeHealth.SUSPECT


def test_a_replica_that_stays_late_hides_a_dead_node_for_fifty_seconds_only() -> None:
    assert at(replace(BROKEN, source_late_s=152.0), 52.0) is NodeHealth.DEAD


def test_earlier_lateness_does_not_excuse_a_node_that_was_heard_afterwards() -> None:
    assert at(replace(BROKEN, source_late_s=98.5), 2.0) is NodeHealth.DEAD


def test_the_default_thresholds_fit_together() -> None:
    config = LifecycleConfig()
    heartbeat_s = report_s = 0.5
    agent_moves_s = 1.0
    isolation_s = 1.5
    assert config.missed_s > 2 * (heartbeat_s + report_s)
    # Before the replica counts as silent, its last heartbeat may be one interval old, and its report may be late by
    # another interval.
    assert config.missed_s > heartbeat_s + config.replica_stale_s
    assert config.replica_grace_s > isolation_s + agent_moves_s
    assert config.reopen_grace_s + config.not_ready_after_s <= 2.0


# -- decisions -----------------------------------------------------------------------------------------------------


def node(name: str, *, ready: str = "True", suspect: str = "", taints: tuple[tuple[str, str], ...] = ()) -> Node:
    n = Node()
    n.metadata.name = name
    n.status.conditions.add(type="Ready", status=ready)
    if suspect:
        n.status.conditions.add(type="Suspect", status=suspect)
    for key, effect in taints:
        n.spec.taints.add(key=key, effect=effect)
    return n


def intents_for(nodes: list[Node], **contacts: NodeContact) -> tuple[list[str], bool]:
    """The decisions at time 200 as text, and whether the eviction brake is on."""
    decision = whole(decide(nodes, contacts.get, 200.0, CONFIG))
    texts = []
    for intent in decision.intents:
        if isinstance(intent, MarkNode):
            texts.append(f"{intent.node} {intent.health.value}{' evict' if intent.evict else ''}")
        else:
            assert isinstance(intent, EvictPods)
            texts.append(f"{intent.node} pods")
    return texts, decision.brake


ALIVE = NodeContact(known_since_s=50.0, last_seen_s=200.0, open=True, source_heard_s=200.0)
SUSPECTED = NodeContact(known_since_s=50.0, last_seen_s=199.0, source_heard_s=200.0, broken_since_s=199.0)
DEAD = NodeContact(known_since_s=50.0, last_seen_s=190.0, source_heard_s=200.0, broken_since_s=190.0)
UNSURE = NodeContact(known_since_s=200.0)
DOWN_TAINTS = (SUSPECT_TAINT, UNREACHABLE_TAINT)


def test_a_live_node_that_says_so_needs_nothing() -> None:
    assert intents_for([node("a")], a=ALIVE) == ([], False)


def test_each_step_down_is_one_mark_and_the_last_one_evicts() -> None:
    others = [node("b"), node("c")]
    alive = {"b": ALIVE, "c": ALIVE}
    assert intents_for([node("a"), *others], a=SUSPECTED, **alive) == (["a suspect"], False)
    suspect = node("a", suspect="True", taints=(SUSPECT_TAINT,))
    assert intents_for([suspect, *others], a=SUSPECTED, **alive) == ([], False)
    assert intents_for([suspect, *others], a=DEAD, **alive) == (["a dead evict", "a pods"], False)
    down = node("a", ready="Unknown", suspect="True", taints=DOWN_TAINTS)
    assert intents_for([down, *others], a=DEAD, **alive) == (["a pods"], False)


@pytest.mark.parametrize("contact", [NodeContact(known_since_s=190.0), DEAD], ids=["new leader", "report lost"])
def test_a_node_whose_agent_restarts_keeps_its_pods_although_the_leader_has_missed_its_goodbye(
    contact: NodeContact,
) -> None:
    """A restart of a machine's service also stops the replica that has received the goodbye, and maybe the leader."""
    nodes, alive = [node("a"), node("b"), node("c")], {"b": ALIVE, "c": ALIVE}
    assert intents_for(nodes, a=contact, **alive) == (["a dead evict", "a pods"], False)
    nodes[0].metadata.annotations[STOPPED_ANNOTATION] = "true"
    assert intents_for(nodes, a=contact, **alive) == ([], False)
    assert intents_for(nodes, a=NodeContact(known_since_s=180.0), **alive) == (["a dead evict", "a pods"], False)


def test_a_node_that_is_heard_again_is_cleared_of_everything() -> None:
    down = node("a", ready="Unknown", suspect="True", taints=DOWN_TAINTS)
    assert intents_for([down], a=ALIVE) == (["a alive"], False)


def test_without_evidence_nothing_changes_in_either_direction() -> None:
    down = node("a", ready="Unknown", suspect="True", taints=DOWN_TAINTS)
    assert intents_for([down, node("b")], a=UNSURE, b=UNSURE) == ([], False)


def test_a_new_leader_suspecting_a_node_found_dead_before_changes_nothing() -> None:
    down = node("a", ready="Unknown", suspect="True", taints=DOWN_TAINTS)
    assert intents_for([down, node("b")], a=SUSPECTED, b=ALIVE) == ([], False)


@pytest.mark.parametrize(
    ("dead", "alive", "brake"),
    [(1, 0, True), (2, 0, True), (1, 1, False), (1, 2, False), (2, 1, True), (3, 0, True), (5, 4, True), (5, 5, False)],
)
def test_nobody_is_evicted_when_most_nodes_are_down_at_once_however_many_there_are(
    dead: int, alive: int, brake: bool
) -> None:
    """Regression: two nodes were both isolated for four seconds, and every pod was evicted."""
    names = [f"n{i}" for i in range(dead + alive)]
    contacts = {name: DEAD if i < dead else ALIVE for i, name in enumerate(names)}
    texts, on = intents_for([node(name) for name in names], **contacts)
    assert on is brake
    assert any("pods" in text for text in texts) is not brake


def test_under_the_brake_nodes_are_marked_but_nobody_is_driven_away() -> None:
    texts, brake = intents_for([node("a"), node("b"), node("c")], a=DEAD, b=DEAD, c=ALIVE)
    assert brake
    assert texts == ["a dead", "b dead"]


def test_suspects_count_for_the_brake_before_they_are_dead() -> None:
    _, brake = intents_for([node("a"), node("b"), node("c")], a=DEAD, b=SUSPECTED, c=ALIVE)
    assert brake


def test_nodes_emptied_before_do_not_hold_the_brake_and_stay_empty() -> None:
    down = [node(n, ready="Unknown", suspect="True", taints=DOWN_TAINTS) for n in ("a", "b", "c")]
    nodes = [*down, node("d"), node("e")]
    texts, brake = intents_for(nodes, a=DEAD, b=DEAD, c=DEAD, d=DEAD, e=ALIVE)
    assert not brake
    assert texts == ["a pods", "b pods", "c pods", "d dead evict", "d pods"]


def test_a_new_leader_does_not_take_nodes_emptied_before_for_a_cut() -> None:
    """Regression: a new leader evicted nobody for seven seconds, and reported that most nodes looked dead at once."""
    down = [node(n, ready="Unknown", suspect="True", taints=DOWN_TAINTS) for n in ("a", "b", "c")]
    never = NodeContact(known_since_s=200.0 - CONFIG.leader_grace_s)
    assert intents_for([*down, node("d"), node("e")], a=never, b=never, c=never, d=ALIVE, e=ALIVE) == ([], False)


def test_a_node_is_given_up_only_when_another_has_spoken_since_it_fell_silent() -> None:
    """Regression: one of two sessions broke at the cut, and the other hung. The first node lost its pods before the
    second node was missed."""
    hangs = replace(ALIVE, last_seen_s=198.0)
    broke = replace(DEAD, last_seen_s=198.0, broken_since_s=198.0)
    nodes = [node("a"), node("b")]
    assert intents_for(nodes, a=broke, b=hangs) == (["a dead"], False)
    assert intents_for(nodes, a=broke, b=replace(hangs, last_seen_s=199.5)) == (["a dead evict", "a pods"], False)


def test_who_is_still_silent_when_most_are_back_has_time_to_return() -> None:
    """Regression: when the first of two nodes returned, the pods of the other node were evicted."""
    nodes = [node("a"), node("b")]
    contacts = {"a": DEAD, "b": ALIVE}
    assert whole(decide(nodes, contacts.get, 200.0, CONFIG, cut_off_s=199.0)).brake
    assert not whole(decide(nodes, contacts.get, 200.0, CONFIG, cut_off_s=190.0)).brake


def test_a_node_that_says_that_nothing_is_left_on_it_is_emptied_though_nobody_else_speaks() -> None:
    drained = replace(DEAD, departed=True, drained=True)
    assert intents_for([node("a"), node("b")], a=drained, b=DEAD) == (["a dead evict", "a pods", "b dead"], True)


def test_drained_nodes_do_not_count_for_the_brake() -> None:
    drained = replace(DEAD, departed=True, drained=True)
    texts, brake = intents_for([node("a"), node("b"), node("c")], a=drained, b=drained, c=ALIVE)
    assert not brake
    assert "a pods" in texts


# -- nodes that send heartbeats but are not ready ------------------------------------------------------------------

DOWN = replace(ALIVE, not_ready="container runtime is down")


def test_a_node_whose_runtime_is_down_is_marked_and_its_pods_are_left_to_taint_eviction() -> None:
    assert intents_for([node("a"), node("b"), node("c")], a=DOWN, b=ALIVE, c=ALIVE) == (["a not ready evict"], False)


def test_while_most_nodes_are_not_ready_none_gets_the_taint_that_drives_pods_away() -> None:
    texts, brake = intents_for([node("a"), node("b"), node("c")], a=DOWN, b=DOWN, c=ALIVE)
    assert texts == ["a not ready", "b not ready"]
    assert not brake


def test_a_node_that_is_not_ready_says_why_in_its_agents_words_until_it_is() -> None:
    down = marked(node("a"), NodeHealth.NOT_READY, reason="container runtime is down", evict=True, wall_ms=5_000)
    assert down is not None
    ready = down.status.conditions[0]
    assert (ready.status, ready.reason, ready.message) == ("False", "KubeletNotReady", "container runtime is down")
    taints = {(taint.key, taint.effect) for taint in down.spec.taints}
    assert taints == {("node.kubernetes.io/not-ready", effect) for effect in ("NoSchedule", "NoExecute")}
    assert marked(down, NodeHealth.NOT_READY, reason=ready.message, evict=True, wall_ms=9_000) is None
    other = marked(down, NodeHealth.NOT_READY, reason="node is shutting down", evict=True, wall_ms=9_000)
    assert other is not None
    assert other.status.conditions[0].message == "node is shutting down"
    assert other.status.conditions[0].lastTransitionTime.seconds == 5
    up = marked(down, NodeHealth.ALIVE, reason="heard", evict=False, wall_ms=9_000)
    assert up is not None
    assert (up.status.conditions[0].status, list(up.spec.taints)) == ("True", [])


def test_a_node_that_falls_silent_while_not_ready_keeps_what_it_said_until_it_is_dead() -> None:
    down = marked(node("a"), NodeHealth.NOT_READY, reason="container runtime is down", evict=True, wall_ms=5_000)
    assert down is not None
    silent = marked(down, NodeHealth.SUSPECT, reason="silent", evict=False, wall_ms=9_000)
    assert silent is not None
    assert silent.status.conditions[0].status == "False"
    assert len(silent.spec.taints) == 3
    dead = marked(silent, NodeHealth.DEAD, reason="silent", evict=True, wall_ms=9_000)
    assert dead is not None
    assert {(taint.key, taint.effect) for taint in dead.spec.taints} == set(DOWN_TAINTS)


# -- marks ---------------------------------------------------------------------------------------------------------


def test_a_mark_keeps_what_others_wrote_and_stamps_only_changes() -> None:
    n = node("a", taints=(("mine", "NoSchedule"),))
    n.status.conditions.add(type="MemoryPressure", status="False")
    down = marked(n, NodeHealth.DEAD, reason="silent", evict=True, wall_ms=5_000)
    assert down is not None
    assert [(t.key, t.effect) for t in down.spec.taints] == [("mine", "NoSchedule"), UNREACHABLE_TAINT, SUSPECT_TAINT]
    conditions = {c.type: c for c in down.status.conditions}
    assert {t: c.status for t, c in conditions.items()} == {
        "Ready": "Unknown",
        "MemoryPressure": "False",
        "Suspect": "True",
    }
    assert conditions["Ready"].lastTransitionTime.seconds == 5
    assert marked(down, NodeHealth.DEAD, reason="for another reason", evict=True, wall_ms=9_000) is None
    up = marked(down, NodeHealth.ALIVE, reason="heard", evict=False, wall_ms=9_000)
    assert up is not None
    assert [t.key for t in up.spec.taints] == ["mine"]
    assert {c.type: c.status for c in up.status.conditions}["Suspect"] == "False"


# -- pods ----------------------------------------------------------------------------------------------------------


def pod(name: str, *, phase: str = "Running", **toleration: str | int) -> Pod:
    p = Pod()
    p.metadata.name = name
    p.status.phase = phase
    p.metadata.ownerReferences.add(apiVersion="apps/v1", kind="ReplicaSet", controller=True)
    if toleration:
        t = p.spec.tolerations.add()
        for field, value in toleration.items():
            setattr(t, field, value)
    return p


@pytest.mark.parametrize(
    ("case", "goes"),
    [
        pytest.param(pod("p"), True, id="plain"),
        pytest.param(pod("p", phase="Succeeded"), False, id="finished"),
        pytest.param(pod("p", operator="Exists"), False, id="tolerates everything"),
        pytest.param(pod("p", key=UNREACHABLE_TAINT[0], operator="Exists"), False, id="tolerates it"),
        pytest.param(pod("p", key=UNREACHABLE_TAINT[0], operator="Equal", value=""), False, id="equal to no value"),
        pytest.param(pod("p", key=UNREACHABLE_TAINT[0], operator="Equal", value="x"), True, id="another value"),
        pytest.param(pod("p", key="other", operator="Exists"), True, id="tolerates another taint"),
        pytest.param(pod("p", operator="Exists", effect="NoSchedule"), True, id="another effect"),
        pytest.param(pod("p", operator="Exists", tolerationSeconds=11), False, id="tolerates it still"),
        pytest.param(pod("p", operator="Exists", tolerationSeconds=10), True, id="tolerated it long enough"),
    ],
)
def test_which_pods_of_a_node_dead_for_ten_seconds_are_lost(case: Pod, goes: bool) -> None:
    assert fate(case, 14) is (PodFate.LOST if goes else PodFate.STAYS)


def fate(case: Pod, silent_for_s: float, cause: Cause = Cause.SILENT) -> PodFate:
    """The node fell silent in 1970, and was dead 4 s later."""
    verdict = NodeVerdict(NodeHealth.DEAD, "", silent_for_s - 4, cause, silent_for_s=silent_for_s)
    return fate_of(case, verdict, lambda _pod: True, int(1000 * silent_for_s))


@pytest.mark.parametrize("kind", ["", "Job", "StatefulSet", "ReplicaSet", "ReplicationController"])
@pytest.mark.parametrize(("seconds", "deleted_s"), [(None, 350), (0, 50), (20, 70), (900, 950)])
def test_silence_deletes_a_pod_when_kubernetes_would(kind: str, seconds: int | None, deleted_s: int) -> None:
    case = owned("v1" if kind == "ReplicationController" else "apps/v1", kind)
    if seconds is not None:
        case.spec.tolerations.add(key=UNREACHABLE_TAINT[0], operator="Exists", tolerationSeconds=seconds)
    add_default_tolerations(case.spec)
    assert fate(case, deleted_s - 0.1) is not PodFate.DELETED
    assert fate(case, deleted_s) is PodFate.DELETED


def test_a_terminating_pod_keeps_its_grace_period_unless_it_was_lost_before() -> None:
    case = pod("p")
    case.metadata.deletionTimestamp.seconds = 600
    assert [fate(case, 599), fate(case, 600)] == [PodFate.STAYS, PodFate.DELETED]
    assert fate(with_lost_mark(case, "", 0), 4) is PodFate.DELETED


def test_a_replacement_that_its_tolerations_put_on_the_dead_node_is_not_replaced_again() -> None:
    assert fate(pod("p", phase="Pending", operator="Exists", effect="NoSchedule"), 14) is PodFate.STAYS
    assert fate(pod("p", phase="Pending"), 14) is PodFate.LOST


def owned(api_version: str = "apps/v1", kind: str = "ReplicaSet", source: str = "", *, read_only: bool = False) -> Pod:
    """A pod with this controller, and with a volume of this source."""
    made = Pod()
    if kind:
        made.metadata.ownerReferences.add(apiVersion=api_version, kind=kind, controller=True)
    if source:
        getattr(made.spec.volumes.add(name="v").volumeSource, source).SetInParent()
        made.spec.containers.add().volumeMounts.add(name="v", readOnly=read_only)
    return made


@pytest.mark.parametrize(
    ("case", "seconds"),
    [
        pytest.param(owned(), 0, id="ReplicaSet"),
        pytest.param(owned("v1", "ReplicationController"), 0, id="ReplicationController"),
        pytest.param(owned(source="emptyDir"), 0, id="emptyDir"),
        pytest.param(owned(source="configMap"), 0, id="ConfigMap"),
        pytest.param(owned(source="hostPath", read_only=True), 0, id="read-only hostPath"),
        pytest.param(owned(source="hostPath"), 300, id="hostPath"),
        pytest.param(owned(source="nfs"), 300, id="NFS"),
        pytest.param(owned(source="ephemeral"), 300, id="ephemeral claim"),
        pytest.param(owned(source="persistentVolumeClaim", read_only=True), 300, id="claim"),
        pytest.param(owned(kind=""), 300, id="no controller"),
        pytest.param(owned(kind="StatefulSet"), 300, id="StatefulSet"),
        pytest.param(owned("batch/v1", "Job"), 300, id="Job"),
        pytest.param(owned("example.com/v1", "ReplicaSet"), 300, id="operator"),
    ],
)
def test_the_default_toleration_of_0_5_0_gives_up_only_pods_that_are_replaced_at_once(case: Pod, seconds: int) -> None:
    assert given_up_after_s(case, lambda pod: True) == seconds
    add_default_tolerations(case.spec)
    assert given_up_after_s(case, lambda pod: True) == seconds
    assert given_up_after_s(case, lambda pod: False) == 300


@pytest.mark.parametrize("seconds", [0, 20, 900])
@pytest.mark.parametrize("kind", ["", "StatefulSet", "ReplicaSet"])
def test_an_explicit_toleration_decides_for_every_pod(kind: str, seconds: int) -> None:
    case = owned(kind=kind)
    case.spec.tolerations.add(key=UNREACHABLE_TAINT[0], operator="Exists", tolerationSeconds=seconds)
    add_default_tolerations(case.spec)
    assert given_up_after_s(case, lambda pod: False) == seconds


def test_old_heartbeats_do_not_make_a_node_alive_while_its_replica_is_silent_or_late() -> None:
    assert at(HEARD, 1.1, source_after_s=0.0) is NodeHealth.UNSURE
    assert at(replace(HEARD, source_late_s=120.0), 20.0) is NodeHealth.UNSURE


@pytest.mark.parametrize(("cut_off_s", "evicts"), [(199.0, False), (100.0, True)])
def test_no_pod_is_evicted_while_the_agents_return_after_a_cut(cut_off_s: float, evicts: bool) -> None:
    contacts = {"a": DEAD, "b": ALIVE, "c": ALIVE}
    decision = whole(decide([node(name) for name in contacts], contacts.get, 200.0, CONFIG, cut_off_s=cut_off_s))
    assert any(isinstance(intent, EvictPods) for intent in decision.intents) == evicts


@pytest.mark.parametrize(("revision", "evicts"), [(CONFIG.restore_revisions + 100, False), (100, True)])
def test_no_pod_is_evicted_while_an_agent_may_search_for_the_restored_cluster(revision: int, evicts: bool) -> None:
    contacts = {"a": NEVER, "b": ALIVE, "c": ALIVE}
    decision = whole(decide([node(name) for name in contacts], contacts.get, 200.0, CONFIG, revision=revision))
    assert any(isinstance(intent, EvictPods) for intent in decision.intents) == evicts
