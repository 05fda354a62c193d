"""A slow reader gets every byte, and a stream that breaks never looks complete."""

import asyncio
import json

import aiohttp
import pytest

from controlplane.base.errors import Code
from controlplane.kube.errors import UnavailableError
from controlplane.pb.quarterdeck.v1.api_pb2 import ExecOutput, LogChunk
from controlplane.rest import exec as exec_
from controlplane.transport.ports import paced_port, paced_transport
from tests.unit.rest.exec_support import V5, site

__all__ = ["site"]
EXEC = "p/exec?command=any&stdout=true"


async def test_a_reader_that_pings_after_the_end_of_the_command_gets_all_output(site, monkeypatch):
    """Regression: the socket was closed 2 s after the command, and kubectl's next ping reset the connection."""
    monkeypatch.setattr(exec_, "_CLOSE_S", 0.001)
    monkeypatch.setattr(paced_transport, "_LINGER_S", 0.001)
    monkeypatch.setattr(paced_port, "_SWEEP_S", 0.01)

    async def play(_start):
        for _ in range(64):
            yield ExecOutput(stdout=bytes(32 * 1024))
        yield ExecOutput(exit_code=0)

    site.agents.play = play
    async with site.http.ws_connect(site.url(EXEC), protocols=(V5,), autoping=False) as socket:
        messages = []
        async for message in socket:
            messages.append(message)
            await asyncio.sleep(0.005)
            if len(messages) < 60:
                await socket.ping()
    *output, result = (one.data[1:] for one in messages if one.type is aiohttp.WSMsgType.BINARY)
    assert (sum(map(len, output)), json.loads(result)["status"]) == (2 << 20, "Success")
    assert sum(one.type is aiohttp.WSMsgType.PONG for one in messages) >= 32


async def test_a_stream_without_an_exit_code_is_a_failure(site):
    async def play(_start):
        yield ExecOutput(stdout=b"a part")

    site.agents.play = play
    assert "without an exit code" in (await site.run(EXEC))[1]["message"]


@pytest.mark.parametrize("is_websocket", [False, True])
async def test_a_log_that_breaks_ends_with_an_error(site, is_websocket):
    async def stream(*_):
        yield LogChunk(data=b"first line\n")
        raise UnavailableError(Code.UNAVAILABLE, "the agent does not answer: " + "語" * 100)

    site.agents.stream = stream
    if is_websocket:
        async with site.http.ws_connect(site.url("p/log")) as socket:
            assert [message.data async for message in socket] == [b"first line\n"]
        assert socket.close_code == aiohttp.WSCloseCode.INTERNAL_ERROR
    else:
        async with site.http.get(site.url("p/log")) as answer:
            with pytest.raises(aiohttp.ClientPayloadError):
                await answer.read()
