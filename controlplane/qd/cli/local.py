"""``qd local`` manages a whole cluster on this machine, such as the one that ``make cluster`` starts."""

from __future__ import annotations

import asyncio
import shlex
import signal
import time
from collections.abc import Iterable
from pathlib import Path

import click
from rich.console import Console

from controlplane.base.agent_state.volume_notes import volumes_in
from controlplane.base.errors import ConfigError
from controlplane.base.files.own_files import a_directory, describe_kept, find_own
from controlplane.client import GrpcClient, NotFoundError
from controlplane.local.processes import ProcessError
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.cli.recovery_options import old_access_option
from controlplane.qd.cli_common.common import CliSettings, coroutine, err, settings_of
from controlplane.qd.cli_common.example_files import ExampleFile
from controlplane.qd.cli_common.options import (
    Seconds,
    destructive_options,
    has_terminal,
    may_proceed,
    output_option,
    print_report,
)
from controlplane.qd.cli_common.tables import table
from controlplane.qd.local_cluster import etcdctl, hints
from controlplane.qd.local_cluster.cluster import FOLDER, LocalCluster
from controlplane.qd.local_cluster.faults.unhealed import refuse_broken
from controlplane.qd.local_cluster.kubeconfig import shared_address, write_kubeconfig
from controlplane.qd.local_cluster.losses import only_copies, refuse_founding
from controlplane.qd.local_cluster.spec import ARCHIVE, HOSTS, RUNTIMES, STORE_VARIABLE, STORES
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.procedures.bring_up import bring_up
from controlplane.qd.procedures.old_access import decide_for_local
from controlplane.qd.procedures.waiting import POLL_S

__all__ = ["local"]

_START_LOOK_S = 0.3
#: Agents serve the shared address of all replicas as soon as they are ready, or not at all.
_SHARED_WAIT_S = 5.0
#: A longer limit after a start, when the machine may be busy.
_SHARED_START_S = 30.0


@click.group()
def local() -> None:
    """Run a whole cluster on this machine, with one process for each control-plane replica and agent."""


@local.command()
@click.option("--replicas", default=3, show_default=True, help="Number of control-plane replicas.")
@click.option("--nodes", default=3, show_default=True, help="Number of nodes.")
@click.option("--port-base", default=7400, show_default=True, help="First port of the cluster.")
@click.option(
    "--store",
    default="embedded",
    envvar=STORE_VARIABLE,
    type=click.Choice(STORES),
    show_default=True,
    help="Where the state is stored.",
)
@click.option(
    "--tls/--no-tls", default=True, show_default=True, help="Make certificates in pki/ and use TLS on all connections."
)
@click.option(
    "--hosts",
    default="loopback",
    type=click.Choice(HOSTS),
    show_default=True,
    help="Network of the processes: loopback; loopback behind relays; a network namespace for each (needs root).",
)
@click.option(
    "--runtime",
    default="process",
    type=click.Choice(RUNTIMES),
    show_default=True,
    help="What containers are: processes of this machine, or containers from images, run by the cluster's own "
    "containerd (needs root).",
)
@click.option(
    "--archive", default=ARCHIVE, show_default=True, metavar="PATH|URL|off", help="Backup location of a new cluster."
)
@click.option(
    "--archive-recipients",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="File of public keys (qd snapshot keygen) that encrypt the archive, from each replica's next start. A URL "
    "needs it.",
)
@click.option(
    "--apply",
    "manifest",
    type=ExampleFile(exists=True, dir_okay=False, path_type=Path),
    help="Apply this manifest afterwards, such as the included examples/web.yaml.",
)
@click.option(
    "--timeout",
    "timeout_s",
    type=Seconds(),
    default=60.0,
    show_default=True,
    help="How long to wait until the cluster serves.",
)
@click.option("--new-cluster", is_flag=True, help="Found an empty cluster, although an earlier one has lost its data.")
@old_access_option
@click.pass_context
@coroutine
async def up(
    context: click.Context,
    replicas: int,
    nodes: int,
    port_base: int,
    store: str,
    tls: bool,
    hosts: str,
    runtime: str,
    archive: str,
    archive_recipients: Path | None,
    manifest: Path | None,
    timeout_s: float,
    new_cluster: bool,
    old_access: OldAccess | None,
) -> None:
    """Start the cluster of this folder, or its missing processes, and wait until it serves.

    The defaults apply to a new cluster. An existing cluster keeps its options.

    Ports: replica i uses base+10i for gRPC, base+10i+1 for metrics and base+10i+2 for peers. Node j uses base+100+2j
    for its agent and the next port for metrics. With --store etcd, three etcd members hold the state, on base+10i+5 and
    base+10i+6.
    """
    settings = settings_of(context)
    began = time.monotonic()
    root = settings.folder or Path(FOLDER)
    warnings = asyncio.get_running_loop().run_in_executor(None, _warn_about_machine, root, nodes)
    cluster = await bring_up(
        root,
        replicas=replicas,
        nodes=nodes,
        port_base=port_base,
        store=store,
        tls=tls,
        hosts=hosts,
        runtime=runtime,
        archive=_place_of(archive),
        archive_recipients=archive_recipients,
        manifest=manifest,
        timeout_s=timeout_s,
        new_cluster=new_cluster,
        old_access=old_access,
    )
    await warnings
    err.print(f"serving after {time.monotonic() - began:.1f} s")
    await _show(settings, cluster)


def _warn_about_machine(root: Path, nodes: int) -> None:
    """Print the warnings of `qd doctor`. This runs while the cluster starts."""
    from controlplane.qd.doctor import checkup  # a slow import
    from controlplane.qd.doctor.check import MachineRole

    for warning in checkup.warnings(MachineRole(root, is_local=True, node=nodes > 0)):
        err.print(warning)


def _name_volumes(state_dirs: Iterable[Path]) -> bool:
    """Name the volumes that a command deletes. Return whether one of them may have files that no backup has."""
    notes = [note for state_dir in state_dirs for note in volumes_in(state_dir)]
    for note in notes:
        err.print(f"this deletes {note}")
    return any(note.may_be_in_use or not note.backup_ms for note in notes)


def _name_losses(cluster: LocalCluster) -> bool:
    """Name what goes with a cluster, besides its present objects. Return whether that may be an only copy."""
    has_volumes = _name_volumes(find_own(cluster.root, {"nodes": {"node-[0-9]+": a_directory}}))
    folders = only_copies(cluster)
    for folder in folders:
        err.print(f"this deletes the earlier state in {folder}, which may be the only copy")
    return has_volumes or bool(folders)


def _may_delete(action: str, *, is_only_copy: bool, dry_run: bool, yes: bool) -> bool:
    """Like ``may_proceed``, but an only copy needs ``yes`` or an answer on a terminal. Raises ConfigError."""
    if is_only_copy and not (dry_run or yes or has_terminal()):
        raise ConfigError(f"nothing was stopped or deleted. To delete the data named above, add {hints.yes()}")
    return may_proceed(action, dry_run=dry_run, yes=yes, in_scripts=is_only_copy)


def _place_of(archive: str) -> str:
    """Return the location of the archive. A path is relative to the current directory, except for the default, which is
    in the cluster's folder."""
    if archive in ("off", ARCHIVE) or "://" in archive:
        return "" if archive == "off" else archive
    return str(Path(archive).absolute())


async def _show(settings: CliSettings, cluster: LocalCluster) -> None:
    console = Console(highlight=False, soft_wrap=True, markup=False, emoji=False)
    scoped = CliSettings(tuple(cluster.spec.endpoints), cluster.root)
    from controlplane.qd.cli.status import render
    from controlplane.qd.cli_common.cluster_status import gather

    shared = await shared_address(cluster, timeout_s=_SHARED_START_S)
    kubeconfig = write_kubeconfig(cluster, shared)  # before any output, because a pipe such as `| head` may close
    found = await gather(scoped)
    render(found, console)
    spec = cluster.spec
    console.print()
    if spec.store:
        console.print(f"gRPC     {', '.join(spec.endpoints)}  (quarterdeck.v1 on each)")
        console.print(f"etcd     {', '.join(spec.kv_endpoints)}  (an etcd cluster, which holds the state)")
    else:
        console.print(f"gRPC     {', '.join(spec.endpoints)}  (etcd v3 and quarterdeck.v1 on each)")
    contexts = ", ".join(replica.name for replica in spec.replicas)
    if shared is not None:
        console.print(f"kubectl  {shared}  (works while any replica runs; for one replica: --context {contexts})")
    else:
        console.print(f"kubectl  one replica at a time, because no agent serves a shared address: --context {contexts}")
    console.print(f"etcdctl  {etcdctl.line(cluster)} endpoint status -w table")
    if spec.archive:
        console.print(f"archive  {cluster.archive_location}  (snapshots, and the log except for the last second)")
    console.print(f"metrics  {', '.join(f'http://{r.metrics}/metrics' for r in spec.replicas)}")
    console.print(f"logs     {shlex.quote(str(cluster.root / 'logs'))}/*.log")
    qd = shlex.quote(hints.program())
    console.print(f"try      {qd} get pods -o wide")
    console.print(f"         {qd} scale deployment/web --replicas 12 && {qd} rollout status deployment/web")
    console.print(f"         {qd} local kill {found.leader or 'r1'} && {qd} status")
    console.print(f"         {qd} console  (shows the cluster in a browser, with buttons to break it)")
    console.print("         kubectl get pods -o wide  (with the line below)")
    console.print()
    console.print(f"export KUBECONFIG={shlex.quote(str(kubeconfig))}")


@local.command()
@click.option("--destroy", is_flag=True, help="Also delete the data, volumes and default archive.")
@destructive_options
@click.pass_context
@coroutine
async def down(context: click.Context, destroy: bool, dry_run: bool, yes: bool) -> None:
    """Stop every process of the cluster. `up` starts it again with the same data.

    With --destroy, your own files, backup locations and saved snapshots stay in the folder. A script needs --yes if
    the cluster has volumes, or data from before a restore.
    """
    cluster = settings_of(context).local()
    count = len(cluster.running())
    action = f"stop {count} processes" + (f", and delete the cluster in {cluster.root}" if destroy else "")
    is_only_copy = destroy and _name_losses(cluster)
    if not _may_delete(action, is_only_copy=is_only_copy, dry_run=dry_run, yes=yes or not destroy):
        return
    for name in cluster.down():
        err.print(f"{name} did not stop in time and was killed")
    err.print(f"stopped {count} processes" if count else "nothing was running")
    if destroy:
        cluster.destroy()
        kept = describe_kept(cluster.root)
        err.print(f"removed the cluster; {kept}" if kept else f"removed {cluster.root}")


@local.command()
@output_option
@click.pass_context
@coroutine
async def env(context: click.Context, output: str) -> None:
    """Print the environment for kubectl, etcdctl and qd: eval "$(qd local env)"."""
    cluster = settings_of(context).local()
    shared = await shared_address(cluster, timeout_s=_SHARED_WAIT_S) if cluster.running() else None
    own = {"KUBECONFIG": str(write_kubeconfig(cluster, shared)), "QD_FOLDER": str(cluster.root.resolve())}
    values = {**etcdctl.environment(cluster), **own}
    print_report(output, values, "\n".join(f"export {name}={shlex.quote(value)}" for name, value in values.items()))


@local.command("status")
@output_option
@click.pass_context
@coroutine
async def local_status(context: click.Context, output: str) -> None:
    """List the processes of the cluster, running or not."""
    cluster = settings_of(context).local()
    rows = []
    for name in cluster.names:
        pid = cluster.processes.pid(name)
        log = str(cluster.processes.log_path(name))
        rows.append({"name": name, "state": "running" if pid else "stopped", "pid": pid, "log": log})
    cells = [[str(value or "-") for value in row.values()] for row in rows]
    print_report(output, rows, table(["NAME", "STATE", "PID", "LOG"], cells))


@local.command()
@click.argument("name", metavar="PROCESS")
@click.pass_context
@coroutine
async def start(context: click.Context, name: str) -> None:
    """Start one control-plane replica or agent that is stopped."""
    cluster = settings_of(context).local()
    refuse_broken(cluster.root)
    refuse_founding(cluster, [name])
    before = cluster.processes.pid(name)
    if before is None:
        try:
            await decide_for_local(cluster, None)
        except ConfigError as error:
            raise ConfigError(f"{error}. That is an option of `qd local up`, which also starts {name}") from error
    pid = cluster.start(name)
    if before is not None:
        err.print(f"{name} runs already, pid {pid}")
        return
    await _check_start(cluster, name)
    err.print(f"{name} runs, pid {pid}")


async def _check_start(cluster: LocalCluster, name: str) -> None:
    """Check that a process does not end immediately, for example because of wrong settings or a port in use. So the
    error appears now, not at the next command."""
    until_s = time.monotonic() + _START_LOOK_S
    while time.monotonic() < until_s:
        await asyncio.sleep(POLL_S)
        cluster.check_alive([name])


@local.command()
@click.argument("name", metavar="PROCESS")
@click.option("--with-pods", is_flag=True, help="A node: end its pods first, as when a machine shuts down.")
@click.pass_context
@coroutine
async def stop(context: click.Context, name: str, with_pods: bool) -> None:
    """Stop one control-plane replica or agent in good order. An agent's pods run on unless --with-pods."""
    cluster = settings_of(context).local()
    killed = cluster.stop(name) if with_pods else cluster.terminate(name)
    err.print(f"{name} had to be killed" if killed else f"{name} stopped")


@local.command()
@click.argument("name", metavar="PROCESS")
@click.option("--with-pods", is_flag=True, help="A node: kill its pods too, as when a machine dies.")
@click.option(
    "--signal", "signame", default="KILL", type=click.Choice(["KILL", "STOP", "CONT", "TERM"]), show_default=True
)
@click.pass_context
@coroutine
async def kill(context: click.Context, name: str, with_pods: bool, signame: str) -> None:
    """Kill one control-plane replica or agent without warning. An agent's pods run on unless --with-pods."""
    cluster = settings_of(context).local()
    if with_pods:
        err.print(f"{name} killed with {cluster.kill_node(name)} pods")
    elif cluster.kill(name, signal.Signals[f"SIG{signame}"]):
        err.print(f"SIG{signame} sent to {name}")
    else:
        raise ProcessError(f"{name} does not run")


@local.command("add-node")
@click.pass_context
@coroutine
async def add_node(context: click.Context) -> None:
    """Start one more node agent; it joins by itself."""
    cluster = settings_of(context).local()
    node = cluster.add_node()
    await _check_start(cluster, node.name)
    click.echo(node.name)


@local.command("remove-node")
@click.argument("name", metavar="PROCESS")
@destructive_options
@click.pass_context
@coroutine
async def remove_node(context: click.Context, name: str, dry_run: bool, yes: bool) -> None:
    """Stop a node agent with its pods, delete what it has, volumes too, and its Node object.

    A script needs --yes if the node has volumes.
    """
    settings = settings_of(context)
    cluster = settings.local()
    action = f"remove the node {cluster.node(name).name} with its pods and volumes"
    is_only_copy = _name_volumes([cluster.node_dir(name)])
    if not _may_delete(action, is_only_copy=is_only_copy, dry_run=dry_run, yes=yes):
        return
    cluster.remove_node(name)
    client = GrpcClient(cluster.spec.endpoints, credentials=cluster.credentials())
    try:
        await client.delete(Node, name)
    except NotFoundError:
        pass  # the agent ended before it registered the node
    finally:
        await client.close()
    err.print(f"{name} removed")
