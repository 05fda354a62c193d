"""``python -m node.ingress``: the process that serves the Ingresses of a node. Its agent starts it."""

from __future__ import annotations

import asyncio
import os
import resource
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import click
import uvloop

from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.processes.process import LEVELS, setup_logging
from controlplane.base.processes.signals import STOP_S, on_signals
from controlplane.base.rand import SystemRand
from controlplane.base.timing.default_timeouts import PROGRESS_S
from controlplane.client.endpoints import parse_endpoints
from controlplane.client.events import EventRecorder
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.replicas import follow_replicas
from controlplane.network.policy_gate import PolicyGate
from controlplane.node_views.contents import INGRESS_SECRETS
from controlplane.node_views.node_view import NodeView
from controlplane.transport.tls import Reloader, TlsFiles
from node.ingress.metrics_link import DESCRIPTOR_VARIABLE, answer_agent
from node.ingress.process import LINGER
from node.ingress.server import IngressServer
from node.ingress.view_relay import INGRESS_KINDS, relayed_updates
from node.proxy.silence import SilentMachines

__all__ = ["main"]

#: How long the process outlives an agent that another agent replaces.
_LINGER_S: Final = 30.0
#: If memory runs out, the kernel ends this process before the agent and the replica.
_OOM_SCORE_ADJUSTMENT: Final = "500"
_READ_BYTES: Final = 1 << 16


async def _serve(
    name: str, address: str, endpoints: list[str], files: TlsFiles | None, *, discover: bool, stale_lists: bool
) -> None:
    clock, rand, loop = SystemClock(), SystemRand(), asyncio.get_running_loop()
    tls = Reloader(files, clock=clock) if files is not None else None
    stop, lingers, orphaned = asyncio.Event(), asyncio.Event(), asyncio.Event()
    on_signals({signal.SIGTERM: stop.set, signal.SIGINT: stop.set}, limit_s=STOP_S)
    signal.signal(LINGER, lambda _number, _frame: lingers.set())  # this runs before the end of the input is noticed
    silence, unread = SilentMachines(), bytearray()

    def read_input() -> None:
        if not (data := os.read(sys.stdin.fileno(), _READ_BYTES)):
            silence.update(())  # nobody would report the return of a machine
            orphaned.set()
        *lines, unread[:] = bytes(unread + data).split(b"\n")
        if lines:
            silence.load(lines[-1])

    loop.add_reader(sys.stdin, read_input)

    async def end_with_agent() -> None:
        await orphaned.wait()
        loop.remove_reader(sys.stdin)
        await clock.sleep(_LINGER_S if lingers.is_set() else 0.0)

    async with GrpcClient(endpoints, field_manager=f"node/{name}", credentials=tls, clock=clock, rand=rand) as client:
        client.allow_stale_lists(stale_lists)
        events = EventRecorder(client, "ingress", host=name, clock=clock, rand=rand)
        view = NodeView(client, name, INGRESS_KINDS, clock=clock, rand=rand)
        view.resources.append(INGRESS_SECRETS)
        server = IngressServer(
            view,
            address,
            lambda one: client.secret_for_ingress(one.namespace, one.name, ingress=one.ingress.metadata.name),
            events,
            clock=clock,
            rand=rand,
            silence=silence,
            gate=PolicyGate.of_environment(name),
            topics=view.topics,
        )
        renewal = [tls.run()] if tls is not None else []
        replicas = [follow_replicas(view, client.pool, clock=clock, rand=rand)] if discover else []
        await run_until_first(
            view.run(relayed_updates()),
            server.run(),
            events.run(),
            end_with_agent(),
            stop.wait(),
            _report(server),
            _show_progress(),
            _end_stale_lists(client, server),
            *renewal,
            *replicas,
        )


async def _end_stale_lists(client: GrpcClient, server: IngressServer) -> None:
    """Accept outdated objects only at the start. Later, they could replace newer ones."""
    await server.wait_synced()
    client.allow_stale_lists(False)
    await asyncio.Event().wait()


async def _show_progress() -> None:
    """Show the agent that the event loop runs."""
    with suppress(BrokenPipeError):  # the server may outlive its agent
        while True:
            os.write(1, b".")
            await asyncio.sleep(PROGRESS_S)
    await asyncio.Event().wait()


async def _report(server: IngressServer) -> None:
    """Send the metrics whenever the agent asks. This never returns, because the server may outlive its agent."""
    with socket.socket(fileno=int(os.environ[DESCRIPTOR_VARIABLE])) as link:
        await answer_agent(link, server.metrics.parts)
    await asyncio.Event().wait()


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--name", required=True, help="The node's name.")
@click.option("--address", required=True, help="The node's IP address.")
@click.option("--endpoints", required=True, help="HOST:PORT of every control-plane replica, separated by commas.")
@click.option("--discover/--no-discover", default=True, help="Also use the replicas that join later.")
@click.option("--stale-lists", is_flag=True, help="Start with the objects of a replica that has no quorum.")
@click.option("--tls-ca", type=click.Path(path_type=Path), help="CA certificate (PEM); turns TLS on.")
@click.option("--tls-cert", type=click.Path(path_type=Path), help="The node's certificate.")
@click.option("--tls-key", type=click.Path(path_type=Path), help="Private key of --tls-cert.")
@click.option("--log-level", default="info", show_default=True, type=click.Choice(LEVELS))
def main(
    name: str,
    address: str,
    endpoints: str,
    tls_ca: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    log_level: str,
    discover: bool = True,
    stale_lists: bool = False,
) -> None:
    """Serve the Ingresses of a node, until the standard input is closed."""
    setup_logging(log_level)
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with suppress(OSError):  # the score is higher already, or /proc is read-only
        Path("/proc/self/oom_score_adj").write_text(_OOM_SCORE_ADJUSTMENT)
    files = TlsFiles.of(tls_ca, tls_cert, tls_key)
    uvloop.run(_serve(name, address, parse_endpoints(endpoints), files, discover=discover, stale_lists=stale_lists))


if __name__ == "__main__":
    main()
