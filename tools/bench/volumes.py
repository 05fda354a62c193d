"""The case ``volumes``: back up and restore one volume with ``qd backup``, and with restic alone.

Our times are those of the whole commands. A restore ends when the files are on the disk, so restic is followed by
``sync``.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil

from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from tools.bench.context import BenchContext

__all__ = ["volumes"]

_QD: Final = str(Path(sys.executable).with_name("qd"))
_FILES: Final = 100
_FILE_BYTES: Final = 10_000_000
_CLAIM: Final = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "data", "annotations": {"volume.kubernetes.io/selected-node": "node-1"}},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1G"}}},
}


async def volumes(context: BenchContext) -> None:
    """Measure a volume of 1 GB of random data, on a new cluster in each round."""
    if shutil.which("restic") is None:
        context.skipped = "restic is not installed"
        return
    for _ in range(context.settings.rounds):
        context.step("a volume of 1 GB is backed up and restored, by qd backup and by restic alone")
        with tempfile.TemporaryDirectory(dir=context.folder) as folder:
            await asyncio.to_thread(_round, context, Path(folder))


def _round(context: BenchContext, folder: Path) -> None:
    def run(*argv: str) -> float:
        environment = {**os.environ, "RESTIC_PASSWORD": "bench", "RESTIC_CACHE_DIR": str(folder / "cache")}
        began_s = time.monotonic()
        done = subprocess.run(argv, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        if done.returncode != 0:
            raise RuntimeError(f"{' '.join(argv[1:3])} has failed: {done.stderr[-500:]}")
        return time.monotonic() - began_s

    def qd(*words: str) -> float:
        return run(_QD, "--folder", str(folder / FOLDER), *words)

    try:
        qd("local", "up", "--replicas", "1", "--nodes", "1", "--port-base", str(context.port_base))
        _measure(context, folder, qd, run)
    finally:
        qd("local", "down", "--destroy", "--yes")


def _measure(context: BenchContext, folder: Path, qd: Callable[..., float], run: Callable[..., float]) -> None:
    def note(name: str, ours_s: float, restic_s: float) -> None:
        context.figures.note(True, name, ours_s, "s", higher_is_better=False)
        context.figures.note(False, name, restic_s, "s", higher_is_better=False)

    cluster = LocalCluster.open(folder / FOLDER)
    (folder / "claim.json").write_text(json.dumps(_CLAIM))
    qd("apply", "-f", "claim.json")
    qd("backup", "enable", "place")
    qd("backup", "now")  # the volume is still empty
    run("restic", "-r", "alone", "init")
    (volume,) = (cluster.node_dir("node-1") / "volumes").glob("pvc-*")
    for number in range(_FILES):
        (volume / str(number)).write_bytes(os.urandom(_FILE_BYTES))
    os.sync()
    agent = psutil.Process(cluster.processes.pid("node-1"))
    before_bytes = _peak_bytes(agent)
    for name in ("first backup of 1 GB", "second backup, without changes"):
        note(name, qd("backup", "now"), run("restic", "-r", "alone", "backup", str(volume)))
    restic_s = run("restic", "-r", "alone", "restore", "latest", "--target", "back") + run("sync", "-f", "back")
    note("restore", qd("backup", "restore", "--claim", "data", "--as", "copy"), restic_s)
    grown_mb = (_peak_bytes(agent) - before_bytes) / 1e6
    context.figures.note(True, "growth of the agent's peak memory", grown_mb, "MB", higher_is_better=False)


def _peak_bytes(process: psutil.Process) -> int:
    """Return the most memory that a process has had so far."""
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM:"))
