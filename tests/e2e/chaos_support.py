"""Helpers that ``test_chaos`` shares with other test files."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Any

from tests.e2e.support import QD, Qd


def undo_list(qd: Qd) -> list[dict[str, object]]:
    path = qd.root / "chaos" / "undo.json"
    found: list[dict[str, object]] = json.loads(path.read_text())["entries"] if path.exists() else []
    return found


def chaos_run(qd: Qd, *arguments: str, code: int = 0, **environment: str) -> dict[str, Any]:
    """Run Chaos Toolkit's own command, and return its journal. Its output must be its own log without a traceback of
    our code."""
    path = qd.folder / "journal.json"
    done = subprocess.run(
        [str(QD.with_name("chaos")), "--no-version-check", "--log-file", str(qd.folder / "chaos.log"), "run",
         "--journal-path", str(path), *arguments],
        cwd=qd.folder, env={**qd.environment, **environment}, capture_output=True, text=True, timeout=300, check=False,
    )  # fmt: skip
    said = done.stdout + done.stderr
    assert done.returncode == code, said
    assert not [word for word in ("Traceback", "RuntimeError", "never awaited", "Event loop") if word in said], said
    found: dict[str, Any] = json.loads(path.read_text())
    return found


def leftovers(qd: Qd) -> list[str]:
    """Return the processes, mounts and files that test machines have left."""
    mounts = [line for line in Path("/proc/mounts").read_text().splitlines() if str(qd.folder) in line]
    files = [str(path) for name in ("network", "hosts") if (path := qd.root / "machines" / name).exists()]
    return [*qd.processes(), *mounts, *files]
