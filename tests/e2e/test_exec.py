"""Commands in pods through every replica, as kubectl and Python clients send them."""

from __future__ import annotations

import asyncio
import json
import os
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest
import yaml

from tests.e2e.support import PATIENCE_S, Qd, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "shell", "namespace": "default"},
    "spec": {"containers": [{"name": "main", "image": "host", "command": ["sleep", "600"]}]},
}
URL = "/api/v1/namespaces/default/pods/shell/exec?stdin=true&stdout=true&stderr=true"


@pytest.fixture(scope="module")
def qd(shared_cluster: Qd) -> Qd:
    manifest = shared_cluster.folder / "shell.json"
    manifest.write_text(json.dumps(POD))
    shared_cluster.ok("apply", "-f", str(manifest))
    wait_until(lambda: "Running" in shared_cluster.run("get", "pod", "shell").stdout, PATIENCE_S)
    return shared_cluster


@asynccontextmanager
async def running(qd: Qd, replica: str, *command: str) -> AsyncIterator[aiohttp.ClientWebSocketResponse]:
    config = yaml.safe_load((qd.root / "kubeconfig").read_text())
    cluster = next(one["cluster"] for one in config["clusters"] if one["name"] == replica)
    user = config["users"][0]["user"]
    tls = ssl.create_default_context(cafile=cluster["certificate-authority"])
    tls.load_cert_chain(user["client-certificate"], user["client-key"])
    url = cluster["server"] + URL + "".join(f"&command={one}" for one in command)
    async with (
        aiohttp.ClientSession() as http,
        http.ws_connect(url, ssl=tls, protocols=("v5.channel.k8s.io",)) as socket,
    ):
        yield socket
    await asyncio.sleep(0.1)  # aiohttp does not wait for the end of the TLS connection, and the event loop may end


async def said(socket: aiohttp.ClientWebSocketResponse) -> tuple[bytes, dict[str, Any]]:
    """The remaining output of the command, and its result."""
    *output, result = [message.data async for message in socket]
    return b"".join(one[1:] for one in output), json.loads(result[1:])


async def test_a_command_runs_through_every_replica(qd: Qd) -> None:
    sent = os.urandom(1 << 20)
    for replica in ("r1", "r2", "r3"):
        async with running(qd, replica, "sh", "-c", "cat;exit%203") as socket:
            await socket.send_bytes(b"\x00" + sent)
            await socket.send_bytes(b"\xff\x00")
            output, result = await said(socket)
        assert output == sent
        assert result["details"]["causes"] == [{"reason": "ExitCode", "message": "3"}]


async def test_a_command_outlives_the_leader_that_it_does_not_run_through(qd: Qd) -> None:
    leader = await qd.members().leader()
    follower = next(name for name in ("r1", "r2", "r3") if name != leader)
    async with running(qd, follower, "cat") as socket:
        await socket.receive()
        await asyncio.to_thread(qd.ok, "local", "kill", leader)
        await asyncio.sleep(3)
        await socket.send_bytes(b"\x00still here")
        await socket.send_bytes(b"\xff\x00")
        assert await said(socket) == (b"still here", {"metadata": {}, "status": "Success"})
    await asyncio.to_thread(qd.ok, "local", "up")  # starts the missing processes, and waits until all serve
