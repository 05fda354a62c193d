"""Servers with the etcd API for tests: ours in this process, and the real etcd as a separate process."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import grpc

from controlplane.base.rand import SystemRand
from controlplane.etcd.auth import Passwords
from controlplane.etcd.kv import LocalKV
from controlplane.etcd.service import SERVICE_NAMES, add_services
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.store.store import Store
from controlplane.transport.channel import new_channel
from controlplane.transport.ports.http import ObservabilityServer
from controlplane.transport.server import HealthService, add_reflection, listen, new_server
from tests.conftest import find_program
from tests.fakes.raft import FakeRaft
from tests.ports import free_port

__all__ = ["Ours", "free_port", "ours", "real_etcd"]

#: Tests hash passwords with little effort, because many users log in.
_CHEAP_LOG2_COST = 1
_CHEAP_BCRYPT_COST = 4


@dataclass
class Ours:
    """A server with our etcd API on a FakeRaft."""

    endpoint: str
    raft: FakeRaft
    store: Store
    kv: LocalKV


@asynccontextmanager
async def ours() -> AsyncIterator[Ours]:
    """A running replica of ours."""
    store = Store(cluster_id=FakeRaft.CLUSTER_ID)
    raft = FakeRaft(store)
    kv = LocalKV(raft, store)
    kv.start()
    http = ObservabilityServer("127.0.0.1:0", {})
    await http.start()
    server = new_server(http1=http.connection)
    add_services(server, kv, raft, store, passwords=Passwords(SystemRand(), log2_cost=_CHEAP_LOG2_COST))
    health = HealthService(server, SERVICE_NAMES)
    add_reflection(server, SERVICE_NAMES)
    port = listen(server, "127.0.0.1:0")
    await server.start()
    await health.set_serving(True)
    try:
        yield Ours(f"127.0.0.1:{port}", raft, store, kv)
    finally:
        await server.stop(None)
        await http.stop()
        await kv.stop()


@asynccontextmanager
async def real_etcd(data_dir: Path) -> AsyncIterator[str]:
    """A single etcd member on loopback. Yields its client endpoint."""
    program = find_program("etcd")
    assert program is not None
    client, peer = free_port(), free_port()
    command = [
        program,
        "--name=solo",
        f"--data-dir={data_dir}",
        f"--listen-client-urls=http://127.0.0.1:{client}",
        f"--advertise-client-urls=http://127.0.0.1:{client}",
        f"--listen-peer-urls=http://127.0.0.1:{peer}",
        f"--initial-advertise-peer-urls=http://127.0.0.1:{peer}",
        f"--initial-cluster=solo=http://127.0.0.1:{peer}",
        "--log-level=error",
        f"--bcrypt-cost={_CHEAP_BCRYPT_COST}",
    ]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ETCD")}
    process = await asyncio.create_subprocess_exec(
        *command, env=environment, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL
    )
    try:
        endpoint = f"127.0.0.1:{client}"
        await _answers(endpoint, process)
        yield endpoint
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()


async def _answers(endpoint: str, process: asyncio.subprocess.Process) -> None:
    async with new_channel(endpoint) as channel:
        stub = rpc_pb2_grpc.KVStub(channel)
        while True:
            assert process.returncode is None, "etcd ended at once"
            try:
                await stub.Range(rpc_pb2.RangeRequest(key=b"x"), timeout=60, wait_for_ready=True)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
                await asyncio.sleep(0.05)
            else:
                return
