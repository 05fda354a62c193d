"""A real PostgreSQL in a StatefulSet, and a writer that records when each row was committed.

The pod puts its socket into a folder of the host that is named after its node. So the drill sees every running copy.
The tables and the write-ahead log have a claim each, so the database breaks if they come from different times.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import time
from pathlib import Path
from typing import Final

from controlplane.kube.backups import FAILOVER
from tools.drill.site import expect
from tools.harness.waiting import until

__all__ = ["CLAIM", "NAMESPACE", "WAL_CLAIM", "DrillDatabase", "claim_manifest", "find_postgres"]

NAMESPACE: Final = "shop"
CLAIM: Final = "data-db-0"
WAL_CLAIM: Final = "wal-db-0"
_CLAIM_SPEC: Final = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
_NOBODY: Final = 65_534
_ROW_S: Final = 0.02
#: PostgreSQL's images also create a database if the directory is empty. That is how a restore loses data unnoticed.
_SCRIPT: Final = """
set -e
sockets=/drill/$NODE; mkdir -p $sockets; rm -f $sockets/.s.* /data/pg/postmaster.pid
if [ ! -e /data/pg/PG_VERSION ]; then
  echo $NODE >> /drill/created; $BIN/initdb -D /data/pg -X /wal/pg -U drill -A trust -k -N
fi
exec $BIN/postgres -D /data/pg -k $sockets -c listen_addresses= -c shared_buffers=16MB \\
  -c dynamic_shared_memory_type=mmap
"""


def find_postgres() -> Path | None:
    """Return the folder of PostgreSQL's programs. Debian does not put it on the PATH."""
    folders = [*map(Path, os.get_exec_path()), *sorted(Path("/usr/lib/postgresql").glob("*/bin"), reverse=True)]
    return next((one for one in folders if all((one / name).exists() for name in ("initdb", "psql"))), None)


def claim_manifest(*, fails_over: bool) -> str:
    """Return the claim of the tables. The claim of the log never has the annotation."""
    metadata = {"name": CLAIM, "namespace": NAMESPACE, "annotations": {FAILOVER: json.dumps(fails_over)}}
    return json.dumps({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": _CLAIM_SPEC})


class DrillDatabase:
    """The database. ``committed`` has the time at which the writer saw each row committed, in milliseconds."""

    def __init__(self, folder: Path, programs: Path) -> None:
        self._shared = folder / "db"
        self._shared.mkdir()
        self._shared.chmod(0o777)
        self._programs = programs
        self._last_row = 0
        self._writer: asyncio.Task[None] | None = None
        self.committed: dict[int, float] = {}

    def manifest(self) -> str:
        node = {"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}
        container = {
            "name": "postgres", "image": "host", "command": ["sh", "-c", _SCRIPT],
            "env": [node, {"name": "BIN", "value": str(self._programs)}],
            "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in ("data", "wal", "drill")],
        }  # fmt: skip
        pod = {
            "containers": [container],
            "terminationGracePeriodSeconds": 1,
            "securityContext": {"runAsUser": _NOBODY, "runAsGroup": _NOBODY} if os.geteuid() == 0 else {},
            "volumes": [{"name": "drill", "hostPath": {"path": str(self._shared)}}],
        }
        spec = {
            "selector": {"matchLabels": {"app": "db"}},
            "template": {"metadata": {"labels": {"app": "db"}}, "spec": pod},
            "volumeClaimTemplates": [{"metadata": {"name": name}, "spec": _CLAIM_SPEC} for name in ("data", "wal")],
        }
        labels = {"pod-security.kubernetes.io/enforce": "privileged"}
        namespace = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": labels}}
        metadata = {"name": "db", "namespace": NAMESPACE}
        workload = {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": metadata, "spec": spec}
        return f"{json.dumps(namespace)}\n---\n{json.dumps(workload)}\n"

    async def _psql(self, node: str, *words: str) -> asyncio.subprocess.Process:
        pipe = asyncio.subprocess.PIPE
        return await asyncio.create_subprocess_exec(
            self._programs / "psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-h", self._shared / node, "-U", "drill",
            "-d", "postgres", *words,
            stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.DEVNULL, env={"PGCONNECT_TIMEOUT": "2"},
        )  # fmt: skip

    async def query(self, node: str, sql: str) -> str | None:
        """Return the result of the copy on a node, or None if it does not answer."""
        psql = await self._psql(node, "-c", sql)
        output, _ = await psql.communicate()
        return output.decode() if psql.returncode == 0 else None

    async def copies(self) -> list[str]:
        """Return the nodes on which the database answers."""
        nodes = sorted(path.name for path in self._shared.iterdir() if path.is_dir())
        return [node for node in nodes if await self.query(node, "select 1") is not None]

    async def node(self) -> str:
        """Wait until the database answers, and return its node."""
        copies: list[str] = await until("the database answers", self.copies)
        expect(len(copies) == 1, f"the database runs on {' and '.join(copies)}")
        return copies[0]

    async def start_writing(self) -> None:
        """Insert one row after the other, until the database goes away. Return after the first rows."""
        await self.stop_writing()
        node = await self.node()
        await self.query(node, "create table if not exists orders (id int primary key, note text)")
        self._writer = asyncio.create_task(self._write(node))
        await self.wait_for_rows()

    async def wait_for_rows(self) -> None:
        wanted = len(self.committed) + 10
        await until("the writer commits rows", lambda: len(self.committed) >= wanted)

    async def recycle_log(self) -> None:
        """Make PostgreSQL discard the part of its log that earlier copies of the tables need."""
        node = await self.node()
        for sql in ("select pg_switch_wal()", "checkpoint") * 3:
            expect(await self.query(node, sql) is not None, f"the database has refused: {sql}")
            await self.wait_for_rows()

    async def _write(self, node: str) -> None:
        psql = await self._psql(node)
        assert psql.stdin is not None
        assert psql.stdout is not None
        try:
            while True:
                self._last_row += 1
                psql.stdin.write(b"insert into orders values (%d, repeat('x', 500)) returning id;\n" % self._last_row)
                if not await psql.stdout.readline():
                    return
                self.committed[self._last_row] = time.time() * 1000
                await asyncio.sleep(_ROW_S)
        finally:
            psql.stdin.close()
            if not psql.stdout.at_eof():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(psql.pid, signal.SIGKILL)
            await psql.wait()

    async def stop_writing(self) -> None:
        if self._writer is not None:
            self._writer.cancel()
            await asyncio.wait({self._writer})

    async def verify(self, point_ms: float) -> str:
        """Check that every row that was committed before a time is there. Return a summary, and forget lost rows."""
        await self.stop_writing()
        rows = await self.query(await self.node(), "select id from orders")
        created = (self._shared / "created").read_text().split()
        expect(len(created) == 1, f"the pod has started on an empty directory on {created[-1]}")
        expect(rows is not None, "the table cannot be read")
        present = set(map(int, (rows or "").split()))
        owed = {row for row, at_ms in self.committed.items() if at_ms < point_ms}
        expect(owed, "no row was committed before the recovery point")
        expect(owed <= present, f"{len(owed - present)} rows from before the recovery point are missing")
        lost = len(self.committed.keys() - present)
        self.committed = {row: at_ms for row, at_ms in self.committed.items() if row in present}
        return f"all {len(owed)} rows from before the recovery point are there, {lost} later ones are lost"
