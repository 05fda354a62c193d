"""The end of a node session, on a stream that behaves like a gRPC stream: cancelling a read cancels the call."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest

from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.v1.node_pb2 import (
    AgentMessage,
    Assignments,
    Goodbye,
    Hello,
    PodStatusReport,
    ReplicaMessage,
    Welcome,
)
from node.link.session import AgentSession, _OpenSession, _RefusedError
from tests.unit.node.virtual import VirtualClock


class Stream:
    """A replica's stream. It reads messages when the test tells it to, and closes after a goodbye."""

    def __init__(self) -> None:
        self.cancelled = False
        self.arrived: list[str] = []
        self.told: list[AgentMessage] = []
        self._on_the_way: list[str] = []
        self._closed = asyncio.Event()

    async def write(self, message: AgentMessage) -> None:
        assert not self.cancelled
        self._on_the_way.append(str(message.WhichOneof("message")))
        self.told.append(message)

    async def done_writing(self) -> None:
        pass

    async def read(self) -> Any:
        try:
            await self._closed.wait()
        except asyncio.CancelledError:
            self.cancelled = True
            raise
        return grpc.aio.EOF

    def deliver(self) -> None:
        if not self.cancelled:
            self.arrived += self._on_the_way
            self._on_the_way.clear()
        if "goodbye" in self.arrived:
            self._closed.set()


class ScriptedStream(Stream):
    """A stream that welcomes the agent and acknowledges no status. At a goodbye, it "works", "stalls" or "fails"."""

    def __init__(self, behaviour: str) -> None:
        super().__init__()
        self._behaviour = behaviour
        self._first = [ReplicaMessage(welcome=Welcome(heartbeat_interval_ms=500))]

    async def done_writing(self) -> None:
        if self._behaviour == "works":
            self.deliver()
        elif self._behaviour == "fails":
            self._closed.set()

    async def read(self) -> Any:
        if self._first:
            return self._first.pop()
        end = await super().read()
        if self._behaviour == "fails":
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())
        return end


async def delivered_at_stop(monkeypatch: pytest.MonkeyPatch, *script: str, restart_s: float = 0.0) -> list[str]:
    """Stop an agent whose connections behave as in ``script``. Return the messages that replicas have read."""
    clock, behaviours, streams = VirtualClock(), iter(script), []

    @asynccontextmanager
    async def connect(*_: object) -> AsyncIterator[Stream]:
        if (behaviour := next(behaviours)) == "refuses":
            raise _RefusedError("the connection was refused")
        streams.append(ScriptedStream(behaviour))
        yield streams[-1]

    monkeypatch.setattr("node.link.session._stream", connect)
    agent = SimpleNamespace(hello=Hello, welcomed=id, pressures=tuple, not_ready=str, network_problem=str)
    session = AgentSession(["r1:1", "r2:1"], cast(Any, agent), clock=clock, rand=SeededRand(1))
    session.report(PodStatusReport(uid="a"))
    session.say_goodbye(Goodbye(reason="stop"), restart_s=restart_s)
    running = asyncio.create_task(session.run())
    await clock.run_for(3)
    running.result()
    arrived = [kind for stream in streams for kind in stream.arrived if kind != "heartbeat"]
    assert session.goodbye_confirmed == ("goodbye" in arrived)
    return arrived


@pytest.mark.parametrize("first", ["stalls", "fails", "refuses"])
async def test_a_goodbye_is_repeated_until_a_replica_confirms_it(monkeypatch: pytest.MonkeyPatch, first: str) -> None:
    """Regression: the agent cancelled the stream of a replica that was a second late, with the unread goodbye in it."""
    assert await delivered_at_stop(monkeypatch, first, "works") == ["hello", "statuses", "goodbye"]


async def test_a_goodbye_waits_for_a_replica_that_takes_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: a machine's replica is replaced just before its agent. The agent left without a goodbye, and its pods
    were given up."""
    assert "goodbye" in await delivered_at_stop(monkeypatch, *["refuses"] * 5, "works", restart_s=3)


async def test_an_agent_stops_at_once_if_all_replicas_refuse_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await delivered_at_stop(monkeypatch, "refuses", "refuses") == []


async def test_a_goodbye_reaches_a_replica_that_reads_it_late() -> None:
    clock, stream = VirtualClock(), Stream()
    agent = SimpleNamespace(pressures=tuple, not_ready=str, network_problem=str)
    session = AgentSession(["r1:1"], cast(Any, agent), clock=clock, rand=SeededRand(1))
    running = asyncio.create_task(_OpenSession(session, cast(Any, stream), 0.5).run())
    await clock.settle()
    stream.deliver()
    session.say_goodbye(Goodbye(reason="stop"))
    await clock.run_for(0.3)
    assert not running.done()
    stream.deliver()
    await clock.settle()
    assert running.done()
    assert stream.arrived[-1] == "goodbye"
    running.result()


async def test_a_node_that_becomes_unable_to_run_pods_says_so_before_its_next_heartbeat_is_due() -> None:
    clock, stream = VirtualClock(), Stream()
    agent = SimpleNamespace(pressures=tuple, not_ready=str, network_problem=str)
    session = AgentSession(["r1:1"], cast(Any, agent), clock=clock, rand=SeededRand(1))
    running = asyncio.create_task(_OpenSession(session, cast(Any, stream), 10.0).run())
    await clock.run_for(0.1)
    agent.not_ready = lambda: "container runtime is down"
    await clock.run_for(0.6)
    assert [message.heartbeat.not_ready for message in stream.told] == ["", "container runtime is down"]
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_statuses_wait_for_the_first_assignments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: an upgraded agent reported ready pods as unready before it had read their stored status."""
    clock, stream, inbox = VirtualClock(), Stream(), asyncio.Queue[ReplicaMessage]()
    monkeypatch.setattr(stream, "read", inbox.get)
    agent = SimpleNamespace(pressures=list, not_ready=str, network_problem=str, assigned=lambda _: None)
    session = AgentSession(["r1:1"], cast(Any, agent), clock=clock, rand=SeededRand(1))
    session.report(PodStatusReport(uid="a"))
    running = asyncio.create_task(_OpenSession(session, cast(Any, stream), 1.0).run())
    for batches in (0, 1):
        await clock.run_for(0.2)
        assert sum(one.HasField("statuses") for one in stream.told) == batches
        inbox.put_nowait(ReplicaMessage(assignments=Assignments(full=True)))
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)


async def test_an_agent_extends_its_interval_by_the_slack_of_the_last_answer() -> None:
    class Answering(Stream):
        slack_ms = 9_500

        async def write(self, message: AgentMessage) -> None:
            await super().write(message)
            answers.put_nowait(message.heartbeat.sequence)

        async def read(self) -> ReplicaMessage:
            return ReplicaMessage(heartbeat_ack={"sequence": await answers.get(), "slack_ms": self.slack_ms})

    clock, stream, answers = VirtualClock(), Answering(), asyncio.Queue[int]()
    agent = SimpleNamespace(pressures=tuple, not_ready=str, network_problem=str)
    session = AgentSession(["r1:1"], cast(Any, agent), clock=clock, rand=SeededRand(1))
    running = asyncio.create_task(_OpenSession(session, cast(Any, stream), 0.5).run())
    await clock.run_for(25)
    assert (len(stream.told), session.overdue_s) == (3, 0)
    agent.pressures = lambda: ["MemoryPressure"]
    await clock.run_for(0.6)
    assert len(stream.told) == 4
    stream.slack_ms = 0
    answers.put_nowait(0)
    await clock.run_for(2.1)
    assert len(stream.told) >= 8
    running.cancel()
