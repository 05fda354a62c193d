"""Starts and asks the backup gateway (``recovery.gateway``). Its process runs only while there are jobs."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Protocol

from controlplane.base.errors import Code
from controlplane.client.interface import UnavailableError
from controlplane.kube.backups import BackupSettings
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.internal.v1.backup_gateway_pb2 import GatewayJobs, GatewayStatuses
from controlplane.pb.quarterdeck.v1.backup_pb2 import VolumeJob, VolumeJobStatus
from controlplane.transport.socket_calls import SocketCaller

__all__ = ["GatewayCalls", "GatewayProcess"]

#: The first call includes the start of the process.
_CALL_S: Final = 20.0
_IDLE_S: Final = 60.0


class GatewayCalls(Protocol):
    """The gateway of one term."""

    async def ask(self, node: Node, jobs: Sequence[VolumeJob]) -> Sequence[VolumeJobStatus]:
        """List all jobs of a node that use the repository, as in ``GatewayJobs``. Raises ApiError."""
        ...

    def close(self) -> None:
        """End all jobs, and start no more."""
        ...


class GatewayProcess:
    """Satisfies :class:`GatewayCalls`. ``tls_files`` are the CA, and a certificate and key that agents accept."""

    def __init__(self, tls_files: Sequence[Path], settings: BackupSettings) -> None:
        self._tls_files = tls_files
        self._settings = settings
        self._caller: SocketCaller | None = None
        self._starting = asyncio.Lock()
        self._idle: asyncio.TimerHandle | None = None
        self._is_closed = False

    async def ask(self, node: Node, jobs: Sequence[VolumeJob]) -> Sequence[VolumeJobStatus]:
        request = GatewayJobs(node=node, jobs=jobs)
        try:
            async with self._starting:
                if jobs and not self._is_closed and (self._caller is None or self._caller.closed.is_set()):
                    self._caller = await self._start()
                    request.settings = self._settings.encode()
            if jobs:
                self._stop_when_idle()
            if self._is_closed or self._caller is None or self._caller.closed.is_set():
                return []
            async with asyncio.timeout(_CALL_S):
                return GatewayStatuses.FromString(await self._caller.call("RunJobs", request.SerializeToString())).jobs
        except OSError as error:  # also a timeout, and the end of the process
            why = f"the backup gateway does not answer ({type(error).__name__}); see the log of the manager"
            raise UnavailableError(Code.UNAVAILABLE, why) from error

    async def _start(self) -> SocketCaller:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            command = [sys.executable, "-m", "controlplane.recovery.gateway", *map(str, self._tls_files)]
            process = subprocess.Popen(command, stdin=theirs.fileno())  # noqa: ASYNC220 - returns once it is loaded
            threading.Thread(target=process.wait, name="gateway-wait", daemon=True).start()
            _, caller = await asyncio.get_running_loop().create_connection(SocketCaller, sock=ours.dup())
        return caller

    def _stop_when_idle(self) -> None:
        if self._idle is not None:
            self._idle.cancel()
        self._idle = asyncio.get_running_loop().call_later(_IDLE_S, self._stop)

    def _stop(self) -> None:
        if self._caller is not None:
            self._caller.close()
        self._caller = None

    def close(self) -> None:
        self._is_closed = True
        self._stop()
