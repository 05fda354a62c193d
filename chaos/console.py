"""``qd console`` shows the live state of the cluster in a browser. For a local cluster, it also has buttons that cause
faults."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import click

from chaos.cluster.cuts import LinkCuts
from chaos.run.progress import RunProgress
from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.rand import SystemRand
from controlplane.qd.cli_common.common import CliSettings, coroutine, err, settings_of
from controlplane.qd.cli_common.secret_output import echo_secret
from controlplane.qd.console.live import LiveSections
from controlplane.qd.console.live_view import console_client, live_view
from controlplane.qd.console.machine import FolderCluster
from controlplane.qd.console.server import ConsoleServer

__all__ = ["console", "machine_of", "opened"]


@click.command()
@click.option("--port", default=0, type=click.IntRange(0, 65535), help="Port on 127.0.0.1. Default: a free one.")
@click.pass_context
@coroutine
async def console(context: click.Context, port: int) -> None:
    """Show the cluster live in a browser, until Ctrl-C.

    Open the printed address. It contains a secret: anybody on this machine who has it can use your permissions. For a
    local cluster, the page has buttons to kill and restart control-plane replicas and nodes.
    """
    stopped = asyncio.Event()
    for signum in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(signum, stopped.set)
    settings = settings_of(context)
    async with opened(settings) as (live, machine), console_client(settings) as client:
        server = ConsoleServer(live, machine, clock=SystemClock(), rand=SystemRand(), client=client)
        await server.start(port)
        echo_secret(server.address)
        err.print("open this address in a browser on this machine; Ctrl-C stops the console")
        try:
            await run_until_first(live.run(), _until(stopped))
        finally:
            with keep_cancellation():
                await server.stop()


@asynccontextmanager
async def opened(settings: CliSettings) -> AsyncIterator[tuple[LiveSections, FolderCluster | None]]:
    """Yield the live view of the cluster in the settings. If it is a local cluster, also yield the local machine."""
    machine = machine_of(settings, settings.resolve_endpoints(), SystemClock())
    try:
        async with live_view(settings, None if machine is None else machine.view) as live:
            yield live, machine
    finally:
        if machine is not None:
            machine.close()


async def _until(event: asyncio.Event) -> None:
    await event.wait()


def machine_of(settings: CliSettings, endpoints: list[str], clock: SystemClock) -> FolderCluster | None:
    """Return the machine of the local cluster, if the endpoints belong to it."""
    if (cluster := settings.local_at(endpoints)) is None:
        return None
    return FolderCluster(cluster.root, clock, LinkCuts(cluster.root, SystemRand()), RunProgress(cluster.root, clock))
