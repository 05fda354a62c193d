"""The agent runs the server only while its node has Ingresses, and survives the server's failures."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest

from controlplane.kube.ingresses import INGRESSES
from node.config import AgentConfig
from node.ingress.metrics_link import DESCRIPTOR_VARIABLE
from node.ingress.process import IngressProcess, server_argv
from node.ingress.view_relay import RELAY_VARIABLE
from tests.unit.api.support import Cluster
from tests.unit.node.ingress.support import IP, Api, backend


@asynccontextmanager
async def running(argv: Sequence[str]) -> AsyncIterator[tuple[Api, IngressProcess]]:
    api = Api(await Cluster().start())
    process = IngressProcess(api.client, IP, argv, clock=api.clock, rand=api.rand)
    task = asyncio.create_task(process.run())
    try:
        yield api, process
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.wait([task])
        await api.until(asyncio.create_task(process.stop()).done)


async def test_the_server_runs_only_for_ingresses_of_this_node_and_is_restarted() -> None:
    async with running(["cat"]) as (api, process):
        await api.put_ingress("elsewhere", "10.0.0.9", defaultBackend=backend("web"))
        await api.put_ingress("foreign", ingressClassName="nginx", defaultBackend=backend("web"))
        await api.pass_time(1, 1, 1)
        assert process.pid is None
        await api.put_ingress("shop", defaultBackend=backend("web"))
        await api.until(lambda: process.pid)
        os.kill(first := process.pid, signal.SIGKILL)
        await api.until(lambda: process.pid not in (None, first))
        second = psutil.Process(process.pid)
        await api.client.delete(INGRESSES, "shop", namespace="default")
        await api.until(lambda: process.pid is None)
        assert not second.is_running()


async def test_a_server_that_reports_nothing_is_down_in_the_metrics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.ingress.metrics_link.WAIT_S", 0.0)
    async with running(["cat"]) as (api, process):
        assert await process.metrics() == b""
        await api.put_ingress("shop", defaultBackend=backend("web"))
        await api.until(lambda: process.pid)
        assert (await process.metrics()).endswith(b"\nquarterdeck_ingress_up 0\n")


async def test_a_server_that_uses_too_much_memory_is_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    async with running(["cat"]) as (api, process):
        await api.put_ingress("shop", defaultBackend=backend("web"))
        await api.until(lambda: process.pid)
        first = process.pid
        monkeypatch.setattr("node.ingress.process.MEMORY_BYTES_MAX", -1)
        await api.until(lambda: process.pid not in (None, first))


async def test_a_server_that_cannot_start_does_not_stop_the_agent(caplog: pytest.LogCaptureFixture) -> None:
    async with running(["/no/such/program"]) as (api, _):
        await api.put_ingress("shop", defaultBackend=backend("web"))
        await api.until(lambda: caplog.text.count("event=ingress-process-failed") > 1)


@pytest.mark.slow
def test_the_real_server_ends_when_its_agent_is_gone(tmp_path: Path) -> None:
    view, metrics = socket.socketpair()
    links = {RELAY_VARIABLE: view.fileno(), DESCRIPTOR_VARIABLE: metrics.fileno()}
    env = os.environ | {name: str(descriptor) for name, descriptor in links.items()}
    with view, metrics, socket.socket() as no_replica:
        no_replica.bind((IP, 0))
        config = AgentConfig("n1", (f"{IP}:{no_replica.getsockname()[1]}",), tmp_path)
        done = subprocess.run(
            server_argv(config),
            input=b"",
            env=env,
            pass_fds=list(links.values()),
            capture_output=True,
            timeout=100,
            check=False,
        )
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("progress", ["", "."])
async def test_a_server_that_shows_no_progress_is_replaced(progress: str) -> None:
    async with running(["sh", "-c", f"printf '{progress}'; exec cat >/dev/null"]) as (api, process):
        await api.put_ingress("shop", defaultBackend=backend("web"))
        await api.until(lambda: process.pid)
        first = process.pid
        await api.until(lambda: process.pid not in (None, first))
