"""Replicas with adjustable delays for a real AgentSession, in virtual time. They take the place of gRPC's channels."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import grpc
from grpc_health.v1.health_pb2 import HealthCheckResponse

from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.node_pb2 import AgentMessage, HeartbeatAck, Hello, ReplicaMessage
from node.link.session import AgentSession
from tests.unit.node.virtual import VirtualClock

State = grpc.ChannelConnectivity


@dataclass
class Replica:
    """The delays are in seconds. ``received`` has all messages that the replica has read."""

    name: str
    handshake_s: float = 0.0
    answer_s: float = 0.0
    welcome_s: float = 0.0
    store_s: float = 0.0
    slack_ms: int = 0
    refuses: bool = False
    is_ready: bool = True
    contact: int = HeartbeatAck.REACHES_LEADER
    digest: bytes = b""
    handshakes: int = 0
    pods: list[Pod] = field(default_factory=list)
    received: list[AgentMessage] = field(default_factory=list)
    streams: list[Stream] = field(default_factory=list)

    def all(self, kind: str) -> list[Any]:
        return [getattr(message, kind) for message in self.received if message.HasField(kind)]

    def kill(self) -> None:
        self.refuses = True
        for stream in self.streams:
            stream.answers.put_nowait(_unavailable())


class Stream:
    """As in gRPC, a cancelled read cancels the call, and the replica then drops its work."""

    def __init__(self, replica: Replica, clock: VirtualClock) -> None:
        self.answers: asyncio.Queue[Any] = asyncio.Queue()
        self._replica = replica
        self._clock = clock
        self._tasks: list[asyncio.Task[None]] = []
        replica.streams.append(self)

    async def write(self, message: AgentMessage) -> None:
        self._tasks.append(asyncio.create_task(self._serve(message)))

    async def done_writing(self) -> None:
        pass

    async def read(self) -> Any:
        try:
            answer = await self.answers.get()
        except asyncio.CancelledError:
            self.cancel()
            raise
        if isinstance(answer, BaseException):
            raise answer
        return answer

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _serve(self, message: AgentMessage) -> None:
        replica = self._replica
        await self._clock.sleep(replica.answer_s)
        replica.received.append(message)
        match message.WhichOneof("message"):
            case "hello":
                await self._clock.sleep(replica.welcome_s)
                self._say(welcome={"replica": replica.name, "heartbeat_interval_ms": 500})
                self._say(assignments={"full": True, "upserts": replica.pods})
            case "heartbeat":
                ack = HeartbeatAck(sequence=message.heartbeat.sequence, slack_ms=replica.slack_ms)
                ack.MergeFrom(HeartbeatAck(leader_contact=replica.contact, assignments_digest=replica.digest))
                self._say(heartbeat_ack=ack)
            case "statuses":
                await self._clock.sleep(replica.store_s)
                self._say(status_ack={"sequence": message.statuses.sequence})
            case "goodbye":
                self.answers.put_nowait(grpc.aio.EOF)

    def _say(self, **message: Any) -> None:
        self.answers.put_nowait(ReplicaMessage(**message))


class Channel:
    def __init__(self, replica: Replica, clock: VirtualClock) -> None:
        self._replica = replica
        self._clock = clock
        self._ready_s = clock.monotonic() + replica.handshake_s
        replica.handshakes += not replica.refuses

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        if self._replica.refuses:
            return State.TRANSIENT_FAILURE
        return State.READY if self._clock.monotonic() >= self._ready_s - 1e-6 else State.CONNECTING

    async def wait_for_state_change(self, _state: object) -> None:
        await self._clock.sleep(self._ready_s - self._clock.monotonic())

    def stream_stream(self, *_: object, **__: object) -> Callable[[], Stream]:
        return lambda: Stream(self._replica, self._clock)

    def unary_unary(self, *_: object, **__: object) -> Callable[[object], Coroutine[Any, Any, HealthCheckResponse]]:
        return self._check_health

    unary_stream = unary_unary

    async def close(self, _grace_s: float | None = None) -> None:
        pass

    async def _check_health(self, _request: object) -> HealthCheckResponse:
        if self._replica.refuses:
            raise _unavailable()
        await self._clock.sleep(self._replica.answer_s)
        return HealthCheckResponse(status="SERVING" if self._replica.is_ready else "NOT_SERVING")


class World:
    """An agent and three replicas. The agent tries the first replica first."""

    def __init__(self) -> None:
        self.clock = VirtualClock()
        self.replicas = [Replica(name) for name in ("r1", "r2", "r3")]
        self.agent = SimpleNamespace(
            hello=Hello, welcomed=id, assigned=id, pressures=tuple, not_ready=str, network_problem=str
        )
        endpoints = [replica.name for replica in self.replicas]
        self.session = AgentSession(endpoints, cast(Any, self.agent), clock=self.clock, rand=SeededRand(1))
        self.session._pool.settle_on("r1")
        self.running: asyncio.Task[None] | None = None

    @property
    def holder(self) -> Replica:
        return next(replica for replica in self.replicas if replica.name == self.session.replica)

    def all(self, kind: str) -> list[Any]:
        return [message for replica in self.replicas for message in replica.all(kind)]

    def set_all(self, **settings: Any) -> None:
        for replica in self.replicas:
            vars(replica).update(settings)

    async def run_for(self, seconds: float) -> None:
        self.running = self.running or asyncio.create_task(self.session.run())
        await self.clock.run_for(seconds)

    async def seconds_until_move(self) -> float:
        former, began_s = self.session.replica, self.clock.monotonic()
        while self.session.replica in ("", former) and self.clock.monotonic() < began_s + 100:
            await self.run_for(0.1)
        return self.clock.monotonic() - began_s

    def channel(self, endpoint: str, *_: object, **__: object) -> Channel:
        return Channel(next(replica for replica in self.replicas if replica.name == endpoint), self.clock)


@asynccontextmanager
async def fake_world() -> AsyncIterator[World]:
    world = World()
    with patch("controlplane.client.endpoints.new_channel", world.channel):
        yield world
        if world.running is not None:
            world.running.cancel()
            await asyncio.wait({world.running})
            assert world.running.cancelled() or world.running.result() is None
    for replica in world.replicas:
        for stream in replica.streams:
            stream.cancel()


def _unavailable() -> grpc.aio.AioRpcError:
    return grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())
