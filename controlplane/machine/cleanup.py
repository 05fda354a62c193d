"""Ends the processes and pods that a stopped replica or agent has left."""

from __future__ import annotations

import subprocess
import sys
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.errors import ConfigError
from controlplane.local.programs import environment
from controlplane.machine.settings import MachineSettings, flag_value

__all__ = ["kill_helpers", "remove_pods"]

_HELPERS: Final = frozenset(
    {("-m", "controlplane.manager"), ("-m", "node.ingress"), ("-m", "node.edge"), ("qd-holder", "dns")}
)
_HELPERS_S: Final = 5.0
_CLEANUP_S: Final = 300.0


def kill_helpers(folder: Path) -> None:
    """Kill the children of the replica and the agent, which may take some seconds to notice the end of their parent."""
    helpers = [
        one
        for one in psutil.process_iter(["cwd", "cmdline"])
        if one.info["cwd"] == str(folder.resolve()) and not _HELPERS.isdisjoint(pairwise(one.info["cmdline"] or ()))
    ]
    for one in helpers:
        with suppress(psutil.NoSuchProcess):
            one.kill()
    psutil.wait_procs(helpers, timeout=_HELPERS_S)


def remove_pods(state: Path, machine: MachineSettings) -> None:
    """Remove the pods that an agent has left running, or that it could not stop because it was killed."""
    if not any(state.glob("pods/*")):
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
