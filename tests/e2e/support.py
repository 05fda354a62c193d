"""Runs the real ``qd`` in a folder of its own, and checks whether any of its processes still run."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from controlplane.qd.local_cluster.cluster import LocalCluster
from tests.waiting import wait_until as wait_until
from tools.harness.cluster import ClusterUnderTest

REPOSITORY = Path(__file__).resolve().parents[2]
WEB = REPOSITORY / "examples" / "web.yaml"
QD = Path(sys.executable).with_name("qd")
#: A generous limit, because the machine may be busy. Whatever takes this long is stuck.
PATIENCE_S = 60.0
#: An option for experiments whose tests do not check how fast the cluster is.
SLACK = ("--slack", "30")


class Qd:
    """Runs ``qd`` with a cluster under ``folder``."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.program = [str(QD)]
        self.root = folder / ".quarterdeck"
        self.environment = {**os.environ, "QD_FOLDER": str(self.root), "COLUMNS": "200"}
        self.environment.pop("QD_ENDPOINTS", None)

    def run(self, *argv: str, timeout_s: float = 200.0) -> subprocess.CompletedProcess[str]:
        """Run a command to its end."""
        return subprocess.run(
            [*self.program, *argv],
            cwd=self.folder,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def ok(self, *argv: str, timeout_s: float = 200.0) -> subprocess.CompletedProcess[str]:
        """Run a command that must succeed."""
        done = self.run(*argv, timeout_s=timeout_s)
        assert done.returncode == 0, f"qd {' '.join(argv)} ended {done.returncode}\n{done.stdout}\n{done.stderr}"
        return done

    def interrupted(self, *argv: str, when: Callable[[str], bool], timeout_s: float = 120.0) -> tuple[int, str]:
        """Run a command, and send it Ctrl-C once its standard error satisfies the condition. Return the exit code and
        standard error."""
        log = self.folder / "interrupted.log"
        with log.open("wb") as output:
            child = subprocess.Popen(
                [*self.program, *argv], cwd=self.folder, env=self.environment, stdout=output, stderr=output
            )
        try:
            wait_until(lambda: when(log.read_text()) or child.poll() is not None, timeout_s)
            assert child.poll() is None, f"it ended before it was interrupted:\n{log.read_text()}"
            child.send_signal(signal.SIGINT)
            return child.wait(timeout_s), log.read_text()
        finally:
            if child.poll() is None:
                child.kill()
                child.wait()

    def status(self) -> dict[str, Any]:
        """The output of ``qd status -o json``, once every running replica has answered and there is a leader.

        The command waits for the replicas only for a second or two. On a busy machine, they may be too slow, or elect
        another leader."""
        deadline_s = time.monotonic() + PATIENCE_S
        while True:
            found: dict[str, Any] = json.loads(self.run("status", "-o", "json").stdout)
            silent = [replica for replica in found["replicas"] if replica["role"] == "unreachable"]
            if (found["leader"] is not None and not silent) or time.monotonic() > deadline_s:
                return found

    def wait_healthy(self) -> None:
        """Wait until ``qd status`` reports every replica as healthy."""
        wait_until(lambda: all(replica["healthy"] for replica in self.status()["replicas"]), PATIENCE_S)

    def members(self) -> ClusterUnderTest:
        """The cluster as the folder describes it now."""
        return ClusterUnderTest(LocalCluster.open(self.root))

    def leader(self) -> str:
        """The leader's name. Coroutines use :meth:`members` instead."""
        return asyncio.run(self.members().leader())

    def kill_leader(self) -> str:
        """Kill the leader, and return its name. Coroutines use :meth:`members` instead."""
        return asyncio.run(self.members().kill_leader())

    def processes(self) -> list[str]:
        """Command lines of all processes that belong to this folder: those that work in it or have it as an argument.

        The search is repeated for up to five seconds, because killed processes may need a moment to end."""
        deadline_s = time.monotonic() + 5.0
        while (found := self._processes()) and time.monotonic() < deadline_s:
            time.sleep(0.05)
        return found

    def _processes(self) -> list[str]:
        mine = str(self.folder)
        found = []
        for process in psutil.process_iter(["cmdline", "cwd", "status"]):
            words = process.info["cmdline"] or []
            in_folder = str(process.info["cwd"] or "").startswith(mine)
            if process.info["status"] == psutil.STATUS_ZOMBIE or process.pid == os.getpid():
                continue
            if in_folder or any(mine in word for word in words):
                found.append(f"{process.pid}: {' '.join(words)[:200]}")
        return found

    def clean_up(self) -> None:
        """Stop the processes that a failed test has left."""
        if (self.root / "cluster.json").is_file():
            self.run("local", "down", "--destroy", "--yes")


@contextmanager
def cluster_up(folder: Path, *options: str) -> Iterator[Qd]:
    """Run ``qd local up`` with these options. Afterwards remove the cluster, and check that no process is left."""
    qd = Qd(folder)
    try:
        qd.ok("local", "up", *options)
        yield qd
    finally:
        qd.clean_up()
    assert qd.processes() == []
