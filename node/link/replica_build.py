"""Checks the release of a replica before the agent says hello, because a Hello already changes the Node."""

from __future__ import annotations

from typing import Any

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from controlplane.base.releases import SAME_RELEASE, why_too_old
from controlplane.transport.builds import ask_build
from controlplane.transport.channel import Credentials
from controlplane.transport.tls import Reloader

__all__ = ["why_replica_is_too_old"]


async def why_replica_is_too_old(channel: grpc.aio.Channel, endpoint: str, credentials: Credentials | None) -> str:
    """Return why the replica on a channel is too old, or an empty string. The caller limits the time.

    Only a replica of another release costs a second connection.
    """
    health: Any = health_pb2_grpc.HealthStub(channel)
    try:
        await health.Check(health_pb2.HealthCheckRequest(service=SAME_RELEASE))
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.NOT_FOUND:  # the session itself reports all other errors
            tls = credentials.client if isinstance(credentials, Reloader) else None
            return why_too_old("this replica", await ask_build(endpoint, tls, timeout_s=None))
    return ""
