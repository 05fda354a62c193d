"""A manager's connection to its replica. Both ends run in the test's event loop, without a socket between them."""

from __future__ import annotations

import asyncio

from controlplane.api.server import ApiServer
from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.client.inprocess import InProcessClient
from controlplane.client.socket_client import SocketCalls, encode_error
from controlplane.replica.manager_process import resource_methods, watch_method
from controlplane.transport.socket_calls import Responder, SocketCaller

__all__ = ["connect", "socket_client"]


class _Pipe(asyncio.Transport):
    """Passes the data of one end to the other in the next iteration of the event loop."""

    def __init__(self) -> None:
        super().__init__()
        self.reader: asyncio.Protocol | None = None
        self.writer: asyncio.Protocol | None = None

    def write(self, data: bytes) -> None:
        asyncio.get_running_loop().call_soon(self._deliver, data)

    def _deliver(self, data: bytes) -> None:
        if self.reader is not None:
            self.reader.data_received(data)

    def is_closing(self) -> bool:
        return self.reader is None

    def close(self) -> None:
        for end in (self.reader, self.writer):
            if end is not None:
                asyncio.get_running_loop().call_soon(end.connection_lost, None)
        self.reader = self.writer = None


def connect(caller: SocketCaller, responder: Responder) -> None:
    """Connect the two ends."""
    for writer, reader in ((caller, responder), (responder, caller)):
        pipe = _Pipe()
        pipe.writer, pipe.reader = writer, reader
        writer.connection_made(pipe)


def socket_client(api: ApiServer, *, clock: Clock, rand: Rand) -> InProcessClient:
    """A manager's client for this API server."""
    caller = SocketCaller()
    connect(caller, Responder(resource_methods(api), {"Watch": watch_method(api)}, encode_error))
    return InProcessClient(SocketCalls(caller), clock=clock, rand=rand)
