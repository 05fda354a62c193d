"""The internals of grpcio that the generated modules in ``controlplane.pb`` depend on."""

from __future__ import annotations

import inspect

import grpc
import pytest
from grpc._utilities import first_version_is_lower


def test_versions_can_be_compared() -> None:
    """Without this function, a generated module refuses to be imported."""
    assert first_version_is_lower("1.9.0", "1.85.1")
    assert not first_version_is_lower("1.85.1", "1.85.1")


@pytest.mark.parametrize("channel", [grpc.Channel, grpc.aio.Channel])
@pytest.mark.parametrize("kind", ["unary_unary", "unary_stream", "stream_unary", "stream_stream"])
def test_a_channel_accepts_the_private_argument_of_generated_stubs(channel: type, kind: str) -> None:
    assert "_registered_method" in inspect.signature(getattr(channel, kind)).parameters


async def test_a_call_can_send_a_message_without_its_own_write_method() -> None:
    """``api.nodes.agents`` needs this to keep the status of a call that the agent ends during a write."""
    async with grpc.aio.insecure_channel("unix:///nonexistent") as channel:
        call = channel.stream_stream("/any/Method")()
        assert callable(call._cython_call.send_serialized_message)
        call.cancel()
