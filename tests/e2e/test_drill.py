"""A short drill with every quick disaster on one fleet, and a drill that is interrupted."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.e2e.support import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

_DRILL = [sys.executable, "-m", "tools.drill", "--fleet-keys", "300", "--without-etcd", "--without-data"]
_CLEANUP_S = 120


@contextmanager
def _running(command: list[str], **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Run a drill, and let it stop its cluster if the test ends early. After Ctrl-C or a timeout, ``subprocess.run``
    would kill the drill, and the cluster would keep running."""
    with subprocess.Popen(command, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options) as drill:
        try:
            yield drill
        finally:
            if drill.poll() is None:
                drill.terminate()
                try:
                    drill.communicate(timeout=_CLEANUP_S)
                except subprocess.TimeoutExpired:
                    drill.kill()
                    raise


def _started(tmp_path: Path, *argv: str) -> AbstractContextManager[subprocess.Popen[str]]:
    return _running([*_DRILL, *argv], env={**os.environ, "TMPDIR": str(tmp_path)})


def _left(tmp_path: Path) -> list[str]:
    """All processes that still run in the drill's folder or for it."""
    found = []
    for process in psutil.process_iter(["cmdline", "cwd"]):
        words = [str(process.info["cwd"] or ""), *(process.info["cmdline"] or [])]
        if process.pid != os.getpid() and any(str(tmp_path) in word for word in words):
            found.append(" ".join(words)[:200])
    return found


def test_a_fleet_comes_back_from_every_quick_disaster(tmp_path: Path) -> None:
    names = ["namespace deleted", "swapped live", "all replicas lost", "newest backup damaged"]
    with _started(tmp_path, "--port-base", "28000", *(f"--only={name}" for name in names)) as drill:
        out, said = drill.communicate(timeout=360)
    assert drill.returncode == 0, out + said
    lines = [re.split(r" {2,}", line.rstrip()) for line in out.splitlines()]
    headings, rows = lines[0], {line[0]: dict(zip(lines[0], line, strict=True)) for line in lines[1:-1]}
    assert list(rows) == names, out
    for name, row in rows.items():
        assert (row["VERDICT"], row["PODS RESTARTED"]) == ("PASS", "0"), name
        measured = {heading for heading in headings if row[heading].endswith(" s")}
        assert measured >= {"RECOVERY POINT", "RECOVERY TIME", "COMMAND"}, name
    assert "verdict: PASS (not compared with etcd: not asked for)" in out
    assert "0 of them were lost after" in said
    assert "the damaged snapshot was reported, and the one before it was restored, with the log" in said
    restored = "configmap, configmap, deployment, namespace, pod, replicaset, service, serviceaccount"
    assert f"8 objects were restored: {restored}" in said
    assert _left(tmp_path) == []


def _wait_for_cluster(drill: subprocess.Popen[str]) -> None:
    assert drill.stderr is not None
    assert any(line.startswith("drill: ") for line in drill.stderr), "the cluster did not start"


def test_an_interrupted_drill_leaves_nothing_running(tmp_path: Path) -> None:
    with _started(tmp_path, "--port-base", "28100", "--only", "all replicas lost") as drill:
        deadline_s = time.monotonic() + PATIENCE_S
        while not any("controlplane" in line for line in _left(tmp_path)):
            assert time.monotonic() < deadline_s, "nothing was started"
            assert drill.poll() is None
            time.sleep(0.1)
        drill.send_signal(signal.SIGINT)
        drill.communicate(timeout=_CLEANUP_S)
    assert drill.returncode == 130
    assert _left(tmp_path) == []


def test_further_signals_do_not_interrupt_the_cleanup(tmp_path: Path) -> None:
    """Regression: after a second signal, the drill deleted the records of its processes before it had stopped them."""
    with _started(tmp_path, "--port-base", "28100", "--only", "all replicas lost") as drill:
        _wait_for_cluster(drill)
        deadline_s = time.monotonic() + _CLEANUP_S
        while drill.poll() is None and time.monotonic() < deadline_s:
            drill.send_signal(signal.SIGINT)
            time.sleep(0.05)
    assert _left(tmp_path) == []


def test_an_interrupted_test_stops_its_drill(tmp_path: Path) -> None:
    """Regression: after Ctrl-C in pytest, the drill's cluster kept running."""
    with suppress(KeyboardInterrupt), _started(tmp_path, "--port-base", "28100") as drill:
        _wait_for_cluster(drill)
        raise KeyboardInterrupt
    assert drill.returncode == 130
    assert _left(tmp_path) == []
