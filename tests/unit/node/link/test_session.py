"""The end of a node session, on a stream that behaves like a gRPC stream: cancelling a read cancels the call."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

import grpc

from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.v1.node_pb2 import AgentMessage, Goodbye
from node.link.session import AgentSession, SessionEndedError, _OpenSession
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


class Restarted(AgentSession):
    """A session whose replica refuses sessions at first."""

    tried = 0

    async def _hold(self, endpoint: str) -> None:
        self.tried += 1
        if self.tried < 3:
            raise SessionEndedError(f"{endpoint} refuses")
        self._said_goodbye = True


async def test_a_goodbye_waits_for_a_replica_that_takes_it() -> None:
    """Regression: a machine's replica is replaced just before its agent. The agent left without a goodbye, and its pods
    were given up."""
    clock = VirtualClock()
    session = Restarted(["r1:1"], cast(Any, None), clock=clock, rand=SeededRand(1))
    session.say_goodbye(Goodbye(reason="stop"))
    running = asyncio.create_task(session.run())
    await clock.run_for(3)
    assert running.done()
    assert session.tried == 3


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
