"""Manages processes by name: starts them detached, records their pid and start time, and signals only recorded
processes.

A record remains after this program ends, so a later command finds the processes again. The start time and the boot id
protect against a pid that the system has given to another process since (``procfs``).

No process runs without a record. It begins as a shell that waits for a line of input. This program writes the line once
the record is written. If this program is killed before that, the shell ends. So every started process is either
recorded or ends.

The records have format version 1. Records of version 0.1 contain no format version.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from signal import SIGTERM, Signals

from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.files.atomic_files import replace_file
from controlplane.base.files.private_files import open_private
from controlplane.local.procfs import boot_id, stat_of

__all__ = ["ProcessError", "Processes"]


#: Processes that this program started and has not waited for, by pid. The dict is shared by all Processes objects, so
#: any of them can wait for a process that has ended. Processes are meant to outlive this program.
_children: dict[int, subprocess.Popen[bytes]] = {}
#: Format version of a record. A newer version is refused: if its process was treated as stopped, a second one would be
#: started.
_FORMAT_VERSION = 1
#: Maximum number of bytes that are read from the end of a log.
_TAIL_BYTES_MAX = 64 * 1024
#: The shell replaces itself with the program, which keeps the pid and the start time.
_WHEN_RECORDED = ("/bin/sh", "-c", 'read -r word && exec "$@" </dev/null', "sh")
_WHEN_RECORDED_AND_HELD = ("/bin/sh", "-c", 'read -r word && exec "$@"', "sh")


class ProcessError(QuarterdeckError):
    """A process did not start, or ended unexpectedly. The message ends with the last lines of its log."""


class Processes:
    """The processes recorded in one folder.

    Args:
        run_dir: the folder of the records.
        log_dir: the folder of the logs, to which the standard output and error of each process are appended.
    """

    def __init__(self, run_dir: Path, log_dir: Path) -> None:
        self._run_dir = run_dir
        self._log_dir = log_dir

    def log_path(self, name: str) -> Path:
        """Return the path of a process's log."""
        return self._log_dir / f"{name}.log"

    def start(self, name: str, argv: Sequence[str], *, env: Mapping[str, str], cwd: Path, held: bool = False) -> int:
        """Start a process in its own session, and return its pid. If a process of that name runs, return its pid
        instead. With ``held``, the process's standard input stays open until :meth:`release` writes a line to it. The
        program must wait for that line itself."""
        running = self.pid(name)
        if running is not None:
            return running
        self._log_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        if shutil.which(argv[0], path=env.get("PATH", os.defpath)) is None:
            raise ConfigError(f"cannot start {name}: {os.strerror(errno.ENOENT)}: {argv[0]}")
        first = _WHEN_RECORDED_AND_HELD if held else _WHEN_RECORDED
        try:
            with open(self.log_path(name), "ab", opener=open_private) as log:
                child = subprocess.Popen(
                    [*first, *argv],
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    env=dict(env),
                    cwd=cwd,
                    start_new_session=True,
                )
        except OSError as error:
            raise ConfigError(f"cannot start {name}: {error.strerror}: {error.filename}") from error
        try:
            self.enlist(name, child.pid, argv)
        except OSError as error:  # for example, the disk is full
            _close(child)  # the shell ends when its input closes
            child.wait()
            raise ConfigError(f"cannot start {name}: {error.strerror}: {error.filename}") from error
        _children[child.pid] = child
        assert child.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # the process has ended already; the caller finds out later
            child.stdin.write(b"recorded\n")
            child.stdin.flush()
        if not held:
            _close(child)
        return child.pid

    def enlist(self, name: str, pid: int, argv: Sequence[str]) -> None:
        """Record a running process: either this program or a child of it."""
        stat = stat_of(pid)
        assert stat is not None  # a child that has ended still has an entry until it is waited for
        record = {
            "version": _FORMAT_VERSION,
            "pid": pid,
            "start_ticks": stat.start_ticks,
            "boot_id": boot_id(),
            "argv": list(argv),
        }
        self._run_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
        replace_file(self._record(name), json.dumps(record).encode(), mode=0o644, durable=False)

    def release(self, name: str) -> None:
        """Let a process that was started with ``held`` continue. Does nothing if it has ended."""
        child = _children.get(self.pid(name) or 0)
        if child is not None and child.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                child.stdin.write(b"start\n")
            _close(child)

    def pid(self, name: str) -> int | None:
        """Return the pid of a running process, or None. A stopped process (SIGSTOP) counts as running.

        Raises:
            ConfigError: a newer version wrote the record.
        """
        try:
            record = json.loads(self._record(name).read_text())
            version = int(record.get("version", 1))
            if version > _FORMAT_VERSION:
                raise ConfigError(
                    f"{self._record(name)}: this file has format version {version}, but this program reads only up "
                    f"to {_FORMAT_VERSION}; use the newer program that started {name}"
                )
            pid, start_ticks, boot = int(record["pid"]), record["start_ticks"], record["boot_id"]
        except FileNotFoundError:
            return None
        except ValueError, TypeError, KeyError, AttributeError:
            return None  # the record was truncated by a crash of the machine, which also ended the process
        stat = stat_of(pid)
        runs = stat is not None and stat.alive and stat.start_ticks == start_ticks and boot == boot_id()
        # Read the state first and poll second. A process that ends in between is found by the next call.
        child = _children.get(pid)
        if child is not None and child.poll() is not None:
            del _children[pid]
            _close(child)
            return None
        return pid if runs else None

    def names(self) -> list[str]:
        """Return the names of all records, of running and ended processes."""
        return sorted(path.stem for path in self._run_dir.glob("*.json"))

    def signal(self, name: str, signum: signal.Signals) -> bool:
        """Send a signal to the process. Return False if it does not run."""
        pid = self.pid(name)
        if pid is None:
            return False
        try:
            os.kill(pid, signum)
        except ProcessLookupError:
            return False  # it ended before the signal was sent
        return True

    def stop(self, names: Sequence[str], *, timeout_s: float = 10.0, signum: Signals = SIGTERM) -> list[str]:
        """Send SIGTERM (or ``signum``) to all processes, wait, and kill those that still run. Return the names of the
        killed ones."""
        for name in names:
            # A stopped process (SIGSTOP) handles SIGTERM only after SIGCONT.
            if self.signal(name, signum):
                self.signal(name, signal.SIGCONT)
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline and any(self.pid(name) for name in names):
            time.sleep(0.02)
        killed = [name for name in names if self.signal(name, signal.SIGKILL)]
        for name in names:
            self.wait_gone(name)
            self._record(name).unlink(missing_ok=True)
        return killed

    def wait_gone(self, name: str, *, timeout_s: float = 30.0) -> None:
        """Wait until the process has ended. After SIGKILL this takes no time.

        Raises:
            ProcessError: the process still runs after ``timeout_s``.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            # Set before the check, so that a caller that was suspended still checks once more.
            is_late = time.monotonic() > deadline
            if (pid := self.pid(name)) is None:
                return
            if is_late:
                raise ProcessError(f"{name} (pid {pid}) does not stop")
            time.sleep(0.01)

    def log_tail(self, name: str, lines: int = 8, bytes_max: int = _TAIL_BYTES_MAX) -> str:
        """Return the last lines of a process's log, from at most its last ``bytes_max`` bytes."""
        try:
            with self.log_path(name).open("rb") as log:
                log.seek(max(0, log.seek(0, os.SEEK_END) - bytes_max))
                text = log.read().decode(errors="replace")
        except FileNotFoundError:
            return "(no log)"
        return "\n".join(text.splitlines()[-lines:])

    def _record(self, name: str) -> Path:
        return self._run_dir / f"{name}.json"


def _close(child: subprocess.Popen[bytes]) -> None:
    if child.stdin is not None:
        with contextlib.suppress(BrokenPipeError):  # unwritten data for a process that has ended
            child.stdin.close()
        child.stdin = None
