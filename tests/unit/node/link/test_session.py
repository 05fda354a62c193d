"""The heartbeats and the end of a node session."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from unittest.mock import Mock

import grpc
import pytest

from controlplane.pb.quarterdeck.v1.node_pb2 import Assignments, Goodbye, PodStatusReport, ReplicaMessage
from tests.unit.node.link.fake_replicas import Stream, World, fake_world


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with fake_world() as found:
        yield found


@pytest.mark.parametrize("fault", ["stalls", "fails", "refuses"])
async def test_a_goodbye_is_repeated_until_a_replica_confirms_it(world: World, fault: str) -> None:
    """Regression: the agent cancelled the stream of a replica that was a second late, with the unread goodbye in it."""
    first = world.replicas[0]
    first.refuses = fault == "refuses"
    await world.run_for(0 if first.refuses else 0.1)
    first.answer_s = math.inf
    world.session.say_goodbye(Goodbye(reason="stop"))
    await world.run_for(0.1)
    if fault == "fails":
        first.kill()
    await world.run_for(3)
    assert world.session.goodbye_confirmed
    assert len(world.all("goodbye")) == 1


async def test_a_goodbye_waits_for_a_replica_that_takes_it(world: World) -> None:
    """Regression: a machine's replica is replaced just before its agent. The agent left without a goodbye, and its pods
    were given up."""
    world.set_all(refuses=True)
    world.session.report(PodStatusReport(uid="a"))
    world.session.say_goodbye(Goodbye(reason="stop"), restart_s=3)
    await world.run_for(2)
    world.set_all(refuses=False)
    await world.run_for(1)
    assert (len(world.all("statuses")), len(world.all("goodbye"))) == (1, 1)


async def test_an_agent_stops_at_once_if_all_replicas_refuse_connections(world: World) -> None:
    world.set_all(refuses=True)
    world.session.say_goodbye(Goodbye(reason="stop"))
    await world.run_for(0.5)
    assert world.running.done()
    assert not world.session.goodbye_confirmed


async def test_a_goodbye_reaches_a_replica_that_reads_it_late(world: World) -> None:
    await world.run_for(0.1)
    world.holder.answer_s = 1.8
    world.session.say_goodbye(Goodbye(reason="stop"))
    await world.run_for(1.7)
    assert not world.running.done()
    await world.run_for(0.2)
    assert world.session.goodbye_confirmed
    assert len(world.all("hello")) == 1


async def test_a_node_that_becomes_unable_to_run_pods_says_so_before_its_next_heartbeat_is_due(world: World) -> None:
    world.set_all(slack_ms=9_500)
    await world.run_for(0.1)
    following = asyncio.create_task(world.session.follow_conditions())
    await world.run_for(2)
    world.agent.not_ready = lambda: "container runtime is down"
    await world.run_for(0.6)
    following.cancel()
    assert [beat.not_ready for beat in world.all("heartbeat")] == ["", "container runtime is down"]


async def test_a_session_moves_if_grpc_cancels_its_call(world: World) -> None:
    """Regression: when its channel was closed, the agent ended with CancelledError and no message."""
    await world.run_for(1)
    world.holder.streams[0].answers.put_nowait(asyncio.CancelledError())
    assert await world.seconds_until_move() < 1


async def test_a_new_session_uses_the_renewed_certificate(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: it used an open connection, whose certificate the replica might refuse at each call."""
    await world.run_for(1)
    channels = [world.session._pool.channel(replica.name) for replica in world.replicas]
    monkeypatch.setattr("controlplane.client.endpoints.credentials_now", lambda _: "renewed")
    world.holder.streams[0].answers.put_nowait(grpc.aio.EOF)
    await world.seconds_until_move()
    assert world.session._open.channel not in channels


async def test_statuses_wait_for_the_first_assignments(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: an upgraded agent reported ready pods as unready before it had read their stored status."""
    say = Stream._say
    monkeypatch.setattr(Stream, "_say", lambda self, **message: "assignments" in message or say(self, **message))
    world.session.report(PodStatusReport(uid="a"))
    for batches in (0, 1):
        await world.run_for(0.2)
        assert len(world.all("statuses")) == batches
        world.holder.streams[0].answers.put_nowait(ReplicaMessage(assignments=Assignments(full=True)))


async def test_an_agent_extends_its_interval_by_the_slack_of_the_last_answer(world: World) -> None:
    world.set_all(slack_ms=9_500)
    await world.run_for(25)
    assert (len(world.all("heartbeat")), world.session.overdue_s) == (3, 0)
    following = asyncio.create_task(world.session.follow_conditions())
    world.agent.pressures = lambda: ["MemoryPressure"]
    await world.run_for(0.6)
    following.cancel()
    assert len(world.all("heartbeat")) == 4
    await world.run_for(1)
    world.set_all(slack_ms=0)
    world.holder.streams[0].answers.put_nowait(ReplicaMessage(heartbeat_ack={"sequence": 0}))
    await world.run_for(2.1)
    assert len(world.all("heartbeat")) >= 8


async def test_an_idle_session_wakes_twice_for_each_heartbeat(world: World) -> None:
    """Regression: it woke twice a second, which cost 5,000 simulated agents most of a core."""
    world.set_all(slack_ms=9_500)
    world.agent.not_ready = Mock(return_value="")
    await world.run_for(100)
    assert world.agent.not_ready.call_count <= 2 * len(world.all("heartbeat")) <= 24


async def test_the_limit_for_statuses_also_runs_between_slow_heartbeats(world: World) -> None:
    world.set_all(slack_ms=9_500)
    await world.run_for(1)
    world.holder.store_s = math.inf
    world.holder.is_ready = False
    world.session.report(PodStatusReport(uid="a"))
    assert await world.seconds_until_move() < 30


async def test_a_refused_status_is_logged_and_not_sent_again(world: World, caplog: pytest.LogCaptureFixture) -> None:
    world.set_all(store_s=math.inf)
    world.session.report(PodStatusReport(uid="a"))
    await world.run_for(0.1)
    refused = [{"uid": "a", "reason": "Invalid", "message": "bad podIP"}, {"uid": "b", "reason": "NotFound"}]
    world.holder.streams[0].answers.put_nowait(ReplicaMessage(status_ack={"sequence": 1, "refused": refused}))
    await world.run_for(10)
    assert [one for one in caplog.messages if "refused" in one] == ["event=status_refused uid=a reason='bad podIP'"]
    assert len(world.all("statuses")) == 1
