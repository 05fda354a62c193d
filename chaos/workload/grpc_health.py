"""Calls the health service of a gRPC server. grpcio cannot do that here, because it cannot use a socket from the
network of a pod."""

from __future__ import annotations

import asyncio
import struct
from functools import partial
from typing import Final

from google.protobuf.message import DecodeError
from grpc_health.v1 import health_pb2
from hpack import HPACKError

from chaos.flood.h2client import CallFailedError, H2Client
from chaos.workload.url_client import RequestError

__all__ = ["HealthConnection"]

#: PERMISSION_DENIED, UNIMPLEMENTED and UNAUTHENTICATED: the server works, but does not tell us its health.
_ANSWERED: Final = ("7", "12", "16")
_GOAWAY: Final = 7


class HealthConnection(H2Client):
    """A connection to a server that may not speak gRPC."""

    _delay_s = 0.0

    def data_received(self, data: bytes) -> None:
        try:
            super().data_received(data)
        except ValueError, HPACKError, struct.error:
            self.close()  # the call fails

    def _frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        if kind != _GOAWAY:  # a server that shuts down gracefully still answers the call in progress
            super()._frame(kind, flags, stream_id, payload)

    def _write_data(self, stream_id: int, message: bytes, *, end: bool) -> None:
        self._flush_soon()
        asyncio.get_running_loop().call_later(self._delay_s, partial(super()._write_data, stream_id, message, end=end))

    async def check(self, service: str, delay_s: float = 0.0) -> None:
        """Ask once, and close the connection. The message follows the headers after ``delay_s``. Raises RequestError
        unless the server can serve."""
        self._delay_s = delay_s
        request = health_pb2.HealthCheckRequest(service=service).SerializeToString()
        try:
            answer = health_pb2.HealthCheckResponse.FromString(
                await self.unary("/grpc.health.v1.Health/Check", request)
            )
        except (CallFailedError, DecodeError) as error:
            if (code := str(error).partition(":")[0]) in _ANSWERED:
                return
            raise RequestError(f"gRPC status {code}" if code.isdecimal() else "no gRPC answer") from error
        finally:
            self.close()
        if answer.status != health_pb2.HealthCheckResponse.SERVING:
            raise RequestError("gRPC status NOT_SERVING")
