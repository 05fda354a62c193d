"""Stops the processes that a crashed machine command has left. systemd runs this as ``python -m
controlplane.qd.machine.leftovers FOLDER`` after the command has ended.

After a crash, the replica, the agent and the pods keep running, and systemd starts a new command for them some seconds
later. If the service is stopped before that, no command is left that could stop them. In that case this program stops
them as the command would have. Installed units contain the name of this module.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Final

import click

from controlplane.base.clock import Clock, SystemClock
from controlplane.local import pods
from controlplane.qd.machine.running import AGENT, COMMAND, REPLICA, MachineProcesses, processes_of
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.machine.unit import NAME

__all__ = ["end_if_stopped", "is_left"]

_POLL_S: Final = 0.2
#: Consecutive checks that must find the service stopped before processes are stopped.
_STOPPED_LOOKS: Final = 3


def is_left(folder: Path, machine: MachineSettings) -> bool:
    """Whether a process of the machine is running that must stop with the service."""
    processes = processes_of(folder)
    if processes.pid(AGENT) is not None or processes.pid(REPLICA) is not None:
        return True
    return not machine.leave_pods and bool(pods.running(folder / "node"))


async def end_if_stopped(folder: Path, machine: MachineSettings, state: Callable[[], str], clock: Clock) -> bool:
    """Wait until the service is stopped or runs the machine again. If it is stopped, stop the machine's remaining
    processes.

    Args:
        state: returns the ActiveState of the service.

    Returns:
        whether the processes were stopped.

    Raises:
        ConfigError: another command has started to run the machine.
    """
    seen = 0
    while seen < _STOPPED_LOOKS:
        found = state()
        if found == "active" and processes_of(folder).pid(COMMAND) is not None:
            return False
        # A service that was stopped after a crash is "failed". A service that waits for its restart is "activating".
        seen = seen + 1 if found in ("inactive", "failed") else 0
        await clock.sleep(_POLL_S)
    with MachineProcesses(folder, say=click.echo) as running:  # holds the machine's lock
        running.stop(machine)
    return True


def _state() -> str:
    show = ["systemctl", "show", "--value", "--property=ActiveState", NAME]
    return subprocess.run(show, capture_output=True, text=True, check=False).stdout.strip()


def main() -> None:
    """Stop the machine's remaining processes if its service is stopped."""
    folder = Path(sys.argv[1])
    machine = MachineSettings.load(folder)
    if machine is None or not is_left(folder, machine):
        return
    if asyncio.run(end_if_stopped(folder, machine, _state, SystemClock())):
        click.echo(f"{NAME} was stopped after its command had ended, so the replica and the agent were stopped now")


if __name__ == "__main__":
    main()
