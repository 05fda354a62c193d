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
from node.runtime.runs import ContainerRun

__all__ = ["container_streams", "hold_terminal", "open_input", "open_terminal"]

_FOR_EVER_S = (1 << 31) - 1
_TERMINAL_HELPER = Path(__file__).with_name("terminal_helper.py")
_HELPER_SOURCE = _TERMINAL_HELPER.read_bytes()


def _helper_command() -> list[str]:
    """Return the command of this release's helper, even if another release has been installed over its file."""
    try:
        is_ours = _TERMINAL_HELPER.read_bytes() == _HELPER_SOURCE
    except FileNotFoundError:  # pip is replacing the package
        is_ours = False
    return [sys.executable, "-IS", *([str(_TERMINAL_HELPER)] if is_ours else ["-c", _HELPER_SOURCE.decode()])]


def open_terminal(run: ContainerRun, config: ContainerConfig) -> tuple[int, int]:
    """Open a terminal for a container. Return the container's end, and the PID of the process that holds the other end.
    Raises OSError."""
    ours, theirs = os.openpty()
    try:
        if config.run_as and os.geteuid() == 0:
            os.fchown(theirs, config.run_as[0], config.run_as[1])
        return theirs, hold_terminal(run, config, ours)
    except OSError:
        os.close(theirs)
        raise
    finally:
        os.close(ours)


def hold_terminal(run: ContainerRun, config: ContainerConfig, terminal: int) -> int:
    """Start the process that holds the agent's end of a container's terminal. Return its PID. Raises OSError."""
    argv = [*_helper_command(), str(terminal), *run.log_copy]
    with standard_streams(run.record, config, -1) as (stdin, stdout):
        return procs.spawn(argv, env=python_environment(), cwd="/", stdin=stdin, stdout=stdout, keep=[terminal])


@contextlib.contextmanager
def container_streams(run: ContainerRun, config: ContainerConfig, given: int) -> Iterator[tuple[int, int, int]]:
    """Yield a container's standard input, output and error, and start the process that writes its log if it needs one.

    Scripts in images open /dev/stderr by name, which would truncate a log file, so they get a pipe. The copy for
    collectors names the stream of each line, which takes two pipes. Raises OSError.
    """
    with standard_streams(run.record, config, given) as (stdin, output), contextlib.ExitStack() as opened:
        if config.tty or (run.root is None and not run.log_copy):
            yield stdin, output, output
            return
        pipes = [opened.enter_context(_pipe(config.run_as)) for _ in range(2 if run.log_copy else 1)]
        ours, theirs = zip(*pipes, strict=True)
        argv = [*_helper_command(), ",".join(map(str, ours)), *run.log_copy]
        run.update(writer_pid=procs.spawn(argv, env=python_environment(), cwd="/", stdout=output, keep=ours))
        yield stdin, theirs[0], theirs[-1]


@contextlib.contextmanager
def _pipe(owner: Sequence[int]) -> Iterator[tuple[int, int]]:
    ours, theirs = os.pipe()
    try:
        if os.geteuid() != 0:
            os.fchmod(theirs, 0o666)  # for subordinate IDs; other users of the host cannot reach the pipe
        elif owner:
            os.fchown(theirs, owner[0], owner[1])
        yield ours, theirs
    finally:
        os.close(ours)
        os.close(theirs)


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
