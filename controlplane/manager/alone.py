"""Run a manager without a replica. It reaches the leading replica over gRPC, and works when the leader appoints it."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import Rand
from controlplane.base.timing.patience import Patience
from controlplane.client.endpoints import EndpointPool
from controlplane.client.interface import UnavailableError
from controlplane.client.socket_client import SocketCalls
from controlplane.manager.program import Manager, ManagerSettings
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2, manager_pb2_grpc
from controlplane.transport.socket_calls import CallError

__all__ = ["run_alone"]

log = logging.getLogger("quarterdeck.manager")

#: Keepalive pings detect a dead replica much earlier. This limit is for a replica that answers only pings.
_CALL_S: Final = 60.0
#: The usual limit of a report. It grows while reports are slow, because a failed one discards the manager's caches.
_REPORT_S: Final = 5.0
_RETRY_S: Final = 0.2
_REFUSED: Final = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)


async def run_alone(settings: ManagerSettings, pool: EndpointPool, *, clock: Clock, rand: Rand) -> None:
    """Report to the leader and carry out its orders, until cancelled.

    The work stops when a report fails. The manager then tries the next replica under a new name, so it never works
    twice under one appointment.

    Raises:
        ConfigError: the replicas refuse the certificate.
    """
    told: set[str] = set()
    patience = Patience(longest_s=_CALL_S)
    while True:
        endpoint = pool.current
        caller = _GrpcCaller(pool.channel(endpoint), f"{settings.name}/{rand.token(4).hex()}", patience, clock)
        try:
            await Manager(settings, SocketCalls(caller), None, clock=clock, rand=rand).run()
        except UnavailableError as error:
            if caller.has_answered:
                told.clear()
            if endpoint not in told:
                log.info("event=no_leader endpoint=%s reason=%s", endpoint, error)
                told.add(endpoint)
        pool.failed(endpoint)
        await clock.sleep(_RETRY_S)


class _GrpcCaller:
    """A :class:`~controlplane.client.socket_client.ReplicaCaller` for one replica."""

    def __init__(self, channel: grpc.aio.Channel, name: str, patience: Patience, clock: Clock) -> None:
        self._stub: Any = manager_pb2_grpc.ManagersStub(channel)
        self._name = name
        self._patience = patience
        self._clock = clock
        self.has_answered = False

    async def call(self, method: str, payload: bytes) -> bytes:
        request = manager_pb2.ManagerCall(manager=self._name, method=method, payload=payload)
        is_report = method == "Report"
        began_s = self._clock.monotonic()
        limit_s = self._patience.limit_s(_REPORT_S, began_s) if is_report else _CALL_S
        try:
            answer = await self._stub.Call(request, timeout=limit_s)
        except grpc.aio.AioRpcError as error:
            if is_report and error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                self._patience.missed(limit_s, self._clock.monotonic())
            if is_report and error.code() in _REFUSED:
                raise ConfigError(f"a manager needs the certificate of an administrator: {error.details()}") from error
            raise ConnectionError(error.details()) from error
        if is_report:
            self._patience.answered(self._clock.monotonic() - began_s, self._clock.monotonic())
        self.has_answered = True
        return _payload(answer)

    @asynccontextmanager
    async def stream(self, method: str, payload: bytes) -> AsyncIterator[AsyncIterator[bytes]]:
        call = self._stub.Watch(manager_pb2.ManagerCall(manager=self._name, method=method, payload=payload))
        try:
            yield _payloads(call)
        finally:
            call.cancel()


async def _payloads(answers: AsyncIterable[manager_pb2.ManagerAnswer]) -> AsyncIterator[bytes]:
    try:
        async for answer in answers:
            yield _payload(answer)
    except grpc.aio.AioRpcError as error:
        raise ConnectionError(error.details()) from error


def _payload(answer: manager_pb2.ManagerAnswer) -> bytes:
    if answer.HasField("error"):
        raise CallError(answer.error)
    return answer.payload
