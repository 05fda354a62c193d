"""Calls the health service of a gRPC server. grpcio cannot do that here, because it cannot use a socket from the
network of a pod."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError
from grpc_health.v1 import health_pb2

from chaos.workload.url_client import RequestError
from controlplane.base.errors import Code, StatusError
from controlplane.transport.h2.client import ClientConnection
from controlplane.transport.h2.frames import END_STREAM, FrameKind

__all__ = ["HealthConnection"]

#: The server works, but does not tell us its health.
_ANSWERED: Final = (Code.PERMISSION_DENIED, Code.UNIMPLEMENTED, Code.UNAUTHENTICATED)


class HealthConnection(ClientConnection):
    """A connection to a server that may not speak gRPC."""

    #: Whether the server has ended the call with a status. A lost connection has the same code as some statuses.
    _has_status = False

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if kind == FrameKind.HEADERS and flags & END_STREAM:
            self._has_status = True
        if kind != FrameKind.GOAWAY:  # a server that shuts down gracefully still answers the call in progress
            super()._on_frame(kind, flags, stream_id, payload)

    async def check(self, service: str, delay_s: float = 0.0) -> None:
        """Ask once, and close the connection. The message follows the headers after ``delay_s``. Raises RequestError
        unless the server can serve."""
        request = health_pb2.HealthCheckRequest(service=service).SerializeToString()
        try:
            answer = health_pb2.HealthCheckResponse.FromString(await self._ask(request, delay_s))
        except DecodeError as error:
            raise RequestError("no gRPC answer") from error
        except StatusError as error:
            if error.code in _ANSWERED:
                return
            raise RequestError(f"gRPC status {error.code:d}" if self._has_status else "no gRPC answer") from error
        finally:
            self.close()
        if answer.status != health_pb2.HealthCheckResponse.SERVING:
            raise RequestError("gRPC status NOT_SERVING")

    async def _ask(self, request: bytes, delay_s: float) -> bytes:
        call = self.open(self.request_headers("/grpc.health.v1.Health/Check", ()))
        asyncio.get_running_loop().call_later(delay_s, partial(call.send, request, is_last=True))
        answer = b""
        while messages := await call.read():
            answer = messages[-1]
        return answer
