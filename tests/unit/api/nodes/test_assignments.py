"""AssignmentLog: an agent receives every change, and never an older version after a newer one."""

from __future__ import annotations

from controlplane.api.nodes.assignments import ASSIGNMENTS_PODS_MAX, AssignmentLog
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1 import node_pb2
from tests.unit.client.fakes import pod as stored_pod


def pod(name: str, version: int, *, image: str = "host", phase: str = "", deleting: bool = False) -> Pod:
    p = stored_pod(name, version)
    p.spec.containers.add(name="main", image=image)
    if phase:
        p.status.phase = phase
    if deleting:
        p.metadata.deletionTimestamp.seconds = 1
    return p


def told(message: node_pb2.Assignments | None) -> tuple[list[str], list[str]]:
    """Names of the pods in the message with their versions, and UIDs of the removed pods."""
    assert message is not None
    upserts = [f"{p.metadata.name}@{p.metadata.resourceVersion}" for p in message.upserts]
    return upserts, list(message.removed_uids)


def started(*pods: Pod, revision: int = 100) -> AssignmentLog:
    log = AssignmentLog()
    log.start(pods, revision)
    return log


def test_the_full_list_is_sent_as_it_was_read() -> None:
    message = AssignmentLog().start([pod("a", 5)], 100)
    assert (message.full, message.revision, told(message)) == (True, 100, (["a@5"], []))


def test_nothing_is_sent_before_the_full_list() -> None:
    log = AssignmentLog()
    assert not log.changed(None, pod("a", 5))
    assert log.take() is None


def test_changes_older_than_the_full_list_are_ignored() -> None:
    log = started(pod("a", 50))
    assert not log.changed(None, pod("a", 40))
    assert not log.changed(pod("a", 40), pod("a", 45, image="older"))
    assert not log.changed(None, pod("gone-before-the-list", 60))
    assert log.take() is None


def test_only_the_newest_state_of_a_changed_pod_is_sent() -> None:
    log = started(pod("a", 50))
    assert log.changed(pod("a", 50), pod("a", 110, image="x"))
    assert log.changed(pod("a", 110, image="x"), pod("a", 111, image="y"))
    assert log.changed(None, pod("b", 112))
    message = log.take()
    assert told(message) == (["a@111", "b@112"], [])
    assert message is not None
    assert (message.full, message.revision) == (False, 112)
    assert log.take() is None


def test_pods_that_a_relist_adds_out_of_order_are_all_sent() -> None:
    log = started()
    log.changed(None, pod("b", 120))
    assert told(log.take()) == (["b@120"], [])
    log.changed(None, pod("a", 110))
    assert told(log.take()) == (["a@110"], [])


def test_a_change_of_deletion_timestamp_labels_or_spec_is_sent_but_a_reported_status_is_not() -> None:
    log = started(pod("a", 50))
    log.reporting(pod("a", 50), "Running")
    assert not log.changed(pod("a", 50), pod("a", 110, phase="Running"))
    assert log.take() is None
    assert log.changed(pod("a", 110, phase="Running"), pod("a", 111, phase="Running", deleting=True))
    labelled = pod("a", 112, phase="Running", deleting=True)
    labelled.metadata.labels["x"] = "y"
    assert log.changed(pod("a", 111, phase="Running", deleting=True), labelled)
    assert told(log.take()) == (["a@112"], [])


def test_an_unsent_change_is_sent_with_the_newest_status() -> None:
    log = started(pod("a", 50))
    log.changed(pod("a", 50), pod("a", 110, deleting=True))
    log.reporting(pod("a", 110, deleting=True), "Running")
    log.changed(pod("a", 110, deleting=True), pod("a", 111, deleting=True, phase="Running"))
    assert told(log.take()) == (["a@111"], [])


def test_a_pod_that_is_gone_is_removed_once() -> None:
    log = started(pod("a", 50))
    assert log.changed(pod("a", 50), None)
    assert not log.changed(pod("a", 50), None)
    assert told(log.take()) == ([], ["uid-a"])


def test_a_pod_that_is_added_and_deleted_between_two_messages_is_still_removed() -> None:
    """The agent may have received the pod from another replica."""
    log = started()
    log.changed(None, pod("a", 110))
    log.changed(pod("a", 110), None)
    assert told(log.take()) == ([], ["uid-a"])


def test_changes_between_the_list_and_the_start_are_not_lost() -> None:
    log = AssignmentLog()
    log.changed(None, pod("new", 105))
    log.changed(pod("gone", 60), None)
    log.start([pod("gone", 60), pod("a", 50)], 100)
    assert told(log.take()) == (["new@105"], ["uid-gone"])


def test_messages_are_bounded() -> None:
    log = started()
    for i in range(ASSIGNMENTS_PODS_MAX + 1):
        log.changed(None, pod(f"p{i}", 200 + i))
    sizes = []
    while (message := log.take()) is not None:
        sizes.append(len(message.upserts))
    assert sizes == [ASSIGNMENTS_PODS_MAX, 1]


def test_a_gate_or_a_final_phase_is_sent_even_if_its_write_overtakes_a_report() -> None:
    old, opened, failed = pod("a", 50), pod("a", 110), pod("a", 110, phase="Failed")
    for one in (old, opened, failed):
        one.spec.readinessGates.add(conditionType="test/ok")
    opened.status.conditions.add(type="test/ok", status="True")
    for new in (opened, failed):
        log = started(old)
        log.reporting(pod("a", 50), "Running")
        assert log.changed(old, new)


def test_a_new_owner_is_sent_but_a_finalizer_is_not() -> None:
    held, adopted = pod("a", 110), pod("a", 110)
    held.metadata.finalizers.append("test/hold")
    adopted.metadata.ownerReferences.add(kind="ReplicaSet", controller=True)
    assert [started(pod("a", 50)).changed(pod("a", 50), new) for new in (held, adopted)] == [False, True]
