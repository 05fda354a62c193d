"""The HTTP/2 client and invalid answers."""

from __future__ import annotations

import pytest

from controlplane.base.errors import StatusError
from controlplane.transport.h2 import frames
from controlplane.transport.h2.client import ClientConnection
from controlplane.transport.h2.headers import literal
from tests.unit.transport.h2.support import message


async def test_a_call_that_ends_within_a_message_fails_with_an_unknown_outcome() -> None:
    """Regression: the message was dropped, and the call succeeded."""
    connection = ClientConnection("etcd.invalid:1", None)
    call = connection.open(b"")
    connection.data_received(frames.frame(frames.FrameKind.DATA, 0, call.id, message(b"whole") + message(b"cut")[:-1]))
    connection.data_received(frames.headers(call.id, literal(b"grpc-status", b"0"), end_stream=True))
    assert await call.read() == [b"whole"]
    with pytest.raises(StatusError, match="within a message") as raised:
        await call.read()
    assert raised.value.unknown_outcome
