"""A process that serves the Services of a machine while an agent with the userspace proxy is replaced.

The stand-in is ``python -m node.edge`` of the installed release. It binds the same addresses as the agent
(SO_REUSEPORT), so one of them always listens. The next agent ends it. That agent may fail to start, so the
stand-in also has a time limit. During an upgrade or a return, the installed release is not that of the caller. So the
options, the variables and the line of the log that shows a listener must stay as they are in 0.9.0.
"""

from __future__ import annotations

import fcntl
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.network.policy_gate import FOLDER_VARIABLE, policy_folder
from controlplane.transport.tls import TlsFiles

__all__ = ["ProxyStandIn"]

log = logging.getLogger("quarterdeck.proxy")

_LIFE_S: Final = 60
#: The time that its connections get after the next agent serves.
_DRAIN_S: Final = 30
#: The longest wait for a new stand-in. Without a replica, it never serves.
_START_S: Final = 8.0
#: A younger stand-in is used again, because both the machine's command and its agent ask for one.
_FRESH_S: Final = 20.0
_POLL_S: Final = 0.1
#: The shell ends at once, so that the stand-in is no child of the caller. Its input is the locked record.
_DETACH: Final = 'exec 3<&0; "$@" <&3 >&2 & echo $!'


class ProxyStandIn:
    """The stand-in for the agent with this state directory. ``cwd`` is the agent's working directory."""

    def __init__(self, state_dir: Path, cwd: Path | None = None) -> None:
        self._cwd = cwd
        #: Contains the process ID, and is locked while the process runs.
        self._record = state_dir / "stand-in.pid"
        self._log = state_dir / "stand-in.log"
        self._policies = policy_folder(state_dir)
        self._clock = SystemClock()

    def start(self, endpoints: Sequence[str], tls: TlsFiles | None, node: str, address: str) -> None:
        """Start the stand-in, and wait until it serves. A failure is only logged, because the agent must be replaced in
        any case. Blocks."""
        try:
            if self._pid() and self._clock.wall_ms() / 1000 - self._record.stat().st_mtime < _FRESH_S:
                return
            self.stop()
            variables = {"QD_EDGE_NODE": node, "QD_EDGE_ADDRESS": address, FOLDER_VARIABLE: str(self._policies)}
            self._spawn(endpoints, tls, variables)
            if not self._serves():
                log.warning("event=stand_in_not_serving log=%s: Services fail until the next agent runs", self._log)
        except (OSError, subprocess.SubprocessError) as error:
            log.warning("event=stand_in_not_started reason=%s: Services fail until the next agent runs", error)

    def stop(self) -> None:
        """Let the stand-in finish its connections, and end. Returns at once. Does nothing if there is none."""
        if pid := self._pid():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        self._record.unlink(missing_ok=True)

    def _pid(self) -> int:
        try:
            with self._record.open() as record:
                try:
                    fcntl.flock(record, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    return int(record.read() or 0)
        except FileNotFoundError:
            pass
        return 0

    def _spawn(self, endpoints: Sequence[str], tls: TlsFiles | None, variables: dict[str, str]) -> None:
        files = ["--tls-ca", str(tls.ca), "--tls-cert", str(tls.cert), "--tls-key", str(tls.key)] if tls else []
        edge = [sys.executable, "-m", "node.edge", "--endpoints", ",".join(endpoints), *files]
        self._log.unlink(missing_ok=True)  # an earlier stand-in may still write to it
        with self._record.open("w+") as record, self._log.open("w") as output:
            fcntl.flock(record, fcntl.LOCK_EX)
            done = subprocess.run(
                ["/bin/sh", "-c", _DETACH, "sh", "timeout", "--foreground", str(_LIFE_S), *edge],
                stdin=record, stdout=subprocess.PIPE, stderr=output, text=True, start_new_session=True, check=True,
                env={**os.environ, **variables, "QD_EDGE_DRAIN": str(_DRAIN_S)}, cwd=self._cwd,
                timeout=_START_S,
            )  # fmt: skip
            record.write(done.stdout)

    def _serves(self) -> bool:
        """Wait until the stand-in has opened its listeners. Every cluster has a Service, that of the API."""
        deadline_s, before = self._clock.monotonic() + _START_S, 0
        while self._pid() and self._clock.monotonic() < deadline_s:
            threading.Event().wait(_POLL_S)
            listeners = self._log.read_bytes().count(b"event=listening")
            if listeners == before > 0:
                return True
            before = listeners
        return False
