"""``qd address`` manages the addresses of applications that survive the loss of a machine."""

from __future__ import annotations

import asyncio
from ipaddress import IPv4Address

import click

from controlplane.base.errors import ConfigError
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.processes.options import split_address
from controlplane.client import EtcdClient, GrpcClient
from controlplane.kube.movable_addresses import ADDRESSES_MAX
from controlplane.qd.cli.api_address import api_address
from controlplane.qd.cli_common.common import coroutine, err, fail, settings_of
from controlplane.qd.cli_common.options import destructive_options, may_proceed, output_option, print_report
from controlplane.qd.cli_common.tables import table
from controlplane.qd.machine.api_address import load_address
from controlplane.qd.machine.movable.stored import add_address, load_addresses, remove_address
from controlplane.qd.procedures.address_checks import NOT_TAKEN, check_free, holder_of, is_taken_up, users_of_addresses

__all__ = ["address"]


@click.group()
def address() -> None:
    """Manage the addresses that move to another machine when theirs fails.

    LoadBalancer Services and Ingresses get these addresses, and the one of `qd address api`. Services with different
    ports share an address, so you need another one only for a second Service with the same port.
    """


address.add_command(api_address, "api")


@address.command("add")
@click.argument("ip")
@click.pass_context
@coroutine
async def add(context: click.Context, ip: str) -> None:
    """Add IP, a free IPv4 address in the machines' network that DHCP does not assign."""
    ip, settings = _parsed(ip), settings_of(context)
    endpoints, credentials = settings.resolve_endpoints(), settings.credentials()
    if credentials is None:
        raise ConfigError("this cluster has no certificates, so it was not created by `qd server`")
    port = split_address(endpoints[0])[1]
    async with EtcdClient(endpoints, credentials=credentials) as client:
        known = await load_addresses(client, await load_address(client))
        if ip in known.ips:
            err.print(f"the cluster has {ip} already")
            return
        if len(known.ips) >= ADDRESSES_MAX:
            raise ConfigError(f"a cluster can have at most {ADDRESSES_MAX} addresses: use an Ingress to share one")
        await check_free(ip, port, endpoints, credentials)
        is_held = False
        try:
            await add_address(client, ip)
            is_held = await is_taken_up(ip, port)
        finally:  # also after Ctrl-C
            with keep_cancellation():
                if not is_held:
                    await remove_address(client, ip)
    if not is_held:
        fail(NOT_TAKEN.format(host=ip))
    await settings.report(f"added the address {ip}")
    err.print(f"added {ip}; `qd address list` shows what uses it")


@address.command("remove")
@click.argument("ip")
@click.option("--force", is_flag=True, help="Remove the address even if Services or Ingresses use it.")
@destructive_options
@click.pass_context
@coroutine
async def remove(context: click.Context, ip: str, force: bool, dry_run: bool, yes: bool) -> None:
    """Stop using IP."""
    ip, settings = _parsed(ip), settings_of(context)
    endpoints, credentials = settings.resolve_endpoints(), settings.credentials()
    async with EtcdClient(endpoints, credentials=credentials) as client:
        known = await load_addresses(client, await load_address(client))
        if ip not in known.ips:
            fail(f"the cluster has no address {ip}; see `qd address list`")
        if known.api_port_of(ip):
            fail(f"{ip} is the address of the API: remove it with `qd address api --remove`")
        async with GrpcClient(endpoints, credentials=credentials) as api:
            users = (await users_of_addresses(api)).get(ip, [])
        if users and not force:
            fail(f"{ip} is used by {', '.join(users)}. With --force, they get another address, and clients must follow")
        action = f"remove the address {ip}" + (f" of {', '.join(users)}" if users else "")
        if not may_proceed(action, dry_run=dry_run, yes=yes):
            return
        await remove_address(client, ip)
    await settings.report(f"removed the address {ip}")
    err.print(f"removed {ip}")


@address.command("list")
@output_option
@click.pass_context
@coroutine
async def list_addresses(context: click.Context, output: str) -> None:
    """Show each address, the machine that has it now, and what uses it.

    Only root on a machine of their network can see which machine has an address.
    """
    settings = settings_of(context)
    endpoints, credentials = settings.resolve_endpoints(), settings.credentials()
    async with EtcdClient(endpoints, credentials=credentials) as client:
        known = await load_addresses(client, await load_address(client))
    if not known.ips and output != "json":
        err.print("the cluster has no movable address; add one with: qd address add IP")
        return
    async with GrpcClient(endpoints, credentials=credentials) as api:
        users = await users_of_addresses(api)
    holders = await asyncio.gather(*(asyncio.to_thread(holder_of, ip) for ip in known.ips))
    rows = [
        (ip, holder, [*(["the API"] if known.api_port_of(ip) else []), *users.get(ip, [])])
        for ip, holder in zip(known.ips, holders, strict=True)
    ]
    text = table(("ADDRESS", "MACHINE", "USED BY"), [(ip, at, ", ".join(by) or "<none>") for ip, at, by in rows])
    print_report(output, [{"address": ip, "machine": at, "used_by": by} for ip, at, by in rows], text)


def _parsed(text: str) -> str:
    try:
        return str(IPv4Address(text.strip()))
    except ValueError:
        raise ConfigError(f"{text!r} is not a single IPv4 address, such as 10.0.0.101") from None
