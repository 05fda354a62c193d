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
