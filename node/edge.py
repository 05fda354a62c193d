"""``python -m node.edge``: provides Service addresses on a machine that runs no pods.

The process runs a node's Service proxy. So clients on this machine can connect to Services in the same way as clients
on a node. The process reads Services from the API with a node's certificate.

It also stands in for an agent that is being replaced; see ``controlplane.network.stand_in``.
"""

from __future__ import annotations

from controlplane.base.host.system import exit_unless_linux

if __name__ == "__main__":
    exit_unless_linux("python -m node.edge")

import asyncio
import logging
import signal
import sys
from pathlib import Path

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.processes.options import parse_seconds
from controlplane.base.processes.process import LEVELS, raise_open_files_limit, setup_logging
from controlplane.base.processes.signals import STOP_S, on_signals
from controlplane.base.rand import SystemRand
from controlplane.base.security.plaintext import check_loopback, insecure_option
from controlplane.client.endpoints import parse_endpoints
from controlplane.client.grpc_client import GrpcClient
from controlplane.network.policy_gate import PolicyGate
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.transport.tls import Reloader, TlsFiles
from node.faults.server import FaultServer
from node.proxy.table import ProxyLocation
from node.proxy.userspace import DRAIN_S, UserspaceProxy

__all__ = ["main"]

log = logging.getLogger("quarterdeck.edge")


async def _serve(endpoints: list[str], files: TlsFiles | None, place: ProxyLocation, drain_s: float) -> None:
    clock, rand = SystemClock(), SystemRand()
    tls = Reloader(files, clock=clock) if files is not None else None
    stop = asyncio.Event()
    on_signals({signal.SIGTERM: stop.set, signal.SIGINT: stop.set}, limit_s=STOP_S + drain_s)
    async with GrpcClient(endpoints, field_manager="edge", credentials=tls, clock=clock, rand=rand) as client:
        gate = PolicyGate.of_environment()
        proxy = UserspaceProxy(client, clock=clock, rand=rand, report=_report, place=place, drain_s=drain_s, gate=gate)
        renewal = asyncio.create_task(tls.run()) if tls is not None else None
        faults = FaultServer(proxy, clock)
        await faults.start()
        await proxy.start()
        log.info("edge started endpoints=%s", ",".join(endpoints))
        try:
            await stop.wait()
        finally:
            with keep_cancellation():
                await faults.stop()
                await proxy.stop()
            if renewal is not None:
                renewal.cancel()
                await asyncio.wait({renewal})
                if not renewal.cancelled():
                    renewal.result()


def _report(service: Service, reason: str, message: str) -> None:
    # Only nodes may create events, so write the message to the log.
    log.warning(
        "service not served namespace=%s name=%s reason=%s message=%r",
        service.metadata.namespace, service.metadata.name, reason, message,
    )  # fmt: skip


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--endpoints", required=True, help="HOST:PORT of every control-plane replica, separated by commas.")
@click.option("--tls-ca", type=click.Path(path_type=Path), help="CA certificate (PEM); turns TLS on.")
@click.option("--tls-cert", type=click.Path(path_type=Path), help="Certificate of a node.")
@click.option("--tls-key", type=click.Path(path_type=Path), help="Key of that certificate.")
@insecure_option
@click.option(
    "--api-listen", default="", metavar="HOST:PORT", help="Also serve the Service of the API at this address."
)
@click.option("--node", default="", envvar="QD_EDGE_NODE", help="Follow the traffic policies of this node.")
@click.option("--address", default="", envvar="QD_EDGE_ADDRESS", help="Also serve node ports at this address.")
@click.option(
    "--drain",
    "drain_s",
    type=parse_seconds,
    metavar="DURATION",
    default=DRAIN_S,
    show_default=True,
    envvar="QD_EDGE_DRAIN",
    help="Time for connections to end after SIGTERM, in seconds.",
)
@click.option("--log-level", default="info", show_default=True, type=click.Choice(LEVELS))
def main(
    endpoints: str,
    tls_ca: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    api_listen: str,
    log_level: str,
    node: str = "",
    address: str = "",
    drain_s: float = DRAIN_S,
    insecure_without_tls: bool = False,
) -> None:
    """Serve the Service addresses of the cluster at ENDPOINTS on this machine, which is no node of it."""
    setup_logging(log_level)
    raise_open_files_limit()
    place = ProxyLocation(address, node, api=api_listen)
    try:
        replicas = parse_endpoints(endpoints)
        files = TlsFiles.of(tls_ca, tls_cert, tls_key)
        if files is None and not insecure_without_tls:
            check_loopback([api_listen, *replicas])
        asyncio.run(_serve(replicas, files, place, drain_s))
    except ConfigError as error:
        click.echo(f"Error: {error}", err=True)
        sys.exit(2)


if __name__ == "__main__":
    main()
