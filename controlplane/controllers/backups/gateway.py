"""Starts and asks the backup gateway (``recovery.gateway``). Its process runs only while there are jobs."""

from __future__ import annotations

import asyncio
import logging
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from controlplane.base.errors import Code
from controlplane.base.timing.backoff import doubled
from controlplane.client.interface import UnavailableError
from controlplane.kube.backups import BackupSettings
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.backup_gateway_pb2 import GatewayJobs, GatewayStatuses
from controlplane.pb.quarterdeck.v1.backup_pb2 import VolumeJob, VolumeJobStatus
from controlplane.transport.socket_calls import CallError, SocketCaller

__all__ = ["GatewayCalls", "GatewayProcess"]

log = logging.getLogger("quarterdeck.backup")

#: The first call includes the start of the process.
_CALL_S: Final = 20.0
_CALL_S_MAX: Final = 120.0
_IDLE_S: Final = 60.0
#: A process is killed if it outlives its socket by this time, which is more than its jobs may take to end.
_END_S: Final = 15.0


class _Child(NamedTuple):
    process: subprocess.Popen[bytes]
    caller: SocketCaller


class GatewayCalls(Protocol):
    """The gateway of one term."""

    async def ask(self, node: Node, jobs: Sequence[VolumeJob]) -> Sequence[VolumeJobStatus]:
        """List all jobs of a node that use the repository, as in ``GatewayJobs``. Raises ApiError."""
        ...

    def close(self) -> None:
        """End all jobs, and start no more."""
        ...


class GatewayProcess:
    """Satisfies :class:`GatewayCalls`. ``tls_files`` are the CA, and a certificate and key that agents accept.

    No call depends on an earlier one: each has the settings, and a process that hangs or has ended is replaced.
    The time limit of a call doubles after each timeout in a row, because the machine may be slow.
    """

    def __init__(self, tls_files: Sequence[Path], settings: BackupSettings) -> None:
        self._tls_files = tls_files
        self._settings = settings.encode()
        self._failures = 0
        self._child: _Child | None = None
        self._starting = asyncio.Lock()
        self._idle: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def ask(self, node: Node, jobs: Sequence[VolumeJob]) -> Sequence[VolumeJobStatus]:
        request = GatewayJobs(node=node, jobs=jobs, settings=self._settings if jobs else "")
        try:
            if jobs and not self._is_closed:
                await self._keep_running()
            if self._is_closed or self._child is None or self._child.caller.closed.is_set():
                return []
            return GatewayStatuses.FromString(await self._call(self._child, request)).jobs
        except (OSError, CallError) as error:  # also a timeout, and the end of the process
            why = f"the backup gateway does not answer ({type(error).__name__}); see the log of the manager"
            raise UnavailableError(Code.UNAVAILABLE, why) from error

    async def _call(self, child: _Child, request: GatewayJobs) -> bytes:
        try:
            async with asyncio.timeout(doubled(_CALL_S, self._failures, _CALL_S_MAX)):
                answer = await child.caller.call("RunJobs", request.SerializeToString())
        except TimeoutError:
            if child is self._child:
                log.warning("event=gateway_hangs pid=%d", child.process.pid)
                self._failures += 1
                self._child = None
            child.process.kill()
            raise
        self._failures = 0
        return answer

    async def _keep_running(self) -> None:
        async with self._starting:
            if self._child is None or self._child.caller.closed.is_set():
                self._stop()
                self._child = await self._start()
        if self._idle is not None:
            self._idle.cancel()
        self._idle = asyncio.get_running_loop().call_later(_IDLE_S, self._stop)

    async def _start(self) -> _Child:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            command = [sys.executable, "-m", "controlplane.recovery.gateway", *map(str, self._tls_files)]
            process = subprocess.Popen(command, stdin=theirs.fileno())  # noqa: ASYNC220 - returns once it is loaded
            threading.Thread(target=process.wait, name="gateway-wait", daemon=True).start()
            _, caller = await asyncio.get_running_loop().create_connection(SocketCaller, sock=ours.dup())
        return _Child(process, caller)

    def _stop(self) -> None:
        if self._child is not None:
            self._child.caller.close()
            killer = threading.Timer(_END_S, self._child.process.kill)
            killer.daemon = True
            killer.start()
        self._child = None

    def close(self) -> None:
        self._is_closed = True
        self._stop()
