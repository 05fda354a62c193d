"""``qd token`` creates, lists and revokes the tokens with which machines join the cluster."""

from __future__ import annotations

import datetime as dt
import json
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address
from controlplane.base.rand import SystemRand
from controlplane.client import EtcdClient
from controlplane.diagnosis.maintenance import MaintenanceKind
from controlplane.qd.cli_common.common import CliSettings, coroutine, err, fail, settings_of
from controlplane.qd.cli_common.options import Seconds, destructive_options, may_proceed, output_option
from controlplane.qd.cli_common.secret_output import echo_secret
from controlplane.qd.cli_common.tables import table
from controlplane.qd.machine.api_address import host_of, load_address, uncertified
from controlplane.qd.machine.kubeadm import KubeletTokens, kubeadm_command
from controlplane.qd.machine.lost_machines import note_loss, silent_machines
from controlplane.qd.machine.maintenance_lock import read_maintenance
from controlplane.qd.machine.revoking import SPREAD_S, join_tokens, revoke_tokens, valid_tokens
from controlplane.qd.machine.settings import default_folder
from controlplane.qd.machine.tokens import NODE, REPLICA, TTL_S, join_command
from controlplane.qd.machine.unit import is_installed

__all__ = ["token"]

_KUBELET = "kubelet"


@click.group()
def token() -> None:
    """Make, list and revoke tokens for joining machines (`qd join`, `kubeadm join`)."""


def _client(settings: CliSettings) -> EtcdClient:
    return EtcdClient(settings.resolve_endpoints(), credentials=settings.credentials())


@asynccontextmanager
async def _kubelet_tokens(settings: CliSettings) -> AsyncIterator[KubeletTokens]:
    async with settings.connected() as client:
        yield KubeletTokens(client, clock=SystemClock(), rand=SystemRand())


@token.command()
@click.option("--node", "role", flag_value=NODE, default=NODE, help="For machines that only run a node (the default).")
@click.option(
    "--replica", "role", flag_value=REPLICA, help="For one control-plane machine, which receives the CA's key."
)
@click.option("--kubelet", "role", flag_value=_KUBELET, help="For a machine with Kubernetes' kubelet (`kubeadm join`).")
@click.option(
    "--pod-network",
    is_flag=True,
    help="With --kubelet: also print a command that gives its pods our network, Services, DNS and NetworkPolicies.",
)
@click.option("--ttl", "ttl_s", type=Seconds(), default=TTL_S, show_default="24h", help="Its lifetime, up to 30 days.")
@click.pass_context
@coroutine
async def create(context: click.Context, role: str, pod_network: bool, ttl_s: float) -> None:
    """Make a token, and print the command with which other machines join. The token cannot be shown again."""
    settings = settings_of(context)
    files = settings.tls_files()
    if files is None:
        raise ConfigError(
            "this cluster has no certificates, so machines cannot join it automatically; use `qd member add`"
        )
    if pod_network and role != _KUBELET:
        raise ConfigError("--pod-network needs --kubelet: our own agents always have the pod network")
    authorities = files.ca.read_bytes()
    if role != _KUBELET:
        # Without a service, the new machine would end with its user's session.
        flag = " --install" if is_installed(settings.folder or default_folder()) else ""
        echo_secret(f"{await _qd_join(settings, authorities, role, ttl_s)}{flag}")
        return
    endpoint = await _endpoint_for_kubelets(settings)
    async with _kubelet_tokens(settings) as tokens:
        kubeadm = kubeadm_command(endpoint, await tokens.create(endpoint, authorities, ttl_s), authorities)
    if pod_network:
        echo_secret(f"{await _qd_join(settings, authorities, NODE, ttl_s)} --kubelet --install")
    else:
        err.print(
            "the machine also needs a network plugin, kube-proxy and CoreDNS. For ours instead, add --pod-network"
        )
    echo_secret(kubeadm)
    if sys.stderr.isatty():
        err.print("other users can see kubeadm's command line: to hide the token, use kubeadm join --config")


async def _qd_join(settings: CliSettings, authorities: bytes, role: str, ttl_s: float) -> str:
    """Make a token for ``qd join``, and return that command."""
    async with settings.admin() as admin:
        made = await join_tokens(admin).create(authorities, (role,), ttl_s)
        if lost := await silent_machines(admin, role):
            for name in lost:
                await note_loss(admin.store, name, made.id)
            err.print(f"no answer from {', '.join(lost)}: with this token, an empty disk can replace such a machine")
        if (rotation := (await read_maintenance(admin.store)).unfinished_work(MaintenanceKind.ROTATION)) is not None:
            err.print(
                f"warning: no machine can join before the rotation ends, which revokes this token: {rotation.remedy}"
            )
    host, port = split_address(settings.resolve_endpoints()[0])
    return join_command(f"{host}:{port - 1}", str(made), role)


async def _endpoint_for_kubelets(settings: CliSettings) -> str:
    """Return the cluster's own address if it has one, and otherwise that of a replica. Warn if kubelets would depend on
    some of the replicas."""
    replicas = settings.resolve_endpoints()
    async with _client(settings) as client:
        address = await load_address(client)
    if not address:
        if len(replicas) > 1:
            err.print(f"kubelets will depend on the replica at {replicas[0]}. To avoid that, first run qd address api")
        return replicas[0]
    credentials, host = settings.credentials(), host_of(address)
    assert credentials is not None, "the caller has checked that the cluster has certificates"
    if late := await uncertified(replicas, host, credentials.client, SystemClock()):
        err.print(
            f"warning: kubelets will refuse {', '.join(late)}, because the certificate there is not valid for {host}. "
            "Upgrade that machine. It or another one needs the CA's key, pki/ca.key"
        )
    return address


@token.command("list")
@output_option
@click.pass_context
@coroutine
async def list_tokens(context: click.Context, output: str) -> None:
    """List the valid tokens, without their secret parts."""
    async with settings_of(context).admin() as admin:
        of_machines, of_kubelets = await valid_tokens(admin)
    found = [(one.id, one.allows, _utc(one.until_ms // 1000)) for one in of_machines]
    found += [(one.id, (_KUBELET,), _utc(one.until_s)) for one in of_kubelets]
    if output == "json":
        rows = [{"id": name, "allows": allows, "until": end and end.isoformat()} for name, allows, end in found]
        click.echo(json.dumps(rows, indent=2))
        return
    cells = [[name, ",".join(allows), f"{end:%Y-%m-%d %H:%M}" if end else "never"] for name, allows, end in found]
    click.echo(table(["ID", "ALLOWS", "ENDS (UTC)"], cells))


def _utc(at_s: int | None) -> dt.datetime | None:
    return None if at_s is None else dt.datetime.fromtimestamp(at_s, dt.UTC)


@token.command()
@click.argument("which", metavar="ID|TOKEN")
@destructive_options
@click.pass_context
@coroutine
async def revoke(context: click.Context, which: str, dry_run: bool, yes: bool) -> None:
    """Revoke a token. Machines that have joined with it stay in the cluster.

    The ID is the part before the first dot, and is not secret.
    """
    token_id = which.partition(".")[0]
    async with settings_of(context).admin() as admin:
        is_valid = any(one.id == token_id for tokens in await valid_tokens(admin) for one in tokens)
        if is_valid and not may_proceed(f"revoke the token {token_id}", dry_run=dry_run, yes=yes):
            return
        if dry_run or not await revoke_tokens(admin, token_id):
            fail(f"no token {token_id!r}; `qd token list` shows them")
        await admin.report(f"revoked the join token {token_id}")
        await admin.clock.sleep(SPREAD_S)  # from then on, no restore undoes it
    err.print(f"token {token_id} is revoked")
