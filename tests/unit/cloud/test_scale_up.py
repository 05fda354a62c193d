"""A group grows by as many machines as the scheduler needs for the waiting pods, and by no others."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from controlplane.base.event_loop.cooperative import CooperativeLoop, call_cooperatively
from controlplane.kube.pod_mobility import with_lost_mark
from controlplane.kube.storage_tables import StorageTables
from controlplane.pb.k8s.core_v1_pb2 import Node
from tests.unit.cloud import scaling_support as make
from tests.unit.cloud.scaling_support import HOSTNAME, NOW_S, ZONE, node, notices, plan, pod, pods, state

FULL = pod("full", "a", "4")
PORT = {"containers": [{"ports": [{"hostPort": 80, "containerPort": 80}]}]}


@pytest.mark.parametrize(
    ("waiting", "machines"),
    [
        pytest.param(pods(9), 3, id="by requests"),
        pytest.param(pods(3, cpu="3"), 3, id="large pods"),
        pytest.param(pods(100), 9, id="up to the maximum"),
        pytest.param(pods(3, **make.apart("web")), 3, id="anti-affinity"),
        pytest.param(pods(2, **PORT), 2, id="host ports"),
        pytest.param([pod("huge", cpu="5"), *pods(4)], 1, id="beside a pod that nothing helps"),
    ],
)
def test_all_needed_machines_are_added_at_once(waiting, machines):
    assert plan([node("a")], [FULL, *waiting]).grow == {"g": machines}


@pytest.mark.parametrize(
    ("waiting", "why"),
    [
        (pod("p", cpu="5"), "Insufficient cpu"),
        (pod("p", **make.with_claim("typo")), 'persistentvolumeclaim "typo" not found'),
        (pod("p", **make.with_claim("data")), "PersistentVolume's node affinity"),
        (pod("p", nodeSelector={"disk": "fast"}), "node affinity/selector"),
        (pod("p", nodeSelector={HOSTNAME: "a"}), "node affinity/selector"),
        (pod("full-2", **make.apart("full", ZONE)), "anti-affinity"),
    ],
)
def test_a_pod_that_no_new_node_helps_causes_no_growth_and_learns_why(waiting, why):
    storage = StorageTables([make.claim("data")], [make.volume({"local": {"path": "/d"}}, HOSTNAME, "a")])
    made = plan([node("a", zone="x")], [FULL, waiting], storage=storage)
    assert not made.grow
    assert why in notices(made)[waiting.metadata.name]


@pytest.mark.parametrize(("runtime", "grow"), [("process://1", {}), ("containerd://1.7.0", {"g": 1})])
def test_only_a_group_of_kubelets_grows_for_a_pod_that_agents_cannot_run(runtime, grow):
    member = node("a")
    member.status.nodeInfo.containerRuntimeVersion = runtime
    member.status.nodeInfo.kubeletVersion = "v1.34.3"
    waiting = pod("p", volumes=[{"name": "v", "volumeSource": {"csi": {"driver": "d.example.com"}}}])
    assert plan([member], [FULL, waiting]).grow == grow


def test_a_lost_pod_does_not_keep_a_new_node_for_its_replacement_out_of_its_zone():
    nodes = [node("a", zone="x"), node("b", zone="x"), node("dead", ready=False, zone="x")]
    original = pod("web-0", "dead", **make.apart("web", ZONE))
    original.status.conditions[0].status = "False"
    others = [FULL, pod("other", "b", "4"), pod("web-1", **make.apart("web", ZONE))]
    assert not plan(nodes, [original, *others]).grow
    assert plan(nodes, [with_lost_mark(original, "NodeUnreachable", 0), *others]).grow == {"g": 1}


def test_a_full_group_says_so():
    made = plan([node("a")], [FULL, pod("p")], [state([node("a")], size_max=1)])
    assert notices(made) == {"p": "pod didn't trigger scale-up: group g: max node group size reached"}


def test_the_pods_of_daemon_sets_take_room_on_new_nodes():
    assert plan([node("a")], [FULL, *pods(4)], daemon_sets=[make.daemon_set("2")]).grow == {"g": 2}
    assert plan([node("a")], [FULL, *pods(4)], daemon_sets=[make.daemon_set("2", gpu="yes")]).grow == {"g": 1}
    assert not plan([node("a")], [FULL, pod("p", cpu="3")], daemon_sets=[make.daemon_set("2")]).grow


def test_new_nodes_have_only_the_labels_and_taints_of_the_whole_group():
    a, b = node("a", disk="fast"), node("b")
    a.spec.taints.add(key="dedicated", effect="NoSchedule")
    a.spec.taints.add(key="node.kubernetes.io/disk-pressure", effect="NoSchedule")
    busy = [FULL, pod("other", "b", "4")]
    assert not plan([a], [FULL, pod("p")]).grow
    assert plan([a], [FULL, pod("p", tolerations=[{"key": "dedicated", "operator": "Exists"}])]).grow
    assert plan([a], [FULL, pod("p")], [state([a], template=Node())]).grow
    assert plan([b, a], [*busy, pod("p")]).grow
    assert not plan([b, a], [*busy, pod("p", nodeSelector={"disk": "fast"})]).grow


def test_machines_are_added_until_one_is_in_the_right_zone():
    nodes = [node("a", zone="x")]
    group = [state(nodes, zones=("x", "y", "z"))]
    for zone, machines in (("y", {"g": 1}), ("z", {"g": 2}), ("nowhere", {})):
        assert plan(nodes, [FULL, pod("p", nodeSelector={ZONE: zone})], group).grow == machines


def test_a_spread_constraint_gets_a_machine_in_each_zone():
    nodes = [node("a", zone="x"), node("b", zone="y")]
    assert plan(nodes, [FULL, pod("other", "b", "4"), *pods(4, **make.spread("web", ZONE))]).grow == {"g": 2}


def test_machines_that_are_coming_count():
    nodes = [node("a")]
    assert not plan(nodes, [FULL, *pods(8)], [state(nodes, unregistered=2)]).grow
    assert plan(nodes, [FULL, *pods(9)], [state(nodes, unregistered=2)]).grow == {"g": 1}


def test_no_machine_is_added_for_pods_that_will_get_room_or_do_not_deserve_it():
    young, patient, ending = pod("young"), pod("p", notes={"pod-scale-up-delay": "5m"}), pod("ending", "a", "4")
    young.metadata.creationTimestamp.seconds, ending.metadata.deletionTimestamp.seconds = NOW_S - 9, NOW_S + 30
    for waiting in (pod("p", priority=10), pod("p", priority=-11), young, patient):
        assert not plan([node("a")], [FULL, waiting]).grow
    assert not plan([node("a")], [ending, pod("p")]).grow
    assert plan([node("a")], [FULL, pod("p", priority=10, preemptionPolicy="Never")]).grow


def test_a_missed_heartbeat_causes_no_growth():
    suspect = node("a")
    suspect.status.conditions.add(type="Suspect", status="True")
    assert not plan([suspect], [pod("p")]).grow
    assert plan([node("a", ready=False)], [pod("p")]).grow


def test_an_empty_group_uses_its_learned_template_or_adds_one_machine():
    unknown, learned = state([]), replace(state([]), learned=state([node("gone")]).learned)
    assert plan([], pods(9), [learned]).grow == {"g": 3}
    assert not plan([], [pod("p", cpu="5")], [learned]).grow
    assert plan([], pods(9), [state([], template=node("given"))]).grow == {"g": 3}
    assert plan([], pods(9, nodeSelector={"pool": "g"}, **make.apart("web")), [unknown]).grow == {"g": 1}
    assert not plan([], pods(9, **make.apart("web")), [state([], unregistered=1)]).grow
    assert not plan([], [pod("p", **make.with_claim("typo"))], [unknown]).grow


def test_each_pod_gets_the_group_that_helps_it_and_only_that_one():
    plain, fast = node("a"), node("b", disk="fast")
    busy, groups = [FULL, pod("other", "b", "4")], [state([plain], "plain"), state([fast], "fast", size_max=2)]
    assert plan([plain, fast], [*busy, pod("p")], groups).grow == {"plain": 1}
    waiting = [pod("db", cpu="4", nodeSelector={"disk": "fast"}), *pods(8)]
    assert plan([plain, fast], [*busy, *waiting], groups).grow == {"plain": 2, "fast": 1}
    assert plan([plain, fast], [*busy, pod("p")], [replace(groups[0], is_backed_off=True), groups[1]]).grow == {
        "fast": 1
    }


async def test_other_tasks_run_during_the_plan_of_a_large_cluster(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(CooperativeLoop, "are_over", True)  # each part takes a whole slice, on a machine of any speed
    nodes = [node(f"n{number}") for number in range(300)]
    running = [pod(f"p-{number}", f"n{number % 300}", "400m") for number in range(3000)]
    groups, turns = [state(nodes, size_max=400)], 0
    planning = asyncio.ensure_future(call_cooperatively(10**6, plan, nodes, [*running, *pods(40)], groups))
    while not planning.done():
        await asyncio.sleep(0)
        turns += 1
    assert planning.result().grow == {"g": 10}
    assert turns > len(running)
