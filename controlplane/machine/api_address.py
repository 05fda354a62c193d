"""One address for the API that stays valid when a machine is lost, because kubectl knows only one server at a time.

The address is stored in the cluster. A host name is only written into kubeconfigs. An IPv4 address also moves: the
machine of the leading replica adds it to its interface, announces it with ARP, and forwards its port to the replica.
The kernel removes the address after some seconds unless it is renewed, so a killed command does not keep it.

While non-voting replicas serve, that machine forwards new connections to all serving replicas in turn. The other
replicas then see the machine's address in place of the client's, because their answers must return through it.

Kubeconfigs name the server ``kubernetes``, which every replica's certificate has. kubeadm cannot do that, so each
machine also adds the address to the certificate of its replica.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import ssl
import struct
import subprocess
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv4Network, ip_address
from pathlib import Path
from typing import Any, Final, Protocol

import psutil

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.options import split_address
from controlplane.base.pki import write_private
from controlplane.client.etcd_client import Outcome
from controlplane.machine.routes import enable_forwarding
from controlplane.machine.settings import MachineSettings
from controlplane.machine.tokens import done
from controlplane.pb.etcd import rpc_pb2

__all__ = [
    "AddressHolder",
    "AddressKeys",
    "cannot_hold",
    "device_for",
    "follow_leader",
    "host_of",
    "is_movable",
    "load_address",
    "store_address",
    "uncertified",
]

log = logging.getLogger("quarterdeck.machine")

KEY: Final = b"/quarterdeck/api-address"
_TABLE: Final = "quarterdeck_api"
_NO_TABLE: Final = f"add table ip {_TABLE}\ndelete table ip {_TABLE}\n"
#: The file in the machine's folder that names the address while this machine holds it.
_HELD: Final = "api-address"
_LIFETIME_S: Final = 8
_POLL_S: Final = 1.0
_UNUSED_POLL_S: Final = 3.0
_ANSWER_S: Final = 3.0
_COMMAND_S: Final = 10.0
#: Machines need a few seconds to add a new address to their certificates, and replicas to load them.
_CERTIFIED_S: Final = 20.0
_ETHERTYPE_ARP: Final = 0x0806


class AddressKeys(Protocol):
    """The methods of an etcd client that this module needs."""

    async def put(self, key: bytes, value: bytes) -> Outcome[Any]: ...
    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse: ...


async def load_address(client: AddressKeys) -> str:
    """Return the cluster's address as ``host:port``, or an empty string. A cluster that was restored on other machines
    has none, because the original cluster may still use it. Raises ApiError."""
    answer = await client.get_prefix(KEY)
    try:
        stored = json.loads(answer.kvs[0].value) if answer.kvs else {}
        return str(stored["address"]) if stored.get("cluster_id") == answer.header.cluster_id else ""
    except (ValueError, KeyError, AttributeError, RecursionError):
        log.warning("event=api_address_damaged key=%s", KEY.decode())
        return ""


async def store_address(client: AddressKeys, address: str) -> None:
    """Set the cluster's address. An empty one removes it. Raises ApiError."""
    cluster_id = (await client.get_prefix(KEY)).header.cluster_id
    done(await client.put(KEY, json.dumps({"address": address, "cluster_id": cluster_id}).encode()))


def host_of(address: str) -> str:
    """Return the host of ``host:port`` as a certificate names it. Raises ConfigError."""
    host = split_address(address)[0]
    try:
        return str(ip_address(host))
    except ValueError:
        return host


async def uncertified(replicas: Sequence[str], host: str, context: ssl.SSLContext, clock: Clock) -> list[str]:
    """Wait until all replicas that answer show a certificate for ``host``. Return those that do not in time."""

    async def is_refused(replica: str) -> bool:
        try:
            async with asyncio.timeout(_ANSWER_S):
                _, writer = await asyncio.open_connection(*split_address(replica), ssl=context, server_hostname=host)
        except OSError as error:  # a replica that is down gets its certificate when it starts
            return isinstance(error, ssl.SSLCertVerificationError)
        writer.close()
        return False

    deadline_s, left = clock.monotonic() + _CERTIFIED_S, list(replicas)
    while True:
        left = [replica for replica in left if await is_refused(replica)]
        if not left or clock.monotonic() >= deadline_s:
            return left
        await clock.sleep(_POLL_S)


def is_movable(address: str) -> bool:
    """Whether ``host:port`` has an IPv4 address, which the machines hold themselves."""
    try:
        IPv4Address(address.rpartition(":")[0])
    except ValueError:
        return False
    return True


def device_for(host: str) -> str:
    """Return the interface in whose network an IPv4 address is free for a host. Raises ConfigError if there is none."""
    return _link_for(host)[0]


def cannot_hold(host: str, replicas: Iterable[str]) -> list[str]:
    """Return the hosts among the replicas (``host:port``) that are outside the network of the IPv4 address ``host``, so
    that the address would be gone while they lead. Blocks.

    Only this machine's interfaces are known. If the replicas talk to each other in another of its networks, a replica
    in that network is assumed to have the same interfaces.

    Raises:
        ConfigError: this machine is outside the network of the address, or a name has no address.
    """
    addresses = {}
    for name in (split_address(replica)[0] for replica in replicas):
        try:
            addresses[name] = IPv4Address(socket.gethostbyname(name))
        except OSError as error:
            raise ConfigError(f"the replica at {name} has no IPv4 address: {error.strerror}") from error
    networks = [_link_for(host)[1]]
    if not any(ip in networks[0] for ip in addresses.values()):
        networks = [network for _, network in _links()]
    return [name for name, ip in addresses.items() if not any(ip in network for network in networks)]


def _links() -> Iterator[tuple[str, IPv4Network]]:
    for device, addresses in psutil.net_if_addrs().items():
        for one in addresses:
            if one.family == socket.AF_INET and one.netmask:
                yield device, IPv4Network(f"{one.address}/{one.netmask}", strict=False)


def _link_for(host: str) -> tuple[str, IPv4Network]:
    wanted = IPv4Address(host)
    for device, network in _links():
        if network.network_address < wanted < network.broadcast_address and not wanted.is_loopback:
            return device, network
    raise ConfigError(f"{host} is not in a network of this machine: choose a free address in the replicas' network")


class AddressHolder:
    """Adds the address to this machine, and removes it. The methods run programs, and raise ConfigError."""

    def __init__(self, machine: MachineSettings, folder: Path) -> None:
        self._machine = machine
        self._folder = folder
        self._record = folder / _HELD
        self._held = ""
        self._own = ""
        self._applied = ""

    def hold(self, address: str, replicas: Sequence[str]) -> None:
        """Hold the address for the next few seconds. Its connections go to these replicas (``ip:port``) in turn, or to
        this machine's replica if there are none."""
        if os.geteuid() != 0:
            raise ConfigError(f"only root can add the address {address}")
        host, port = split_address(address)
        device = device_for(host)
        if address != self._held:
            self.release()
            if any(one.address == host for found in psutil.net_if_addrs().values() for one in found):
                raise ConfigError(f"{host} is an address of this machine already: choose a free one")
            write_private(self._record, f"{host} {device}".encode())
            self._own = f"{socket.gethostbyname(self._machine.address)}:{split_address(self._machine.client)[1]}"
            self._held = address
        if (rules := _rules(host, port, replicas or [self._own])) != self._applied:
            if replicas:
                enable_forwarding(self._folder)
            _run("nft", "-f", "-", text=_NO_TABLE + rules)
            self._applied = rules
        lifetime = str(_LIFETIME_S)
        _run("ip", "address", "replace", f"{host}/32", "dev", device, "valid_lft", lifetime, "preferred_lft", lifetime)
        _announce(host, device)

    def release(self) -> None:
        """Remove the address and its rules, also those of an earlier command. Safe to repeat."""
        self._held = self._applied = ""
        if not self._record.exists():
            return
        host, device = self._record.read_text().split()
        if any(one.address == host for one in psutil.net_if_addrs().get(device, ())):
            _run("ip", "address", "flush", "dev", device, "to", f"{host}/32")
        _run("nft", "-f", "-", text=_NO_TABLE)
        self._record.unlink()


def _rules(host: str, port: int, replicas: Sequence[str]) -> str:
    """Return the table that forwards the address. The first of N rules takes every Nth connection, the next one every
    (N - 1)th of the rest, and so on."""
    match = f"ip daddr {host} tcp dport {port}"
    turns = [f"{match} numgen inc mod {len(replicas) - n} 0 dnat to {one}" for n, one in enumerate(replicas[:-1])]
    forward = "; ".join([*turns, f"{match} dnat to {replicas[-1]}"])
    chains = [f"chain {hook} {{ type nat hook {hook} priority -100; {forward}; }}" for hook in ("prerouting", "output")]
    hide = f'ct status dnat ct original ip daddr {host} oifname != "lo" masquerade'
    chains.append(f"chain postrouting {{ type nat hook postrouting priority 100; {hide}; }}")
    return "\n".join([f"table ip {_TABLE} {{", *chains, "}\n"])


class Holder(Protocol):
    """See :class:`AddressHolder`."""

    def hold(self, address: str, replicas: Sequence[str]) -> None: ...
    def release(self) -> None: ...


async def follow_leader(
    holder: Holder,
    address: Callable[[], Awaitable[str]],
    leads: Callable[[], Awaitable[bool]],
    spread_over: Callable[[], Awaitable[list[str]]],
    clock: Clock,
) -> None:
    """Hold the cluster's address while this machine's replica leads. Runs until cancelled, and leaves the last release
    to the caller. ``spread_over`` returns the replicas for :meth:`AddressHolder.hold`."""
    said = ""
    while True:
        wanted, leading = "", False
        try:
            async with asyncio.timeout(_ANSWER_S):
                wanted = await address()
                leading = is_movable(wanted) and await leads()
        except (QuarterdeckError, TimeoutError) as error:  # without a quorum, another machine may lead
            log.info("event=leader_unknown reason=%r", str(error))
        try:
            if leading:
                holder.hold(wanted, await _replicas_or_none(spread_over))
            else:
                holder.release()
            said = ""
        except (ConfigError, OSError) as error:
            if str(error) != said:
                log.warning("event=api_address_not_moved reason=%r", said := str(error))
        await clock.sleep(_POLL_S if is_movable(wanted) else _UNUSED_POLL_S)


async def _replicas_or_none(spread_over: Callable[[], Awaitable[list[str]]]) -> list[str]:
    """The address must be renewed even if the other replicas are unknown. It then leads to this machine's replica."""
    try:
        async with asyncio.timeout(_POLL_S):
            return await spread_over()
    except (QuarterdeckError, OSError) as error:  # a timeout is an OSError
        log.info("event=replicas_unknown reason=%r", str(error))
        return []


def _announce(host: str, device: str) -> None:
    """Send an ARP announcement (RFC 5227), so that neighbours update the hardware address in their caches."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM) as link:
        link.bind((device, 0))
        hardware, address = link.getsockname()[4], IPv4Address(host).packed
        packet = struct.pack("!HHBBH6s4s6s4s", 1, 0x0800, 6, 4, 1, hardware, address, b"", address)
        link.sendto(packet, (device, _ETHERTYPE_ARP, 0, 0, b"\xff" * 6))


def _run(*command: str, text: str = "") -> None:
    try:
        ended = subprocess.run(command, input=text, capture_output=True, text=True, check=False, timeout=_COMMAND_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"{' '.join(command)}: {error}; install iproute2 and nftables") from error
    if ended.returncode != 0:
        raise ConfigError(f"{' '.join(command)}: {ended.stderr.strip()}")
