"""Ends the pods that a stopped agent has left."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.files.presence import glob
from controlplane.local.environment import environment
from controlplane.qd.machine.settings import MachineSettings, flag_value

__all__ = ["check_runtime", "remove_pods"]

_CLEANUP_S: Final = 300.0


def check_runtime(state: Path, before: MachineSettings, after: MachineSettings) -> None:
    """Raise ConfigError if the machine has pods that an agent with the new settings would not find."""
    old, new = (flag_value(one.node_args, "--runtime") or "process" for one in (before, after))
    if old != new and any(glob(state, "pods/*")):
        raise ConfigError(
            f"the pods here use --runtime={old}, so nothing was changed. First drain this machine, run `qd server "
            "--stop-pods`, and stop it. Then repeat this command with --leave-pods"
        )


def remove_pods(state: Path, machine: MachineSettings) -> None:
    """Remove the pods that an agent has left running, or that it could not stop because it was killed."""
    if not any(glob(state, "pods/*")):
        return
    command = [sys.executable, "-m", "node.cleanup", "--state-dir", str(state)]
    for flag in ("--runtime", "--cri-socket"):
        if (value := flag_value(machine.node_args, flag)) is not None:
            command += [flag, value]
    try:
        done = subprocess.run(
            command,
            cwd=state.parent,
            env=environment(),
            capture_output=True,
            text=True,
            timeout=_CLEANUP_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise ConfigError(f"the pods in {state} have not ended after {_CLEANUP_S:g} s; try again") from error
    if done.returncode != 0:
        raise ConfigError(f"the pods in {state} cannot be removed: {done.stderr.strip()}")
