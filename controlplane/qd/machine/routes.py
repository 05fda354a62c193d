"""The pod network of a machine: its default range, the agent's flags, its problems, and its removal.

The agent keeps the routes to the other nodes (``controlplane.network``). On a machine without a node, the machine's
command does so, because the replica calls webhooks in pods. One further route covers the whole range of pods. It keeps
their packets away from the default gateway, and reaches pods in the same subnet before the Nodes are known.

Without root, pods get loopback addresses, which only their own machine can reach.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil

from controlplane.base.clock import Clock, next_tick, run_until_first
from controlplane.base.errors import ConfigError
from controlplane.base.processes.options import split_address
from controlplane.base.rand import SystemRand
from controlplane.base.security import identity
from controlplane.client.grpc_client import GrpcClient
from controlplane.network.follower import PodNetwork
from controlplane.network.kernel import STATE_FOLDER, MachineNetwork, NetworkError
from controlplane.network.plan import policy_table, proxy_table
from controlplane.network.stand_in import ProxyStandIn
from controlplane.qd.machine.cluster_settings import USERSPACE
from controlplane.qd.machine.settings import MachineSettings, flag_value, pki_of
from controlplane.transport.tls import Reloader

__all__ = [
    "LOOPBACK_PODS",
    "OVERLAP_ADVICE",
    "call_stand_in",
    "check_tunnel",
    "default_pods",
    "enable_forwarding",
    "is_loopback",
    "may_configure_network",
    "network_flags",
    "remove_network",
    "route_pods",
    "watch_network",
]

#: In order of preference. NetworkPolicies say "only the internet" by excluding the private ranges, so the pods should
#: have private addresses. No network uses the last range.
_POD_RANGES: Final = ("10.42.0.0/16", "172.29.0.0/16", "240.42.0.0/16")
LOOPBACK_PODS: Final = "127.128.0.0/16"
#: NetworkManager's shared connections and k3s also use the first range by default.
OVERLAP_ADVICE: Final = (
    "move that network, or create the cluster with another --cluster-cidr. For a hotspot or shared connection of "
    "NetworkManager, run `nmcli connection modify NAME ipv4.addresses 192.168.142.1/24` and `nmcli connection up "
    "NAME` on the machine that shares it. If the network belongs to k3s, disable k3s and reboot"
)
_TIMEOUT_S: Final = 5.0
_LOOK_S: Final = 1.0
_CAP_NET_ADMIN: Final = 1 << 12
_STATUS: Final = Path("/proc/self/status")


def is_loopback(address: str) -> bool:
    """Whether an address or range is loopback, and so refers to a different machine on each machine. False for names
    except ``localhost``."""
    try:
        return ipaddress.ip_network(address, strict=False).is_loopback
    except ValueError:
        return address == "localhost"


def may_configure_network() -> bool:
    """Whether this program may change routes. Root in a container may not, unless it has the capability NET_ADMIN."""
    allowed = int(_STATUS.read_text().partition("CapBnd:")[2].split()[0], 16)
    return os.geteuid() == 0 and bool(allowed & _CAP_NET_ADMIN)


def default_pods(address: str, *, node: bool = True, is_taken: Callable[[str], object] = lambda _: False) -> str:
    """Return the default pod range of a cluster that is founded at this address. A replica in a container without
    privileges expects nodes that have them."""
    is_able = may_configure_network() if node else os.geteuid() == 0
    if not is_able or is_loopback(address):
        return LOOPBACK_PODS
    return next((one for one in _POD_RANGES if not is_taken(one)), _POD_RANGES[-1])


def network_flags(machine: MachineSettings) -> list[str]:
    """Return the flags with which the machine's agent connects its pods to those of other machines."""
    if is_loopback(machine.cluster_cidr):
        return []
    return ["--pod-routes"] if is_loopback(machine.address) else ["--pod-network", machine.cluster_cidr]


def check_tunnel(folder: Path, address: str, other: str) -> str:
    """Return a warning if this machine needs a tunnel to the machine at ``other``, but cannot create one. Otherwise
    return an empty text. Blocks."""
    if not may_configure_network() or is_loopback(address):
        return ""
    network = _network_of(folder)
    try:
        if ipaddress.IPv4Address(socket.gethostbyname(other)) not in network.uplink(address).address.network:
            network.check_tunnel()
    except (NetworkError, OSError) as error:
        return f"pods cannot reach other subnets, because this machine cannot create a VXLAN tunnel: {error}"
    return ""


def enable_forwarding(folder: Path) -> None:
    """Turn on ``net.ipv4.ip_forward`` until :func:`remove_network`. Blocks. Raises ConfigError."""
    try:
        _network_of(folder).enable_forwarding()
    except OSError as error:
        raise ConfigError(f"cannot write {error.filename}: {error.strerror}") from error


def call_stand_in(folder: Path, machine: MachineSettings) -> None:
    """Let another process serve the Services of the running agent, if the machine has the userspace proxy. Call this
    before the agent is replaced, because an agent that hangs cannot do it itself. Blocks."""
    mode = flag_value(machine.node_args, "--proxy-mode") or machine.cluster.proxy_mode
    if machine.kubelet or mode != USERSPACE or "--no-proxy" in machine.node_args:
        return
    try:
        socket.create_connection(split_address(machine.agent_http), _LOOK_S).close()
    except OSError:  # the agent has not come far enough to serve anything
        return
    tls = pki_of(folder).files(identity.node(machine.name)).absolute()
    address = split_address(machine.agent)[0]
    ProxyStandIn(folder / "node", cwd=folder).start(machine.replicas, tls, machine.name, address)


async def watch_network(folder: Path, machine: MachineSettings, say: Callable[[str], None], clock: Clock) -> None:
    """Print the problems of the pod network until cancelled. On a machine without a node, also keep its routes."""
    network = _network_of(folder)
    if machine.node or not may_configure_network() or "--pod-network" not in network_flags(machine):
        await _print_problems(network, say, clock)
        return
    rand, admin = SystemRand(), Reloader(pki_of(folder).admin, clock=clock)
    async with GrpcClient(machine.replicas, field_manager="qd", credentials=admin, clock=clock, rand=rand) as client:
        routes = PodNetwork(
            client, network, machine.address, machine.cluster_cidr, clock=clock, rand=rand, is_node=False
        )
        await run_until_first(routes.run(), routes.guard(), admin.run(), _print_problems(network, say, clock))


async def _print_problems(network: MachineNetwork, say: Callable[[str], None], clock: Clock) -> None:
    said = ""
    while True:
        await next_tick(clock, _LOOK_S)
        if (problem := network.recorded_problem()) != said:
            said = problem
            say(f"pod network: {problem or 'the problem has ended'}")


def remove_network(folder: Path, machine: MachineSettings) -> None:
    """Remove the machine's routes, network interfaces, nftables tables and CNI network, and restore
    ``net.ipv4.ip_forward``. Call this after its agent and pods have ended, and before its folder is deleted. Safe to
    repeat. Does nothing without root.

    Raises:
        ConfigError: a setting could not be removed.
    """
    if not may_configure_network():
        return
    network = _network_of(folder)
    try:
        network.remove_tables([proxy_table(machine.name), policy_table(machine.name)])
        if not is_loopback(machine.cluster_cidr):
            network.remove(ipaddress.IPv4Network(machine.cluster_cidr))
    except OSError as error:
        raise ConfigError(f"cannot remove {error.filename}: {error.strerror}") from error


def _network_of(folder: Path) -> MachineNetwork:
    return MachineNetwork(folder / "node" / STATE_FOLDER)


def route_pods(cidr: str, address: str, *, needed: bool) -> None:
    """Add the route to the pods of other machines. Safe to repeat.

    Args:
        needed: whether this machine runs pods. A machine with only a replica uses the route to call webhooks in pods,
            and works without it if it is not root.

    Raises:
        ConfigError: the route cannot be added. The message says why.
    """
    if is_loopback(cidr) or not (needed or may_configure_network()):
        return
    if not may_configure_network():
        raise ConfigError(
            f"pods of this cluster have addresses in {cidr}, which only root can configure: run this as root, and a "
            "container with --privileged"
        )
    device = _device(address)
    command = ["ip", "route", "replace", cidr, "dev", device]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ConfigError(f"{' '.join(command)}: {error}; install iproute2") from error
    if done.returncode != 0:
        raise ConfigError(f"{' '.join(command)}: {done.stderr.strip()}")


def _device(address: str) -> str:
    here = {info[4][0] for info in socket.getaddrinfo(address, None, socket.AF_INET)}
    for device, addresses in psutil.net_if_addrs().items():
        if here & {one.address for one in addresses}:
            return device
    raise ConfigError(f"{address} is not an address of this machine: set one with --address")
