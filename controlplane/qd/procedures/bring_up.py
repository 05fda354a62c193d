"""Starts the cluster of a folder and waits until it serves. Used by ``qd local up``, and by commands that start a
cluster if none is running.

Every start follows these rules:

- Nothing is started before the specification, the manifest and the ports have been checked.
- No empty cluster is founded over one that has lost its data, unless the user asks for that.
- The data of an earlier release is served only after the owner has decided about what relies on its security holes.
- A start that fails or is interrupted stops everything that it started, and nothing else.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from controlplane.base.errors import ConfigError, StorageError
from controlplane.base.files.own_files import refuse_taken_names, remove_own
from controlplane.client import GrpcClient
from controlplane.client.interface import UnavailableError
from controlplane.local import pods, ports
from controlplane.local.processes import ProcessError
from controlplane.pb.k8s.apps_v1_pb2 import Deployment
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.qd.cli_common.common import err
from controlplane.qd.local_cluster import hints
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.faults.unhealed import refuse_broken
from controlplane.qd.local_cluster.losses import begin_empty, note_complete, refuse_founding
from controlplane.qd.local_cluster.old_processes import refuse_old_processes
from controlplane.qd.local_cluster.own_files import cluster_files
from controlplane.qd.local_cluster.spec import ARCHIVE, RELAY, ClusterSpec, plan
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.old_access.granting import finish_grants, save_grants
from controlplane.qd.procedures.local_archive import refuse_plain_archive, with_recipients
from controlplane.qd.procedures.old_access import decide_for_local, fail_unless_granted
from controlplane.qd.procedures.rejoin import wait_members
from controlplane.qd.procedures.waiting import POLL_S, Waiter, wait_nodes

__all__ = ["bring_up", "shape_of"]


async def bring_up(
    root: Path,
    *,
    replicas: int,
    nodes: int,
    port_base: int,
    store: str = "embedded",
    tls: bool = True,
    hosts: str = "loopback",
    archive: str = ARCHIVE,
    archive_recipients: Path | None = None,
    runtime: str = "process",
    manifest: Path | None = None,
    timeout_s: float = 60.0,
    new_cluster: bool = False,
    old_access: OldAccess | None = None,
) -> LocalCluster:
    """Start the cluster of a folder, or its missing processes. Return when the cluster serves and the manifest's
    workload is ready.

    If the start fails or is interrupted with Ctrl-C, everything that it started is stopped, and processes that ran
    before keep running. If a new cluster cannot be started, nothing of it remains. For an existing cluster, options
    that were not given keep their previous values. ``new_cluster`` founds an empty cluster where an earlier one has
    lost its data.

    Raises:
        ConfigError: a number is out of range, a port is in use, chaos has left a fault, the folder contains a cluster
            with other options, its cluster has lost its data, or ``old_access`` or ``archive_recipients`` is needed.
        ProcessError: a process ended, or the time limit was reached.
        KeyboardInterrupt: SIGINT or SIGTERM.
    """
    from controlplane.qd.cli_common.manifests import read_manifests

    manifests: list[dict[str, Any]] = []
    if manifest is not None:  # check the manifest before anything is started
        read = read_manifests([manifest])
        if read.faults:
            raise ConfigError("\n".join(read.faults))
        manifests = [one for _, one in read.found]
    shape: dict[str, Any] = {
        "replicas": replicas,
        "nodes": nodes,
        "port_base": port_base,
        "store": store,
        "tls": tls,
        "hosts": hosts,
        "runtime": runtime,
    }
    is_new = not LocalCluster.exists(root)
    if not is_new:
        there = shape_of(LocalCluster.open(root).spec)
        shape = {name: there[name] if _is_default(name) else value for name, value in shape.items()}
    wanted = with_recipients(plan(**shape, archive=archive), archive_recipients)
    if is_new:
        refuse_plain_archive(wanted)
        if not new_cluster:
            refuse_taken_names(root, cluster_files(root, wanted), "--folder")
        LocalCluster(root, wanted).check_ports()
    cluster = _open_or_create(root, wanted)
    if archive_recipients is not None:
        cluster.become(with_recipients(cluster.spec, archive_recipients))
    refuse_plain_archive(cluster.spec)
    try:
        if new_cluster:
            begin_empty(cluster)
        else:
            refuse_founding(cluster, cluster.names)
    except StorageError:  # the archive cannot be read
        if is_new:
            _forget(cluster, has_earlier_data=new_cluster)
        raise
    await refuse_old_processes(cluster)
    before = cluster.running()
    starts_something = len(before) < len(cluster.names) or _lacks_relays(cluster.spec, wanted)
    if starts_something and (grants := await decide_for_local(cluster, old_access)):
        save_grants(root, grants)
    had_pods = any(pods.running(cluster.node_dir(node.name)) for node in cluster.spec.nodes)
    if _lacks_relays(cluster.spec, wanted):
        _add_relays(cluster)
        before += [RELAY] if before else []
    elif len(before) == len(cluster.names):
        err.print(
            f"already running: {len(cluster.spec.replicas)} control-plane replicas, {len(cluster.spec.nodes)} nodes"
        )
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    if task is None:
        raise ProcessError("a cluster is brought up from a task")
    for signum in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(signum, task.cancel)
    reservation = ExitStack()
    try:
        if not before:
            reservation.enter_context(ports.reserving(cluster.spec.port_base))
        cluster.check_ports()
        for name in cluster.names:
            cluster.start(name)
        is_new = False  # from now on the cluster may contain data
        async with GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials()) as client:
            with Waiter(cluster, timeout_s) as waiter:
                await wait_members(cluster, waiter)
                note_complete(cluster)
                failed = await finish_grants(root, client, err.print)
                if starts_something:
                    save_grants(root, ())
                await wait_nodes(cluster, client, waiter)
                await _apply(cluster, manifests, waiter, timeout_s)
    except asyncio.CancelledError:
        _undo(cluster, before, had_pods=had_pods)
        raise KeyboardInterrupt from None
    except Exception:
        _undo(cluster, before, had_pods=had_pods)
        if is_new:
            _forget(cluster, has_earlier_data=new_cluster)
        raise
    finally:
        reservation.close()
        for signum in (signal.SIGINT, signal.SIGTERM):
            loop.remove_signal_handler(signum)
    fail_unless_granted(failed)
    return cluster


def _is_default(name: str) -> bool:
    """Whether the current command was not given this option, or has no such option."""
    context = click.get_current_context(silent=True)
    return context is not None and context.get_parameter_source(name) in (None, ParameterSource.DEFAULT)


def _forget(cluster: LocalCluster, *, has_earlier_data: bool) -> None:
    """Remove a cluster that never served. Otherwise the next start would have to use the options that failed. An
    archive and reports of chaos runs are older than this cluster, and stay."""
    if has_earlier_data:
        (cluster.root / "cluster.json").unlink(missing_ok=True)
    else:
        remove_own(cluster.root, cluster_files(cluster.root, cluster.spec))


def _open_or_create(root: Path, wanted: ClusterSpec) -> LocalCluster:
    if not LocalCluster.exists(root):
        return LocalCluster.create(root, wanted)
    refuse_broken(root)
    cluster = LocalCluster.open(root)
    if _lacks_relays(cluster.spec, wanted):
        return cluster
    if cluster.running() and shape_of(cluster.spec) != shape_of(wanted):
        err.print(
            f"the cluster in this folder has {hints.options(**shape_of(cluster.spec))}, and its shape cannot be "
            f"changed. To start another one, remove it first with {hints.remove()}, or use another folder"
        )
    elif shape_of(cluster.spec) != shape_of(wanted):
        raise ConfigError(
            f"{root} holds the data of a stopped cluster with {hints.options(**shape_of(cluster.spec))}. Start it "
            "with these options, or use another folder. Only if you want to delete its data and volumes: "
            "qd local down --destroy"
        )
    return cluster


def _lacks_relays(there: ClusterSpec, wanted: ClusterSpec) -> bool:
    """Whether the existing cluster differs from the wanted one only in missing relays. Relays do not change the address
    of any process."""
    return (there.hosts, wanted.hosts) == ("loopback", "links") and shape_of(there) == {
        **shape_of(wanted), "hosts": there.hosts
    }  # fmt: skip


def _add_relays(cluster: LocalCluster) -> None:
    """Put relays between the processes of a cluster, so that their links can be cut. Running replicas and agents are
    stopped and must be started again. Pods keep running.

    Raises:
        ConfigError: another program uses a port of the relays.
    """
    relayed = replace(cluster.spec, hosts="links")
    LocalCluster(cluster.root, relayed).check_ports()
    if running := cluster.running():
        err.print("restarting the replicas and agents behind relays, so that links can be cut")
    for node in cluster.spec.nodes:
        cluster.kill(node.name)
    cluster.processes.stop([replica.name for replica in cluster.spec.replicas if replica.name in running])
    cluster.become(relayed)


def shape_of(spec: ClusterSpec) -> dict[str, Any]:
    """Return the options of :func:`bring_up` with which the cluster was created, by argument name."""
    return {
        "replicas": len(spec.replicas),
        "nodes": len(spec.nodes),
        "port_base": spec.port_base,
        "store": spec.store_kind,
        "tls": spec.tls,
        "hosts": spec.hosts,
        "runtime": spec.runtime,
    }


def _undo(cluster: LocalCluster, before: list[str], *, had_pods: bool) -> None:
    """Stop the processes that this command started. Other processes, and pods that ran before, keep running."""
    started = [name for name in cluster.running() if name not in before]
    if started:
        err.print(f"stopping the processes that were started: {', '.join(started)}")
    if before or had_pods:
        for name in reversed(started):
            cluster.terminate(name)
    else:
        cluster.down()


async def _apply(cluster: LocalCluster, manifests: Sequence[dict[str, Any]], waiter: Waiter, timeout_s: float) -> None:
    """Apply the manifests, and wait for their workload. The first writes of a new cluster are slow, so each call may
    take as long as the whole start."""
    client = GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials(), timeout_ms=int(timeout_s * 1000))
    try:
        async with client:
            await _deploy(client, manifests, waiter)
    except UnavailableError as error:
        raise ProcessError(f"cannot apply the manifest: {error}; the logs are in {cluster.root / 'logs'}") from error


async def _deploy(client: GrpcClient, manifests: Sequence[dict[str, Any]], waiter: Waiter) -> None:
    deployments: list[tuple[str, str]] = []
    services: list[tuple[str, str]] = []
    for manifest in manifests:
        response = await client.apply(manifest)
        kind = response.object.WhichOneof("kind")
        if kind == "deployment":
            meta = response.object.deployment.metadata
            deployments.append((meta.namespace, meta.name))
        elif kind == "service":
            meta = response.object.service.metadata
            services.append((meta.namespace, meta.name))
    for namespace, name in deployments:
        while True:
            found = await client.get(Deployment, name, namespace=namespace)
            seen = found.status.observedGeneration >= found.metadata.generation
            if waiter.show(f"pods of {name} are ready", found.status.readyReplicas if seen else 0, found.spec.replicas):
                break
            await asyncio.sleep(POLL_S)
    for namespace, name in services:
        service = await client.get(Service, name, namespace=namespace)
        while not waiter.show(f"service {name} answers", int(await _answers(service)), 1):
            await asyncio.sleep(POLL_S)


async def _answers(service: Service) -> bool:
    """Whether the first TCP port of a Service accepts a connection and, if it is one of our HTTP servers, answers a
    request."""
    port = next((p.port for p in service.spec.ports if p.protocol in {"", "TCP"}), None)
    if port is None or service.spec.clusterIP in {"", "None"}:
        return True
    try:
        async with asyncio.timeout(1.0):
            reader, writer = await asyncio.open_connection(service.spec.clusterIP, port)
        writer.write(b"GET / HTTP/1.1\r\nHost: vip\r\nConnection: close\r\n\r\n")
        try:
            async with asyncio.timeout(1.0):
                return bool(await reader.read(1))
        finally:
            writer.close()
    except OSError, TimeoutError:
        return False
