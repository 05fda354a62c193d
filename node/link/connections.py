"""Finds a replica that answers, without discarding a handshake.

An attempt connects to a replica and asks for its release. If that takes too long, the next replica gets an attempt too,
but the first one goes on. So each replica pays for at most one handshake of an agent, however slow it is.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import QuarterdeckError
from controlplane.base.timing.patience import Patience, within
from controlplane.client.endpoints import EndpointPool
from controlplane.transport.channel import Credentials
from node.link.replica_build import why_replica_is_too_old

__all__ = ["ConnectionAttempts", "PortClosedError", "SessionEndedError", "is_ready", "stream_errors"]

log = logging.getLogger("quarterdeck.session")

#: The longest wait before the next replica gets an attempt. After a partition, the agent must be back within the five
#: seconds that the leader gives it.
_WAIT_LONGEST_S: Final = 3.0
#: The wait while most replicas have an attempt. If all these are paused, no other one has a leader.
_WAIT_FOR_MAJORITY_S: Final = 10.0
_NODES_SERVICE: Final = "quarterdeck.v1.Nodes"


class SessionEndedError(QuarterdeckError):
    """The session has ended, or has not begun. The message contains the reason."""


class PortClosedError(SessionEndedError):
    """The replica accepts no connection."""


class ConnectionAttempts:
    """The unfinished attempts of an agent. Call :meth:`forget` when no replica is needed any more."""

    def __init__(self, pool: EndpointPool, credentials: Credentials | None, clock: Clock) -> None:
        self._pool = pool
        self._credentials = credentials
        self._clock = clock
        self._patience = Patience(longest_s=_WAIT_LONGEST_S)
        self._attempts: dict[str, asyncio.Task[SessionEndedError | None]] = {}
        self._begun_s: dict[str, float] = {}

    async def first_to_answer(self, endpoint: str, usual_s: float, after_loss_s: float) -> tuple[str, float]:
        """Begin an attempt at ``endpoint``, and return the endpoint and the duration of the first attempt that
        succeeds. ``after_loss_s`` is the least wait if a replica that the agent has lost and those with an attempt
        are a majority.

        Raises:
            SessionEndedError: an attempt has failed, or none has ended in time.
        """
        if endpoint not in self._attempts:
            self._attempts[endpoint] = asyncio.create_task(self._attempt(endpoint))
            self._begun_s[endpoint] = self._clock.monotonic()
        if 2 * (len(self._attempts) + 1) > len(self._pool.endpoints):
            usual_s = max(usual_s, after_loss_s)
        if 2 * len(self._attempts) > len(self._pool.endpoints):
            usual_s = max(usual_s, _WAIT_FOR_MAJORITY_S)
        limit_s = self._patience.limit_s(usual_s, self._clock.monotonic())
        first = asyncio.wait(self._attempts.values(), return_when=asyncio.FIRST_COMPLETED)
        try:
            await within(self._clock, limit_s, first)
        except TimeoutError:
            self._patience.missed(limit_s, self._clock.monotonic())
            raise SessionEndedError(f"{endpoint} has not answered within {limit_s:.1f} s") from None
        ended = next(one for one, attempt in self._attempts.items() if attempt.done())
        if error := self._attempts.pop(ended).result():
            raise error
        return ended, self._clock.monotonic() - self._begun_s[ended]

    def forget(self) -> None:
        """Stop waiting for answers. The pool still finishes the handshakes."""
        while self._attempts:
            self._attempts.popitem()[1].cancel()

    async def _attempt(self, endpoint: str) -> SessionEndedError | None:
        self._pool.use_current_credentials()
        channel = self._pool.channel(endpoint)
        try:
            with stream_errors():
                while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
                    if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                        self._pool.failed(endpoint)
                        return PortClosedError(f"the connection to {endpoint} was refused")
                    await channel.wait_for_state_change(state)
                why = await why_replica_is_too_old(channel, endpoint, self._credentials)
        except SessionEndedError as error:
            why = str(error)
        return SessionEndedError(f"{endpoint}: {why}") if why else None


async def is_ready(channel: grpc.aio.Channel, clock: Clock, limit_s: float) -> bool:
    """Return whether a replica says within the limit that it is ready."""
    health: Any = health_pb2_grpc.HealthStub(channel)
    try:
        with stream_errors():
            answer = await within(clock, limit_s, health.Check(health_pb2.HealthCheckRequest(service=_NODES_SERVICE)))
    except (SessionEndedError, TimeoutError) as error:
        log.debug("event=readiness_unknown reason=%r", error)
        return False
    return bool(answer.status == health_pb2.HealthCheckResponse.SERVING)


@contextmanager
def stream_errors() -> Iterator[None]:
    """Raise SessionEndedError in place of the errors of gRPC."""
    try:
        yield
    except grpc.aio.AioRpcError as error:
        if error.details() == "Internal error from Core":  # grpcio's words for a write to a broken stream
            raise SessionEndedError("the stream broke during a write") from error
        raise SessionEndedError(f"{error.code().name}: {error.details()}") from error
    except (grpc.aio.UsageError, asyncio.InvalidStateError) as error:
        raise SessionEndedError(f"stream closed: {error}") from error
    except asyncio.CancelledError:
        task = asyncio.current_task()
        if task is None or task.cancelling():
            raise
        raise SessionEndedError("the connection was closed") from None  # gRPC has cancelled only the call
