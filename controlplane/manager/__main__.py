"""The program ``python -m controlplane.manager``. A replica starts it, and gives it one end of a socket pair.

The process ends when its replica ends, for whatever reason. With ``--endpoints``, it runs without a replica instead.
"""

from __future__ import annotations

import gc

from controlplane.base.host.system import exit_unless_linux

if __name__ == "__main__":
    exit_unless_linux("python -m controlplane.manager")
    gc.disable()  # imports leave no garbage, and collections would take a tenth of the start

import asyncio
import ctypes
import logging
import mmap
import os
import resource
import signal
import socket
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click
import psutil
import uvloop
from prometheus_client import disable_created_metrics

from controlplane.base import failpoints
from controlplane.base.clock import SystemClock, run_until_first
from controlplane.base.errors import QuarterdeckError
from controlplane.base.event_loop.work_marks import EXIT_STALLED, MARK_BYTES
from controlplane.base.processes.process import LEVELS, GcTuning, raise_open_files_limit, setup_logging
from controlplane.base.rand import SystemRand
from controlplane.client.interface import UnavailableError
from controlplane.client.socket_client import SocketCalls
from controlplane.cloud.provider import load_provider
from controlplane.controllers.autoscaler_settings import AutoscalerSettings, autoscaler_options
from controlplane.controllers.controller_choice import ControllerChoice
from controlplane.manager.program import Manager, ManagerSettings
from controlplane.manager.watchdog import StalledError
from controlplane.transport.socket_calls import SocketCaller

__all__ = ["main"]

log = logging.getLogger("quarterdeck.manager")

_PR_SET_PDEATHSIG: Final = 1
#: The score of this process for the kernel's out-of-memory killer. Replicas have the score 0, so the kernel kills this
#: process first.
_OOM_SCORE: Final = 500


def _end_with(parent: int) -> None:
    """Make the kernel kill this process when its replica ends, even if this process is suspended or in an endless
    loop."""
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # the replica ended before the call of prctl
        sys.exit(0)


def _limit_memory(most: int) -> None:
    """Limit the memory of this process, so that work that would need all memory of the machine fails here."""
    _, hard = resource.getrlimit(resource.RLIMIT_DATA)  # only root may raise the hard limit
    soft = most or psutil.virtual_memory().total // 2
    resource.setrlimit(resource.RLIMIT_DATA, (soft if hard == resource.RLIM_INFINITY else min(soft, hard), hard))


async def _serve(descriptor: int, marks: int, settings: ManagerSettings) -> None:
    clock, rand = SystemClock(), SystemRand()
    loop = asyncio.get_running_loop()
    if failpoints.FILE_VARIABLE in os.environ:
        loop.add_signal_handler(signal.SIGUSR2, failpoints.arm_from_file)
    _, caller = await loop.create_connection(SocketCaller, sock=socket.socket(fileno=descriptor))
    collector = GcTuning(clock)
    collector.start()
    memory = mmap.mmap(marks, MARK_BYTES)  # never closed, because cancelled tasks still mark their last steps
    manager = Manager(settings, SocketCalls(caller), memory, clock=clock, rand=rand)
    try:
        await run_until_first(manager.run(), caller.closed.wait(), collector.run(lambda: False))
    except UnavailableError as error:
        log.info("event=replica_gone reason=%s", error)
    except Exception as error:
        # Closing the loop may hang. It also closes the socket, and the replica would kill this process unheard.
        log.critical("event=manager_exits reason=%s", error, exc_info=not isinstance(error, QuarterdeckError))
        os._exit(EXIT_STALLED if isinstance(error, StalledError) else 1)


async def _serve_alone(endpoints: str, tls_files: Sequence[Path | None], settings: ManagerSettings) -> None:
    # These modules import gRPC, which the manager of a replica does not need.
    from controlplane.client.endpoints import EndpointPool, parse_endpoints
    from controlplane.manager.alone import run_alone
    from controlplane.transport.tls import Reloader, TlsFiles

    addresses, files = parse_endpoints(endpoints), TlsFiles.of(*tls_files)
    clock, rand = SystemClock(), SystemRand()
    stop = asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    if settings.cloud_provider:
        load_provider(settings.cloud_provider)  # so that a wrong name is refused before the first appointment
    (collector := GcTuning(clock)).start()
    tls = Reloader(files, clock=clock) if files is not None else None
    pool = EndpointPool(addresses, rand=rand, credentials=tls)
    upkeep = [collector.run(lambda: False), *([tls.run()] if tls is not None else [])]
    try:
        await run_until_first(run_alone(settings, pool, clock=clock, rand=rand), stop.wait(), *upkeep)
    except StalledError as error:  # no replica restarts this process
        log.critical("event=manager_restarts reason=%s", error)
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # noqa: S606 - the same program
    finally:
        await pool.close()


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--endpoints", help="HOST:PORT of every control-plane replica, separated by commas.")
@click.option("--tls-ca", type=click.Path(path_type=Path), help="CA certificate (PEM); turns TLS on.")
@click.option("--tls-cert", type=click.Path(path_type=Path), help="Certificate of an administrator.")
@click.option("--tls-key", type=click.Path(path_type=Path), help="Key of that certificate.")
@click.option("--name", default=socket.gethostname, help="Name in Leases and Events. Default: the host name.")
# A replica gives its manager these three options instead of --endpoints: the file descriptors of the connection and of
# the memory that records the object in progress, and its process id.
@click.option("--socket", "descriptor", type=int, hidden=True)
@click.option("--marks", type=int, hidden=True)
@click.option("--replica-pid", type=int, hidden=True)
@click.option(
    "--memory-max", type=int, default=0, help="Limit of the process's memory in bytes; 0: half of the machine's memory."
)
@click.option("--cloud-provider", default="", help="Same as the replica's option.")
@click.option("--cloud-config", type=click.Path(path_type=Path), help="Same as the replica's option.")
@click.option("--controllers", default="*", help="Same as the replica's option.")
@click.option("--scheduler/--no-scheduler", default=True, help="Same as the replica's option.")
@autoscaler_options
@click.option("--log-level", default="info", show_default=True, type=click.Choice(LEVELS))
def main(
    endpoints: str | None,
    tls_ca: Path | None,
    tls_cert: Path | None,
    tls_key: Path | None,
    name: str,
    descriptor: int | None,
    marks: int | None,
    replica_pid: int | None,
    memory_max: int,
    cloud_provider: str,
    cloud_config: Path | None,
    controllers: str,
    scheduler: bool,
    log_level: str,
    **pod_autoscaler: str,
) -> None:
    """Run controllers, scheduler and cloud provider for the cluster at --endpoints.

    While this program runs, the managers of the replicas wait. They take over when it stops.
    """
    if replica_pid is not None:
        _end_with(replica_pid)
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C also reaches the replica, which then ends this process
    Path("/proc/self/oom_score_adj").write_text(str(_OOM_SCORE))
    _limit_memory(memory_max)
    setup_logging(log_level)
    raise_open_files_limit()
    disable_created_metrics()  # type: ignore[no-untyped-call]  # as in the replica, which serves these metrics
    failpoints.arm_from_environment()
    if failpoints.FILE_VARIABLE in os.environ and not os.environ.get(failpoints.VARIABLE):
        failpoints.arm_from_file()
    try:
        choice = ControllerChoice.parse(controllers)
        tls_files = tuple(filter(None, (tls_ca, tls_cert, tls_key)))
        settings = ManagerSettings(
            name, cloud_provider, cloud_config, choice, scheduler, AutoscalerSettings.parse(pod_autoscaler), tls_files
        )
        if endpoints is not None:
            uvloop.run(_serve_alone(endpoints, (tls_ca, tls_cert, tls_key), settings))
        elif descriptor is not None and marks is not None:
            uvloop.run(_serve(descriptor, marks, settings))
        else:
            raise click.UsageError("Missing option '--endpoints'.")
    except QuarterdeckError as error:
        log.critical("event=manager_ended reason=%s", error)
        sys.exit(1)


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    main()
