"""Real, short-lived processes for the tests of ``controlplane.local``."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.waiting import wait_until

__all__ = ["ENVIRONMENT", "IGNORING_TERM", "SLEEPER", "script", "zombie"]

ENVIRONMENT = {"PATH": os.environ["PATH"]}
SLEEPER = ["sleep", "60"]
#: Prints "ready" when SIGTERM no longer ends it.
IGNORING_TERM = [
    sys.executable, "-ISc",
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', flush=True); time.sleep(60)",
]  # fmt: skip


def script(path: Path, body: str) -> str:
    """Write an executable shell script, and return its path."""
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)
    return str(path)


def zombie() -> subprocess.Popen[bytes]:
    """Return a process that has ended and was not waited for. Wait for it at the end of the test."""
    child = subprocess.Popen(["true"])
    wait_until(lambda: Path(f"/proc/{child.pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z")
    return child
