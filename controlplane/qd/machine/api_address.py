"""One address for the API that stays valid when a machine is lost, because kubectl knows only one server at a time.

The address is stored in the cluster. A host name is only written into kubeconfigs. An IPv4 address also moves between
the machines (``movable``), and its holder forwards the port to its own replica, or to others while that does not serve.
While non-voting replicas serve, the holder forwards new connections to all serving replicas in turn.

Kubeconfigs name the server ``kubernetes``, which every replica's certificate has. kubeadm cannot do that, so each
machine also adds the address to the certificate of its replica.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import ssl
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv4Network, ip_address
from typing import Any, Final, Protocol

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, QuarterdeckError
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.processes.options import split_address
from controlplane.client.etcd_client import EtcdClient, Outcome
from controlplane.network.interfaces import networks_of_machine
from controlplane.pb.etcd import rpc_pb2
from controlplane.qd.machine.tokens import done

__all__ = [
    "AddressKeys",
    "cannot_hold",
    "device_for",
    "host_of",
    "is_movable",
    "load_address",
    "replace_address",
    "uncertified",
]

log = logging.getLogger("quarterdeck.machine")

KEY: Final = b"/quarterdeck/api-address"
_POLL_S: Final = 1.0
_ANSWER_S: Final = 3.0
#: Machines need a few seconds to add a new address to their certificates, and replicas to load them.
_CERTIFIED_S: Final = 20.0


class AddressKeys(Protocol):
    """The methods of an etcd client that this module needs."""

    async def put(self, key: bytes, value: bytes) -> Outcome[Any]: ...
    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse: ...


async def load_address(client: AddressKeys) -> str:
    """Return the cluster's address as ``host:port``, or an empty string. A cluster that was restored on other machines
    has none, because the original cluster may still use it. Raises ApiError."""
    return _address_in(await client.get_prefix(KEY))


def _address_in(answer: rpc_pb2.RangeResponse) -> str:
    try:
        stored = parse_json(answer.kvs[0].value) if answer.kvs else {}
        return str(stored["address"]) if stored.get("cluster_id") == answer.header.cluster_id else ""
    except ValueError, KeyError, AttributeError:
        log.warning("event=api_address_damaged key=%s", KEY.decode())
        return ""


async def replace_address(client: EtcdClient, before: str, address: str) -> None:
    """Set the cluster's address. An empty one removes it.

    Raises:
        QuarterdeckError: the address is no longer ``before``, or the cluster does not answer.
    """
    answer = await client.get_prefix(KEY)
    revision = answer.kvs[0].mod_revision if answer.kvs else 0
    is_unchanged = rpc_pb2.Compare(key=KEY, target=rpc_pb2.Compare.MOD, mod_revision=revision)
    stored = {"address": address, "cluster_id": answer.header.cluster_id}
    put = rpc_pb2.PutRequest(key=KEY, value=json.dumps(stored).encode())
    request = rpc_pb2.TxnRequest(compare=[is_unchanged], success=[rpc_pb2.RequestOp(request_put=put)])
    if _address_in(answer) != before or not done(await client.txn(request)).response.succeeded:
        raise QuarterdeckError("somebody has changed the API address meanwhile, and it stays; see `qd address api`")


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
    that their machines could not take the address over. Blocks.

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
        networks = [network for _, network in networks_of_machine()]
    return [name for name, ip in addresses.items() if not any(ip in network for network in networks)]


def _link_for(host: str) -> tuple[str, IPv4Network]:
    wanted = IPv4Address(host)
    for device, network in networks_of_machine():
        if network.network_address < wanted < network.broadcast_address and not wanted.is_loopback:
            return device, network
    raise ConfigError(f"{host} is not in a network of this machine: choose a free address in the replicas' network")
