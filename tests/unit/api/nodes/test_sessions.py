"""Node sessions on real replicas: registration, assignments, statuses, and reports to the leader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from controlplane.api.nodes.pod_status import PodStatusWriter
from controlplane.base.errors import Code, StatusError
from controlplane.base.security import identity
from controlplane.client.interface import NotFoundError
from controlplane.kube.objects import STOPPED_ANNOTATION
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from controlplane.pb.quarterdeck.v1 import api_pb2, node_pb2
from controlplane.raft.types import AddMember, RemoveMember
from tests.unit.api.nodes.sessions_support import status_of
from tests.unit.api.session_rig import Replica, Rig, running
from tests.waiting import settle


@pytest.fixture
async def trio() -> AsyncIterator[Rig]:
    async with running(3) as rig:
        yield rig


# -- hello ---------------------------------------------------------------------------------------------------------


async def test_hello_creates_the_node_and_is_welcomed(trio: Rig) -> None:
    agent = trio.agent("n1")
    await agent.hello(zone="a")
    node = await trio.client.get(Node, "n1")
    assert node.metadata.labels["zone"] == "a"
    assert node.status.capacity["cpu"].string == "4"
    assert conditions(node) == {
        "Ready": "True", "MemoryPressure": "False", "DiskPressure": "False", "PIDPressure": "False",
    }  # fmt: skip
    [welcome] = agent.all("welcome")
    assert welcome.replica == "r1"
    assert welcome.pod_cidr == node.spec.podCIDR == "127.128.1.0/24"
    assert welcome.service_cidr == "127.96.0.0/16"
    assert welcome.heartbeat_interval_ms == 500
    assert len(welcome.endpoints) == 3


def conditions(node: Node) -> dict[str, str]:
    return {condition.type: condition.status for condition in node.status.conditions}


async def test_resource_pressure_sets_a_condition_and_a_taint_until_it_ends(trio: Rig) -> None:
    agent = trio.agent("n1")
    await agent.hello()
    memory = ("node.kubernetes.io/memory-pressure", "NoSchedule")
    for pressures, value, taints in ((["MemoryPressure"], "True", [memory]), ([], "False", [])):
        await agent.heartbeat(*pressures)
        await trio.pass_time(1)
        node = await trio.client.get(Node, "n1")
        assert conditions(node)["MemoryPressure"] == value
        assert conditions(node)["DiskPressure"] == "False"
        assert [(taint.key, taint.effect) for taint in node.spec.taints] == taints


async def test_each_node_gets_its_own_range_and_keeps_it(rig: Rig) -> None:
    for name in ("n1", "n2"):
        await rig.agent(name).hello()
    again = rig.agent("n1", boot_id="b2")
    await again.hello()
    assert again.all("welcome")[0].pod_cidr == "127.128.1.0/24"
    assert (await rig.client.get(Node, "n2")).spec.podCIDR == "127.128.2.0/24"


@pytest.mark.parametrize("behind_the_api", [False, True])
async def test_a_node_that_is_deleted_under_an_open_session_registers_again(rig: Rig, behind_the_api: bool) -> None:
    """Regression: the node was never registered again, and its agent logged nothing."""
    agents = [rig.agent("n1"), rig.agent("n2")]
    for agent in agents:
        await agent.hello(zone="a")
    await rig.bound_pod("p", "n1")
    before = await rig.client.get(Node, "n1")
    if behind_the_api:
        await rig.replicas[0].kv.delete_range(etcd.DeleteRangeRequest(key=b"/registry/nodes/n1"))
    else:
        await rig.client.delete(Node, "n1")
    await rig.pass_time(1)
    # the agent of a silent session may be dead, and its node may have been deleted for that reason
    with pytest.raises(NotFoundError):
        await rig.client.get(Node, "n1")
    await rig.pass_time(0.5, 0.1, *agents)
    after = await rig.client.get(Node, "n1")
    assert after.metadata.uid != before.metadata.uid
    assert (after.metadata.labels["zone"], after.spec.podCIDR) == ("a", before.spec.podCIDR)
    assert agents[0].pods == {"p"}
    assert [len(agent.all("welcome")) for agent in agents] == [2, 1]


async def test_an_agent_label_that_a_client_removes_is_restored(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello(**{"zone": "a", "node-restriction.kubernetes.io/x": "y"})
    node = await rig.client.get(Node, "n1")
    node.metadata.labels.clear()
    node.metadata.labels["mine"] = "1"
    await rig.client.update(node)
    await rig.pass_time(0.5, 0.1, agent)
    node = await rig.client.get(Node, "n1")
    assert dict(node.metadata.labels) == {"zone": "a", "mine": "1"}
    node.metadata.labels["zone"] = "b"
    await rig.client.update(node)
    await rig.pass_time(1, 0.1, agent)
    assert (await rig.client.get(Node, "n1")).metadata.labels["zone"] == "b", "until the next session"
    assert len(agent.all("welcome")) == 2


async def test_a_second_hello_changes_only_the_fields_that_the_agent_owns(rig: Rig) -> None:
    await rig.agent("n1").hello(zone="a")
    node = await rig.client.get(Node, "n1")
    node.spec.unschedulable = True
    node.spec.taints.add(key="mine", effect="NoSchedule")
    await rig.client.update(node)
    node = await rig.client.get(Node, "n1")
    node.status.conditions[0].status = "Unknown"
    await rig.client.update_status(node)
    await rig.agent("n1", boot_id="b2").hello(zone="b")
    node = await rig.client.get(Node, "n1")
    assert node.metadata.labels["zone"] == "b"
    assert node.spec.unschedulable
    assert [t.key for t in node.spec.taints] == ["mine"]
    assert node.status.conditions[0].status == "Unknown"


async def test_the_taints_of_an_agent_apply_only_when_its_node_is_created(rig: Rig) -> None:
    await rig.agent("n1").hello(taints=["gpu"])
    node = await rig.client.get(Node, "n1")
    assert [taint.key for taint in node.spec.taints] == ["gpu"]
    del node.spec.taints[:]
    await rig.client.update(node)
    await rig.agent("n1", boot_id="b2").hello(taints=["gpu"])
    assert not (await rig.client.get(Node, "n1")).spec.taints


async def test_a_hello_that_changes_nothing_writes_nothing(rig: Rig) -> None:
    await rig.agent("n1").hello(zone="a")
    writes = len(rig.replicas[0].raft.proposals)
    again = rig.agent("n1")
    await again.hello(zone="a")
    assert again.all("welcome")
    assert len(rig.replicas[0].raft.proposals) == writes


@pytest.mark.parametrize("name", ["", "UPPER", "a/b", "-a", "x" * 254])
async def test_an_invalid_node_name_is_refused_with_the_allowed_form(rig: Rig, name: str) -> None:
    agent = rig.agent(name)
    await agent.hello()
    error = await agent.error()
    assert error.code is Code.INVALID_ARGUMENT
    assert "lower-case letters" in error.message


async def test_the_first_message_must_be_hello(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.heartbeat()
    assert (await agent.error()).code is Code.INVALID_ARGUMENT


async def test_an_agent_of_a_newer_protocol_is_refused(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.send(node_pb2.AgentMessage(hello=node_pb2.Hello(node_name="n1", protocol_version=99)))
    error = await agent.error()
    assert error.code is Code.FAILED_PRECONDITION
    assert "upgrade the replicas before the agents" in error.message


async def test_a_newer_session_of_the_same_node_ends_the_older(rig: Rig) -> None:
    first = rig.agent("n1")
    await first.hello()
    second = rig.agent("n1", boot_id="b2")
    await second.hello()
    assert (await first.error()).code is Code.ABORTED
    assert list(rig.replicas[0].sessions.open_nodes) == ["n1"]
    assert not second.task.done()


# -- assignments ---------------------------------------------------------------------------------------------------


async def test_the_first_assignments_are_a_full_list_and_later_ones_are_differences(rig: Rig) -> None:
    await rig.agent("n1").hello()
    await rig.bound_pod("a", "n1")
    agent = rig.agent("n1", boot_id="b2")
    await agent.hello()
    await rig.bound_pod("b", "n1")
    assert [m.full for m in agent.all("assignments")] == [True, False]
    assert agent.pods == {"a", "b"}
    revisions = [m.revision for m in agent.all("assignments")]
    assert revisions == sorted(set(revisions))


async def test_a_node_without_pods_gets_an_empty_list(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    assert [(m.full, len(m.upserts)) for m in agent.all("assignments")] == [(True, 0)]


async def test_an_agent_gets_only_its_own_pods(rig: Rig) -> None:
    one, two = rig.agent("n1"), rig.agent("n2")
    await one.hello()
    await two.hello()
    await rig.bound_pod("a", "n1")
    await rig.bound_pod("b", "n2")
    assert (one.pods, two.pods) == ({"a"}, {"b"})


async def test_a_terminating_pod_is_sent_as_an_upsert_and_a_deleted_pod_as_a_removal(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    pod = await rig.bound_pod("a", "n1")
    await rig.client.delete(Pod, "a", namespace="default")
    await settle()
    last = agent.all("assignments")[-1]
    assert last.upserts[0].metadata.HasField("deletionTimestamp")
    await rig.client.delete(Pod, "a", namespace="default", grace_period_s=0)
    await settle()
    assert agent.all("assignments")[-1].removed_uids == [pod.metadata.uid]


async def test_the_statuses_of_an_agent_are_not_sent_back_to_it(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    pod = await rig.bound_pod("a", "n1")
    told = len(agent.all("assignments"))
    await agent.report(1, status_of(pod, "Running"))
    assert (await rig.client.get(Pod, "a", namespace="default")).status.phase == "Running"
    assert len(agent.all("assignments")) == told


async def test_a_replica_without_a_quorum_sends_no_assignments_until_it_has_one(rig: Rig) -> None:
    await rig.agent("n1").hello()
    await rig.bound_pod("a", "n1")
    agent = rig.agent("n1", boot_id="b2")
    rig.replicas[0].raft.set_leader(None)
    await agent.hello()
    assert agent.all("assignments") == []
    rig.replicas[0].raft.set_leader("r1")
    if agent.task.done():  # the registration already sent the agent to another replica
        agent = rig.agent("n1", boot_id="b3")
        await agent.hello()
    await rig.pass_time(1.0, 0.1, agent)
    assert agent.pods == {"a"}


# -- statuses ------------------------------------------------------------------------------------------------------


async def test_statuses_are_acknowledged_when_stored(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    pods = [await rig.bound_pod(name, "n1") for name in "abc"]
    await agent.report(7, *(status_of(pod, "Running") for pod in pods))
    assert [ack.sequence for ack in agent.all("status_ack")] == [7]
    stored = await rig.client.list(Pod, namespace="default")
    assert [pod.status.phase for pod in stored.items] == ["Running"] * 3


async def test_a_status_keeps_the_fields_that_the_agent_does_not_report(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    pod = await rig.bound_pod("a", "n1")
    before = {c.type for c in pod.status.conditions}
    assert "PodScheduled" in before
    report = status_of(pod, "Running")
    report.status.conditions.add(type="Ready", status="True")
    await agent.report(1, report)
    after = await rig.client.get(Pod, "a", namespace="default")
    assert {c.type for c in after.status.conditions} == before | {"Ready"}
    assert after.status.qosClass == pod.status.qosClass


async def test_an_agent_receives_the_statuses_of_other_writers_but_of_its_own_only_the_final_one(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    pod = await rig.bound_pod("a", "n1")
    agent.told.clear()
    await agent.report(1, status_of(pod, "Running"))
    changed = await rig.client.get(Pod, "a", namespace="default")
    changed.status.conditions.add(type="test/ok", status="True")
    changed = await rig.client.update_status(changed)
    await settle()
    await agent.report(2, status_of(pod, "Succeeded"))
    await settle()
    told = [one.status for message in agent.all("assignments") for one in message.upserts]
    assert told[:-1] == [changed.status]
    assert told[-1].phase == "Succeeded"  # only now may the agent delete the pod's volumes


async def test_a_report_that_changes_nothing_does_not_hide_the_next_write(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    report = status_of(await rig.bound_pod("a", "n1"), "Running")
    await agent.report(1, report)
    report.status.message = ""  # present but empty, which the API does not count as a change
    await agent.report(2, report)
    changed = await rig.client.get(Pod, "a", namespace="default")
    changed.status.phase = "Unknown"
    await rig.client.update_status(changed)
    await settle()
    assert agent.all("assignments")[-1].upserts[0].status.phase == "Unknown"


async def test_a_status_of_another_pod_of_the_same_name_does_not_count(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    pod = await rig.bound_pod("a", "n1")
    await agent.report(1, status_of(pod, "Failed", uid="another"))
    assert (await rig.client.get(Pod, "a", namespace="default")).status.phase == "Pending"
    assert agent.all("status_ack")


async def test_a_status_of_another_nodes_pod_does_not_count(rig: Rig) -> None:
    agent = rig.agent("n2")
    await rig.agent("n1").hello()
    await agent.hello()
    pod = await rig.bound_pod("a", "n1")
    await agent.report(1, status_of(pod, "Failed"))
    assert (await rig.client.get(Pod, "a", namespace="default")).status.phase == "Pending"


async def test_a_terminated_pod_is_deleted_but_not_a_newer_pod_of_the_same_name(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    pod = await rig.bound_pod("a", "n1")
    await agent.report(1, status_of(pod, "Succeeded", terminated=True, uid="former"))
    assert await rig.client.get(Pod, "a", namespace="default") == pod
    await agent.report(2, status_of(pod, "Succeeded", terminated=True))
    with pytest.raises(NotFoundError):
        await rig.client.get(Pod, "a", namespace="default")
    assert [ack.sequence for ack in agent.all("status_ack")] == [1, 2]


async def test_heartbeats_are_answered_while_statuses_wait_for_a_quorum(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    pod = await rig.bound_pod("a", "n1")
    rig.replicas[0].raft.hold()
    await agent.report(1, status_of(pod, "Running"))
    await agent.heartbeat()
    assert [ack.sequence for ack in agent.all("heartbeat_ack")] == [1]
    assert agent.all("status_ack") == []
    rig.replicas[0].raft.release()
    await rig.pass_time(0.3)
    assert [ack.sequence for ack in agent.all("status_ack")] == [1]


# -- reports to the leader -----------------------------------------------------------------------------------------


async def test_the_leader_hears_of_sessions_on_every_replica_at_once(trio: Rig) -> None:
    await trio.agent("n1", replica=1).hello()
    await trio.pass_time(0.1, 0.02)
    contact = trio.table.contact("n1")
    assert contact.open
    assert contact.last_seen_s == pytest.approx(trio.clock.monotonic(), abs=0.15)


async def test_a_broken_session_is_known_within_a_tenth_of_a_second(trio: Rig) -> None:
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    await trio.pass_time(1.0, 0.1, agent)
    assert trio.table.contact("n1").open
    await agent.hang_up()
    await trio.pass_time(0.1, 0.02)
    assert not trio.table.contact("n1").open
    assert trio.table.contact("n1").broken_since_s == pytest.approx(trio.clock.monotonic(), abs=0.11)


async def test_a_goodbye_is_told_to_the_leader(trio: Rig) -> None:
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    await trio.pass_time(0.6, 0.1, agent)
    await agent.goodbye(drained=True)
    await trio.pass_time(0.1, 0.02)
    contact = trio.table.contact("n1")
    assert contact.departed
    assert contact.drained
    assert agent.task.done()


@pytest.mark.parametrize(("boot_id", "is_excused"), [("b1", True), ("earlier", False)])
async def test_an_announced_restart_excuses_only_the_last_agent(trio: Rig, boot_id: str, is_excused: bool) -> None:
    """Regression: a node lost its endpoints and pods 2 s after a kill of its agent."""
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    await trio.pass_time(0.6, 0.1, agent)
    await agent.hang_up()
    await trio.pass_time(0.2)
    broken_since_s = trio.table.contact("n1").broken_since_s
    await trio.agent("n1", replica=1).send(node_pb2.AgentMessage(restart={"node_name": "n1", "boot_id": boot_id}))
    await trio.pass_time(0.1, 0.02)
    contact = trio.table.contact("n1")
    assert (contact.departed, contact.drained, contact.broken_since_s) == (is_excused, False, broken_since_s)
    assert STOPPED_ANNOTATION not in (await trio.client.get(Node, "n1")).metadata.annotations, "volumes may fail over"


async def test_a_node_cannot_announce_the_restart_of_another_node(rig: Rig) -> None:
    async def requests():
        yield node_pb2.AgentMessage(restart={"node_name": "n1", "boot_id": "b1"})

    with pytest.raises(StatusError) as caught:
        await rig.replicas[0].sessions.serve(requests(), None, identity.node("n2"))
    assert caught.value.code is Code.PERMISSION_DENIED


async def test_a_node_counts_as_stopped_from_a_goodbye_until_the_next_hello(trio: Rig) -> None:
    agent = trio.agent("n1")
    await agent.hello()
    await agent.goodbye(drained=True)
    await trio.pass_time(0.2, 0.02)
    assert STOPPED_ANNOTATION in (await trio.client.get(Node, "n1")).metadata.annotations
    await trio.agent("n1").hello()
    assert STOPPED_ANNOTATION not in (await trio.client.get(Node, "n1")).metadata.annotations


async def test_a_goodbye_that_cannot_be_stored_is_not_confirmed(rig: Rig) -> None:
    agent = rig.agent("n1")
    await agent.hello()
    await settle()
    for _ in range(1_000):
        rig.replicas[0].raft.fail_next()
    await agent.goodbye()
    await rig.pass_time(9.0, 0.5)
    assert agent.task.done()
    assert (await agent.error()).code is Code.UNAVAILABLE


async def test_a_goodbye_is_stored_while_statuses_still_wait(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PodStatusWriter, "store", lambda *_: asyncio.Event().wait())
    agent = rig.agent("n1")
    await agent.hello()
    await agent.report(1, status_of(await rig.bound_pod("a", "n1"), "Running"))
    await agent.goodbye()
    assert STOPPED_ANNOTATION in (await rig.client.get(Node, "n1")).metadata.annotations


async def test_an_agent_hears_of_replicas_that_join_after_it(trio: Rig) -> None:
    agent = trio.agent("n1")
    await agent.hello()
    await trio.pass_time(1.0, 0.1, agent)
    assert len(agent.all("welcome")) == 1
    joined = AddMember("127.0.0.1:1", name="r4", client_endpoint="127.0.0.1:7004")
    await trio.replicas[0].raft.change_members(joined, timeout_ms=1_000)
    await trio.pass_time(1.0, 0.1, agent)
    first, second = agent.all("welcome")
    assert list(second.endpoints) == [*first.endpoints, "127.0.0.1:7004"]
    assert second.pod_cidr == first.pod_cidr


async def test_an_agent_is_not_welcomed_again_when_a_replica_leaves(trio: Rig) -> None:
    """Regression: whenever a replica on an external etcd was restarted, each agent sent the statuses of all its pods
    again."""
    agent = trio.agent("n1")
    await agent.hello()
    await trio.pass_time(1.0, 0.1, agent)
    group = trio.replicas[0].raft
    await group.change_members(RemoveMember(group.status().members[-1].id), timeout_ms=1_000)
    await trio.pass_time(1.0, 0.1, agent)
    assert len(agent.all("welcome")) == 1


async def test_an_agent_hears_of_a_replica_that_joins_while_its_session_begins(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the agent's first list of pods replaced the new list of replicas before it was sent."""
    replica = rig.replicas[0]
    listed = replica.api.list

    async def list_while_one_joins(request: api_pb2.ListRequest) -> api_pb2.ListResponse:
        page = await listed(request)
        for session in replica.sessions._sessions.values():
            session.replicas_changed(["127.0.0.1:7004"])
        return page

    monkeypatch.setattr(replica.api, "list", list_while_one_joins)
    agent = rig.agent("n1")
    await agent.hello()
    assert list(agent.all("welcome")[-1].endpoints) == ["127.0.0.1:7004"]


async def test_silence_of_an_open_session_shows_in_last_seen(trio: Rig) -> None:
    agent = trio.agent("n1", replica=1)
    await agent.hello()
    await trio.pass_time(1.0, 0.1, agent)
    heard = trio.clock.monotonic()
    await trio.pass_time(2.0)
    contact = trio.table.contact("n1")
    assert contact.open
    assert contact.last_seen_s == pytest.approx(heard, abs=0.15)


async def test_heartbeats_cost_no_log_entries(trio: Rig) -> None:
    agent = trio.agent("n1", replica=1)
    await agent.hello()
    entries = trio.replicas[0].raft.status().commit_index
    await trio.pass_time(5.0, 0.1, agent)
    assert trio.replicas[0].raft.status().commit_index == entries


async def test_a_new_leader_learns_all_sessions_from_the_next_reports(trio: Rig) -> None:
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    await trio.pass_time(0.5, 0.1, agent)
    trio.replicas[0].raft.set_leader("r2")
    await trio.pass_time(0.6, 0.1, agent)
    contact = trio.replicas[1].sessions.table.contact("n1")
    assert contact is not None
    assert contact.open


async def test_a_reelected_leader_starts_with_an_empty_session_table(trio: Rig) -> None:
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    await trio.pass_time(0.5, 0.1, agent)
    trio.replicas[0].raft.set_leader("r2")
    await trio.pass_time(5.0, 0.1, agent)
    trio.replicas[0].raft.set_leader("r1")
    assert trio.table.contact("n1") is None


async def test_sessions_that_a_replica_closed_itself_are_not_reported_as_broken(trio: Rig) -> None:
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    await trio.pass_time(0.5, 0.1, agent)
    trio.cut_off(2)
    while not agent.task.done():
        await trio.pass_time(0.1, 0.1, agent)
    trio.replicas[0].raft.reachable = True
    await trio.pass_time(0.5)
    assert trio.table.contact("n1").broken_since_s is None
    await agent.error()


async def test_a_replica_cut_off_from_the_leader_closes_its_sessions(trio: Rig) -> None:
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    await trio.pass_time(0.5, 0.1, agent)
    trio.cut_off(2)
    await trio.pass_time(2.0, 0.1, agent)
    error = await agent.error()
    assert error.code is Code.UNAVAILABLE
    assert "try another" in error.message


async def test_an_election_closes_no_session(trio: Rig) -> None:
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    trio.replicas[0].raft.set_leader(None)
    await trio.pass_time(1.0, 0.1, agent)
    trio.replicas[0].raft.set_leader("r2")
    await trio.pass_time(3.0, 0.1, agent)
    assert not agent.task.done()


async def test_a_stopping_replicas_sessions_are_not_reported_as_broken(trio: Rig) -> None:
    agent = trio.agent("n1", replica=2)
    await agent.hello()
    await trio.pass_time(0.6, 0.1, agent)
    trio.replicas[2].sessions.close()
    await trio.pass_time(0.6)
    assert (await agent.error()).code is Code.UNAVAILABLE
    assert trio.table.contact("n1").broken_since_s is None
    refused = trio.agent("n2", replica=2)
    await refused.hello()
    assert (await refused.error()).code is Code.UNAVAILABLE


async def test_the_time_that_a_replica_was_paused_does_not_count_as_silence_of_its_nodes(trio: Rig) -> None:
    agent = trio.agent("n1", replica=1)
    await agent.hello()
    await trio.pass_time(1.0, 0.1, agent)
    trio.clock.advance(30.0)  # the clock jumps because every process was paused
    await settle()
    await trio.pass_time(0.2)
    assert not agent.task.done()
    contact = trio.table.contact("n1")
    assert trio.clock.monotonic() - contact.last_seen_s < 0.5


async def test_a_replica_with_unread_messages_closes_no_session_and_tells_the_leader(trio: Rig) -> None:
    agent = trio.agent("n1", replica=1)
    await agent.hello()
    await trio.pass_time(1.0, 0.1, agent)
    assert trio.table.contact("n1").source_late_s is None
    trio.replicas[1].unread_s = 2.0
    await trio.pass_time(12.0)
    assert trio.clock.monotonic() - trio.table.contact("n1").source_late_s < 1
    trio.cut_off(1)
    await trio.pass_time(3.0)
    assert not agent.task.done()
    await trio.pass_time(10.0)
    assert "cannot reach a leader" in (await agent.error()).message


async def test_a_session_silent_for_very_long_is_closed(trio: Rig) -> None:
    agent = trio.agent("n1", replica=1)
    await agent.hello()
    await trio.pass_time(10.8)
    assert (await agent.error()).code is Code.DEADLINE_EXCEEDED


async def test_an_agent_without_support_for_projected_volumes_gets_pods_without_them(rig: Rig) -> None:
    """Admission gives every pod a projected volume, and users may write agents of their own."""
    await rig.agent("n1").hello()
    await rig.bound_pod("p", "n1")
    (told,) = rig.agents[0].all("assignments")[-1].upserts
    assert (list(told.spec.volumes), list(told.spec.containers[0].volumeMounts)) == ([], [])
    stored = await rig.client.get(Pod, "p", namespace="default")
    assert len(stored.spec.volumes) == len(stored.spec.containers[0].volumeMounts) == 1


async def test_a_pod_that_is_deleted_before_the_cache_is_filled_does_not_stay_on_its_node(rig: Rig) -> None:
    await rig.bound_pod("a", "n1")
    starting = Replica("r2", rig.clock, rig.replicas[0])
    rig.replicas.append(starting)
    agent = rig.agent("n1", replica=1)
    await agent.hello()
    await rig.client.delete(Pod, "a", namespace="default", grace_period_s=0)
    caching = asyncio.create_task(starting.pod_cache.run())
    await settle()
    caching.cancel()
    assert agent.all("assignments")
    assert agent.pods == set()
