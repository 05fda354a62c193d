"""Which nodes are drained, and which stay."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.cloud import node_marks
from controlplane.cloud.scale_down import DrainHistory
from controlplane.kube import movable_addresses
from controlplane.kube.api_service import REPLICA_HOSTS
from controlplane.kube.backups import RESTORE, RestoreOrder
from controlplane.kube.storage_tables import StorageTables
from controlplane.kube.volume_history import HISTORY, ReplacedFiles, VolumeHistory
from controlplane.kube.volumes import LOCAL_PROVISIONER, SELECTED_NODE
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from tests.unit.cloud import scaling_support as make
from tests.unit.cloud.scaling_support import CA, HOSTNAME, NOW_S, ZONE, closed, due, node, notices, plan, pod, state

HALF = pod("half", "a", "2")
SCRATCH = {"volumes": [{"name": "scratch", "volumeSource": {"emptyDir": {}}}]}


def names(pods):
    return [one.metadata.name for one in pods]


def in_kube_system(age_s):
    made = pod("p", "b")
    made.metadata.namespace, made.metadata.creationTimestamp.seconds = "kube-system", NOW_S - age_s
    return made


def test_a_lightly_used_node_is_marked_and_closed_after_both_timers():
    running = [HALF, pod("p", "b")]
    assert plan([node("a"), node("b")], running).mark == ["b"]
    assert not plan([node("a"), node_marks.unneeded(node("b"), NOW_S - 599)], running).close
    nodes = [node("a"), due("b")]
    assert plan(nodes, running).close == ["b"]
    assert not plan(nodes, running, [replace(state(nodes), added_at_s=NOW_S - 599)]).close
    assert plan(nodes, [HALF, pod("p", "b", "2")]).unmark == ["b"]
    assert plan(nodes, running, [state(nodes, scale_down_utilization_threshold=0)]).unmark == ["b"]


def test_nodes_that_go_together_do_not_count_on_the_same_room_or_on_each_other():
    three = [node("a"), due("b"), due("c")]
    assert plan(three, [HALF, pod("p", "b", "1500m"), pod("q", "c", "1500m")]).close == ["c"]
    assert plan(three, [HALF, pod("p", "b"), pod("q", "c")]).close == ["c", "b"]
    pair = [due("a"), due("b")]
    assert plan(pair, [pod("p", "a"), pod("q", "b")], [state(pair, size_min=0)]).close == ["b"]
    assert not plan([node("a"), closed("b"), due("c")], [HALF, pod("p", "b", "1500m"), pod("q", "c", "1500m")]).close


def test_the_minimum_counts_ready_nodes_and_dead_ones_go_first():
    nodes = [due("a"), node_marks.unneeded(node("dead", ready=False), 0), due("c")]
    assert plan(nodes, [], [state(nodes, size_min=2)]).close == ["dead"]


def test_nothing_goes_while_most_nodes_are_silent():
    assert not plan([node("a"), *(node_marks.unneeded(node(name, ready=False), 0) for name in "bcde")]).close


def test_a_pod_that_fits_nowhere_does_not_stop_shrinking():
    """Regression: an empty, cordoned node stayed for as long as such a pod existed."""
    empty = node("b")
    empty.spec.unschedulable = True
    assert plan([node("a"), node_marks.unneeded(empty, 0)], [HALF, pod("huge", cpu="5")]).close == ["b"]
    assert node_marks.opened(node_marks.closed(empty, NOW_S)) == empty
    assert plan([node("a"), closed("b")], [HALF, pod("huge", cpu="5")]).remove == {"b": "g"}


def test_a_node_stays_for_a_pending_pod_that_fits_only_there():
    assert not plan([node("a"), due("b")], [HALF, pod("p", cpu="3")]).close
    made = plan([node("a"), closed("b")], [HALF, pod("p", cpu="3")])
    assert (made.cancel, made.grow) == ({"b": "pod default/p needs it"}, {})


@pytest.mark.parametrize(
    ("blocker", "why"),
    [
        (pod("p", "b", kind=""), "has no controller"),
        (pod("p", "b", kind="Workflow"), "belongs to a Workflow"),
        (pod("p", "b", notes={"safe-to-evict": "false"}), "safe-to-evict=false"),
        (pod("p", "b", notes={"safe-to-evict": "on-completion"}), "safe-to-evict=on-completion"),
        (pod("p", "b", **SCRATCH), "local volume scratch"),
        (pod("p", "b", notes={"safe-to-evict-local-volumes": "other"}, **SCRATCH), "local volume scratch"),
        (pod("p", "b", volumes=[{"name": "h", "volumeSource": {"hostPath": {"path": "/"}}}]), "local volume h"),
        (pod("p", "b", **make.with_claim("data")), "hostPath volume data"),
        (in_kube_system(60), "kube-system"),
        (pod("p", "b", tolerations=[{"operator": "Exists"}]), "could return"),
        (pod("p", "b", nodeSelector={HOSTNAME: "b"}), "fits on no other node"),
        (pod("half-2", "b", **make.apart("half")), "fits on no other node"),
        (pod("half-2", "b", **make.spread("half", HOSTNAME)), "fits on no other node"),
        (pod("guarded", "b"), "disruption budget budget does not allow"),
        (pod("twice", "b"), "several disruption budgets"),
    ],
)
def test_a_pod_keeps_its_node_and_the_event_says_why(blocker, why):
    budgets = [make.budget("guarded", 0), make.budget("twice", 1, "one"), make.budget("twice", 1, "two")]
    storage = StorageTables([make.claim("data")], [make.volume({"hostPath": {"path": "/d"}})])
    made = plan([node("a"), due("b")], [HALF, blocker], budgets=budgets, storage=storage)
    assert (made.close, made.unmark) == ([], ["b"])
    assert why in notices(made)["b"]


@pytest.mark.parametrize(
    "harmless",
    [
        pod("p", "b", kind="", notes={"safe-to-evict": "true"}, **SCRATCH),
        pod("p", "b", notes={"safe-to-evict-local-volumes": "other,scratch"}, **SCRATCH),
        pod("p", "b", volumes=[{"name": "m", "volumeSource": {"emptyDir": {"medium": "Memory"}}}]),
        pod("p", "b", "4", kind="DaemonSet", **SCRATCH),
        pod("p", "b", "4", kind="", priority=-11),
        pod("p", "b", kind="Job"),
        in_kube_system(4000),
    ],
)
def test_a_pod_lets_its_node_go(harmless):
    assert plan([node("a"), due("b")], [HALF, harmless]).close == ["b"]


def test_a_budget_lets_a_pod_in_kube_system_go():
    budgets = [make.budget("p", 1, namespace="kube-system")]
    assert plan([node("a"), due("b")], [HALF, in_kube_system(60)], budgets=budgets).close == ["b"]


def test_a_budget_that_is_used_up_for_a_moment_does_not_restart_the_timer():
    nodes = [node("a"), node_marks.unneeded(node("b"), NOW_S - 610)]
    made = plan(nodes, [HALF, pod("p", "b")], budgets=[make.budget("p", 0)])
    assert (made.close, made.unmark) == ([], [])


def api_slice(hosts="", address=""):
    made = EndpointSlice()
    made.metadata.namespace, made.metadata.labels["kubernetes.io/service-name"] = "default", "kubernetes"
    if hosts is not None:
        made.metadata.annotations[REPLICA_HOSTS] = hosts
    made.endpoints.add(addresses=[address])
    return {"slices": [made]}


def stored(*args):
    return {"storage": StorageTables([], [make.volume(*args)])}


def failed_over(*, saved):
    """A volume that has left its old directory on node b."""
    made = make.volume({"csi": {"driver": LOCAL_PROVISIONER, "volumeAttributes": {"node": "a"}}})
    files = ReplacedFiles(node="b", handle="old", saved=saved)
    made.metadata.annotations[HISTORY] = VolumeHistory(replaced=(files,)).encode()
    return {"storage": StorageTables([], [made])}


@pytest.mark.parametrize(
    ("objects", "why"),
    [
        (stored({"csi": {"driver": LOCAL_PROVISIONER, "volumeAttributes": {"node": "b"}}}), "volume data"),
        (stored({"local": {"path": "/d"}}, HOSTNAME, "b"), "volume data"),
        (stored({"hostPath": {"path": "/d"}}, HOSTNAME, "b"), "volume data"),
        (stored({"csi": {"driver": "lvm.example.com"}}, HOSTNAME, "b"), "volume data"),
        (stored({"csi": {"driver": "disks.example.com"}}, ZONE, "x"), ""),
        ({"storage": StorageTables([make.claim(**{SELECTED_NODE: "b"})])}, "claim default/data"),
        (failed_over(saved=False), "replaced files of volume data"),
        (failed_over(saved=True), ""),
        (api_slice(None, "10.0.0.1"), "the replicas are unknown"),
        (api_slice("r1,b"), "replica"),
        (api_slice("r1,10.0.0.2"), "replica"),
        (api_slice(address="10.0.0.2"), "replica"),
        (api_slice("r1,10.0.0.1"), ""),
    ],
)
def test_a_node_with_a_volume_or_a_replica_stays_even_in_the_middle_of_a_drain(objects, why):
    empty = node("b", zone="x")
    empty.status.addresses.add(type="InternalIP", address="10.0.0.2")
    before = plan([node("a"), node_marks.unneeded(empty, 0)], [HALF], **objects)
    during = plan([node("a"), node_marks.closed(empty, NOW_S - 10)], [HALF], **objects)
    assert bool(before.close) == bool(during.remove) == (not why)
    assert why in notices(before).get("b", "")
    assert why in during.cancel.get("b", "")


def test_a_node_stays_by_its_annotation_or_its_role():
    annotated = due("b")
    annotated.metadata.annotations[f"{CA}scale-down-disabled"] = "true"
    assert not plan([node("a"), annotated, due("c", **{"node-role.kubernetes.io/control-plane": ""})], [HALF]).close


def test_the_last_node_that_can_hold_the_address_of_the_cluster_stays():
    settings, nodes = Namespace(), [node("a"), due("b"), due("c")]
    settings.metadata.name, settings.metadata.annotations[movable_addresses.ANNOTATION] = "kube-system", "10.0.0.9:7410"
    for one in nodes[1:]:
        one.metadata.annotations[movable_addresses.SUPPORT_ANNOTATION] = "10.0.0.0/24"
    made = plan(nodes, [HALF], namespaces=[settings])
    assert made.close == ["c"]
    assert "no other node can hold the address 10.0.0.9" in notices(made)["b"]


def test_a_workload_loses_its_next_pod_only_when_the_last_one_is_replaced():
    nodes = [node("a"), closed("b"), closed("c")]
    first, second, starting = (pod(f"web-{on}", on, owner="web") for on in "bca")
    assert names(plan(nodes, [first, second]).evict) == ["web-b"]
    starting.status.conditions[0].status = "False"
    assert not plan(nodes, [starting, second]).evict
    assert "are not ready" in notices(plan([node("a"), due("c")], [HALF, starting, second]))["c"]


@pytest.mark.parametrize("available", [1, 2])
def test_a_replacement_counts_only_after_min_ready_seconds(available):
    web = ReplicaSet(metadata={"uid": "web"}, spec={"replicas": 2, "minReadySeconds": 30})
    web.status.availableReplicas = available
    pods = [pod(f"web-{on}", on, owner="web") for on in "ac"]
    assert bool(plan([node("a"), closed("c")], pods, replica_sets=[web]).evict) == (available == 2)


def test_a_drain_ends_ordinary_pods_then_daemon_pods_then_the_machine():
    nodes, ending = [node("a"), closed("b")], pod("p", "b")
    ending.metadata.deletionTimestamp.seconds = NOW_S + 3600
    logs, kept = (
        pod("logs", "b", kind="DaemonSet"),
        pod("net", "b", kind="DaemonSet", notes={"enable-ds-eviction": "false"}),
    )
    for left, evicted in (([pod("p", "b"), logs], ["p"]), ([ending, logs], []), ([logs, kept], ["logs"])):
        made = plan(nodes, left)
        assert (names(made.evict), made.remove) == (evicted, {})
    assert plan(nodes, [kept]).remove
    assert not plan([node("a"), closed("b", 4)]).remove


def test_no_pod_is_evicted_after_the_slow_calls_that_add_machines():
    nodes, large = [node("a"), closed("b")], node("large")
    large.status.allocatable["cpu"].string = "8"
    made = plan(nodes, [pod("p", "b"), pod("huge", cpu="5")], [state(nodes), state([], "large", template=large)])
    assert (made.grow, made.evict) == ({"large": 1}, [])


def test_a_drain_that_cannot_finish_gives_the_node_back():
    nodes, stuck, late = [node("a"), closed("b", 200)], pod("p", "b"), pod("late", "b")
    late.metadata.creationTimestamp.seconds = NOW_S
    assert "for 120 s: no way" in plan(nodes, [stuck], history={"b": DrainHistory(refusal="no way")}).fail["b"]
    assert not plan(nodes, [stuck], history={"b": DrainHistory(evicted_at_s=NOW_S - 100)}).fail
    assert "has arrived" in plan(nodes, [late]).fail["b"]
    assert "does not remove" in plan(nodes, history={"b": DrainHistory(failed_removals=3)}).fail["b"]
    assert "fits on no other node" in plan([node("a"), closed("b")], [pod("full", "a", "4"), stuck]).cancel["b"]


def test_a_node_is_not_given_back_while_its_machine_may_vanish():
    for seconds, is_given_back in ((100, False), (130, True)):
        nodes = [node("a"), node_marks.removal_requested(closed("b", 200), NOW_S - seconds)]
        made = plan(nodes, [], [state(nodes, size_min=2)])
        assert (bool(made.cancel), made.remove) == (is_given_back, {})


@pytest.mark.parametrize("order", [RestoreOrder(node="b"), RestoreOrder(old_node="b")], ids=["target", "source"])
def test_both_nodes_of_a_moving_volume_stay(order):
    moving = make.volume({"csi": {"driver": LOCAL_PROVISIONER, "volumeAttributes": {"node": "a"}}})
    moving.metadata.annotations[RESTORE] = order.encode()
    assert not plan([node("a"), due("b")], [HALF], storage=StorageTables([], [moving])).close


def test_a_node_that_a_user_has_uncordoned_during_its_drain_stays():
    reopened = node_marks.closed(node("b"), NOW_S - 10)
    reopened.spec.unschedulable = False
    decided = plan([node("a"), reopened], [HALF])
    assert (decided.remove, decided.cancel) == ({}, {"b": "it is not cordoned"})
