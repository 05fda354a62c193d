"""``qd join`` adds this machine to a running cluster, and runs it."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.formats.text import read_secret
from controlplane.base.processes.options import split_address
from controlplane.base.rand import SystemRand
from controlplane.base.security import identity
from controlplane.kube.names import check_provider_id
from controlplane.qd.cli.server import (
    end_if_duplicate,
    greet,
    log_what_matters,
    machine_options,
    read_machine_settings,
    run,
    take_store_options,
    until_stopped,
    update_running,
)
from controlplane.qd.cli_common.common import EXIT_INTERRUPTED, coroutine, err, fail
from controlplane.qd.doctor.checkup import warn_about_machine
from controlplane.qd.machine import life
from controlplane.qd.machine.cluster import ClusterClient
from controlplane.qd.machine.discovery import locate, save_moved
from controlplane.qd.machine.etcd_access import etcd_of
from controlplane.qd.machine.flags import merge_flags
from controlplane.qd.machine.newcomer import (
    JoinError,
    JoinIntent,
    ask_replicas,
    entrance_at,
    forget_join_secret,
    verify_machine,
)
from controlplane.qd.machine.newcomer import join as ask_to_join
from controlplane.qd.machine.rejoin import is_own_token, readmit
from controlplane.qd.machine.removed import MachineRemovedError, is_removed
from controlplane.qd.machine.routes import check_tunnel, enable_forwarding
from controlplane.qd.machine.running import MachineProcesses
from controlplane.qd.machine.settings import MachineSettings, own_name, pki_of, split_options
from controlplane.qd.machine.tokens import JoinToken
from controlplane.qd.machine.unit import check_unit, install, is_installed, is_run_by_systemd

__all__ = ["continue_as", "join", "survives"]

_TOKEN_VARIABLE: Final = "QD_JOIN_TOKEN"  # noqa: S105 - the name of a variable


@click.command()
@click.argument("where", required=False, metavar="ADDRESS")
@click.option(
    "--token", envvar=_TOKEN_VARIABLE, show_envvar=True, help="The token that `qd server` or `qd token create` prints."
)
@click.option("--token-file", metavar="FILE", help="A file with the token, or - for standard input.")
@click.option("--node/--no-node", "only", default=None, help="Run only a node, or only the control plane, not both.")
@click.option("--kubelet", is_flag=True, help="Run only the pod network, for a kubelet that joins afterwards.")
@click.option(
    "--non-voting", is_flag=True, help="The replica serves the API, but never votes. A cluster may have four."
)
@click.option("--provider-id", default="", metavar="ID", help="The machine's id in its cloud, such as hcloud://123.")
@click.option(
    "--replace",
    "replaces",
    is_flag=True,
    help="Replace a machine with this name and address that has lost its data.",
)
@click.option(
    "--rejoin",
    is_flag=True,
    help="Join anew, also a restored cluster. The volumes stay; the replica's data is set aside.",
)
@machine_options
@coroutine
async def join(
    where: str | None,
    token: str | None,
    only: bool | None,
    kubelet: bool,
    non_voting: bool,
    provider_id: str,
    config: Path | None,
    installs: bool,
    replaces: bool = False,
    rejoin: bool = False,
    token_file: str | None = None,
    **options: Any,
) -> None:
    """Join the cluster of the machine at ADDRESS, and run a control-plane replica and a node here.

    If this machine has already joined, only run it, as `qd server` does. Then it needs no token, and ADDRESS
    tells it where its cluster has moved or was restored. If it runs, changed options apply without ending its pods.

    With a new token, a machine that was removed, revoked or left behind returns with its volumes.
    """
    folder, words = read_machine_settings(config, options)
    take_store_options(words)  # one file may serve all machines, and the cluster passes on its store
    if kubelet and only is False:
        raise ConfigError("give either --kubelet or --no-node")
    if non_voting and (kubelet or only):
        raise ConfigError("--non-voting is for a replica, and a machine with --node or --kubelet has none")
    if provider_id:
        if kubelet or only is False:
            raise ConfigError("--provider-id is for an agent, and a machine with --no-node or --kubelet has none")
        words["node_args"] = _with_provider_id(provider_id, words.get("node_args", ()))
    if installs:
        check_unit(folder)
    shown = _token_of(token, token_file)
    os.environ.pop(_TOKEN_VARIABLE, None)  # the replica and the agent would inherit it
    if rejoin and (where is None or shown is None):
        raise ConfigError(
            "--rejoin needs ADDRESS and --token: run `qd token create` on a machine of the cluster, with --replica for "
            "a replica"
        )
    log_what_matters()
    if not rejoin:
        await end_if_duplicate(folder)
    if (machine := MachineSettings.load(folder)) is not None:
        for option, is_new in (
            ("--kubelet", kubelet > machine.kubelet),
            ("--non-voting", non_voting > machine.non_voting),
        ):
            if is_new and not rejoin:
                raise ConfigError(f"{machine.name} has joined without {option}: to change that, add --rejoin")
        if where is not None and shown is not None:
            roles = {"kubelet": kubelet or machine.kubelet, "non_voting": non_voting or machine.non_voting}
            if rejoin and (kubelet or only is not None):
                roles |= {"replica": only is False, "node": only is not False}
            if await readmit(folder, machine.changed(words | roles), where, shown, err.print, is_forced=rejoin):
                installs |= is_run_by_systemd(folder)
        if await update_running(
            folder, words, partial(continue_as, folder=folder, where=where, token=shown), installs=installs
        ):
            return
    warn_about_machine(folder, {**words, "kubelet": kubelet}, err.print)
    with MachineProcesses(folder, say=err.print) as running:
        machine = MachineSettings.load(folder)
        if machine is not None:
            before = machine
            machine = await continue_as(before.changed(words), folder, where, shown)
            err.print(f"this machine is already {machine.name} of a cluster, and continues as such; its data: {folder}")
            running.change_settings(before, machine)
            if not installs:
                await run(running, machine, greet)
        elif where is None or shown is None:
            raise ConfigError(
                "ADDRESS and --token are missing: `qd server` on the first machine prints the whole command"
            )
        else:
            own = {**words, "kubelet": kubelet, "non_voting": non_voting}
            intent = (
                JoinIntent.REPLACE if replaces else JoinIntent.UNMOUNTED if is_installed(folder) else JoinIntent.NEW
            )
            machine = await until_stopped(_join(where, shown, kubelet or only, own, folder, intent))
            if machine is None:
                fail("interrupted before this machine had joined; run the same command again", EXIT_INTERRUPTED)
            if kubelet:  # `kubeadm join` comes next, and checks this
                enable_forwarding(folder)
            if not installs:
                await run(running, machine, greet if etcd_of(folder) else _greet_newcomer)
    if installs:
        install(folder, err.print)


def _token_of(token: str | None, token_file: str | None) -> JoinToken | None:
    """Return the token that the options give. A file overrides the variable. Raises ConfigError."""
    if token_file is None:
        return JoinToken.parse(token) if token is not None else None
    if click.get_current_context().get_parameter_source("token") is ParameterSource.COMMANDLINE:
        raise ConfigError("give either --token or --token-file")
    if not (text := read_secret(token_file, "--token-file")).strip():
        raise ConfigError("--token-file: the file is empty. To make a token, run `qd token create` in the cluster")
    return JoinToken.find(text)


async def continue_as(
    machine: MachineSettings, folder: Path, where: str | None, token: JoinToken | None
) -> MachineSettings:
    """Check that a machine belongs to the cluster that the command names, and add ``where`` to the replicas it knows.

    Raises:
        JoinError: the token or the address belongs to another cluster.
        MachineRemovedError: the cluster has removed this machine.
    """
    if is_removed(folder):
        raise MachineRemovedError.of(folder)
    advice = (
        f"This machine is {machine.name} of its own cluster, with its data in {folder}. To join the other cluster, "
        "add --rejoin, which keeps the volumes. To stay in its own, run `qd server`"
    )
    if token is not None and not is_own_token(folder, token):
        raise JoinError(f"the token belongs to another cluster. {advice}")
    if where is None:
        return machine
    try:
        other, digest = await locate(entrance_at(where), folder)
    except JoinError as error:
        if token is None:
            raise
        err.print(f"{error}\ncontinuing with the replicas that this machine knows")
        return machine
    if digest != machine.cluster_digest:  # the cluster was restored there, and has kept its authority
        if machine.replica:
            raise JoinError(f"the cluster at {where} was restored from a snapshot, so it needs new replicas. {advice}")
        files = pki_of(folder).files(identity.node(machine.name))
        answer = await ask_replicas([other.entrance], files, "/v1/renew", {})
        return replace(machine, cluster_token=answer["cluster_token"], endpoints=tuple(answer["endpoints"]))
    is_known = other.name == machine.name or other.client in machine.endpoints
    return machine if is_known else _with_replica(machine, folder, other)


def _with_replica(machine: MachineSettings, folder: Path, other: MachineSettings) -> MachineSettings:
    """Save only the address, because the command's other options have not been checked yet."""
    saved = save_moved(MachineSettings.load(folder) or machine, folder, {other.name: other})
    return replace(machine, endpoints=saved.endpoints)


async def _join(
    where: str, token: JoinToken, only: bool | None, words: dict[str, Any], folder: Path, intent: JoinIntent
) -> MachineSettings:
    met = await verify_machine(where, token, SystemClock())
    roles = {} if only is None else {"replica": not only, "node": only}
    own, _ = split_options(words)  # one configuration file may serve all machines, and the cluster's settings win
    machine = MachineSettings(**{"name": own_name(), "address": met.own_address, **own, **roles})
    machine.validate()
    if warning := check_tunnel(folder, machine.address, split_address(met.entrance)[0]):
        err.print(f"warning: {warning}")
    machine = await ask_to_join(met, token, machine, folder, rand=SystemRand(), intent=intent)
    forget_join_secret(folder)
    err.print(f"{met.entrance} accepted this machine as {machine.name}")
    return machine


async def _greet_newcomer(machine: MachineSettings, cluster: ClusterClient | None) -> None:
    await greet(machine, cluster)
    if machine.non_voting:
        err.print("its replica serves the API and does not vote, so the cluster survives as many failures as before")
    elif cluster is not None:
        err.print("its replica is catching up; after that, it votes")
        err.print(survives(await life.votes(machine, cluster, SystemClock())))


def survives(replicas: int) -> str:
    """Describe how many failures a cluster with this many replicas survives, and the effect of one more replica."""
    lost = (replicas - 1) // 2
    text = f"the replica votes. There are {replicas} replicas, so the cluster survives the loss of {lost or 'none'}"
    if replicas % 2 == 0:
        text += f", as with {replicas - 1}. With one more replica, it survives the loss of {lost + 1}"
    return text


def _with_provider_id(provider_id: str, given: Sequence[str]) -> tuple[str, ...]:
    """Return the agent's arguments with the provider id. Raises ConfigError."""
    if why := check_provider_id(provider_id):
        raise ConfigError(f"--provider-id {provider_id[:80]!r}: {why}")
    return merge_flags(given, [f"--provider-id={provider_id}"])
