"""``python -m node`` from the view of an operator: signals, kill -9 and adoption, errors, health."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

from node.layout import read_json
from tests.ports import free_port
from tests.unit.node.runtime.process_support import alive
from tests.unit.node.support import FakeReplica, make_pod
from tests.waiting import eventually


async def start(*argv: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "node",
        *argv,
        stderr=asyncio.subprocess.PIPE,
        env={**os.environ, "GRPC_VERBOSITY": "NONE"},
    )


@asynccontextmanager
async def an_agent(state_dir: Path, replica: FakeReplica, *more: str) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await start(
        "--name", "node-1", "--endpoints", replica.endpoint, "--state-dir", str(state_dir), "--no-proxy", *more
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.send_signal(signal.SIGPWR)
        await process.communicate()


@pytest.fixture
async def replica() -> AsyncIterator[FakeReplica]:
    fake = FakeReplica()
    await fake.start()
    yield fake
    await fake.stop()


def container_pid(state_dir: Path, uid: str) -> int:
    (path,) = (state_dir / "pods" / uid / ".agent" / "containers").glob("[!.]*.json")
    record = read_json(path)
    assert record is not None
    return int(record["pid"])


@pytest.mark.slow
async def test_kill_9_of_the_agent_stops_no_pod_and_the_next_one_adopts_it(
    tmp_path: Path, replica: FakeReplica
) -> None:
    state_dir = tmp_path / "n"
    replica.assign(make_pod("a"))
    async with an_agent(state_dir, replica) as first:
        await eventually(lambda: replica.ready("uid-a"))
        pid = container_pid(state_dir, "uid-a")
        first.kill()
        await first.wait()
    assert alive(pid)
    await eventually(lambda: not replica.sessions)  # a status of the killed agent may still be on its way
    replica.statuses.clear()
    async with an_agent(state_dir, replica, "--stop-pods") as second:
        await eventually(lambda: replica.ready("uid-a"))
        assert container_pid(state_dir, "uid-a") == pid
        assert list(replica.hellos[-1].running_pod_uids) == ["uid-a"]
        second.send_signal(signal.SIGTERM)
        assert await second.wait() == 0
    assert not alive(pid)
    await eventually(lambda: replica.phase("uid-a") == "Failed")  # the last status may still be on its way


@pytest.mark.slow
@pytest.mark.parametrize(("signum", "flags"), [(signal.SIGTERM, []), (signal.SIGUSR1, ["--stop-pods"])])
async def test_an_agent_makes_room_for_the_next_one_and_leaves_it_the_pods(
    tmp_path: Path, replica: FakeReplica, signum: signal.Signals, flags: list[str]
) -> None:
    state_dir = tmp_path / "n"
    replica.assign(make_pod("a"))
    async with an_agent(state_dir, replica, *flags) as agent:
        await eventually(lambda: replica.ready("uid-a"))
        pid = container_pid(state_dir, "uid-a")
        agent.send_signal(signum)
        assert await agent.wait() == 0
    assert alive(pid)
    await eventually(lambda: [goodbye.drained for goodbye in replica.goodbyes] == [False])
    os.killpg(pid, signal.SIGKILL)


@pytest.mark.slow
async def test_an_agent_whose_replicas_are_all_gone_keeps_its_pods_and_says_so(
    tmp_path: Path, replica: FakeReplica
) -> None:
    state_dir = tmp_path / "n"
    replica.assign(make_pod("a"))
    port = free_port()
    async with an_agent(state_dir, replica, "--metrics-listen", f"127.0.0.1:{port}") as process:
        await eventually(lambda: replica.ready("uid-a"))
        pid = container_pid(state_dir, "uid-a")
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
            assert (await _get(http, "/readyz"))[0] == 200
            assert await _get(http, "/traffic") == (503, "the node serves no Services\n")
            metrics = (await _get(http, "/metrics"))[1]
            assert 'kubelet_node_name{node="node-1"} 1.0' in metrics
            await replica.stop()
            async with asyncio.timeout(60):
                while (await _get(http, "/readyz"))[0] == 200:  # noqa: ASYNC110 - until the agent has noticed
                    await asyncio.sleep(0.05)
            assert "no session with any control-plane replica" in (await _get(http, "/readyz?verbose"))[1]
            assert (await _get(http, "/livez"))[0] == 200
        assert alive(pid)
        process.send_signal(signal.SIGPWR)
        assert await process.wait() == 0
    assert not alive(pid)


async def _get(http: aiohttp.ClientSession, path: str) -> tuple[int, str]:
    async with http.get(path) as response:
        return response.status, await response.text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changed", "code", "said"),
    [
        (("--listen", "REPLICA"), 1, "stop the program that uses the port"),
        (("--metrics-listen", "REPLICA"), 1, "cannot serve metrics on"),
        (("--state-dir", "/no/such/place"), 2, "/no/such/place"),
        (("--capacity", "cpu=lots"), 2, "--capacity 'cpu=lots'"),
    ],
)
async def test_what_cannot_be_is_said_in_one_line(
    tmp_path: Path, replica: FakeReplica, changed: tuple[str, str], code: int, said: str
) -> None:
    flag, value = changed
    arguments = {"--name": "node-1", "--endpoints": replica.endpoint, "--state-dir": str(tmp_path / "n")}
    arguments[flag] = value.replace("REPLICA", replica.endpoint)
    process = await start("--no-proxy", *(part for pair in arguments.items() for part in pair))
    _, stderr = await asyncio.wait_for(process.communicate(), 60)
    assert process.returncode == code
    text = stderr.decode()
    assert text.startswith("Error: ")
    assert said in text
    assert "Traceback" not in text
