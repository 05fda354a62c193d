"""Replicas with a failing disk: the others acknowledge all writes, and the failed replica recovers without a restart of
its process."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from controlplane.base.failpoints import FILE_VARIABLE
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from tests.integration.crash_points_support import patience
from tests.integration.etcd_rig import free_port

REPOSITORY = Path(__file__).resolve().parents[2]
_DISK_MB = 100


@contextmanager
def small_disk(path: Path) -> Iterator[None]:
    path.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={_DISK_MB}m", "tmpfs", str(path)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", str(path)], check=True)


class Process:
    """One replica, started as users start it."""

    def __init__(self, name: str, folder: Path, cluster: str, *, client: str, http: str) -> None:
        self.client = client
        self._http = http
        self._failpoints = folder / f"{name}.failpoints"
        self.log = folder / f"{name}.log"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                [
                    sys.executable, "-m", "controlplane", "--name", name, "--data-dir", str(folder / name),
                    "--initial-cluster", cluster, "--snapshot-entries", "100", "--disk-reserve-bytes", "400000",
                ],
                cwd=REPOSITORY, env={**os.environ, FILE_VARIABLE: str(self._failpoints)}, stdout=log, stderr=log,
            )  # fmt: skip

    def arm(self, failpoints: str) -> None:
        self._failpoints.write_text(failpoints)
        self.process.send_signal(signal.SIGUSR2)

    def get(self, path: str) -> tuple[int, str]:
        try:
            with urllib.request.urlopen(f"http://{self._http}{path}", timeout=5) as answer:
                return answer.status, answer.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    async def until(self, ready: bool, says: str = "") -> str:
        """Wait until /readyz has this result and text."""
        for _ in patience(f"{self._http}/readyz to be {ready} and say {says!r}"):
            status, text = await asyncio.to_thread(self.get, "/readyz")
            if status == (200 if ready else 503) and says in text:
                return text
            await asyncio.sleep(0.05)
        raise AssertionError

    def metric(self, name: str) -> float:
        lines = self.get("/metrics")[1].splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    def stop(self) -> None:
        self.process.terminate()
        try:
            self.process.wait(20)
        except subprocess.TimeoutExpired:
            self.process.kill()
            self.process.wait()


class Writes:
    """Writes keys one after the other at one replica. Every write must be acknowledged."""

    def __init__(self, client: str) -> None:
        self._client = client
        self.done: dict[bytes, bytes] = {}

    @asynccontextmanager
    async def going_on(self) -> AsyncIterator[None]:
        async with grpc.aio.insecure_channel(self._client) as channel:
            writer = asyncio.create_task(self._write(rpc_pb2_grpc.KVStub(channel)))
            try:
                yield
            finally:
                writer.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await writer  # raises the error of a write that was not acknowledged

    async def _write(self, kv: Any) -> None:
        while True:
            key = b"key-%d" % len(self.done)
            value = os.urandom(1500)
            await kv.Put(rpc_pb2.PutRequest(key=key, value=value), timeout=60)
            self.done[key] = value

    async def all_at(self, client: str) -> None:
        """Wait until this replica alone returns all written keys."""
        # A fast machine writes more than the 4 MiB that a client accepts by default.
        async with grpc.aio.insecure_channel(client, options=[("grpc.max_receive_message_length", -1)]) as channel:
            kv: Any = rpc_pb2_grpc.KVStub(channel)
            for _ in patience("the replica to have caught up"):
                request = rpc_pb2.RangeRequest(key=b"key-", range_end=b"key.", limit=100_000, serializable=True)
                found = {found.key: found.value for found in (await kv.Range(request, timeout=60)).kvs}
                if self.done.items() <= found.items():
                    return
                await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a small disk: needs root")
async def test_a_replica_whose_disk_refuses_comes_back_when_it_does_not(tmp_path: Path) -> None:
    names = ("r1", "r2", "r3")
    ports = {name: [f"127.0.0.1:{free_port()}" for _ in range(3)] for name in names}
    cluster = ",".join(f"{name}={'@'.join(ports[name])}" for name in names)
    with small_disk(tmp_path / "r1"):
        r1, r2, r3 = replicas = [
            Process(name, tmp_path, cluster, client=client, http=http) for name, (_, client, http) in ports.items()
        ]
        writes = Writes(r2.client)
        try:
            for replica in replicas:
                await replica.until(ready=True)
            # One sync fails. Counted from the start of the replica, it could fail before the test looks.
            r3.arm("wal.sync.before=error:EIO@20")
            async with writes.going_on():
                await r3.until(ready=False, says="closed because of a disk error: failpoint wal.sync.before")
                await r3.until(ready=True)
            assert r3.metric("quarterdeck_disk_failures_total") == 1
            await writes.all_at(r3.client)
            # The disk is full until the test deletes a file. The replica closes when it has used its reserve.
            hog = tmp_path / "r1" / "hog"
            before = len(writes.done)
            async with writes.going_on():
                # Unbuffered, because a buffered file keeps the data that did not fit, and close() fails again.
                with hog.open("wb", buffering=0) as file:
                    for _ in range(16 * _DISK_MB):
                        try:
                            file.write(bytes(1 << 16))
                        except OSError:
                            break
                await r1.until(ready=False, says="closed because the disk is full: ")
                assert r1.get("/livez")[0] == 200, "nobody shall restart it for that"
                assert r1.metric("quarterdeck_disk_failed") == 1
                during = len(writes.done)
                for _ in patience("writes at the others"):
                    if len(writes.done) > during + 20:
                        break
                    await asyncio.sleep(0.05)
                hog.unlink()
                await r1.until(ready=True)
            assert len(writes.done) > before + 20
            for replica in replicas:
                await writes.all_at(replica.client)
            assert [replica.process.poll() for replica in replicas] == [None] * 3, "a process ended"
        finally:
            for replica in replicas:
                replica.stop()
