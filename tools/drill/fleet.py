"""The fleet of a drill: a local cluster with pods and data, and the ``qd`` commands that an operator would type.

It also provides the observations for the verdict: the stored objects and the running processes.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from chaos.cluster.observe import processes_of_pods
from chaos.flood.h2client import CallFailedError, connect
from controlplane.base.errors import QuarterdeckError
from controlplane.cli.examples import examples_folder
from controlplane.local.cluster import FOLDER, LocalCluster
from controlplane.local.spec import ARCHIVE, plan
from controlplane.pb.etcd import rpc_pb2
from tools.bench.load import fill
from tools.bench.peers import PUT

__all__ = ["OWN", "CommandResult", "DrillFailedError", "Fleet"]

#: Prefix of the keys that a drill writes during its run. They are not compared.
OWN: Final = b"drill/"
_WEB: Final = examples_folder() / "web.yaml"
_FIRST_WRITE_MAX_S: Final = 120.0
#: Snapshots are frequent, so that a drill need not wait long for the next one. They are kept for longer than a drill
#: takes on a slow machine.
_SNAPSHOT_EVERY: Final = "10s"
_KEPT: Final = "last=60"
_INTERRUPT_S: Final = 30.0


class DrillFailedError(QuarterdeckError):
    """A drill did not end as required. The message says what was wrong."""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The result of a command."""

    code: int
    out: str
    err: str
    seconds: float


class Fleet:
    """Three replicas, three agents, and six pods behind a Service. Their files are under ``folder``."""

    def __init__(self, folder: Path, port_base: int) -> None:
        spec = plan(replicas=3, nodes=3, port_base=port_base, tls=False, archive=ARCHIVE)
        often = ("--archive-snapshot-every", _SNAPSHOT_EVERY, "--archive-keep", _KEPT)
        spec = dataclasses.replace(spec, extra_replica_args=often)
        self.root = folder / FOLDER
        self._port_base = port_base
        LocalCluster.create(self.root, spec)

    @property
    def cluster(self) -> LocalCluster:
        """The cluster as its folder describes it now. It is read on every access, because a restore replaces the
        cluster."""
        return LocalCluster.open(self.root)

    @property
    def replicas(self) -> Sequence[str]:
        return [replica.name for replica in self.cluster.spec.replicas]

    @property
    def archive(self) -> Path:
        return self.root / ARCHIVE

    async def up(self, keys: int, value_bytes: int = 1_000) -> None:
        """Start everything, wait until the Service answers, and write the keys."""
        up = ("local", "up", "--no-tls", "--port-base", str(self._port_base))
        await self.ok(*up, "--apply", str(_WEB), "--timeout", "120")
        await fill(self.cluster.spec.endpoints, keys, value_bytes)

    def down(self) -> None:
        """Stop everything and delete the folder."""
        self.cluster.down()
        self.cluster.destroy()

    # -- commands ------------------------------------------------------------------------------------------------

    async def qd(self, *argv: str) -> CommandResult:
        """Run a ``qd`` command and wait for its end."""
        began_s = time.monotonic()
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-c", "from controlplane.cli.main import main; main()", *argv,
            env={**os.environ, "QD_FOLDER": str(self.root), "QD_ENDPOINTS": "", "COLUMNS": "200"},
            stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        try:
            out, err = await child.communicate()
        except asyncio.CancelledError:
            # After this signal, the command stops the processes that it has started but not recorded yet.
            with contextlib.suppress(ProcessLookupError):
                child.send_signal(signal.SIGINT)
            await asyncio.wait({asyncio.ensure_future(child.communicate())}, timeout=_INTERRUPT_S)
            if child.returncode is None:
                child.kill()
                await child.wait()
            raise
        return CommandResult(child.returncode or 0, out.decode(), err.decode(), time.monotonic() - began_s)

    async def ok(self, *argv: str) -> CommandResult:
        """Run a ``qd`` command that must succeed. Raises DrillFailedError with its output if it fails."""
        done = await self.qd(*argv)
        if done.code:
            raise DrillFailedError(f"qd {' '.join(argv)} ended with {done.code}: {(done.err or done.out).strip()}")
        return done

    # -- disasters -----------------------------------------------------------------------------------------------

    def lose_everything(self) -> float:
        """Kill all replicas with SIGKILL and delete their disks. Return the monotonic time at which the last one was
        killed."""
        cluster = self.cluster
        for name in self.replicas:
            cluster.kill(name)
        dead_s = time.monotonic()
        for name in self.replicas:
            cluster.destroy_replica_data(name)
        return dead_s

    async def first_write(self, since_s: float) -> float:
        """Return the seconds from ``since_s`` until any replica acknowledges a write. All replicas are asked
        repeatedly."""
        put = rpc_pb2.PutRequest(key=OWN + b"first-write", value=b"x").SerializeToString()

        async def ask(endpoint: str) -> None:
            while True:
                with contextlib.suppress(OSError, CallFailedError, TimeoutError):
                    async with asyncio.timeout(2.0):
                        client = await connect(endpoint)
                        try:
                            await client.unary(PUT, put)
                        finally:
                            client.close()
                    return
                await asyncio.sleep(0.005)

        asking = [asyncio.create_task(ask(endpoint)) for endpoint in self.cluster.spec.endpoints]
        try:
            done, _ = await asyncio.wait(asking, timeout=_FIRST_WRITE_MAX_S, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in asking:
                task.cancel()
        if not done:
            raise DrillFailedError(f"no write was acknowledged within {_FIRST_WRITE_MAX_S:g} s")
        return time.monotonic() - since_s

    # -- observations --------------------------------------------------------------------------------------------

    def processes(self) -> Mapping[str, Sequence[int]]:
        """Return pod uid -> its process groups on this machine."""
        return processes_of_pods(self.cluster)

    async def restarts(self, before: Mapping[str, Sequence[int]]) -> int:
        """Count the previously running pods that do not run as the same processes any more, are missing in the API, or
        have restarted containers according to the API."""
        after = self.processes()
        pods = json.loads((await self.ok("get", "pods", "-A", "-o", "json")).out)["items"]
        restarted = {
            pod["metadata"]["uid"]: sum(c.get("restartCount", 0) for c in pod["status"].get("containerStatuses", ()))
            for pod in pods
        }
        return sum(1 for uid, groups in before.items() if after.get(uid) != groups or restarted.get(uid) != 0)

    async def equals(self, snapshot: Path, but: str) -> None:
        """Check that the cluster matches the snapshot, except for keys that begin with ``but``. Raises DrillFailedError
        if not."""
        found = await self.differences(snapshot)
        left = [d for d in found if not (d["kind"] == "Key" and d["name"].startswith(but))]
        if left:
            shown = ", ".join(f"{d['change']} {d['kind']} {d['namespace']}/{d['name']}" for d in left[:5])
            raise DrillFailedError(f"{len(left)} objects differ from the snapshot: {shown}")

    async def differences(self, snapshot: Path, *options: str) -> list[dict[str, Any]]:
        """Return the differences between the cluster and a snapshot, from ``qd diff -o json``. Raises
        DrillFailedError."""
        done = await self.qd("diff", str(snapshot), "-o", "json", *options)
        if done.code not in (0, 1):
            raise DrillFailedError(f"qd diff ended with {done.code}: {done.err.strip()}")
        found: list[dict[str, Any]] = json.loads(done.out)
        return found

    async def gone(self, kind: str, name: str) -> None:
        """Wait until the object no longer exists. Raises DrillFailedError on timeout."""
        deadline_s = time.monotonic() + 60.0
        while (await self.qd("get", kind, name)).code == 0:
            if time.monotonic() > deadline_s:
                raise DrillFailedError(f"{kind} {name} still exists after 60 s")
            await asyncio.sleep(0.1)

    async def settled(self) -> None:
        """Wait until every node is Ready and the Deployment has all its pods."""
        await self.ok("rollout", "status", "deployment/web", "--timeout", "60s")
        deadline_s = time.monotonic() + 30.0
        while time.monotonic() < deadline_s:
            status = json.loads((await self.qd("status", "-o", "json")).out or "{}")
            nodes = status.get("nodes", [])
            if len(nodes) == len(self.cluster.spec.nodes) and all(node["ready"] for node in nodes):
                return
            await asyncio.sleep(0.1)
        raise DrillFailedError("not every node is Ready 30 s after the restore")
