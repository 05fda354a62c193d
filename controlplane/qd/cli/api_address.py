"""``qd address api`` shows and sets the address of the API that survives the loss of a machine."""

from __future__ import annotations

from collections.abc import Sequence

import click

from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.processes.options import split_address
from controlplane.client import EtcdClient, GrpcClient
from controlplane.qd.cli_common.common import coroutine, err, fail, settings_of
from controlplane.qd.cli_common.options import destructive_options, may_proceed, output_option, print_report
from controlplane.qd.machine.api_address import is_movable, load_address, replace_address
from controlplane.qd.machine.movable.stored import add_address, load_addresses, remove_address
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.procedures.address_checks import NOT_TAKEN, check_free, is_taken_up, users_of_addresses
from controlplane.transport.tls import Reloader

__all__ = ["api_address"]


@click.command("api", short_help="Show or set the address of the API.")
@click.argument("host", required=False)
@click.option("--remove", is_flag=True, help="Stop using the address.")
@destructive_options
@output_option
@click.pass_context
@coroutine
async def api_address(
    context: click.Context, host: str | None, remove: bool, dry_run: bool, yes: bool, output: str
) -> None:
    """Show or set the address that `qd certs issue user --kubeconfig` gives to kubectl, and
    `qd token create --kubelet` to kubelets.

    HOST is a free IPv4 address in the control-plane replicas' network, which moves to another machine when its own
    fails. It also serves LoadBalancer Services and Ingresses; see `qd address`. Or HOST is a name that you point at all
    replicas, or at a load balancer.
    """
    if host and remove:
        raise ConfigError("give either HOST or --remove")
    if output == "json" and (host is not None or remove):
        raise ConfigError("-o json shows the address: leave out HOST and --remove")
    settings = settings_of(context)
    endpoints, credentials = settings.resolve_endpoints(), settings.credentials()
    async with EtcdClient(endpoints, credentials=credentials) as client:
        before = await load_address(client)
        if host is None and not remove:
            if before or output == "json":
                print_report(output, {"address": before or None}, before)
            if not before:
                fail("the cluster has no API address; set one with: qd address api HOST")
            return
        if host is None or remove:
            if before and not may_proceed(f"remove the API address {before}", dry_run=dry_run, yes=yes):
                return
            users = await _keep_for_applications(client, before, endpoints, credentials)
            if before:
                await replace_address(client, before, "")
                await settings.report(f"removed the API address {before}")
            err.print(
                f"removed; replace the kubeconfigs that use {before}" if before else "the cluster has no API address"
            )
            _tell_of_old_address(before, users)
            return
        if credentials is None:
            raise ConfigError("this cluster has no certificates, so it was not created by `qd server`")
        port = split_address(endpoints[0])[1]
        chosen = MachineSettings("api", host, port - 1)
        chosen.validate()
        if is_movable(chosen.client) and host not in (await load_addresses(client, before)).ips:
            await check_free(host, port, endpoints, credentials)
        is_other = chosen.client.rpartition(":")[0] != before.rpartition(":")[0]
        action = f"set the API address to {chosen.client}" + (f" instead of {before}" if before else "")
        if not may_proceed(action, dry_run=dry_run, yes=yes or not (before and is_other)):
            return
        users = await _keep_for_applications(client, before, endpoints, credentials) if is_other else []
        await replace_address(client, before, chosen.client)
        if is_movable(chosen.client):
            served = False
            try:
                served = await is_taken_up(host, port, credentials)
            finally:  # also after Ctrl-C
                with keep_cancellation():
                    if not served:
                        await replace_address(client, chosen.client, before)
                        if users:
                            await remove_address(client, split_address(before)[0])
            if not served:
                fail(NOT_TAKEN.format(host=host))
    err.print(f"new kubeconfigs use {chosen.client}: qd certs issue user NAME --kubeconfig FILE")
    if before != chosen.client:
        await settings.report(action)
        _tell_of_old_address(before, users)


async def _keep_for_applications(
    client: EtcdClient, address: str, endpoints: Sequence[str], credentials: Reloader | None
) -> list[str]:
    """If Services or Ingresses use the address of the API, keep it for them, and return them."""
    if not is_movable(address):
        return []
    async with GrpcClient(endpoints, credentials=credentials) as api:
        users = (await users_of_addresses(api)).get(ip := split_address(address)[0], [])
    if users:
        await add_address(client, ip)
    return users


def _tell_of_old_address(before: str, users: Sequence[str]) -> None:
    if users:
        ip = split_address(before)[0]
        err.print(f"{ip} still serves {', '.join(users)}; to stop that: qd address remove {ip} --force")
    if before:
        err.print(f"kubelets that use {before} are cut off: change `server` in their /etc/kubernetes/kubelet.conf")
