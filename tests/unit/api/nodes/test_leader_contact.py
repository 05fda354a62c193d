"""A replica whose reports reach no leader sends its agents away only if another replica may do better."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from controlplane.base.errors import Code
from controlplane.pb.quarterdeck.v1.node_pb2 import HeartbeatAck
from tests.unit.api.session_rig import Agent, Rig, running


@pytest.fixture
async def trio() -> AsyncIterator[Rig]:
    async with running(3) as rig:
        yield rig


async def two_agents(rig: Rig) -> tuple[Agent, Agent]:
    """Connect an agent of 0.9.0 and a current one to the third replica."""
    old, new = rig.agent("old", replica=2), rig.agent("new", replica=2)
    new.chooses_replica = True
    await old.hello()
    await new.hello()
    await rig.pass_time(0.5, 0.1, old, new)
    return old, new


def contact(agent: Agent) -> int:
    return agent.all("heartbeat_ack")[-1].leader_contact


def lose_leader(rig: Rig) -> None:
    rig.replicas[0].raft.reachable = False
    rig.replicas[0].raft.set_leader(None)


async def test_all_sessions_outlive_the_lack_of_a_leader(trio: Rig) -> None:
    """Regression: each replica dropped its agents after 1.5 s, and their handshakes delayed the election."""
    agents = await two_agents(trio)
    lose_leader(trio)
    await trio.pass_time(5, 0.1, *agents)
    assert contact(agents[1]) == HeartbeatAck.NO_LEADER
    trio.replicas[0].raft.set_leader("r2")
    await trio.pass_time(2, 0.1, *agents)
    assert contact(agents[1]) == HeartbeatAck.REACHES_LEADER
    assert not any(agent.task.done() for agent in agents)


async def test_a_replica_that_is_cut_off_tells_current_agents_and_sends_the_others_away(trio: Rig) -> None:
    old, new = await two_agents(trio)
    trio.cut_off(2)
    await trio.pass_time(1.7)
    assert old.task.done()
    assert (await old.error()).code is Code.UNAVAILABLE
    assert (contact(new), new.task.done()) == (HeartbeatAck.CUT_OFF, False)
    refused = trio.agent("n3", replica=2)
    await refused.hello()
    assert "cannot reach a leader" in (await refused.error()).message


async def test_on_an_external_etcd_one_silent_replica_may_lead(trio: Rig) -> None:
    reporter = trio.replicas[2].sessions._reporter
    reporter._config = replace(reporter._config, leader_needs_majority=False)
    _, new = await two_agents(trio)
    lose_leader(trio)
    await trio.pass_time(1.7)
    assert contact(new) == HeartbeatAck.CUT_OFF


async def test_a_late_replica_admits_in_time_that_it_reaches_no_leader(trio: Rig) -> None:
    """Regression: its own delays stretched that time, and so the time until its agents fenced their volumes."""
    trio.replicas[2].sessions._reporter._slack_s = lambda: 9.5
    _, new = await two_agents(trio)
    trio.cut_off(2)
    await trio.pass_time(13, 1.0, new)
    assert contact(new) == HeartbeatAck.NO_LEADER


async def test_a_replica_claims_a_leader_again_only_after_it_has_caught_up(trio: Rig) -> None:
    _, new = await two_agents(trio)
    lose_leader(trio)
    await trio.pass_time(2)
    caught_up = asyncio.Event()
    trio.replicas[2].raft.read_barrier = lambda **_: caught_up.wait()
    trio.replicas[0].raft.set_leader("r2")
    await trio.pass_time(1)
    assert contact(new) != HeartbeatAck.REACHES_LEADER
    caught_up.set()
    await trio.pass_time(0.1)
    assert contact(new) == HeartbeatAck.REACHES_LEADER


async def test_slow_answers_of_the_leader_count_and_the_patience_shrinks_again(trio: Rig) -> None:
    group = trio.replicas[2].raft
    call, delay_s = group.call, 0.0

    async def call_slowly(*arguments: object, **options: int) -> bytes:
        await trio.clock.sleep(delay_s)
        return await call(*arguments, **options)

    group.call = call_slowly
    agents = await two_agents(trio)
    for delay_s in (0.8, 2.5):  # noqa: B007 - call_slowly reads it
        await trio.pass_time(4, 0.1, *agents)
    assert not agents[0].task.done()
    delay_s = 0.0
    await trio.pass_time(31, 0.5, *agents)
    trio.cut_off(2)
    await trio.pass_time(1.7)
    assert agents[0].task.done()
