"""The case ``database-pause``: how long a backup stops the clients of a busy PostgreSQL.

The node's volumes are on a new file system in a loop device, so the case needs root. The last backup is restored, and
PostgreSQL must recover from it with balanced accounts and with every transaction from before the backup.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from tools.bench.context import BenchContext

__all__ = ["database_pause", "scratch_file_system"]

_QD: Final = Path(sys.executable).with_name("qd")
_EXAMPLE: Final = Path(__file__).parents[2] / "examples/postgres.yaml"
_USER: Final = 65534
_NAMESPACE: Final = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}}
_CLAIM: Final = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "data-db-0", "annotations": {"volume.kubernetes.io/selected-node": "node-1"}},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1G"}}},
}
_START_S: Final = 300
_SCALE_PER_GB: Final = 64
_IS_BALANCED: Final = "select (select sum(abalance) from pgbench_accounts) = (select sum(delta) from pgbench_history)"
_COUNT: Final = "select count(*) from pgbench_history"


def _run(*argv: object) -> str:
    done = subprocess.run(
        list(map(str, argv)), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False
    )
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(done.args)} has failed: {done.stdout[-500:]}")
    return done.stdout.strip()


@contextmanager
def scratch_file_system(kind: str, size_bytes: int, directory: Path) -> Iterator[None]:
    """Mount a new file system on a directory. Its loop device has no cache of its own, like a disk."""
    with ExitStack() as stack:
        image = stack.enter_context(tempfile.NamedTemporaryFile(dir=directory.parent))
        image.truncate(size_bytes // 4096 * 4096)
        _run(f"mkfs.{kind}", "-q", image.name)
        device = _run("losetup", "--find", "--show", "--direct-io=on", image.name)
        stack.callback(_run, "losetup", "--detach", device)
        _run("mount", device, directory)
        stack.callback(_run, "umount", "--lazy", directory)
        yield


async def database_pause(context: BenchContext) -> None:
    """Measure each size on each file system, with one backup in each round."""
    settings = context.settings
    programs = ["restic", "pgbench", *(f"mkfs.{kind}" for kind in settings.file_systems)]
    if os.geteuid() != 0 or not all(map(shutil.which, programs)):
        context.skipped = f"it needs root and the programs {', '.join(programs)}"
        return
    for size_gb in settings.database_gb:
        with tempfile.TemporaryDirectory(prefix="qd-pgbench-") as template:
            data = await asyncio.to_thread(_create_data, Path(template), size_gb)
            for kind in settings.file_systems:
                context.step(f"a busy PostgreSQL with {size_gb:g} GB on {kind} is backed up and restored")
                with tempfile.TemporaryDirectory(dir=context.folder) as folder:
                    await asyncio.to_thread(_Database(context, Path(folder)).measure, data, size_gb, kind)


def _create_data(folder: Path, size_gb: float) -> Path:
    """Return a new data directory with the tables of pgbench."""
    os.chown(folder, _USER, _USER)
    programs, data = max(Path("/usr/lib/postgresql").glob("*/bin")), folder / "postgres"
    as_user = ("setpriv", "--reuid", _USER, "--regid", _USER, "--clear-groups")
    _run(*as_user, programs / "initdb", "--username=postgres", "--auth=trust", "--no-locale", data)
    control = (*as_user, programs / "pg_ctl", "-D", data, "-t", _START_S, "-l", folder / "log")
    _run(*control, "start", "-o", f"-k {folder} -c listen_addresses= -c wal_level=minimal -c max_wal_senders=0")
    try:
        _run("pgbench", "-h", folder, "-U", "postgres", "-iq", "-s", round(size_gb * _SCALE_PER_GB), "postgres")
    finally:
        _run(*control, "stop")
    return data


class _Database:
    """The example's PostgreSQL in a new cluster. Its clients run outside the pod, so they are not paused."""

    def __init__(self, context: BenchContext, folder: Path) -> None:
        self._context = context
        self._folder = folder
        self._sockets: set[Path] = set()
        self._link = folder / "socket"
        self._address = ("-h", str(self._link), "-U", "postgres", "postgres")

    def _qd(self, *words: object) -> str:
        return _run(_QD, "--folder", self._folder / FOLDER, *words)

    def measure(self, data: Path, size_gb: float, kind: str) -> None:
        with ExitStack() as stack:
            stack.callback(self._qd, "local", "down", "--destroy", "--yes")
            self._qd("local", "up", "--replicas", 1, "--nodes", 1, "--port-base", self._context.port_base)
            node = LocalCluster.open(self._folder / FOLDER).node_dir("node-1")
            stack.enter_context(scratch_file_system(kind, round((2.5 * size_gb + 7) * 1e9), node / "volumes"))
            (self._folder / "claim.yaml").write_text(f"{json.dumps(_NAMESPACE)}\n---\n{json.dumps(_CLAIM)}")
            self._qd("apply", "-n", "shop", "-f", self._folder / "claim.yaml")
            self._qd("backup", "enable", self._folder / "place")
            self._qd("backup", "now")  # of the empty volume, so that no scheduled backup starts later
            (volume,) = node.glob("volumes/pvc-*")
            _run("cp", "-a", "--sparse=never", data, volume)
            _run("sync", "-f", volume)
            self._qd("apply", "-n", "shop", "-f", _EXAMPLE)
            self._connect(node)
            for _ in range(self._context.settings.rounds):
                committed = self._back_up_under_load(node, f"{kind}, {size_gb:g} GB")
            self._qd("backup", "restore", "-n", "shop", "--as", "copy")
            self._connect(node)
            if self._query(_IS_BALANCED) != "t" or int(self._query(_COUNT)) < committed:
                raise RuntimeError(f"the restored database on {kind} is inconsistent, or lacks transactions")

    def _connect(self, node: Path) -> None:
        """Wait for the server of a new pod. A link gives its socket a path that is short enough."""
        for _ in range(_START_S):
            for socket in set(node.glob("pods/*/.tmp/.s.PGSQL.5432")) - self._sockets:
                self._link.unlink(missing_ok=True)
                self._link.symlink_to(socket.parent)
                with suppress(RuntimeError):  # it is still starting
                    self._query("select 1")
                    self._sockets.add(socket)
                    return
            time.sleep(1)
        raise RuntimeError(f"PostgreSQL has not started within {_START_S} s")

    def _query(self, sql: str) -> str:
        return _run("psql", *self._address, "-XAtc", sql)

    def _back_up_under_load(self, node: Path, name: str) -> int:
        """Note the figures of one backup. Return the number of transactions that were committed before it."""
        argv = ["pgbench", *self._address, "-n", "-c", "4", "-T", "86400", "--log"]
        with (
            ThreadPoolExecutor() as threads,
            subprocess.Popen(argv, cwd=self._folder, stdout=subprocess.DEVNULL) as load,
        ):
            try:
                time.sleep(self._context.settings.seconds)
                committed, began_s = int(self._query(_COUNT)), time.time()
                backup = threads.submit(self._qd, "backup", "now")
                while not (backup.done() or any(node.glob("volumes/.staged-copy-*/tree"))):
                    time.sleep(0.2)
                time.sleep(self._context.settings.seconds)  # the upload has begun, and is faster without the load
                if load.poll() is not None:
                    raise RuntimeError("pgbench has ended during the backup")
            finally:
                load.terminate()
        said, took_s = backup.result(), time.time() - began_s
        lines = (self._folder / f"pgbench_log.{load.pid}").read_text().splitlines()[:-1]
        ends_s = [int(words[4]) + int(words[5]) / 1e6 for words in map(str.split, lines)]
        gaps_s = [end_s - before_s for before_s, end_s in itertools.pairwise(ends_s) if end_s > began_s]
        if (pause := re.search(r"paused for ([\d.]+) s", said)) is None:
            raise RuntimeError(f"the backup has reported no pause: {said}")
        for figure, value, unit in (
            ("longest time without a commit", max(gaps_s), "s"),
            ("reported pause", float(pause[1]), "s"),
            ("whole backup", took_s, "s"),
            ("commits", len(gaps_s) / sum(gaps_s), "/s"),
        ):
            self._context.figures.note(True, f"{name}: {figure}", value, unit, higher_is_better=unit == "/s")
        return committed
