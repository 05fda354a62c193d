"""An agent makes progress with slow replicas, leaves dead ones at once, and moves only if that helps."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import grpc
import pytest

from controlplane.base.timing.default_timeouts import MOVING_SLACKS, VOLUME_FENCE_S
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import HeartbeatAck, PodStatusReport, ReplicaMessage
from tests.unit.node.link.fake_replicas import World, fake_world

#: An interval, the limit for a heartbeat, and the random pause.
USUAL_MOVE_S = 1.8


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with fake_world() as found:
        yield found


def running(uid: str) -> PodStatusReport:
    return PodStatusReport(uid=uid, status={"phase": "Running"})


@pytest.mark.parametrize("handshake_s", [2.5, 20])
async def test_no_slow_handshake_is_discarded(world: World, handshake_s: float) -> None:
    """Regression: an agent never connected to replicas that needed 2.5 s."""
    world.set_all(handshake_s=handshake_s)
    await world.run_for(handshake_s + 1)
    assert world.session.connected
    assert max(replica.handshakes for replica in world.replicas) == 1
    assert len(world.all("hello")) == 1


async def test_slow_replicas_get_two_handshakes_and_one_hello(world: World) -> None:
    world.set_all(handshake_s=8, welcome_s=8)
    await world.run_for(17)
    assert world.session.connected
    assert (sum(replica.handshakes for replica in world.replicas), len(world.all("hello"))) == (2, 1)


async def test_the_limit_for_a_welcome_grows_until_one_arrives(world: World) -> None:
    world.set_all(welcome_s=7)
    await world.run_for(15)
    assert world.session.connected
    assert len(world.all("hello")) == 3


@pytest.mark.parametrize("store_s", [6, 40])
async def test_a_ready_replica_may_take_long_for_statuses(world: World, store_s: float) -> None:
    """Regression: the agent moved every 5 s, and no status was ever stored."""
    world.set_all(store_s=store_s)
    world.session.report(running("a"))
    await world.run_for(store_s + 0.1)
    assert world.session.outbox.all_stored
    assert (len(world.all("hello")), len(world.all("statuses"))) == (1, 1)


@pytest.mark.parametrize(("store_s", "batches"), [(6, 2), (25, 4)])
async def test_the_limit_for_statuses_grows_with_each_move(world: World, store_s: float, batches: int) -> None:
    world.set_all(store_s=store_s, is_ready=False)
    world.session.report(running("a"))
    await world.run_for(3 * store_s)
    assert world.session.outbox.all_stored
    assert len(world.all("statuses")) == batches


@pytest.mark.parametrize(("is_ready", "limit_s"), [(False, 5.8), (True, 61)])
async def test_a_replica_that_stores_nothing_is_left(world: World, is_ready: bool, limit_s: float) -> None:
    await world.run_for(0.1)
    world.holder.store_s = math.inf
    world.holder.is_ready = is_ready
    world.session.report(running("a"))
    assert await world.seconds_until_move() < limit_s
    await world.run_for(0.1)
    assert world.session.outbox.all_stored


async def test_an_agent_stays_while_all_replicas_are_slow_and_becomes_impatient_again(world: World) -> None:
    await world.run_for(1)
    world.set_all(answer_s=3)
    await world.run_for(20)
    assert (len(world.all("hello")), world.session.connected) == (1, True)
    world.set_all(answer_s=0)
    await world.run_for(25)
    world.holder.answer_s = math.inf
    assert await world.seconds_until_move() <= USUAL_MOVE_S
    assert max(replica.handshakes for replica in world.replicas) == 1


async def test_a_killed_and_a_paused_replica_are_left_at_once(world: World) -> None:
    await world.run_for(1)
    world.holder.kill()
    assert await world.seconds_until_move() < 0.35
    world.holder.answer_s = math.inf
    assert await world.seconds_until_move() <= USUAL_MOVE_S


async def test_a_paused_agent_accuses_no_replica(world: World) -> None:
    world.set_all(answer_s=0.1)
    await world.run_for(1.25)
    world.clock.advance(20)
    await world.run_for(3)
    assert sum(replica.handshakes for replica in world.replicas) == 1


async def test_an_agent_asks_no_other_replica_while_the_cluster_has_no_leader(world: World) -> None:
    await world.run_for(1)
    world.set_all(contact=HeartbeatAck.NO_LEADER, store_s=20, is_ready=False)
    world.session.report(running("a"))
    await world.run_for(21)
    assert world.session.outbox.all_stored
    assert sum(replica.handshakes for replica in world.replicas) == 1


async def test_an_agent_leaves_a_replica_that_is_cut_off_only_after_another_welcome(world: World) -> None:
    await world.run_for(1)
    world.set_all(welcome_s=math.inf)
    world.holder.contact = HeartbeatAck.CUT_OFF
    await world.run_for(1.5)
    assert world.session.replica == "r1"
    world.set_all(welcome_s=0)
    assert await world.seconds_until_move() < 2
    world.holder.contact = HeartbeatAck.CUT_OFF
    assert await world.seconds_until_move() < 0.9


@pytest.mark.parametrize(
    "fault", [{"contact": HeartbeatAck.NO_LEADER}, {"contact": HeartbeatAck.CUT_OFF}, {"answer_s": math.inf}]
)
async def test_a_session_that_the_leader_cannot_hear_does_not_delay_the_fence(world: World, fault: dict) -> None:
    await world.run_for(1)
    world.set_all(welcome_s=math.inf, **fault)
    await world.run_for(VOLUME_FENCE_S + 0.5)
    assert (world.session.replica, world.session.connected) == ("r1", False)
    assert world.session.overdue_s >= VOLUME_FENCE_S


async def test_a_move_sends_only_the_statuses_that_are_not_stored(world: World) -> None:
    for uid in ("stored", "restored"):
        world.session.report(running(uid))
    await world.run_for(1)
    world.holder.store_s = math.inf
    for uid in ("unconfirmed", "lost"):
        world.session.report(running(uid))
    await world.run_for(0.1)
    phases = {"stored": "Running", "restored": "Pending", "unconfirmed": "Running", "lost": "Pending"}
    world.set_all(pods=[Pod(metadata={"uid": uid}, status={"phase": phase}) for uid, phase in phases.items()])
    world.holder.kill()
    await world.run_for(1)
    assert [{report.uid for report in batch.reports} for batch in world.holder.all("statuses")] == [
        {"restored", "lost"}
    ]


async def test_a_move_names_the_digest_of_the_assignments(world: World) -> None:
    world.replicas[0].digest = b"pods"
    await world.run_for(1)
    world.holder.kill()
    await world.run_for(1)
    assert world.holder.all("hello")[0].assignments_digest == b"pods"


async def test_a_digest_from_before_a_stored_status_is_not_used(world: World) -> None:
    """Regression: after a restore to the state of that digest, the agent got no list, and the status stayed lost."""
    world.set_all(digest=b"pending", slack_ms=9_500, pods=[Pod(metadata={"uid": "a"}, status={"phase": "Pending"})])
    await world.run_for(1)
    world.session.report(running("a"))
    await world.run_for(1)
    world.holder.kill()
    await world.run_for(6)
    assert world.holder.all("hello")[0].assignments_digest == b""


async def test_a_hello_is_repeated_if_pods_arrive_after_it(world: World) -> None:
    """The new replica would never remove a pod that only the former one has assigned."""
    former = world.replicas[0]
    former.digest = b"pods"
    await world.run_for(1)
    world.set_all(welcome_s=1.5)
    former.contact = HeartbeatAck.CUT_OFF
    await world.run_for(1)
    former.digest = b""
    former.streams[0].answers.put_nowait(ReplicaMessage(assignments={"upserts": [Pod()]}))
    await world.seconds_until_move()
    assert world.holder.all("hello")[-1].assignments_digest == b""


async def watch_for(world: World, seconds: float, endpoint: str = "r1") -> bool:
    """Return whether a stream on a replica has been ended after this time."""
    answer: asyncio.Future[None] = asyncio.Future()
    call = SimpleNamespace(cancel=answer.cancel, add_done_callback=answer.add_done_callback)

    async def read() -> None:
        with world.session._pool.watching(endpoint, cast(Any, call)):
            await answer

    reading = asyncio.create_task(read())
    await world.clock.run_for(seconds)
    reading.cancel()
    return isinstance((await asyncio.gather(reading, return_exceptions=True))[0], grpc.aio.AioRpcError)


async def test_a_stream_leaves_a_silent_replica_only_if_another_one_answers(world: World) -> None:
    world.set_all(answer_s=3)
    assert not await watch_for(world, 20)
    world.set_all(answer_s=0)
    assert not await watch_for(world, 30)
    world.replicas[0].answer_s = math.inf
    assert await watch_for(world, 2.1)


async def test_a_stream_asks_the_replica_that_the_session_tries_next(world: World) -> None:
    """Regression: it asked the replica that both had just left, which then paid for a third handshake."""
    await world.run_for(1)
    world.set_all(handshake_s=8, answer_s=8)
    world.holder.streams[0].answers.put_nowait(grpc.aio.EOF)
    pool = world.session._pool
    pool.renew("r1")
    pool.failed("r1")
    await watch_for(world, 5, pool.current)
    assert [replica.handshakes for replica in world.replicas] == [1, 1, 1]


async def test_an_agent_of_a_large_cluster_waits_for_one_slow_handshake_after_a_kill(world: World) -> None:
    """Regression: the agents of a killed replica began a handshake with every other one, which slowed all down."""
    world.set_all(slack_ms=9_500)
    await world.run_for(1)
    world.set_all(handshake_s=15, handshakes=0)
    world.holder.kill()
    assert await world.seconds_until_move() < 21
    assert sum(replica.handshakes for replica in world.replicas) == 1


async def test_an_agent_of_a_large_cluster_stays_with_a_replica_that_is_becoming_slow(world: World) -> None:
    world.set_all(slack_ms=9_500)
    await world.run_for(1)
    for answer_s in (4, 9, 14):
        world.holder.answer_s = answer_s
        await world.run_for(25)
    assert sum(replica.handshakes for replica in world.replicas) == 1
    world.holder.answer_s = math.inf
    assert await world.seconds_until_move() < 45


async def test_an_agent_of_a_large_cluster_rarely_wakes_while_it_waits_for_an_answer(world: World) -> None:
    world.set_all(slack_ms=9_500)
    await world.run_for(1)
    world.set_all(answer_s=math.inf)
    world.agent.not_ready = Mock(return_value="")
    await world.run_for(100)
    assert world.agent.not_ready.call_count < 70


async def test_an_agent_leaves_a_paused_replica_that_was_slow_before_its_node_is_suspect(world: World) -> None:
    """Regression: the agent waited for up to 39 s, but the leader replaces its pods after 33.5 s."""
    world.set_all(slack_ms=9_500)
    await world.run_for(1)
    for answer_s in (4, 9, 0):
        world.holder.answer_s = answer_s
        await world.run_for(25)
    world.holder.answer_s = math.inf
    assert world.session.silent_s + await world.seconds_until_move() < (MOVING_SLACKS - 0.5) * 9.5
