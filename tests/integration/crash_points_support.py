"""Helpers that ``test_crash_points`` shares with other test files."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from controlplane.base.failpoints import VARIABLE
from tests.integration.etcd_rig import free_port

REPOSITORY = Path(__file__).resolve().parents[2]
#: A limit that only detects hangs, because the machine may be busy.
_PATIENCE_S = 60.0
_WRITERS = 1


class DiedError(Exception):
    """The process ended before it answered."""


class Member:
    """The process of one replica, across restarts."""

    def __init__(self, name: str, folder: Path, cluster: str) -> None:
        self.name = name
        self._cluster = cluster
        self._ids = itertools.count()
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._process: asyncio.subprocess.Process | None = None
        self._reader: asyncio.Task[None] | None = None
        self.log = folder / f"{name}.log"
        self.data_dir = folder / name

    async def start(self, failpoint: str = "") -> None:
        with self.log.open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "tests.integration.crash_replica", self.name, str(self.data_dir),
                self._cluster,
                cwd=REPOSITORY, env={**os.environ, VARIABLE: failpoint},
                stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=log, limit=1 << 24,
            )  # fmt: skip
        self._reader = asyncio.create_task(self._read(self._process))

    async def _read(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        while line := await process.stdout.readline():
            answer = json.loads(line)
            waiter = self._waiting.pop(answer["id"], None)
            if waiter is not None and not waiter.done():
                waiter.set_result(answer)
        waiting, self._waiting = self._waiting, {}
        for waiter in waiting.values():
            if not waiter.done():
                waiter.set_exception(DiedError(self.name))

    async def ask(self, op: str, **request: str) -> dict[str, Any]:
        """Send a request. Raises DiedError."""
        process = self._process
        if process is None or process.returncode is not None or self._reader is None or self._reader.done():
            raise DiedError(self.name)
        assert process.stdin is not None
        number = next(self._ids)
        waiter = self._waiting[number] = asyncio.get_running_loop().create_future()
        process.stdin.write(json.dumps({"id": number, "op": op, **request}).encode() + b"\n")
        answer: dict[str, Any] = await waiter
        return answer

    async def ended(self) -> int:
        """Wait for the end of the process, and return its exit code."""
        assert self._process is not None
        assert self._reader is not None
        code = await self._process.wait()
        await self._reader
        return code

    async def kill(self) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.kill()
            await self.ended()


class Cluster:
    """Three members, and the acknowledged writes of the continuous load."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        names = ("a", "b", "c")
        cluster = json.dumps([(name, f"127.0.0.1:{free_port()}") for name in names])
        self.members = [Member(name, folder, cluster) for name in names]
        self.acknowledged: dict[str, str] = {}
        self._numbers = itertools.count()

    @asynccontextmanager
    async def writing(self) -> AsyncIterator[None]:
        """Keep one writer running at each live member."""
        writers = [asyncio.create_task(self._write(m)) for m in self.members for _ in range(_WRITERS)]
        try:
            yield
        finally:
            for writer in writers:
                writer.cancel()
            failures = await asyncio.gather(*writers, return_exceptions=True)
        for failure in failures:
            if isinstance(failure, Exception):
                raise failure

    async def _write(self, member: Member) -> None:
        while True:
            await self.put(member)

    async def put(self, member: Member) -> bool:
        number = next(self._numbers)
        key, value = f"key-{number}", f"value-{number}-" + os.urandom(60).hex()
        try:
            answer = await member.ask("put", key=key, value=value)
        except DiedError:
            await asyncio.sleep(0.02)
            return False
        if answer["acknowledged"]:
            self.acknowledged[key] = value
        return bool(answer["acknowledged"])

    async def leader(self, among: list[Member]) -> Member:
        """Wait for a leader that all these members follow."""
        for _ in patience("a leader"):
            names = {(await member.ask("status"))["leader"] for member in among}
            if len(names) == 1 and None not in names:
                found = [m for m in among if m.name in names]
                if found:
                    return found[0]
            await asyncio.sleep(0.02)
        raise AssertionError

    async def converge(self) -> None:
        """Wait until all three members have the same revision and the same hash."""
        for _ in patience("three equal replicas"):
            states = [await member.ask("status") for member in self.members]
            if all(s["ready"] for s in states) and len({(s["applied"], s["revision"], s["hash"]) for s in states}) == 1:
                return
            await asyncio.sleep(0.02)

    async def lose_nothing(self) -> None:
        for member in self.members:
            keys = (await member.ask("keys"))["keys"]
            lost = {key for key, value in self.acknowledged.items() if keys.get(key) != value}
            assert not lost, f"{member.name} lost {len(lost)} acknowledged writes, such as {min(lost)}"


def patience(what: str) -> Iterator[None]:
    end = time.monotonic() + _PATIENCE_S
    while time.monotonic() < end:
        yield
    raise AssertionError(f"waited {_PATIENCE_S:g} s for {what}")
