"""Computes the network settings of one machine from the Nodes of its cluster. The module has no side effects.

Each node has a range of pod addresses. If two machines share a subnet, each is the gateway to its pods. Routers do not
know the pod ranges, so packets to pods in other subnets pass a VXLAN tunnel.

Both directions of a connection take the same path, as strict reverse-path filters and stateful firewalls require. For
that, both addresses of a packet in the tunnel are in the range of pods, and no packet to another address has a source
in that range. The first address of a node's range (x.x.x.0) belongs to the node, which uses it as its source in the
tunnel. A machine with only a replica gets an address from the first /24 of the cluster's range, which no node gets.

All values from objects are parsed and formatted again, so no text from users is passed to ``ip`` or ``nft``.
"""

from __future__ import annotations

import bisect
import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from itertools import islice
from pathlib import Path
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import Node

__all__ = [
    "ADDRESS_ANNOTATION",
    "BRIDGE",
    "FILTER_TABLE",
    "KUBELET_PORT",
    "MASQUERADE_MARK",
    "POD_LINKS",
    "TUNNEL",
    "TUNNEL_PORT",
    "NetworkPeer",
    "NetworkPlan",
    "Route",
    "Uplink",
    "cni_config",
    "dns_address",
    "filter_rules",
    "mac_of",
    "peers_of",
    "policy_table",
    "proxy_table",
    "routes_of",
]

#: An agent that has a tunnel publishes its address and subnet in this annotation of its Node, such as ``10.0.0.1/24``.
ADDRESS_ANNOTATION: Final = "quarterdeck.dev/pod-network-address"
TUNNEL: Final = "qd-tunnel"
BRIDGE: Final = "qd-pods"
#: The beginning of the names of the interfaces that lead to single pods.
POD_LINKS: Final = "qdpod"
#: The mark of packets whose source address must be replaced. It is kube-proxy's bit, which other programs do not use.
MASQUERADE_MARK: Final = "0x4000"
TUNNEL_PORT: Final = 7409
#: The Prometheus operator scrapes this port of each node, whatever port the Node names.
KUBELET_PORT: Final = 10250
#: The nftables table. The names of the Service proxies' tables contain no hyphen.
FILTER_TABLE: Final = "quarterdeck-network"
#: The headers that the tunnel adds to each packet: IP, UDP, VXLAN and Ethernet.
_TUNNEL_BYTES: Final = 50
#: The prefix length of a node's range.
_NODE_BITS: Final = 24
#: The lifetime of a refusal. It exceeds the interval at which the rules are renewed.
_DEAD_S: Final = 40
_BROADCAST: Final = IPv4Address("255.255.255.255")


@dataclass(frozen=True, slots=True)
class Uplink:
    """The network interface that has this machine's address."""

    device: str
    address: IPv4Interface
    mtu: int

    @property
    def pod_mtu(self) -> int:
        """The size of the largest packet that fits into the tunnel."""
        return self.mtu - _TUNNEL_BYTES


@dataclass(frozen=True, slots=True)
class NetworkPeer:
    """A machine of the cluster.

    Attributes:
        pods: the range that is routed to it. It is a single address if the machine has only a replica.
        direct: it shares a subnet with this machine.
        has_tunnel: false for agents without ``--pod-network``, and for kubelets that no administrator has annotated.
    """

    name: str
    address: IPv4Address
    pods: IPv4Network
    direct: bool
    has_tunnel: bool = True

    @property
    def is_node(self) -> bool:
        return self.pods.num_addresses > 1


@dataclass(frozen=True, slots=True)
class NetworkPlan:
    """The network of this machine.

    Attributes:
        cluster: the range of all pods.
        peers: all machines, including this one. Several nodes may share this machine's address.
        replicas: the addresses of the replicas.
        pods: the range that is routed to this machine; None: it is not known yet.
        services: the range of Services; None: the machine is no node.
        containers: a container runtime connects the pods to a bridge. Otherwise the range is local to this machine.
        kernel_proxy: nftables rules forward the connections to Services, so no process listens at their addresses.
        kubelet: a kubelet runs the pods. They expect DNS at :func:`dns_address`, and host ports from their CNI network.
        dead: the pod ranges of the dead machines.
    """

    uplink: Uplink
    cluster: IPv4Network
    peers: tuple[NetworkPeer, ...] = ()
    pods: IPv4Network | None = None
    services: IPv4Network | None = None
    containers: bool = False
    kernel_proxy: bool = False
    replicas: tuple[IPv4Address, ...] = ()
    kubelet: bool = False
    dead: tuple[IPv4Network, ...] = ()

    @property
    def tunneled(self) -> list[NetworkPeer]:
        """The peers that are reached through the tunnel."""
        return [peer for peer in self.peers if not peer.direct and peer.has_tunnel]

    @property
    def machines(self) -> list[IPv4Address]:
        """The addresses of all machines, including this one."""
        return sorted({self.uplink.address.ip, *(peer.address for peer in self.peers)})

    @property
    def hidden_by_services(self) -> list[IPv4Address]:
        """The addresses that this machine needs, and that a route for the Service range would make unreachable. Other
        nodes do not count: each chooses its own address, and could otherwise remove the route from all machines."""
        needed = self.uplink.address.ip, *self.replicas
        return [one for one in needed if self.services is not None and one in self.services]


@dataclass(frozen=True, slots=True)
class Route:
    """A route, in the words of ``ip route``. A table has one route for each destination."""

    table: str
    destination: IPv4Network
    target: str


def peers_of(
    own: IPv4Interface, cluster: IPv4Network, nodes: Iterable[Node], replicas: Iterable[str]
) -> tuple[NetworkPeer, ...]:
    """Return the machines. ``replicas`` are the addresses of the replicas, whose machines need not be nodes.

    A Node is ignored unless it has a usable address, and a range within the cluster's range that overlaps that of no
    older Node. So a wrong Node cannot attract other traffic.
    """
    peers: list[NetworkPeer] = []
    ranges: list[IPv4Network] = []  # sorted
    for node in sorted(nodes, key=lambda one: (one.metadata.creationTimestamp.seconds, one.metadata.name)):
        published = node.metadata.annotations.get(ADDRESS_ANNOTATION, "")
        internal = next((one.address for one in node.status.addresses if one.type == "InternalIP"), "")
        theirs, pods = _address(published or internal, cluster), _pod_range(node.spec.podCIDR, cluster)
        if theirs is None or pods is None or _is_broadcast(theirs.ip, own.network):
            continue
        place = bisect.bisect(ranges, pods)
        if any(pods.overlaps(one) for one in ranges[max(place - 1, 0) : place + 1]):
            continue
        ranges.insert(place, pods)
        # Both machines must make the same choice, even if their subnet masks differ.
        direct = theirs.ip in own.network and (not published or own.ip in theirs.network)
        peers.append(NetworkPeer(node.metadata.name, theirs.ip, pods, direct, has_tunnel=bool(published)))
    known = {peer.address for peer in peers}
    others = {found.ip for text in replicas if (found := _address(text, cluster)) is not None} - known
    spare = list(IPv4Network((cluster.network_address, _NODE_BITS)).hosts()) if cluster.prefixlen < _NODE_BITS else []
    taken: set[IPv4Address] = set()
    for ip in sorted(others)[: len(spare)]:
        # The choice depends on the other replicas only after a collision, so it rarely changes.
        chosen = spare[int(ip) % len(spare) :] + spare
        address = next(one for one in chosen if one not in taken)
        taken.add(address)
        peers.append(NetworkPeer(str(ip), ip, IPv4Network(address), direct=ip in own.network))
    return tuple(peers)


def _address(text: str, cluster: IPv4Network) -> IPv4Interface | None:
    try:
        found = IPv4Interface(text)
    except ValueError:
        return None
    ip = found.ip
    return None if ip.is_loopback or ip.is_multicast or ip.is_unspecified or ip in cluster else found


def _is_broadcast(ip: IPv4Address, subnet: IPv4Network) -> bool:
    """Return whether this is a broadcast address, which the kernel refuses as a gateway."""
    return ip == _BROADCAST or (subnet.num_addresses > 2 and ip == subnet.broadcast_address)


def _pod_range(text: str, cluster: IPv4Network) -> IPv4Network | None:
    try:
        found = IPv4Network(text)
    except ValueError:
        return None
    return found if found.subnet_of(cluster) and found.num_addresses > 1 else None


def dns_address(services: IPv4Network) -> IPv4Address:
    """Return the address at which the pods of kubelets expect DNS. By convention, it is the tenth Service address."""
    return services.network_address + 10


def proxy_table(node: str) -> str:
    """Return the name of the nftables table of an agent's Service proxy. Each agent on a machine has its own table."""
    return "quarterdeck_" + "".join(c if c.isascii() and c.isalnum() else "_" for c in node)


def policy_table(node: str) -> str:
    """Return the name of the nftables table in which an agent enforces NetworkPolicies."""
    return f"{proxy_table(node)}-policy"


def mac_of(address: IPv4Address) -> str:
    """Return the MAC address of a machine's tunnel. It follows from the machine's address, so that no machine has to
    publish it, and it is the same after a reboot."""
    return (b"\x02\x71" + address.packed).hex(":")


def routes_of(plan: NetworkPlan, tunneled: Sequence[NetworkPeer]) -> list[Route]:
    """Return the routes of the machine. ``tunneled`` is empty if the tunnel could not be created."""
    own = plan.uplink.address.ip
    routes = []
    if plan.pods is not None:
        local = IPv4Network(plan.pods.network_address) if plan.containers else plan.pods
        routes.append(Route("local", local, "dev lo"))
        target = f"dev {TUNNEL} onlink src {plan.pods.network_address}"
        routes += [Route("main", peer.pods, f"via {peer.address} {target}") for peer in tunneled]
    if plan.services is not None:
        # Clients on this machine get its address as their source, so pods on other machines can answer them. This also
        # holds for a Service range in 127.0.0.0/8.
        routes.append(Route("local", plan.services, f"dev lo src {own}"))
    for peer in plan.peers:
        if peer.address != own and peer.direct:
            routes.append(Route("main", peer.pods, f"via {peer.address} dev {plan.uplink.device} src {own}"))
        elif peer.address == own and peer.is_node and peer.pods != plan.pods and not plan.containers:
            routes.append(Route("local", peer.pods, "dev lo"))
    return routes


def filter_rules(plan: NetworkPlan) -> str:
    """Return the commands for ``nft -f`` that replace the machine's table in one transaction.

    - Only machines of the cluster may send packets into the tunnel. Containers may not, although their packets get the
      address of their machine.
    - Connections from pods to addresses outside the cluster get the address of the machine. Other connections into
      the tunnel get the tunnel's address.
    - A Service address is local, but it does not lead to programs of this machine that listen on all addresses.
    - Pods reach DNS at a loopback address of the machine, but not the programs on its 127.0.0.1.
    - A process that relays a connection to a pod of another machine can send with the address of its client, which
      it names as the priority of its socket. The Ingress and the userspace proxy do so for NetworkPolicies.
    - New connections to the pods of dead machines are refused. That expires, in case the agent stops.
    """
    machines = ", ".join(map(str, plan.machines))
    refuse = ""
    if plan.kernel_proxy and plan.services is not None:
        new = f"ip daddr {plan.services} ct state new"
        if plan.kubelet:
            refuse = f"    ip daddr {dns_address(plan.services)} meta l4proto {{ tcp, udp }} th dport 53 accept\n"
        refuse += f"    {new} meta l4proto tcp reject with tcp reset\n    {new} reject\n"
    return f"""\
add table ip {FILTER_TABLE}
delete table ip {FILTER_TABLE}
table ip {FILTER_TABLE} {{
  set machines {{
    type ipv4_addr
    elements = {{ {machines} }}
  }}
  chain input {{
    type filter hook input priority filter
    udp dport {TUNNEL_PORT} ip saddr != @machines drop
    iifname "{POD_LINKS}*" ip daddr 127.0.0.0/16 drop
{refuse}  }}
  chain forward {{
    type filter hook forward priority filter
    udp dport {TUNNEL_PORT} ip daddr @machines drop
  }}
  chain postrouting {{
    type nat hook postrouting priority srcnat
    oifname "lo" accept
{_relayed_sources(plan)}    oifname "{TUNNEL}" ip saddr != {plan.cluster} masquerade fully-random
    ip saddr {plan.cluster} ip daddr != {plan.cluster} ip daddr != 224.0.0.0/4 masquerade fully-random
  }}
{_refusals(plan.dead)}}}
"""


def _relayed_sources(plan: NetworkPlan) -> str:
    if plan.pods is None or plan.pods.num_addresses == 1:
        return ""
    clients = islice(plan.pods.hosts(), 1 if plan.kernel_proxy else 2 ** (32 - _NODE_BITS))
    sources = ", ".join(f"{int(ip) >> 16:x}:{int(ip) & 0xFFFF:x} : {ip}" for ip in clients)
    own = f"{plan.uplink.address.ip}, {plan.pods.network_address}"
    relayed = f"ip saddr {{ {own} }} ip daddr {plan.cluster} ip daddr != {plan.pods}"
    return f"    {relayed} snat to meta priority map {{ {sources} }}\n"


def _refusals(dead: Sequence[IPv4Network]) -> str:
    if not dead:
        return ""
    ranges = ", ".join(f"{pods[1]}-{pods[-1]}" for pods in dead)  # probes go to the first address
    rule = "ip daddr @dead tcp flags & (syn | ack) == syn reject with tcp reset"
    lines = [f"set dead {{ type ipv4_addr; flags interval, timeout; timeout {_DEAD_S}s; elements = {{ {ranges} }}; }}"]
    lines += [
        f"chain dead_{hook} {{ type filter hook {hook} priority filter; {rule}; }}" for hook in ("forward", "output")
    ]
    return "".join(f"  {line}\n" for line in lines)


def cni_config(pods: IPv4Network, mtu: int, addresses: Path, *, host_ports: bool = False) -> str:
    """Return the CNI network of a node's containers. The runtime records their addresses in the folder
    ``addresses``. With ``host_ports``, the network also forwards these ports, which an agent does itself."""
    ipam = {
        "type": "host-local",
        "dataDir": str(addresses),
        "ranges": [[{"subnet": str(pods)}]],
        "routes": [{"dst": "0.0.0.0/0"}],
    }
    bridge = {"type": "bridge", "bridge": BRIDGE, "isGateway": True, "hairpinMode": True, "mtu": mtu, "ipam": ipam}
    plugins = [bridge, *([{"type": "portmap", "capabilities": {"portMappings": True}}] if host_ports else [])]
    return json.dumps({"cniVersion": "0.4.0", "name": "quarterdeck", "plugins": plugins}, indent=2)
