"""A replica gets logs, commands, connections and usage from a kubelet, as it does from an agent."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import web

from controlplane.api.destinations import Destination
from controlplane.kube.errors import ApiError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2 as pb
from controlplane.rest.kubelets import Kubelets
from controlplane.rest.spdy import FrameReader, FrameWriter, StreamData, SynStream
from controlplane.rest.upgrade import RawResponse
from tests.fakes.hanging import in_virtual_time, never

NODE = Node(metadata={"name": "k"})
FAILED = {
    "status": "Failure",
    "reason": "NonZeroExitCode",
    "details": {"causes": [{"reason": "ExitCode", "message": "3"}]},
}
USED = {"cpu": {"time": "2026-01-01T00:00:00Z", "usageNanoCores": 5}, "memory": {"workingSetBytes": 7}}


class FakeKubelet:
    """Answers with ``response``. On an upgraded connection, it echoes the input and then reports ``result``."""

    def __init__(self) -> None:
        self.port = 0
        self.asked: list[str] = []
        self.response = web.Response()
        self.result = b""
        self.calls = Kubelets(self, None)  # type: ignore[arg-type]

    async def of_node(self, _name: str) -> Destination:
        return Destination("http", "127.0.0.1", self.port)

    async def answer(self, request: web.Request) -> web.StreamResponse:
        self.asked.append(request.raw_path)
        if "Upgrade" not in request.headers:
            return self.response
        client, reader, writer = RawResponse("SPDY/3.1", {}), FrameReader(), FrameWriter()
        await client.prepare(request)
        streams: dict[str, int] = {}
        while received := await client.receive():
            for frame in reader.feed(received):
                if isinstance(frame, SynStream):
                    streams[frame.headers["streamtype"]] = frame.stream
                    await client.write(writer.reply(frame.stream))
                elif isinstance(frame, StreamData):
                    await client.write(writer.data(streams.get("stdout", frame.stream), frame.data, fin=frame.fin))
                    if frame.fin:
                        await client.write(writer.data(streams["error"], self.result, fin=True))
                        return client
        return client

    async def outputs(self, method: str, *inputs: Any) -> list[Any]:
        async def sent() -> AsyncIterator[Any]:
            for one in inputs:
                yield one
            await asyncio.Event().wait()  # the client stays connected

        return [one async for one in self.calls.stream(NODE, method, inputs[0] if method == "Logs" else sent())]

    async def exec(self) -> list[pb.ExecOutput]:
        start = pb.ExecStart(namespace="n", pod="p", container="c", command=["cat", "a&b"], stdin=True)
        return await self.outputs("Exec", pb.ExecInput(start=start), pb.ExecInput(stdin=b"hi"), pb.ExecInput(eof=True))

    async def forward(self) -> list[pb.ForwardOutput]:
        start = pb.ForwardInput(start=pb.ForwardStart(namespace="n", pod="p", port=80))
        return await self.outputs("Forward", start, pb.ForwardInput(data=b"hi"), pb.ForwardInput(eof=True))

    async def usage(self) -> pb.NodeUsage:
        return (await self.calls.ask(NODE, "Usage", pb.UsageRequest(), timeout_s=600)).nodes[0]


@pytest.fixture
async def kubelet() -> AsyncIterator[FakeKubelet]:
    made, app = FakeKubelet(), web.Application()
    app.router.add_route("*", "/{path:.*}", made.answer)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    made.port = runner.addresses[0][1]
    yield made
    await made.calls.close()
    await runner.cleanup()


async def test_the_options_of_a_log_reach_the_kubelet(kubelet: FakeKubelet) -> None:
    kubelet.response = web.Response(text="line\n")
    asked = pb.LogsRequest(namespace="n", pod="p", container="c", follow=True, tail_lines=0, since_ms=1000)
    assert b"".join(chunk.data for chunk in await kubelet.outputs("Logs", asked)) == b"line\n"
    assert kubelet.asked == ["/containerLogs/n/p/c?follow=true&tailLines=0&sinceTime=1970-01-01T00%3A00%3A01Z"]


@pytest.mark.parametrize(("status", "text"), [(400, "^waiting$"), (401, "clientCAFile"), (302, "status 302")])
async def test_a_refusal_is_reported_and_a_redirect_is_not_followed(
    kubelet: FakeKubelet, status: int, text: str
) -> None:
    kubelet.response = web.Response(status=status, text="waiting", headers={"Location": "/elsewhere"})
    with pytest.raises(ApiError, match=text):
        await kubelet.outputs("Logs", pb.LogsRequest(namespace="n", pod="p", container="c"))
    assert len(kubelet.asked) == 1


async def test_a_command_gets_its_input_and_reports_its_exit_code(kubelet: FakeKubelet) -> None:
    kubelet.result = json.dumps(FAILED).encode()
    assert await kubelet.exec() == [
        pb.ExecOutput(started=True),
        pb.ExecOutput(stdout=b"hi"),
        pb.ExecOutput(exit_code=3),
    ]
    assert kubelet.asked == ["/exec/n/p/c?command=cat&command=a%26b&input=1&output=1&error=1"]


@pytest.mark.parametrize(
    ("result", "text"), [(b"", "without the result"), (b'{"status": "Failure", "message": "no cat"}', "no cat")]
)
async def test_a_command_without_an_exit_code_fails(kubelet: FakeKubelet, result: bytes, text: str) -> None:
    kubelet.result = result
    with pytest.raises(ApiError, match=text):
        await kubelet.exec()


async def test_a_forwarded_connection_carries_data_and_errors(kubelet: FakeKubelet) -> None:
    ends = [pb.ForwardOutput(connected=True), pb.ForwardOutput(connected=False)]
    assert await kubelet.forward() == [ends[0], pb.ForwardOutput(data=b"hi"), ends[1]]
    kubelet.result = b"connection refused"
    with pytest.raises(ApiError, match="connection refused"):
        await kubelet.forward()


async def test_usage_leaves_out_containers_that_are_not_measured(kubelet: FakeKubelet) -> None:
    pod = {"podRef": {"namespace": "n", "name": "p"}, "containers": [{"name": "new"}, {"name": "c", **USED}]}
    kubelet.response = web.json_response({"node": USED, "pods": [pod]})
    usage = await kubelet.usage()
    assert (usage.cpu_nanocores, usage.memory_bytes, [one.container for one in usage.containers]) == (5, 7, ["c"])


@pytest.mark.parametrize(
    "body", [b"[]", b"{", b'{"node": {"cpu": {"time": 1}, "memory": {}}}', b" " * 3_000_000], ids=len
)
async def test_unusable_statistics_are_an_error_of_that_node(kubelet: FakeKubelet, body: bytes) -> None:
    kubelet.response = web.Response(body=body)
    with pytest.raises(ApiError, match="node k"):
        await kubelet.usage()


@pytest.mark.quick
@pytest.mark.parametrize(("timeout_s", "limit_s"), [(5, 5), (600, 30)])
def test_a_kubelet_that_never_answers_is_unavailable(
    timeout_s: int, limit_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ask() -> None:
        calls = FakeKubelet().calls
        try:
            await calls.ask(NODE, "Usage", pb.UsageRequest(), timeout_s=timeout_s)
        finally:
            await calls.close()

    monkeypatch.setattr("aiohttp.ClientSession.request", never)
    with pytest.raises(ApiError, match=f"does not answer within {limit_s} s"):
        in_virtual_time(ask())
