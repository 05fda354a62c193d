"""``qd server`` runs this machine. It founds a new cluster, or continues in the cluster that the machine has joined."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import os
import signal
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from controlplane.base.agent_state.duplicates import DuplicateMachineError
from controlplane.base.clock import Clock, SystemClock, run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.files.atomic_files import write_private
from controlplane.base.processes.process import setup_logging
from controlplane.base.rand import SystemRand
from controlplane.local.processes import ProcessError
from controlplane.qd.cli.global_options import is_typed
from controlplane.qd.cli.recovery_options import choice_options
from controlplane.qd.cli.store_options import CREDENTIALS, access_of, changed_access, etcd_options
from controlplane.qd.cli_common.common import coroutine, err, fail, settings_of
from controlplane.qd.cli_common.secret_output import echo_secret
from controlplane.qd.doctor.checkup import warn_about_machine
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine import life, refounding, trial
from controlplane.qd.machine.backups import BACKUP_KEY, KEYS_FILE, backup_flags
from controlplane.qd.machine.cluster import ClusterClient
from controlplane.qd.machine.cluster_settings import PROXY_MODES
from controlplane.qd.machine.etcd_access import choose_store, etcd_of
from controlplane.qd.machine.flags import merge_flags, remove_flags
from controlplane.qd.machine.founding import choose_settings, found
from controlplane.qd.machine.own_certificates import expulsion_of, refuse_duplicate
from controlplane.qd.machine.own_files import refuse_users_files
from controlplane.qd.machine.programs import is_serving
from controlplane.qd.machine.reconfigure import reconfigure
from controlplane.qd.machine.removed import is_removed, return_advice
from controlplane.qd.machine.requirements import HostFacts, check_machine
from controlplane.qd.machine.routes import is_loopback
from controlplane.qd.machine.running import (
    MAKE_ROOM,
    SHUT_DOWN,
    SIGNALS,
    MachineProcesses,
    MachineRemovedError,
    begin_anew,
    is_running,
    stop_command,
)
from controlplane.qd.machine.settings import (
    PORT,
    MachineSettings,
    backups_of,
    default_folder,
    own_address,
    own_name,
    pki_of,
    read_file,
)
from controlplane.qd.machine.tokens import NODE, REPLICA, join_command
from controlplane.qd.machine.unit import (
    EXIT_REMOVED,
    check_mounted,
    check_unit,
    install,
    is_installed,
    is_run_by_systemd,
    is_the_service,
    remove_exemption,
    speaks_to_journal,
    stop_service,
)
from controlplane.qd.old_access.decision import OldAccess
from controlplane.qd.procedures.snapshots.source import Source
from controlplane.qd.procedures.whole_restore.first_machine import check_source, restore_cluster
from controlplane.replica.moving.saved import save_access
from controlplane.transport.tls import Reloader

__all__ = [
    "end_if_duplicate",
    "greet",
    "join_introduction",
    "log_what_matters",
    "machine_options",
    "read_machine_settings",
    "run",
    "server",
    "take_store_options",
    "until_stopped",
    "update_running",
]


#: The allowed keys of the configuration file and their types. The key ``node`` corresponds to the option ``--no-node``.
_KEYS: Final[dict[str, type]] = {
    "name": str, "address": str, "port": int, "data-dir": str, "node": bool, "leave-pods": bool, "cluster-cidr": str,
    "service-cidr": str, "proxy-mode": str, "accept-tokens": bool, "replica-arg": tuple, "node-arg": tuple,
    "remove-replica-arg": tuple, "remove-node-arg": tuple, "store": str, **dict.fromkeys(CREDENTIALS, str),
}  # fmt: skip
#: A digest of the options with which the machine was restored.
_ORIGIN_FILE: Final = "restored-from"
_POLL_S: Final = 0.25
_FILE = click.Path(path_type=Path, dir_okay=False)


def machine_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options that all commands share that run a machine."""
    for option in reversed(
        (
            click.option("--config", type=_FILE, help="YAML file with these options. Options of the command line "
                                                      "override it."),
            click.option("--name", help="Name of the machine, its replica and its node. Default: the host name."),
            click.option("--address", metavar="HOST", help="Address of this machine for the other machines."),
            click.option("--port", type=int, help=f"First of six consecutive ports. Default: {PORT}."),
            click.option("--data-dir", type=click.Path(path_type=Path, file_okay=False),
                         help="Data directory. Default for root: /var/lib/quarterdeck."),
            click.option("--leave-pods/--stop-pods", default=None, help="Whether the pods keep running when this "
                                                                        "command ends. Default: yes."),
            click.option("--replica-arg", multiple=True, metavar="FLAG=VALUE",
                         help="Set a flag of the control-plane replica, and keep the others; repeatable."),
            click.option("--node-arg", multiple=True, metavar="FLAG=VALUE", help="The same for the agent."),
            click.option("--remove-replica-arg", multiple=True, metavar="FLAG",
                         help="Remove a saved flag of the control-plane replica; repeatable."),
            click.option("--remove-node-arg", multiple=True, metavar="FLAG",
                         help="The same for the agent. --label=KEY and --taint=KEY remove only that one."),
            click.option("--install", "installs", is_flag=True, help="Install and start a systemd service."),
        )
    ):  # fmt: skip
        function = option(function)
    return function


def read_machine_settings(config: Path | None, options: dict[str, Any]) -> tuple[Path, dict[str, Any]]:
    """Return the machine's folder, and its settings from the configuration file and the command line. Raises
    ConfigError."""
    words = read_file(config, _KEYS, err.print) if config is not None else {}
    typed = {key: value for key, value in options.items() if value is not None and value != ()}
    for key in ("replica_arg", "node_arg"):
        removed = typed.pop(f"remove_{key}", ())
        if flags := merge_flags(remove_flags(merge_flags((), words.pop(key, ())), removed), typed.pop(key, ())):
            words[f"{key}s"] = flags
        if names := (*words.pop(f"remove_{key}", ()), *removed):
            words[f"remove_{key}s"] = names
    words |= typed
    folder = _data_folder(words.pop("data_dir", None)).absolute()
    refuse_users_files(folder)
    return folder, words


def take_store_options(words: dict[str, Any]) -> dict[str, Any]:
    """Remove the options about the store from a machine's settings, and return them."""
    return {key: words.pop(key) for key in list(words) if key.startswith("store")}


def _data_folder(data_dir: str | Path | None) -> Path:
    """Return the folder that ``data-dir`` or ``qd --folder`` names, or the default folder.

    ``QD_FOLDER`` does not count, because `qd local env` sets it to the folder of a local cluster.

    Raises:
        ConfigError: ``--folder`` disagrees with ``data-dir``, or may not mean a new machine.
    """
    context, usual = click.get_current_context(silent=True), Path(data_dir or default_folder())
    folder = settings_of(context).folder if context is not None and is_typed(context, "folder") else None
    if folder is None or folder.resolve() == usual.resolve():
        return usual
    if data_dir:
        raise ConfigError(f"--folder names {folder}, but data-dir names {data_dir}. Leave out one of them")
    if LocalCluster.exists(folder):
        raise ConfigError(f"--folder names the local cluster in {folder}. To start it, use `qd local up`")
    if os.path.exists(usual / "machine.json") and not os.path.exists(folder / "machine.json"):
        raise ConfigError(
            f"--folder names {folder}, but this machine's data is in {usual}. Leave out the option, or use --data-dir "
            "to create a second machine"
        )
    return folder


def log_what_matters() -> None:
    """Log only warnings and errors of this command, and the machines that join."""
    setup_logging("warning")
    logging.getLogger("quarterdeck.entrance").setLevel(logging.INFO)


async def run(running: MachineProcesses, machine: MachineSettings, serving: life.Serving) -> None:
    """Run the machine until a signal stops it. At the signal MAKE_ROOM, which `qd upgrade` sends, restart as the
    program that is installed then."""

    def stopping(signum: int) -> None:
        running.ends_pods |= signum == SHUT_DOWN
        running.announce_stop()

    remove_exemption(running.folder, err.print)
    work = run_until_first(life.live(running, machine, serving=serving), _end_trial(running, machine, SystemClock()))
    try:
        await until_stopped(work, anew=running.upgrade, on_stop=stopping)
    except (MachineRemovedError, DuplicateMachineError) as error:
        running.announce_stop()
        running.stop_all(machine)
        fail(str(error), EXIT_REMOVED)
    except (ConfigError, ProcessError) as error:
        if not trial.take_back(running.folder, str(error)):
            raise
        if running.has_changed_settings:  # the machine was stopped before this command, and stays so
            trial.check_refusal(running.folder)
        err.print(f"continuing with the old settings, because {error}")
        begin_anew(running.folder)


async def _end_trial(running: MachineProcesses, machine: MachineSettings, clock: Clock) -> None:
    """Accept new settings once the machine serves with them. Then wait until cancelled."""
    deadline_s = clock.monotonic() + trial.LIMIT_S
    while trial.is_open(running.folder):
        if clock.monotonic() > deadline_s or (running.has_started(machine) and await is_serving(machine)):
            trial.end(running.folder)
        await clock.sleep(_POLL_S)
    await asyncio.Event().wait()


async def update_running(
    folder: Path,
    words: dict[str, Any],
    locate: Callable[[MachineSettings], Awaitable[MachineSettings]] | None = None,
    *,
    installs: bool,
) -> bool:
    """Apply a repeated set-up line to a machine that another command runs. Return False if none does.

    Args:
        locate: adds the replicas that the command line names to the settings.
    """
    if (before := MachineSettings.load(folder)) is None or not await is_running(folder, before, SystemClock()):
        return False
    if is_the_service():  # it must fail and be restarted, so that it takes over from the command in a terminal
        return False
    wanted = before.changed(words)
    if wanted.cluster != before.cluster:
        check_machine(wanted, HostFacts.inspect())
    after = await locate(wanted) if locate is not None else wanted
    # ADDRESS may be another name of a known replica, so it restarts no machine that serves.
    is_redirected = after.cluster_token != before.cluster_token or (after != before and not await is_serving(before))
    if wanted != before or is_redirected:
        await reconfigure(folder, before, after, err.print, SystemClock())
        err.print(f"the running machine {after.name} continues with the replicas at {', '.join(after.replicas)}")
    elif expulsion := await expulsion_of(folder, before):
        fail(f"this machine {expulsion}. To admit it again, {return_advice(replica=before.replica)}", EXIT_REMOVED)
    else:
        err.print(f"this machine is running already as {after.name}, and its settings are unchanged")
    if installs:
        install(folder, err.print)
    return True


async def end_if_duplicate(folder: Path) -> None:
    """End the command for good if the folder is a copy of a running machine."""
    try:
        if (saved := MachineSettings.load(folder)) is not None and not is_removed(folder):
            await refuse_duplicate(folder, saved)
    except DuplicateMachineError as error:
        fail(str(error), EXIT_REMOVED)


async def until_stopped[T](
    work: Coroutine[Any, Any, T],
    *,
    anew: Callable[[], None] | None = None,
    on_stop: Callable[[int], None] = lambda _: None,
) -> T | None:
    """Run a coroutine and return its result. Return None if SIGINT, SIGTERM or SHUT_DOWN cancelled it; ``on_stop`` gets
    that signal. ``anew`` is called at the signal MAKE_ROOM."""
    loop = asyncio.get_running_loop()
    task = loop.create_task(work)

    def make_room() -> None:
        if anew is not None and not task.done() and not task.cancelling():  # do not restart while stopping
            anew()

    def stop(signum: int) -> None:
        on_stop(signum)
        task.cancel()

    for signum in (signal.SIGTERM, signal.SIGINT, SHUT_DOWN):
        loop.add_signal_handler(signum, stop, signum)
    loop.add_signal_handler(MAKE_ROOM, loop.call_soon, make_room)  # delayed, so that a simultaneous stop comes first
    signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)  # `begin_anew` has blocked these signals
    await asyncio.wait({task})
    return None if task.cancelled() else task.result()


@click.command()
@machine_options
@click.option("--no-node", "node", flag_value=False, type=bool, default=None, help="Run only the control plane.")
@click.option("--cluster-cidr", help="Address range for pods of a new cluster. Default for root: 10.42.0.0/16.")
@click.option("--service-cidr", help="Address range for Services of a new cluster. With nftables: 10.43.0.0/16.")
@click.option(
    "--proxy-mode",
    type=click.Choice(PROXY_MODES),
    help="How Services are served. Default for a new cluster of root: nftables.",
)
@click.option(
    "--accept-tokens/--no-accept-tokens",
    default=None,
    help="Whether pods can use the API. Default for a new cluster: yes.",
)
@click.option(
    "--store", metavar="etcd://HOST:PORT,...", help="Keep the state of a new cluster in an etcd that you run."
)
@etcd_options
@click.option("--new-cluster", is_flag=True, help="Found an empty cluster, although an earlier one has lived here.")
@click.option("--restore", "source", metavar="LOCATION", help="Create the cluster from these backups or a snapshot.")
@click.option("--key-file", type=_FILE, help="With --restore: a file with the secret of the backups.")
@click.option("--to-time", metavar="TIME", help="With --restore: the state at this time, not the newest.")
@click.option("--cluster", "old_cluster", metavar="ID", help="With --restore: the cluster, if LOCATION has several.")
@click.option(
    "--keep-node", multiple=True, metavar="NAME", help="With --restore: this machine survived with its volumes."
)
@click.option("--cluster-keys", type=_FILE, help=f"With --restore: the file {KEYS_FILE}, if it is not in LOCATION.")
@choice_options
@click.option("--new-authority", is_flag=True, help="With --restore: refuse all certificates of the old cluster.")
@coroutine
async def server(
    config: Path | None,
    installs: bool,
    new_cluster: bool,
    source: str | None,
    key_file: Path | None,
    to_time: str | None,
    old_cluster: str | None,
    keep_node: tuple[str, ...],
    cluster_keys: Path | None,
    new_authority: bool,
    with_settings: bool,
    allow_unreadable: bool,
    old_access: OldAccess | None,
    **options: Any,
) -> None:
    """Run this machine. The first start creates a new cluster, unless the machine has joined one with `qd join`.

    The command prints how other machines join. Ctrl-C and SIGTERM stop the agent and the control-plane replica, and
    leave the pods running. SIGPWR, or a shutdown of the machine, first ends the pods.

    The command can be repeated while the machine runs: changed options then apply without ending its pods.
    """
    folder, words = read_machine_settings(config, options)
    store = take_store_options(words)
    if source is not None and access_of(store) is not None:
        raise ConfigError("--restore creates a cluster with the built-in store: afterwards, run `qd store move`")
    if source is None and (key_file or cluster_keys or new_authority):
        raise ConfigError("--key-file, --cluster-keys and --new-authority need --restore")
    if source is None and (with_settings or allow_unreadable or old_access):
        raise ConfigError("--with-settings, --allow-unreadable and --old-access need --restore")
    if source is None and (to_time or old_cluster or keep_node):
        raise ConfigError("--to-time, --cluster and --keep-node need --restore")
    if new_cluster and source is not None:
        raise ConfigError("give either --new-cluster or --restore")
    if new_cluster and MachineSettings.load(folder) is not None:
        raise ConfigError(
            f"--new-cluster: {folder} has a machine. To give up its cluster, stop it, and move its machine.json away"
        )
    if installs:
        check_unit(folder)
    log_what_matters()
    await end_if_duplicate(folder)
    asked = [source, to_time, old_cluster, new_authority, *([True] if with_settings else [])]
    origin = hashlib.sha256(json.dumps(asked).encode()).hexdigest()
    is_in_place = False
    if (machine := MachineSettings.load(folder)) is None:
        if not new_cluster:
            check_mounted(folder)
    elif source is not None and await asyncio.to_thread(refounding.has_unusable_store, folder, machine):
        check_source(source, folder, new_authority=new_authority)
        await refounding.refuse_second_cluster(folder, machine)
        if is_run_by_systemd(folder):
            stop_service()  # it may be between two starts, which all fail
            installs = True
        stop_command(folder, machine, ends_pods=False)
        is_in_place = True
    elif source is not None:
        _check_restored(folder, machine, origin)
    is_new_access = machine is not None and machine.replica and set(take_store_options(options).values()) != {None}
    if not is_in_place and await update_running(folder, words, installs=installs):
        if is_new_access and changed_access(etcd_of(folder), store) != etcd_of(folder):
            err.print("warning: --store is ignored while the machine runs: stop it first, or use `qd store move`")
        return
    warn_about_machine(folder, words, err.print)
    missing: list[str] = []
    with MachineProcesses(folder, say=err.print) as running:
        machine = MachineSettings.load(folder)
        new = {"name": own_name(), "address": own_address(), **words}
        if machine is not None and not is_in_place:
            before, machine = machine, machine.changed(words)
            if machine.cluster != before.cluster:
                check_machine(machine, HostFacts.inspect())
            # A configuration file counts only at the first start, or it would undo `qd store move`.
            if is_new_access:
                _change_access(folder, store)
            running.change_settings(before, machine)
        elif source is not None:
            survivor = None if machine is None else refounding.begin_restore(folder, machine.changed(words), err.print)
            await choose_store(folder, None, is_new_cluster=True)
            chosen = Source(source, to_time=to_time, key_file=key_file, cluster=old_cluster)
            machine = await restore_cluster(
                chosen,
                cluster_keys,
                new,
                folder,
                new_authority=new_authority,
                survivors=keep_node,
                in_place=survivor,
                with_settings=with_settings,
                allow_unreadable=allow_unreadable,
                old_access=old_access,
                on_missing=missing.append,
            )
            write_private(folder / _ORIGIN_FILE, origin.encode())
        else:
            machine = choose_settings(new, HostFacts.inspect())
            if new_cluster:
                refounding.begin_empty(folder, err.print)
            else:
                await asyncio.to_thread(refounding.refuse_founding, folder, machine)
            await choose_store(folder, access_of(store), is_new_cluster=True)
            machine = found(machine, folder, rand=SystemRand())
        founded = machine.replica and not machine.started and not machine.endpoints
        greeting = partial(_greet_founder, folder=folder) if founded else greet
        if not installs:
            await run(running, machine, greeting)
    if installs:
        await _install(machine, folder, founded=founded)
        if missing:
            fail("\n".join(["the machine is installed, but not everything was restored:", *missing]))


def _check_restored(folder: Path, machine: MachineSettings, origin: str) -> None:
    """Accept --restore for an existing machine only if the same restore has created it."""
    if not (folder / _ORIGIN_FILE).exists() or (folder / _ORIGIN_FILE).read_text() != origin:
        raise ConfigError(
            f"{folder} contains the machine {machine.name} already. To start it, leave out --restore. To replace "
            "the state of its running cluster, use `qd snapshot restore`"
        )
    err.print(f"an earlier run of this command has created {machine.name}, so nothing is restored now")


def _change_access(folder: Path, store: dict[str, Any]) -> None:
    """The options of the first start may stay in a script after a move, so they must not prevent a start."""
    if (etcd_of(folder) is None) != (store.get("store") == "embedded"):
        err.print("warning: --store is ignored, because the cluster uses the other store; see `qd store move --help`")
    elif (access := changed_access(etcd_of(folder), store)) is not None:
        save_access(folder / "replica", access)


async def _install(machine: MachineSettings, folder: Path, *, founded: bool) -> None:
    if not install(folder, err.print) or not founded:
        err.print("to add other machines, run: qd token create, with --replica for a control-plane machine")
        return
    cluster = ClusterClient(machine.client, Reloader(pki_of(folder).admin), clock=SystemClock(), rand=SystemRand())
    try:
        await _introduce(machine, cluster, folder)
    finally:
        with keep_cancellation():
            await cluster.close()


async def greet(machine: MachineSettings, _cluster: ClusterClient | None) -> None:
    """Print which parts of the machine are running."""
    node = "the pod network of a kubelet" if machine.kubelet else "a node"
    what = " and ".join(["a replica"] * machine.replica + [node] * machine.node)
    how = "" if speaks_to_journal() else ". Ctrl-C stops it"
    err.print(f"machine {machine.name} at {machine.address} runs: {what}{how}")


async def _greet_founder(machine: MachineSettings, cluster: ClusterClient | None, *, folder: Path) -> None:
    assert cluster is not None
    await greet(machine, cluster)
    await _introduce(machine, cluster, folder)


async def _introduce(machine: MachineSettings, cluster: ClusterClient, folder: Path) -> None:
    """Print how to use a new cluster, and how other machines join it."""
    err.print(f"for kubectl: export KUBECONFIG={folder / 'kubeconfig'}")
    if backup_flags(machine, folder):
        err.print(
            f"each machine archives the objects in {backups_of(folder)}; {pki_of(folder).folder / BACKUP_KEY} opens "
            "the archives on machines without a replica\nfor backups outside the cluster, with volumes: qd backup "
            "enable LOCATION"
        )
    if speaks_to_journal():
        return  # other users can read the journal, so do not print tokens there
    err.print(join_introduction(machine))
    authorities = pki_of(folder).ca.read_bytes()
    flag = " --install" if is_installed(folder) else ""
    for role in (REPLICA, REPLICA, NODE):
        token = await cluster.tokens.create(authorities, (role,))
        echo_secret(f"{join_command(machine.entrance, str(token), role)}{flag}")


def join_introduction(machine: MachineSettings) -> str:
    """Return the introduction to the commands for joining, with the conditions for using them."""
    told = "commands for other machines"
    if is_loopback(machine.address):
        told = (
            f"other machines cannot reach {machine.address}. To let them join, start again with --address HOST and "
            f"an empty --data-dir\ncommands for joining on this machine, with --name m2 --port {machine.port + 10} "
            "--data-dir DIR added"
        )
    elif is_loopback(machine.cluster_cidr):
        told = (
            "pods here have loopback addresses, which other machines cannot reach. To change this, start a new "
            f"cluster as root\n{told}"
        )
    return (
        f"{told}, valid for 24 hours (later: qd token create)\nthe first two add one control-plane replica each, and "
        "the last one adds any number of plain nodes:"
    )
