"""Checks a movable address from the machine of the command, for ``qd address api`` and ``qd address``."""

from __future__ import annotations

import asyncio
import select
from collections.abc import Sequence
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.host.system import is_linux
from controlplane.client.interface import ApiClient
from controlplane.client.members_client import MembersClient
from controlplane.kube.ingresses import INGRESSES, addresses_of
from controlplane.kube.objects import queue_key
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.qd.cli_common.common import err
from controlplane.qd.machine.api_address import cannot_hold, device_for
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.movable.election import MessageKind
from controlplane.qd.machine.movable.frames import AddressLink, NamedMessage
from controlplane.transport.tls import Reloader

__all__ = ["NOT_TAKEN", "check_free", "holder_of", "is_taken_up", "users_of_addresses"]

NOT_TAKEN: Final = (
    "no machine took {host}, so nothing was changed. The machines must run `qd server` or `qd join` as root, with nft, "
    "in that network; their output has the reason (event=api_address_not_moved)"
)
#: Longer than the kernel tries to resolve an address with ARP.
_CONNECT_S: Final = 5.0
_SERVED_S: Final = 60.0
_POLL_S: Final = 0.5
_PROBES: Final = 4
_PROBE_S: Final = 0.3


async def check_free(host: str, port: int, endpoints: Sequence[str], credentials: Reloader) -> None:
    """Raise ConfigError if a replica is outside the network of the address, or if a host has the address."""
    async with MembersClient(endpoints, credentials=credentials) as members:
        replicas = [JoinedReplica.of(one).peer for one in await members.members()]
    if outside := await asyncio.to_thread(cannot_hold, host, replicas):
        raise ConfigError(
            f"the replica at {', '.join(outside)} is outside the network of {host}, so its machine could not take the "
            "address over. Use a load balancer, or give `qd address api` a name that you point at all replicas"
        )
    # A firewall can drop the connection, but not ARP. Without root, only the connection is possible.
    answers, claimant = await asyncio.gather(_answers(host, port), asyncio.to_thread(_claimant, host))
    if answers or claimant:
        by = f" by the host {claimant}" if claimant else ""
        raise ConfigError(f"{host} is in use{by}: choose an address that no host has, and that DHCP does not assign")


async def is_taken_up(host: str, port: int, api: Reloader | None = None) -> bool:
    """Wait until a machine holds the address. With credentials in ``api``, wait until the API answers there."""
    err.print(f"waiting up to {_SERVED_S:.0f} s for a machine to take {host}")
    clock = SystemClock()
    deadline_s = clock.monotonic() + _SERVED_S
    while clock.monotonic() < deadline_s:
        if await (_serves_api(host, port, api) if api is not None else _is_held(host, port)):
            return True
        await clock.sleep(_POLL_S)
    return False


def holder_of(host: str) -> str:
    """Return the name of the machine that holds an address, or a text in angle brackets. Blocks for a moment."""
    if not is_linux():
        return "<unknown>"
    clock = SystemClock()
    try:
        with AddressLink(host, device_for(host), hears_self=True) as link:
            deadline_s = clock.monotonic() + _PROBES * _PROBE_S
            while (left_s := deadline_s - clock.monotonic()) > 0:
                select.select(link.sockets[:1], [], [], left_s)
                for frame in link.frames():
                    if isinstance(frame, NamedMessage) and frame.message.kind is MessageKind.ADVERT:
                        return frame.name
    except ConfigError, OSError:
        return "<unknown>"
    return f"<the host {claimant}>" if (claimant := _claimant(host)) else "<none>"


async def users_of_addresses(api: ApiClient) -> dict[str, list[str]]:
    """Return the Services and Ingresses of each address."""
    users: dict[str, list[str]] = {}
    for service in (await api.list(Service)).items:
        for ip in {*service.spec.externalIPs, *(one.ip for one in service.status.loadBalancer.ingress)}:
            users.setdefault(ip, []).append(f"Service {queue_key(service)}")
    for ip in {ip for one in (await api.list(INGRESSES)).items for ip in addresses_of(one)}:
        users.setdefault(ip, []).append("the Ingresses")
    return users


def _claimant(host: str) -> str:
    """Return the hardware address of another host that has the address. Empty if there is none, without root, and
    on other systems than Linux."""
    if not is_linux():
        return ""
    try:
        with AddressLink(host, device_for(host)) as link:
            for _ in range(_PROBES):
                link.probe()
                select.select(link.sockets[1:], [], [], _PROBE_S)
                if claimant := next(link.claimants(), b""):
                    return claimant.hex(":")
    except ConfigError, OSError:
        return ""
    return ""


async def _is_held(host: str, port: int) -> bool:
    claimant = await asyncio.to_thread(_claimant, host)
    return bool(claimant) or await _answers(host, port)


async def _answers(host: str, port: int) -> bool:
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(host, port)
    except OSError as error:
        return isinstance(error, ConnectionRefusedError)  # only a host that has the address can refuse
    writer.close()
    return True


async def _serves_api(host: str, port: int, credentials: Reloader) -> bool:
    try:
        async with asyncio.timeout(_CONNECT_S):
            _, writer = await asyncio.open_connection(host, port, ssl=credentials.client, server_hostname="kubernetes")
    except OSError:
        return False
    writer.close()
    return True
