"""``qd chaos agent``: starts a chaos agent."""

from __future__ import annotations

import asyncio
import logging
import signal
from pathlib import Path

import click

from chaos.agent.config import ChaosAgentConfig
from chaos.agent.server import ChaosAgentServer
from controlplane.base.clock import SystemClock
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.processes.process import setup_logging
from controlplane.qd.cli_common.common import coroutine
from controlplane.transport.tls import Reloader, TlsFiles

__all__ = ["agent"]

log = logging.getLogger("quarterdeck.chaos-agent")
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.command()
@click.option("--config", required=True, type=_FILE, help="YAML file with the processes that the agent may break.")
@click.option("--listen", required=True, metavar="HOST:PORT", help="Address on which the agent accepts orders.")
@click.option("--tls-ca", required=True, type=_FILE, help="The cluster's CA certificate.")
@click.option("--tls-cert", required=True, type=_FILE, help="A certificate that is valid for this host.")
@click.option("--tls-key", required=True, type=_FILE, help="The key of the certificate.")
@coroutine
async def agent(config: Path, listen: str, tls_ca: Path, tls_cert: Path, tls_key: Path) -> None:
    """Inject faults into this machine's processes, for a chaos run on another machine. Undoes all faults before it
    ends.

    Anybody with an administrator's certificate can then kill the processes in CONFIG. TLS is required. Every order is
    written to audit.jsonl in the state directory of CONFIG.
    """
    setup_logging("info")
    clock = SystemClock()
    server = ChaosAgentServer(
        ChaosAgentConfig.load(config), Reloader(TlsFiles(tls_ca, tls_cert, tls_key), clock=clock), clock
    )
    stop = asyncio.Event()
    hang_up = [signal.SIGHUP] if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN else []  # nohup
    for signum in (signal.SIGTERM, signal.SIGINT, *hang_up):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    await server.start(listen)
    log.warning("chaos agent up: an administrator may break this machine's processes listen=%s", listen)
    keeping = asyncio.create_task(server.run())
    try:
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait({keeping, stopped}, return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if keeping.done():
            keeping.result()
    finally:
        keeping.cancel()
        await asyncio.wait({keeping})
        with keep_cancellation():
            await server.stop()
