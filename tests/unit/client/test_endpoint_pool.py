"""A pool keeps no channel that would connect without a caller."""

from __future__ import annotations

import socket

import grpc
import pytest

from controlplane.base.rand import SeededRand
from controlplane.client.endpoints import EndpointPool


async def test_a_channel_whose_connection_was_refused_is_closed() -> None:
    """Regression: such channels reconnected by themselves, so each replica that restarted paid for a handshake of each
    agent."""
    with socket.socket() as closed_port:
        closed_port.bind(("127.0.0.1", 0))
        endpoint = f"127.0.0.1:{closed_port.getsockname()[1]}"
        pool = EndpointPool([endpoint], rand=SeededRand(1))
        refused = pool.channel(endpoint)
        with pytest.raises(grpc.aio.AioRpcError):
            await refused.unary_unary("/grpc.health.v1.Health/Check")(b"")
        pool.failed(endpoint)
        state = pool.channel(endpoint).get_state()
        await pool.close()
    assert state is grpc.ChannelConnectivity.IDLE
