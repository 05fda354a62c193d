"""The process of an operator under test."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.errors import ConfigError

__all__ = ["OperatorProcess"]

_LOG_BYTES_MAX: Final = 8 << 20
_TAIL_BYTES: Final = 32 << 10
#: The state of a listening socket in /proc/net/tcp.
_LISTENING: Final = "0A"
#: Clients prefer these variables to a kubeconfig, and would reach another cluster.
_OTHER_CLUSTER: Final = ("KUBERNETES_SERVICE_HOST", "KUBERNETES_SERVICE_PORT", "KUBERNETES_MASTER")
_NO_PROXY: Final = ("NO_PROXY", "no_proxy")


class OperatorProcess:
    """Starts and kills an operator, with all processes that it has started. All starts write to the file ``log``."""

    def __init__(self, variables: Mapping[str, str], log: Path) -> None:
        self._variables = variables
        self._log = log
        self.environment = {name: value for name, value in os.environ.items() if name not in _OTHER_CLUSTER}
        self.environment |= {"PYTHONUNBUFFERED": "1", **variables}
        for name in _NO_PROXY:
            self.environment[name] = ",".join(filter(None, (os.environ.get(name), "127.0.0.1")))
        self._process: subprocess.Popen[bytes] | None = None
        #: The parent of each process of the machine, as it was when the process was first seen.
        self._parents: dict[int, int] = {}
        #: Is told the pid of each new process.
        self.on_start: Callable[[int], None] = lambda pid: None
        log.touch()

    def start(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        """Start the operator with the additional variables of its pod. Raises ConfigError if it cannot run."""
        reserved = (*_OTHER_CLUSTER, *_NO_PROXY, *self._variables)
        added = {name: value for name, value in variables.items() if name not in reserved}
        try:
            with self._log.open("ab") as log:
                self._process = subprocess.Popen(
                    command,
                    env=self.environment | added,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    process_group=0,
                )
        except OSError as error:
            raise ConfigError(f"cannot start the operator {command[0]}: {error.strerror}") from None
        self.on_start(self._process.pid)

    def kill(self) -> None:
        """Kill the operator with SIGKILL, if it runs."""
        if self._process is None:
            return
        with suppress(ProcessLookupError):  # the search for processes that have left the group takes time
            os.killpg(self._process.pid, signal.SIGSTOP)
        self._parents.clear()  # a number may have been reused
        for pid in self._family():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._process = None

    def exit_code(self) -> int | None:
        """Return the exit code if the operator has ended by itself."""
        if self._log.stat().st_size > _LOG_BYTES_MAX:
            self._log.write_text(self.log())
        return None if self._process is None else self._process.poll()

    def is_busy(self) -> bool:
        """Whether a thread of the operator runs or waits for a processor."""
        threads = (thread for pid in self._family() for thread in _entries(pid, "task"))
        return any(_status(thread)[:1] in ([b"R"], [b"D"]) for thread in threads)

    def ports(self) -> list[int]:
        """Return the TCP ports on which the operator listens."""
        # psutil's list of connections needs socket.inet_ntop, which pysyncobj replaces with a function that fails.
        files = set()
        for descriptor in (one for each in self._family() for one in _entries(each, "fd")):
            with suppress(OSError):  # it has been closed
                files.add(os.readlink(descriptor))
        rows = [row.split() for table in Path("/proc/self/net").glob("tcp*") for row in table.read_text().splitlines()]
        addresses = [row[1] for row in rows if row[3] == _LISTENING and f"socket:[{row[9]}]" in files]
        return sorted({int(address.rpartition(":")[2], 16) for address in addresses})

    def log(self, *, whole: bool = False) -> str:
        """Return the end of the operator's output, or all that is kept of it."""
        with self._log.open("rb") as file:
            start = file.seek(max(0, self._log.stat().st_size - (_LOG_BYTES_MAX if whole else _TAIL_BYTES)))
            text = file.read().decode(errors="replace")
        return text.partition("\n")[2] if start else text

    def _family(self) -> list[int]:
        """Return the operator's process and its descendants. Trials ask many times a second, so only new processes are
        read; psutil would read all processes of the machine each time."""
        if self._process is None or self._process.returncode is not None:
            return []
        known, self._parents = self._parents, {}
        for pid in psutil.pids():
            if pid in known:
                self._parents[pid] = known[pid]
            elif status := _status(f"/proc/{pid}"):
                self._parents[pid] = int(status[1])
        family = [self._process.pid]
        for member in family:
            family += [pid for pid, parent in self._parents.items() if parent == member and pid not in family]
        return family


def _status(folder: str) -> list[bytes]:
    """Return the state and the parent of a process or thread, or nothing if it has ended."""
    try:
        with open(f"{folder}/stat", "rb", buffering=0) as file:
            return file.read(512).rpartition(b") ")[2].split()[:2]
    except OSError:
        return []


def _entries(pid: int, folder: str) -> list[str]:
    """List a folder of a process in /proc. It is empty if the process has ended or hides it."""
    try:
        return [entry.path for entry in os.scandir(f"/proc/{pid}/{folder}")]
    except OSError:
        return []
