"""The Unix socket over which an agent renews its ``ServingReport``, and the machine's command answers with its problem.

Each side thereby shows the other that it works. A renewal writes nothing to the disk, which may have failed.
"""

from __future__ import annotations

import logging
import socket
from contextlib import suppress
from functools import lru_cache
from math import inf
from pathlib import Path
from typing import Final

from controlplane.base.files.directories import socket_address
from controlplane.base.timing.default_timeouts import HUNG_S, PROGRESS_S
from controlplane.network.serving import ServingReport, report_path

__all__ = ["ReportReceiver", "ReportSender"]

log = logging.getLogger("quarterdeck.network")

_SOCKET: Final = "serving.sock"
_BYTES_MAX: Final = 1 << 16
#: How long the rules of a crashed agent count as up to date.
_ORPHANED_S: Final = 10.0
_decode: Final = lru_cache(maxsize=1)(ServingReport.decode)


def _new_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)


class ReportSender:
    """The side of the agent with this state directory."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / _SOCKET
        self._socket: socket.socket | None = None
        self._answer = ""
        #: How long reports have stayed without an answer. Pauses of this process do not count.
        self._unanswered_s = self._sent_s = 0.0

    @property
    def problem(self) -> str:
        """The problem of the command. Empty if it has none, or if no command has started this agent."""
        if self._unanswered_s <= HUNG_S:
            return self._answer
        state = "does not run" if self._socket is None else "hangs"
        return f"`qd server` {state}, so this machine holds no movable address and restarts no process. Restart it"

    def send(self, report: ServingReport, now_s: float) -> None:
        """Read the answers to earlier reports, and send this one."""
        self._unanswered_s += min(now_s - self._sent_s, PROGRESS_S)
        self._sent_s = now_s
        try:
            sock = self._socket or self._connect()
            with suppress(BlockingIOError):
                while True:
                    self._answer, self._unanswered_s = sock.recv(_BYTES_MAX).decode(errors="replace"), 0.0
            with suppress(BlockingIOError):  # the command does not read
                sock.send(report.encode())
        except OSError as error:
            self.close()
            if isinstance(error, FileNotFoundError):  # only a killed command leaves its socket behind
                self._answer, self._unanswered_s = "", 0.0

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _connect(self) -> socket.socket:
        self._socket = _new_socket()
        self._socket.bind("")  # the kernel chooses an address for the answers
        with socket_address(self._path) as address:
            self._socket.connect(address)
        return self._socket


class ReportReceiver:
    """The side of the command. It relies on the file until the first renewal, because the agent may still start."""

    def __init__(self, state_dir: Path) -> None:
        self._path, self._file = state_dir / _SOCKET, report_path(state_dir)
        self._file_version: tuple[int, int] | None = None
        self._report: ServingReport | None = None
        self._expires_s = inf
        self._is_renewed = False
        self.socket = _new_socket()
        try:
            state_dir.mkdir(mode=0o700, exist_ok=True)
            self._path.unlink(missing_ok=True)
            with socket_address(self._path) as address:
                self.socket.bind(address)
            self._path.chmod(0o600)  # pods of other users can traverse the directory
        except OSError as error:
            log.warning("event=agent_not_watched reason=%r", str(error))

    def current(self, now_s: float, problem: str = "") -> ServingReport | None:
        """Return the report, or None if it has expired. Answer new reports with ``problem``."""
        with suppress(BlockingIOError):
            while True:
                data, sender = self.socket.recvfrom(_BYTES_MAX)
                if (report := _decode(data)) is not None:
                    self._report, self._expires_s, self._is_renewed = report, now_s + report.valid_s, True
                with suppress(OSError):  # the agent has ended
                    self.socket.sendto(problem.encode(), sender or "")
        self._read_file(now_s)
        return self._report if now_s <= self._expires_s else None

    def close(self) -> None:
        self.socket.close()
        with suppress(OSError):  # the disk has become read-only
            self._path.unlink()

    def _read_file(self, now_s: float) -> None:
        try:
            found = self._file.stat()
        except OSError:
            self._report = self._report if self._is_renewed else None
            return
        version = found.st_ino, found.st_mtime_ns
        if version != self._file_version and (report := ServingReport.load(self._file)) is not None:
            self._file_version = version
            self._is_renewed &= not report.is_orphaned
            if not self._is_renewed:
                self._report, self._expires_s = report, now_s + _ORPHANED_S if report.is_orphaned else inf
