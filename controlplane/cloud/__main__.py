"""Run the cloud controllers as a separate process, for any cluster: ``python -m controlplane.cloud``.

Run only one such process, because a second one would do the same work again. It is not needed if the replicas run with
``--cloud-provider``.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from collections.abc import Callable
from pathlib import Path

import click

from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.processes.process import LEVELS, setup_logging
from controlplane.base.rand import SystemRand
from controlplane.client.endpoints import parse_endpoints
from controlplane.client.events import EventRecorder
from controlplane.client.grpc_client import GrpcClient
from controlplane.client.shared import SharedInformers
from controlplane.cloud.manager import CloudControllers
from controlplane.cloud.provider import CloudProvider, load_provider
from controlplane.pb.k8s.core_v1_pb2 import Node, Service
from controlplane.transport.tls import Reloader, TlsFiles

__all__ = ["main"]

log = logging.getLogger("quarterdeck.cloud")


async def _serve(endpoints: list[str], files: TlsFiles | None, provider: Callable[[], CloudProvider]) -> None:
    clock, rand = SystemClock(), SystemRand()
    tls = Reloader(files, clock=clock) if files is not None else None
    stop = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    async with GrpcClient(endpoints, field_manager="cloud", credentials=tls, clock=clock, rand=rand) as client:
        events = EventRecorder(client, "cloud-controller-manager", clock=clock, rand=rand)
        caches = SharedInformers(client, clock=clock, rand=rand)
        made = provider()
        scales = made.node_groups is not None
        controllers = CloudControllers(lambda: made, client, caches, events=events, clock=clock, scales=scales)

        async def work() -> None:
            await caches.of(Node).wait_synced()  # the scaler checks its other caches itself
            await caches.of(Service).wait_synced()
            log.info("event=at_work endpoints=%s", ",".join(endpoints))
            await controllers.run()

        async def renew() -> None:
            if tls is not None:
                await tls.run()
            await stop.wait()

        async def stopped() -> None:
            await stop.wait()

        await run_until_first(caches.run(), events.run(), work(), renew(), stopped())


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--endpoints", required=True, help="HOST:PORT of every control-plane replica, separated by commas.")
@click.option("--provider", required=True, help="local, or MODULE:CLASS of a CloudProvider.")
@click.option("--config", type=click.Path(path_type=Path), help="File with the provider's settings.")
@click.option("--tls-ca", type=click.Path(path_type=Path), help="CA certificate (PEM); turns TLS on.")
@click.option("--tls-cert", type=click.Path(path_type=Path), help="Certificate of the user that the process acts as.")
@click.option("--tls-key", type=click.Path(path_type=Path), help="Key of that certificate.")
@click.option("--log-level", default="info", show_default=True, type=click.Choice(LEVELS))
def main(
    endpoints: str,
    provider: str,
    config: Path | None,
    tls_ca: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    log_level: str,
) -> None:
    """Tell the cluster at ENDPOINTS of its cloud: zones, addresses for Services, instances that are gone."""
    try:
        made = load_provider(provider)
        made(config)  # check the settings now, because later errors appear only in the log
        replicas, files = parse_endpoints(endpoints), TlsFiles.of(tls_ca, tls_cert, tls_key)
        setup_logging(log_level)
        asyncio.run(_serve(replicas, files, lambda: made(config)))
    except ConfigError as error:
        click.echo(f"Error: {error}", err=True)
        sys.exit(2)


if __name__ == "__main__":
    main()
