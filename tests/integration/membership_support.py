"""Helpers that ``test_membership`` shares with other test files."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import grpc

from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.transport.channel import new_channel
from tests.integration.etcd_rig import free_port

#: A limit that only detects hangs, because the machine may be busy.
PATIENCE_S = 60.0


async def answered[T](ask: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request while the cluster has no leader or reports that it is unhealthy, as operators do."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            try:
                return await ask()
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise
            await asyncio.sleep(0.1)


class Member:
    """The process of one replica, and its client."""

    def __init__(self, name: str, root: Path) -> None:
        self.name = name
        self.root = root
        self.peer, self.client, self.metrics = (f"127.0.0.1:{free_port()}" for _ in range(3))
        self.process: asyncio.subprocess.Process | None = None
        self.channel = new_channel(self.client)
        self.kv = rpc_pb2_grpc.KVStub(self.channel)
        self.cluster = rpc_pb2_grpc.ClusterStub(self.channel)
        self.maintenance = rpc_pb2_grpc.MaintenanceStub(self.channel)

    @property
    def spec(self) -> str:
        return f"{self.name}={self.peer}@{self.client}@{self.metrics}"

    @property
    def log(self) -> str:
        return (self.root / f"{self.name}.log").read_text()

    async def start(self, cluster: str, *args: str) -> None:
        with (self.root / f"{self.name}.log").open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "controlplane", "--name", self.name,
                "--data-dir", str(self.root / self.name), "--initial-cluster", cluster, *args,
                stdout=log, stderr=log,
            )  # fmt: skip

    async def close(self) -> None:
        await self.channel.close()
        if self.process is not None and self.process.returncode is None:
            self.process.kill()
            await self.process.wait()

    async def exit_code(self) -> int:
        assert self.process is not None
        async with asyncio.timeout(PATIENCE_S):
            return await self.process.wait()

    async def status(self) -> rpc_pb2.StatusResponse:
        answer: rpc_pb2.StatusResponse = await self.maintenance.Status(
            rpc_pb2.StatusRequest(), timeout=PATIENCE_S, wait_for_ready=True
        )
        return answer

    async def members(self) -> Sequence[rpc_pb2.Member]:
        """The member list from a linearizable read."""
        listing = rpc_pb2.MemberListRequest(linearizable=True)
        return (
            await answered(lambda: self.cluster.MemberList(listing, timeout=PATIENCE_S, wait_for_ready=True))
        ).members

    async def keys(self) -> set[bytes]:
        """The keys of the writer."""
        everything = rpc_pb2.RangeRequest(key=b"k", range_end=b"l", keys_only=True)
        found = await answered(lambda: self.kv.Range(everything, timeout=PATIENCE_S, wait_for_ready=True))
        return {kv.key for kv in found.kvs}
