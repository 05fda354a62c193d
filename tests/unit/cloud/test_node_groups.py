"""Node groups grow when pods wait for room, and shrink when machines are idle."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.cloud.node_groups import (
    GroupPlan,
    StableSince,
    decide,
    nodes_with_data,
    occupies,
    waits,
)
from controlplane.cloud.provider import NodeGroup
from controlplane.kube.volumes import LOCAL_PROVISIONER
from controlplane.pb.k8s.core_v1_pb2 import Node, PersistentVolume, Pod
from tests.unit.cloud.node_groups_support import machine, waiting
from tests.unit.controllers.objects import pod

NAMES = ("node-1", "node-2", "node-3")


def test_a_machine_that_has_the_data_of_a_volume_is_needed() -> None:
    """Regression: a StatefulSet that was scaled to 0 for ten minutes lost its data together with the machine."""
    made, by_hand, remote = PersistentVolume(), PersistentVolume(), PersistentVolume()
    made.spec.persistentVolumeSource.csi.driver = LOCAL_PROVISIONER
    made.spec.persistentVolumeSource.csi.volumeAttributes["node"] = "node-1"
    by_hand.spec.persistentVolumeSource.local.path = "/data"
    term = by_hand.spec.nodeAffinity.required.nodeSelectorTerms.add()
    term.matchFields.add(key="metadata.name", operator="In", values=["node-2"])
    remote.spec.persistentVolumeSource.csi.driver = "disks.example.com"
    there = {name: machine(name) for name in NAMES}
    assert nodes_with_data([made, by_hand, remote], there) == {"node-1", "node-2"}


def plan(
    *machines: Node, pods: tuple[Pod, ...] = (), busy: tuple[str, ...] = NAMES, idle: tuple[str, ...] = (), **sizes: Any
) -> GroupPlan:
    group = NodeGroup("workers", NAMES, sizes.get("size_min", 1), sizes.get("size_max", 5))
    there = {one.metadata.name: one for one in machines or map(machine, NAMES)}
    lost = frozenset(sizes.get("lost", ()))
    return decide(group, there, pods, busy=frozenset(busy), idle=frozenset(idle), lost=lost)


@pytest.mark.parametrize(
    ("wanted", "grows"),
    [
        pytest.param(waiting(), True, id="would fit"),
        pytest.param(waiting("5"), False, id="too big for any machine of the group"),
        pytest.param(waiting(disk="fast"), True, id="wants a label that they have"),
        pytest.param(waiting(disk="slow"), False, id="wants another label"),
    ],
)
def test_a_group_grows_for_pods_that_a_new_machine_would_hold(wanted: Pod, grows: bool) -> None:
    assert plan(pods=(wanted,)) == GroupPlan(grow=grows)


def test_a_group_grows_no_further_than_it_may_and_one_machine_at_a_time() -> None:
    assert plan(pods=(waiting(),), size_max=3) == GroupPlan()
    still_coming = map(machine, NAMES[:2])
    assert plan(*still_coming, pods=(waiting(),)) == GroupPlan()
    silent = *map(machine, NAMES[:2]), machine("node-3", ready=False)
    assert plan(*silent, pods=(waiting(),)) == GroupPlan()
    assert plan(*silent, pods=(waiting(),), lost=("node-3",)) == GroupPlan(grow=True)


def test_an_idle_machine_is_closed_first_and_removed_if_it_stays_empty() -> None:
    idle = {"busy": NAMES[:1], "idle": NAMES[1:]}
    assert plan(**idle) == GroupPlan(close=("node-3", "node-2"))
    assert plan(**idle, size_min=2) == GroupPlan(close=("node-3",))
    closed = machine("node-1"), machine("node-2"), machine("node-3", closed=True)
    assert plan(*closed, busy=NAMES[:2]) == GroupPlan(remove=("node-3",))
    assert plan(*closed, busy=NAMES) == GroupPlan(open=("node-3",))
    assert plan(*closed, busy=NAMES[:2], size_min=3) == GroupPlan(open=("node-3",))


def test_a_closed_machine_is_opened_for_pods_that_wait() -> None:
    machines = machine("node-1"), machine("node-2"), machine("node-3", closed=True)
    assert plan(*machines, pods=(waiting(),), busy=NAMES[:2]) == GroupPlan(open=("node-3",))


def test_what_counts_as_waiting_and_as_a_reason_to_keep_a_machine() -> None:
    assert waits(waiting())
    assert not waits(pod("bound"))
    from_daemon_set = pod("agent")
    from_daemon_set.metadata.ownerReferences.add(kind="DaemonSet", name="agents")
    assert [occupies(one) for one in (pod("a"), pod("b", phase="Succeeded"), from_daemon_set)] == [True, False, False]


def test_what_stopped_for_a_moment_begins_anew() -> None:
    lasting = StableSince()
    assert lasting.at_least(0.0, ["a", "b"], 10.0) == set()
    assert lasting.at_least(9.0, ["a"], 10.0) == set()
    assert lasting.at_least(10.0, ["a", "b"], 10.0) == {"a"}
