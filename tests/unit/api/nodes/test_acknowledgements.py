"""Every answer in a node session means what node.proto says."""

from __future__ import annotations

import pytest

from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import AgentMessage, HeartbeatAck, PodStatusReport
from tests.unit.api.nodes.sessions_support import status_of
from tests.unit.api.session_rig import Agent, Rig, running
from tests.waiting import settle


async def welcomed(rig: Rig, replica: int = 0) -> Agent:
    agent = rig.agent("n1", replica)
    await agent.hello()
    return agent


def invalid_status_of(pod: Pod, *, terminated: bool = False) -> PodStatusReport:
    report = status_of(pod, "Running", terminated=terminated)
    report.status.podIP = "device-7"
    return report


def refusals(agent: Agent) -> dict[str, str]:
    return {one.uid: one.reason for one in agent.all("status_ack")[-1].refused}


async def phase_of(rig: Rig, name: str) -> str:
    return (await rig.client.get(Pod, name, namespace="default")).status.phase


async def test_an_invalid_status_is_listed_as_refused_and_the_rest_of_its_batch_is_stored(rig: Rig) -> None:
    """Regression: the agent got a plain acknowledgement, and the pod stayed Pending without an Event."""
    agent = await welcomed(rig)
    bad = await rig.bound_pod("bad", "n1")
    good = await rig.bound_pod("good", "n1")
    await agent.report(7, invalid_status_of(bad), status_of(good, "Running"))
    (ack,) = agent.all("status_ack")
    assert (ack.sequence, refusals(agent)) == (7, {bad.metadata.uid: "Invalid"})
    assert "device-7" in ack.refused[0].message
    assert (await phase_of(rig, "bad"), await phase_of(rig, "good")) == ("Pending", "Running")


async def test_repeated_invalid_statuses_give_their_pod_one_event(rig: Rig) -> None:
    agent = await welcomed(rig)
    pod = await rig.bound_pod("bad", "n1")
    for sequence in (1, 2):
        await agent.report(sequence, invalid_status_of(pod))
        assert refusals(agent) == {pod.metadata.uid: "Invalid"}
    (event,) = (await rig.client.list(Event, namespace="default")).items
    assert (event.type, event.reason, event.involvedObject.uid) == ("Warning", "StatusRefused", pod.metadata.uid)
    assert "device-7" in event.message


async def test_a_refused_status_does_not_hide_the_next_write_from_the_agent(rig: Rig) -> None:
    agent = await welcomed(rig)
    pod = await rig.bound_pod("bad", "n1")
    await agent.report(1, invalid_status_of(pod))
    pod.status.message = "by hand"
    await rig.client.update_status(pod)
    await settle()
    assert agent.all("assignments")[-1].upserts[0].status.message == "by hand"


async def test_reports_about_pods_that_the_node_lacks_are_refused(rig: Rig) -> None:
    agent = await welcomed(rig)
    own = await rig.bound_pod("own", "n1")
    foreign = await rig.bound_pod("foreign", "n2")
    nameless = PodStatusReport(uid="nameless")
    gone = PodStatusReport(namespace="default", name="gone", uid="gone")
    await agent.report(1, nameless, gone, status_of(own, "Running", uid="former"), status_of(foreign, "Running"))
    found = refusals(agent)
    assert found.pop("nameless")
    assert found == dict.fromkeys(("gone", "former", foreign.metadata.uid), "NotFound")


async def test_a_repeated_report_of_a_terminated_pod_is_not_refused(rig: Rig) -> None:
    agent = await welcomed(rig)
    report = status_of(await rig.bound_pod("a", "n1"), "Succeeded", terminated=True)
    await agent.report(1, report)
    await agent.report(2, report)
    assert [list(ack.refused) for ack in agent.all("status_ack")] == [[], []]


async def test_an_invalid_final_status_that_a_finalizer_needs_is_refused(rig: Rig) -> None:
    agent = await welcomed(rig)
    pod = await rig.bound_pod("a", "n1")
    pod.metadata.finalizers.append("example.com/hold")
    await rig.client.update(pod)
    await agent.report(1, invalid_status_of(pod, terminated=True))
    assert refusals(agent) == {pod.metadata.uid: "Invalid"}


async def test_only_the_last_report_of_a_pod_in_a_batch_counts(rig: Rig) -> None:
    agent = await welcomed(rig)
    pod = await rig.bound_pod("a", "n1")
    await agent.report(1, status_of(pod, "Failed"), status_of(pod, "Running"))
    assert (refusals(agent), await phase_of(rig, "a")) == ({}, "Running")


async def test_a_batch_just_before_a_goodbye_is_acknowledged(rig: Rig) -> None:
    agent = await welcomed(rig)
    batch = {"sequence": 1, "reports": [status_of(await rig.bound_pod("a", "n1"), "Succeeded")]}
    await agent.send(AgentMessage(statuses=batch), AgentMessage(goodbye={}))
    await agent.task
    assert [ack.sequence for ack in agent.all("status_ack")] == [1]


async def test_a_goodbye_that_a_full_store_refuses_is_not_confirmed(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    """The agent would leave its pods running, although their volumes may fail over."""

    async def refuse(_request):
        raise ApiError(Code.RESOURCE_EXHAUSTED, "the store is full")

    agent = await welcomed(rig)
    monkeypatch.setattr(rig.replicas[0].api, "patch", refuse)
    await agent.goodbye()
    assert (await agent.error()).code is Code.RESOURCE_EXHAUSTED


async def test_the_goodbye_of_a_deleted_node_is_confirmed(rig: Rig) -> None:
    agent = await welcomed(rig)
    await rig.client.delete(Node, "n1")
    await agent.goodbye()
    assert await agent.task is None


@pytest.mark.parametrize("state", ["cut off", "stopping"])
async def test_a_replica_that_cannot_tell_the_leader_refuses_the_announcement_of_a_restart(state: str) -> None:
    async with running(3) as rig:
        if state == "cut off":
            rig.cut_off(2)
            await rig.pass_time(2)
        else:
            rig.replicas[2].sessions.close()
        machine = rig.agent("n1", replica=2)
        await machine.send(AgentMessage(restart={"node_name": "n1", "boot_id": "b1"}))
        assert (await machine.error()).code is Code.UNAVAILABLE


async def test_an_agent_that_does_not_choose_its_replica_also_learns_that_there_is_no_leader() -> None:
    async with running(3) as rig:
        agent = await welcomed(rig, replica=2)
        rig.replicas[0].raft.reachable = False
        rig.replicas[0].raft.set_leader(None)
        await rig.pass_time(3, 0.1, agent)
        assert agent.all("heartbeat_ack")[-1].leader_contact == HeartbeatAck.NO_LEADER
        assert all(ack.sequence for ack in agent.all("heartbeat_ack")), "it has asked for no announcements"
