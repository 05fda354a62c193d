"""Opens the standard input, the output and the terminal of a container that runs as processes.

The agent holds none of these descriptors, so that containers can outlive it.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from node.runtime import procs
from node.runtime.base import ContainerConfig
from node.runtime.mounts import python_environment
from node.runtime.record import ContainerRecord

__all__ = ["hold_terminal", "open_input", "open_output", "open_terminal", "standard_streams"]

_FOR_EVER_S = (1 << 31) - 1
_TERMINAL_HELPER = Path(__file__).with_name("terminal_helper.py")


def open_terminal(record: ContainerRecord, config: ContainerConfig) -> tuple[int, int]:
    """Open a terminal for a container. Return the container's end, and the PID of the process that holds the other end.
    Raises OSError."""
    ours, theirs = os.openpty()
    try:
        if config.run_as and os.geteuid() == 0:
            os.fchown(theirs, config.run_as[0], config.run_as[1])
        return theirs, hold_terminal(record, config, ours)
    except OSError:
        os.close(theirs)
        raise
    finally:
        os.close(ours)


def hold_terminal(record: ContainerRecord, config: ContainerConfig, terminal: int) -> int:
    """Start the process that holds the agent's end of a container's terminal. Return its PID. Raises OSError."""
    argv = [sys.executable, "-IS", str(_TERMINAL_HELPER), str(terminal)]
    with standard_streams(record, config, -1) as (stdin, stdout):
        return procs.spawn(argv, env=python_environment(), cwd="/", stdin=stdin, stdout=stdout, keep=[terminal])


def open_output(log_file: int, owner: Sequence[int]) -> tuple[int, int]:
    """Open a pipe to a log. Return its writing end, and the PID of the process that copies the data to the log.

    The pipe is necessary because scripts in images open /dev/stderr by name. If it were the log file, this would
    truncate the log. Raises OSError.
    """
    ours, theirs = os.pipe()
    try:
        if os.geteuid() != 0:
            os.fchmod(theirs, 0o666)  # for subordinate IDs; other users of the host cannot reach the pipe
        elif owner:
            os.fchown(theirs, owner[0], owner[1])
        argv = [sys.executable, "-IS", str(_TERMINAL_HELPER), str(ours)]
        return theirs, procs.spawn(argv, env=python_environment(), cwd="/", stdout=log_file, keep=[ours])
    except OSError:
        os.close(theirs)
        raise
    finally:
        os.close(ours)


def open_input(record: ContainerRecord) -> tuple[int, int]:
    """Open a pipe for the input of a container. Return the container's end, and the PID of the process that holds the
    other end. The input ends when this process ends. Raises OSError."""
    theirs, ours = os.pipe()
    # The first marker ends this process with the container. By the second one, it can be ended alone.
    env = {"PATH": os.environ.get("PATH", os.defpath), procs.MARKER: record.id, procs.COMMAND_MARKER: record.id}
    try:
        return theirs, procs.spawn(("sleep", str(_FOR_EVER_S)), env=env, cwd="/", stdout=ours)
    except OSError:
        os.close(theirs)
        raise
    finally:
        os.close(ours)


@contextlib.contextmanager
def standard_streams(record: ContainerRecord, config: ContainerConfig, given: int) -> Iterator[tuple[int, int]]:
    """Yield the descriptors of a container's input and output. ``given`` is its terminal or its standard input; -1: the
    container has neither."""
    if given >= 0 and config.tty:
        yield given, given
        return
    with contextlib.ExitStack() as opened:
        if given < 0:
            given = _silence(Path(record.log_path)) if config.stdin else os.open(os.devnull, os.O_RDONLY)
            opened.callback(os.close, given)
        yield given, opened.enter_context(open(record.log_path, "ab")).fileno()


def _silence(beside: Path) -> int:
    """Open an input that never has data and never ends. It is a pipe whose reader also holds the writing end."""
    path = beside.with_suffix(".stdin")
    path.unlink(missing_ok=True)
    os.mkfifo(path, 0o600)
    try:
        return os.open(path, os.O_RDWR)
    finally:
        path.unlink()
