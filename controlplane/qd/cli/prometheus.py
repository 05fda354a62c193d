"""``qd prometheus`` prints or writes the configuration of Prometheus, or runs Prometheus for a local cluster."""

from __future__ import annotations

import asyncio
import signal
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

import aiohttp
import click

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import replace_file
from controlplane.base.files.presence import exists
from controlplane.base.host.system import exit_unless_linux
from controlplane.base.security.https import verifying_context
from controlplane.base.security.identity import LIMITED, METRICS_READERS, user
from controlplane.base.security.pki import CA_DAYS
from controlplane.client import ApiError, EtcdClient
from controlplane.client.operator_client import OperatorClient
from controlplane.local.pki import Pki
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.cli.prometheus_config import DASHBOARD, RULES, SERVER_NAME, Discovery, configuration
from controlplane.qd.cli_common.common import (
    EXIT_UNREACHABLE,
    CliSettings,
    coroutine,
    err,
    fail,
    find_folder,
    settings_of,
)
from controlplane.qd.cli_common.included_files import included_folder
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster import prometheus as local_prometheus
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.own_files import has_run_prometheus
from controlplane.qd.local_cluster.prometheus import PROMETHEUS
from controlplane.qd.machine.api_address import load_address
from controlplane.transport.tls import TlsFiles

__all__ = ["prometheus"]

#: Scrape intervals. With ``--run``, replicas get the shortest, because experiments restart them within seconds.
_RUN_INTERVAL_S, _LOCAL_INTERVAL_S, _INTERVAL_S = 1, 5, 15
#: This query has a result once the graphs show the state before an experiment.
_HAS_SAMPLES: Final = 'count_over_time(up{job="kube-apiserver"}[5s]) >= 3'
_READER: Final = user("quarterdeck-prometheus", (METRICS_READERS, LIMITED))
_ANSWER_S: Final = 3.0
_START_S: Final = 60.0
_POLL_S: Final = 0.2


@click.command()
@click.option(
    "--write",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="FOLDER",
    help="Write the configuration, the alert rules and the Grafana dashboard there, for use on any machine.",
)
@click.option("--force", is_flag=True, help="With --write, replace existing files that differ.")
@click.option("--run", is_flag=True, help="Run Prometheus for the local cluster, and print the address of a graph.")
@click.option("--cluster-name", help="Value of the label `cluster`. Default: local, or quarterdeck on machines.")
@click.pass_context
@coroutine
async def prometheus(
    context: click.Context, folder: Path | None, force: bool, run: bool, cluster_name: str | None
) -> None:
    """Print a configuration for Prometheus, with the alert rules.

    Prometheus then finds added and removed control-plane replicas and nodes by itself. A dead one remains a target that
    is down.
    """
    if run and folder is not None:
        raise ConfigError("give either --run or --write")
    if run:
        exit_unless_linux("qd prometheus --run")
    settings = settings_of(context)
    local = settings.local() if run else _local_cluster(settings)
    if run:
        assert local is not None
        folder = local.root / PROMETHEUS
    discovery = await _discovery_of_machines(settings) if local is None else _discovery_of(local)
    files = {name: included_folder("deploy").resolve() / name for name in (RULES, DASHBOARD)}
    if folder is not None and not run and discovery.ca is not None:
        files["ca.crt"], discovery = discovery.ca, replace(discovery, ca=Path("ca.crt"))
    reader = _reader_certificate(settings, local)
    if folder is not None and reader is not None:
        copies = {"ca.crt": reader.ca, "prometheus.crt": reader.cert, "prometheus.key": reader.key}
        files, reader = files | copies, TlsFiles(*map(Path, copies))
    text = configuration(
        discovery,
        cluster=cluster_name or ("quarterdeck" if local is None else "local"),
        rules=files[RULES] if folder is None else Path(RULES),
        interval_s=_INTERVAL_S if local is None else _LOCAL_INTERVAL_S,
        replica_interval_s=_RUN_INTERVAL_S if run else None,
        etcd=[] if local is None else [member.client for member in local.spec.store],
        etcd_tls=local.pki.admin if local is not None and local.spec.tls else None,
        reader=reader,
    )
    if folder is None:
        click.echo(text, nl=False)
        return
    contents = {"prometheus.yml": text.encode(), **{name: path.read_bytes() for name, path in files.items()}}
    written = _write(folder, contents, force=force or (local is not None and run and has_run_prometheus(local.root)))
    if local is not None and run:
        await _run(local, written[0].resolve())
    else:
        click.echo("\n".join(map(str, written)))


def _reader_certificate(settings: CliSettings, local: LocalCluster | None) -> TlsFiles | None:
    """Return the certificate for private metrics, if the cluster has TLS. It allows nothing else, and lasts as
    long as the authority, because its expiry would end all scrapes."""
    own = settings.tls_files() if local is None else local.pki.admin if local.spec.tls else None
    if own is None:
        return None
    pki = Pki(own.ca.absolute().parent)
    if not pki.ca.with_suffix(".key").is_file():
        err.print("Prometheus will not get the metrics that name objects: run this command where the CA's key is")
        return None
    if not pki.is_current(_READER):
        pki.issue(_READER, days=CA_DAYS)
    return pki.files(_READER)


def _write(folder: Path, contents: dict[str, bytes], *, force: bool) -> list[Path]:
    """Write the files, and return their paths. Without ``force``, write nothing if an existing file differs."""
    files = {folder / name: data for name, data in contents.items()}
    try:
        differing = [str(path) for path, data in files.items() if exists(path) and path.read_bytes() != data]
        if differing and not force:
            fail(f"existing files differ: {', '.join(differing)}; replace them with --force, or choose another folder")
        folder.mkdir(parents=True, exist_ok=True)
        for path, data in files.items():
            replace_file(path.resolve(), data, mode=0o600 if path.suffix == ".key" else 0o644)
    except OSError as error:
        fail(f"cannot write {error.filename}: {error.strerror}")
    return list(files)


def _local_cluster(settings: CliSettings) -> LocalCluster | None:
    """Return the local cluster, or None if the command is meant for another cluster."""
    folder = settings.folder or find_folder()
    return LocalCluster.open(folder) if not settings.endpoints and folder and LocalCluster.exists(folder) else None


def _discovery_of(cluster: LocalCluster) -> Discovery:
    spec = cluster.spec
    if not spec.nodes:  # agents serve the shared address
        return Discovery(replicas={replica.name: replica.metrics for replica in spec.replicas})
    return Discovery(spec.api_address, cluster.pki.admin.ca.resolve() if spec.tls else None)


async def _discovery_of_machines(settings: CliSettings) -> Discovery:
    """Choose the API address if the cluster has one that serves the targets, and otherwise all replicas."""
    endpoints, tls = settings.resolve_endpoints(), settings.tls_files()
    answers = await asyncio.gather(*(_status(settings, endpoint) for endpoint in endpoints))
    status = max(filter(None, answers), key=lambda one: one.applied_index, default=None)
    if status is None:
        fail(
            await settings.obstacle() or f"no control-plane replica answers at {', '.join(endpoints)}", EXIT_UNREACHABLE
        )
    address = await _api_address(settings) if tls is not None else ""
    if tls is not None and address and tls.ca.resolve().exists():  # an embedded authority has no file for Prometheus
        if await _http_status(f"https://{address}/prometheus/replicas", tls.ca) == 200:
            return Discovery(address, tls.ca.resolve())
        err.print(f"the API address {address} does not list the targets for a client without a certificate")
    replicas = {one.name: one.metrics_endpoint for one in status.members if one.name and one.metrics_endpoint}
    codes = await asyncio.gather(*(_http_status(f"http://{at}/prometheus/replicas") for at in replicas.values()))
    replicas = {name: at for (name, at), code in zip(replicas.items(), codes, strict=True) if code != 404}
    if not replicas:
        fail("the replicas run a release that cannot list targets for Prometheus; upgrade at least one of them")
    err.print(
        f"Prometheus will ask {', '.join(sorted(replicas))} for its targets. Repeat this command after you remove one "
        "of them, or first give the cluster an address with `qd address api`."
    )
    return Discovery(replicas=replicas)


async def _status(settings: CliSettings, endpoint: str) -> StatusResponse | None:
    client = OperatorClient(endpoint, credentials=settings.credentials())
    try:
        return await client.status()
    except ApiError:
        return None  # the caller needs only one answer
    finally:
        await client.close()


async def _api_address(settings: CliSettings) -> str:
    try:
        async with (
            asyncio.timeout(_ANSWER_S),
            EtcdClient(settings.resolve_endpoints(), credentials=settings.credentials()) as client,
        ):
            return await load_address(client)
    except (ApiError, TimeoutError) as error:
        err.print(f"cannot read the cluster's API address: {str(error) or 'no majority answers'}")
        return ""


async def _http_status(url: str, ca: Path | None = None) -> int | None:
    """Return the status of a GET request, or None if there is no answer."""
    tls = True if ca is None else verifying_context(cafile=ca)
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ANSWER_S)) as session,
            session.get(url, ssl=tls, server_hostname=None if ca is None else SERVER_NAME) as response,
        ):
            return response.status
    except aiohttp.ClientError, TimeoutError:
        return None


async def _has_samples(address: str) -> bool:
    try:
        async with (
            aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=_ANSWER_S)) as session,
            session.get(f"http://{address}/api/v1/query", params={"query": _HAS_SAMPLES}) as response,
        ):
            return response.ok and bool((await response.json())["data"]["result"])
    except aiohttp.ClientError, TimeoutError:
        return False  # Prometheus does not listen yet


async def _run(cluster: LocalCluster, config: Path) -> None:
    """Run Prometheus until this command gets a signal, or the cluster is stopped."""
    processes, program = cluster.processes, local_prometheus.find_program()
    if not cluster.running():
        raise ConfigError(f"the cluster is stopped; start it with: {hints.start()}")
    stop = asyncio.Event()
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(signum, stop.set)
    err.print("starting Prometheus, and waiting for its first samples")
    processes.stop([PROMETHEUS])  # an earlier one holds the port and the data
    address = local_prometheus.listen_address(cluster.spec.port_base)
    local_prometheus.start(processes, program, config, address)
    pid, deadline_s, is_ready = processes.pid(PROMETHEUS), time.monotonic() + _START_S, False
    try:
        while pid is not None and processes.pid(PROMETHEUS) == pid and not stop.is_set():
            if not is_ready and (is_ready := await _has_samples(address)):
                err.print(f"Prometheus runs at http://{address} until Ctrl-C. Who leads, who is up, writes per second:")
                click.echo(local_prometheus.graph_url(address))
                err.print(f"Run `{hints.program()} chaos run leader-kill`, and reload the page.")
            if not is_ready and time.monotonic() > deadline_s:
                fail("Prometheus found no control-plane replica; see `qd status`")
            await asyncio.sleep(_POLL_S)
    finally:
        if processes.pid(PROMETHEUS) == pid:
            processes.stop([PROMETHEUS])
    if not is_ready and not stop.is_set():
        errors = [line for line in processes.log_tail(PROMETHEUS, 20).splitlines() if "level=info" not in line.lower()]
        fail("\n".join(("Prometheus did not start. Version 2.42 or newer is needed. Its log says:", *errors)))
    err.print(f"Prometheus has stopped; its log is {processes.log_path(PROMETHEUS)}")
