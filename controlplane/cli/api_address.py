"""``qd api-address`` shows and sets the address of the API that survives the loss of a machine."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

import click

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.options import split_address
from controlplane.cli.common import coroutine, err, fail, settings_of
from controlplane.client import EtcdClient
from controlplane.client.members_client import MembersClient
from controlplane.machine.api_address import cannot_hold, is_movable, load_address, store_address
from controlplane.machine.cluster import JoinedReplica
from controlplane.machine.settings import MachineSettings
from controlplane.transport.tls import Reloader

__all__ = ["api_address"]

#: Longer than the kernel tries to resolve an address with ARP.
_CONNECT_S: Final = 5.0
_SERVED_S: Final = 60.0
_POLL_S: Final = 0.5


@click.command("api-address")
@click.argument("host", required=False)
@click.option("--remove", is_flag=True, help="Stop using the address.")
@click.pass_context
@coroutine
async def api_address(context: click.Context, host: str | None, remove: bool) -> None:
    """Show or set the address that `qd certs issue user --kubeconfig` gives to kubectl, and
    `qd token create --kubelet` to kubelets.

    HOST is a free IPv4 address in the replicas' network, which moves to the machine that leads. Or it is a name that
    you point at all replicas, or at a load balancer.
    """
    if host and remove:
        raise ConfigError("give either HOST or --remove")
    settings = settings_of(context)
    endpoints, credentials = settings.resolve_endpoints(), settings.credentials()
    async with EtcdClient(endpoints, credentials=credentials) as client:
        before = await load_address(client)
        if remove:
            await store_address(client, "")
            err.print(
                f"removed; replace the kubeconfigs that use {before}" if before else "the cluster has no API address"
            )
            _warn_of_kubelets(before)
            return
        if host is None:
            if not before:
                fail("the cluster has no API address; set one with: qd api-address HOST")
            click.echo(before)
            return
        if credentials is None:
            raise ConfigError("this cluster has no certificates, so it was not created by `qd server`")
        port = split_address(endpoints[0])[1]
        chosen = MachineSettings("api", host, port - 1)
        chosen.validate()
        if is_movable(chosen.client) and chosen.client != before:
            await _check_free(host, port, endpoints, credentials)
        await store_address(client, chosen.client)
        if is_movable(chosen.client):
            err.print(f"waiting up to {_SERVED_S:.0f} s for the leader's machine to take {host}")
            served = False
            try:
                served = await _is_served(host, port, credentials)
            finally:  # also after Ctrl-C
                if not served:
                    await store_address(client, before)
            if not served:
                fail(
                    f"no machine took {host}, so nothing was changed. The leader's `qd server` must run as root, with "
                    "nft, in that network; its output has the reason (event=api_address_not_moved)"
                )
    err.print(f"new kubeconfigs use {chosen.client}: qd certs issue user NAME --kubeconfig FILE")
    if before != chosen.client:
        _warn_of_kubelets(before)


def _warn_of_kubelets(before: str) -> None:
    if before:
        err.print(f"kubelets that use {before} are cut off: change `server` in their /etc/kubernetes/kubelet.conf")


async def _check_free(host: str, port: int, endpoints: Sequence[str], credentials: Reloader) -> None:
    """Raise ConfigError if a replica is outside the network of the address, or if a host answers there."""
    members = MembersClient(endpoints, credentials=credentials)
    try:
        replicas = [JoinedReplica.of(one).peer for one in await members.members()]
    finally:
        await members.close()
    if outside := await asyncio.to_thread(cannot_hold, host, replicas):
        raise ConfigError(
            f"the replica at {', '.join(outside)} is outside the network of {host}, so the address would be gone while "
            "that replica leads. Give `qd api-address` a name that you point at all replicas, or at a load balancer"
        )
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(host, port)
        writer.close()
    except ConnectionRefusedError:
        pass  # only a host that has the address can refuse
    except OSError:
        return
    raise ConfigError(f"{host} is in use: choose an address that no host has, and that DHCP does not assign")


async def _is_served(host: str, port: int, credentials: Reloader) -> bool:
    clock = SystemClock()
    deadline_s = clock.monotonic() + _SERVED_S
    while clock.monotonic() < deadline_s:
        try:
            async with asyncio.timeout(_CONNECT_S):
                _, writer = await asyncio.open_connection(
                    host, port, ssl=credentials.client, server_hostname="kubernetes"
                )
        except OSError:
            await clock.sleep(_POLL_S)
        else:
            writer.close()
            return True
    return False
