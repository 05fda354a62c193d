"""The process of the backup gateway. A manager starts it, with a socket as its standard input::

    python -m controlplane.recovery.gateway [CA CERTIFICATE KEY]

It exits when the manager closes the socket or exits.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from pathlib import Path
from typing import Final

from controlplane.api.nodes.agents import Agents
from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.processes.process import setup_logging
from controlplane.base.rand import SystemRand
from controlplane.pb.quarterdeck.internal.v1.backup_gateway_pb2 import GatewayJobs
from controlplane.recovery.gateway.jobs import BackupGateway
from controlplane.transport.socket_calls import Responder
from controlplane.transport.tls import Reloader, TlsFiles

#: The time in which cancelled jobs remove their locks.
_END_S: Final = 10.0


async def _serve(tls_files: list[Path]) -> None:
    gateway = BackupGateway(Agents(Reloader(TlsFiles(*tls_files)) if tls_files else None), SystemClock(), SystemRand())

    async def run_jobs(payload: bytes) -> bytes:
        return gateway.answer(GatewayJobs.FromString(payload)).SerializeToString()

    loop = asyncio.get_running_loop()
    responder = Responder({"RunJobs": run_jobs}, {}, lambda error: str(error).encode())
    await loop.create_connection(lambda: responder, sock=socket.socket(fileno=sys.stdin.fileno()))

    async def wait_for_end() -> None:
        await responder.closed.wait()
        loop.call_later(_END_S, os._exit, 1)

    await run_until_first(gateway.run(), wait_for_end())
    os._exit(0)  # a normal exit would wait for threads that hang in the backup location


if __name__ == "__main__":
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # `restic unlock` tests the owner of a lock with this signal
    signal.signal(signal.SIGINT, lambda *_: None)  # Ctrl-C also reaches the manager. restic must not inherit SIG_IGN.
    setup_logging()
    asyncio.run(_serve([Path(path) for path in sys.argv[1:]]))
