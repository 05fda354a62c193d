"""The specification of a local cluster: names, addresses and ranges, saved as JSON. The format version is 3. Version 1
had no hosts, and version 2 had no containers.

All ports are computed from the port base. Agents serve the shared address of all replicas at ``base``. Replica i (from
1) has its client port at ``base+10i``, metrics at ``base+10i+1`` and peers at ``base+10i+2``. If etcd is the store, its
member i has its client port at ``base+10i+5`` and its peer port at ``base+10i+6``. Node j (from 1) has its agent port
at ``base+100+2j`` and metrics one above.

The pod and Service ranges are 127.x networks that also depend on the base. So two clusters whose bases are at least 250
apart share no address. If a pod had the same address as a pod of another cluster, it could not bind its ports, and
would answer the other pod's probes.

``hosts`` selects the network on which the processes run:

==========  ==========================================================================================================
loopback    all processes use 127.0.0.1, but node j has the address 127.17.N.j, which its pods can reach
links       the same, but replicas reach each other, and agents reach the replicas, through a relay:
            replica i finds replica j at ``base+150+10i+j``, agent k replica j at ``base+250+10k+j``
netns       each process has a network namespace (``hosts``), at 198.18.N.x, where N comes from the base; pods
            have addresses in 240.N.0.0/16, and every host can reach them
==========  ==========================================================================================================

If nodes run images, pods have their own network, from which they cannot reach 127.x. Pod addresses are then in
240.N.0.0/16. The Services and the nodes are in 241.N.0.0/16 (``containerd``), so that pods reach node ports, host ports
and DNS servers.
"""

from __future__ import annotations

import json
import secrets
from dataclasses import asdict, dataclass, field, replace
from ipaddress import IPv4Network
from pathlib import Path

from controlplane.base.errors import ConfigError
from controlplane.base.files.atomic_files import replace_file
from controlplane.qd.local_cluster import hints

__all__ = [
    "ARCHIVE",
    "CONTAINERD",
    "EDGE",
    "FORMAT_VERSION",
    "HOSTS",
    "LINKS_NODES_MAX",
    "NODES_MAX",
    "PORT_BASE_MAX",
    "RELAY",
    "REPLICAS_MAX",
    "RUNTIMES",
    "STORES",
    "STORE_MEMBERS",
    "ClusterSpec",
    "NodeSpec",
    "ReplicaSpec",
    "StoreMemberSpec",
    "plan",
]

FORMAT_VERSION = 3
_READS_VERSIONS = (1, 2, 3)
REPLICAS_MAX = 9
NODES_MAX = 200
#: Default folder of the backups, in the cluster's folder.
ARCHIVE = "archive"
#: Kinds of stores: in the replicas, or in a separate etcd cluster.
STORES = ("embedded", "etcd")
#: The variable that chooses the store of new local clusters and test machines.
STORE_VARIABLE = "QD_STORE"
#: Kinds of networks on which the processes run.
HOSTS = ("loopback", "links", "netns")
#: Kinds of containers on the nodes: processes of this machine, or images.
RUNTIMES = ("process", "cri")
#: Maximum number of nodes behind a relay. The port ranges allow no more.
LINKS_NODES_MAX = 20
#: Name of the process that relays the links, if there is one.
RELAY = "relay"
#: Name of the process that serves Service addresses to clients outside, if agents have their own network namespaces.
EDGE = "edge"
#: Name of the process that runs containers, if nodes run images.
CONTAINERD = "containerd"
#: Number of members if the store is an etcd cluster.
STORE_MEMBERS = 3
_HOST = "127.0.0.1"
_PORT_BASE_MIN = 1024
#: Keeps the highest port below the range from which the system assigns client ports.
PORT_BASE_MAX = 32767 - 101 - 2 * NODES_MAX


@dataclass(frozen=True, slots=True)
class ReplicaSpec:
    """One control-plane replica. Addresses are ``host:port``."""

    name: str
    client: str
    metrics: str
    peer: str


@dataclass(frozen=True, slots=True)
class NodeSpec:
    """One node agent. Addresses are ``host:port``."""

    name: str
    listen: str
    metrics: str


@dataclass(frozen=True, slots=True)
class StoreMemberSpec:
    """One member of the etcd cluster that is the store. Addresses are ``host:port``."""

    name: str
    client: str
    peer: str


@dataclass(frozen=True, slots=True)
class ClusterSpec:
    """The specification of one folder's cluster.

    Attributes:
        store: members of the etcd cluster that holds the state. Empty: the replicas hold it.
        tls: whether replicas and agents use TLS, with the certificates in the folder's pki/.
        hosts: one of HOSTS.
        archive: where replicas save backups, a path in the folder or a URL. Empty: there are no backups.
        runtime: one of RUNTIMES.
    """

    port_base: int
    token: str
    service_cidr: str
    cluster_cidr: str
    replicas: tuple[ReplicaSpec, ...]
    nodes: tuple[NodeSpec, ...]
    version: int = FORMAT_VERSION
    extra_replica_args: tuple[str, ...] = field(default=())
    store: tuple[StoreMemberSpec, ...] = field(default=())
    tls: bool = False
    #: Replicas that joined the running cluster. They learn the members by asking the cluster, not from initial_cluster.
    joined: tuple[str, ...] = field(default=())
    hosts: str = "loopback"
    archive: str = ""
    runtime: str = "process"

    @property
    def network(self) -> int:
        """The number of this cluster's network in ``hosts``. Clusters whose port bases are 250 apart have different
        numbers."""
        return _number(self.port_base)

    @property
    def fixtures(self) -> list[str]:
        """Supporting processes that are not part of the cluster itself. Without them the cluster cannot be reached, or
        cannot run pods."""
        return [*{"links": [RELAY], "netns": [EDGE]}.get(self.hosts, []), *([CONTAINERD] if self.has_images else [])]

    @property
    def has_images(self) -> bool:
        """Whether nodes run container images."""
        return self.runtime == "cri"

    def dns_address(self, node: NodeSpec) -> str:
        """Return the address of a node's DNS server for its pods, or an empty string if pods have no network of their
        own."""
        return _host_for_pods(self.port_base, _trailing_number(node.name)) if self.has_images else ""

    @property
    def load_balancers(self) -> str:
        """The address range for Services of type LoadBalancer. The addresses are local to this host, and pods can reach
        them."""
        return f"241.{self.network}.192.0/24" if self.has_images else f"127.16.{self.network}.0/24"

    @property
    def relayed(self) -> dict[tuple[str, str], tuple[str, str]]:
        """Maps (client, server) to (the relay's address, the server's address). Empty unless ``hosts`` is ``links``. It
        includes replicas that may join later, because running replicas get the addresses only at their start."""
        if self.hosts != "links":
            return {}
        found = {}
        replicas = {number: _replica(self.port_base, number, self.hosts) for number in range(1, REPLICAS_MAX + 1)}
        for number, target in replicas.items():
            for other, source in replicas.items():
                if other != number:
                    relay = f"{_HOST}:{self.port_base + 150 + 10 * other + number}"
                    found[source.name, target.name] = (relay, target.peer)
            for node in self.nodes:
                relay = f"{_HOST}:{self.port_base + 250 + 10 * _trailing_number(node.name) + number}"
                found[node.name, target.name] = (relay, target.client)
        return found

    @property
    def initial_cluster(self) -> str:
        """The value of the replicas' ``--initial-cluster`` flag: NAME=PEER@CLIENT@METRICS,..."""
        return ",".join(f"{r.name}={r.peer}@{r.client}@{r.metrics}" for r in self.replicas)

    @property
    def endpoints(self) -> list[str]:
        """The client endpoint of every replica."""
        return [replica.client for replica in self.replicas]

    @property
    def api_names(self) -> list[str]:
        """The names under which clients in pods reach the replicas."""
        return api_names(self.service_cidr)

    @property
    def api_address(self) -> str:
        """The shared address of all replicas for clients on this machine. Unlike the address of the Service, it is
        covered by ``NO_PROXY=localhost,127.0.0.1``."""
        return f"{_HOST}:{self.port_base}"

    @property
    def store_kind(self) -> str:
        """The kind of store, one of STORES."""
        return "etcd" if self.store else "embedded"

    @property
    def kv_endpoints(self) -> list[str]:
        """The endpoints of the etcd API: the store's members, or the replicas."""
        return [member.client for member in self.store] or self.endpoints

    def with_node(self) -> tuple[ClusterSpec, NodeSpec]:
        """Return the cluster with one more node, and that node. It gets the lowest free number."""
        taken = {node.name for node in self.nodes}
        most = LINKS_NODES_MAX if self.hosts == "links" else NODES_MAX
        number = next(n for n in range(1, NODES_MAX + 2) if f"node-{n}" not in taken)
        if number > most:
            raise ConfigError(f"a local cluster has at most {most} nodes; remove one first")
        node = _node(self.port_base, number, self.hosts, self.runtime)
        return replace(self, nodes=(*self.nodes, node)), node

    def with_new_token(self) -> ClusterSpec:
        """Return a cluster with the same processes but a new identity. Its members do not communicate with those of the
        old one."""
        return replace(self, token=secrets.token_hex(8), joined=())

    def with_replica(self) -> tuple[ClusterSpec, ReplicaSpec]:
        """Return the cluster with one more replica, and that replica. It joins while the cluster runs."""
        taken = {replica.name for replica in self.replicas}
        number = next(n for n in range(1, REPLICAS_MAX + 2) if f"r{n}" not in taken)
        if number > REPLICAS_MAX:
            raise ConfigError(f"a local cluster has at most {REPLICAS_MAX} control-plane replicas")
        replica = _replica(self.port_base, number, self.hosts)
        joined = (*(name for name in self.joined if name != replica.name), replica.name)
        return replace(self, replicas=(*self.replicas, replica), joined=joined), replica

    def without_replica(self, name: str) -> ClusterSpec:
        """The cluster without that replica."""
        return replace(
            self,
            replicas=tuple(replica for replica in self.replicas if replica.name != name),
            joined=tuple(other for other in self.joined if other != name),
        )

    def without_node(self, name: str) -> ClusterSpec:
        """Return the cluster without that node."""
        return replace(self, nodes=tuple(node for node in self.nodes if node.name != name))

    def save(self, path: Path) -> None:
        """Write the file atomically: a reader sees either the old or the new version."""
        replace_file(path, json.dumps(asdict(self), indent=2).encode() + b"\n")

    @classmethod
    def load(cls, path: Path) -> ClusterSpec:
        """Read a cluster file.

        Raises:
            ConfigError: the file is missing, damaged or in a newer format.
        """
        try:
            raw = json.loads(path.read_text())
            if raw["version"] not in _READS_VERSIONS:
                reads = " and ".join(map(str, _READS_VERSIONS))
                raise ConfigError(
                    f"{path}: this file has format version {raw['version']}, but this program reads {reads}"
                )
            raw["version"] = FORMAT_VERSION  # missing fields get their defaults, and are saved with the next change
            raw["replicas"] = tuple(ReplicaSpec(**replica) for replica in raw["replicas"])
            raw["nodes"] = tuple(NodeSpec(**node) for node in raw["nodes"])
            raw["store"] = tuple(StoreMemberSpec(**member) for member in raw.get("store", ()))
            raw["extra_replica_args"] = tuple(raw.get("extra_replica_args", ()))
            raw["joined"] = tuple(raw.get("joined", ()))
            return cls(**raw)
        except FileNotFoundError as error:
            raise ConfigError(f"no local cluster here ({path} is missing); start one with: {hints.start()}") from error
        except (KeyError, TypeError, ValueError) as error:
            raise ConfigError(
                f"{path} is damaged ({error}); to start again, rename the folder {path.parent}, which has the volumes"
            ) from error


def plan(
    *,
    replicas: int,
    nodes: int,
    port_base: int,
    store: str = "embedded",
    tls: bool = False,
    hosts: str = "loopback",
    archive: str = "",
    runtime: str = "process",
) -> ClusterSpec:
    """Plan a new cluster of that size.

    Args:
        store: ``embedded`` (in the replicas) or ``etcd`` (a separate cluster).
        archive, runtime: see ClusterSpec.

    Raises:
        ConfigError: a number is out of range. The message names the range.
    """
    if not 1 <= replicas <= REPLICAS_MAX:
        raise ConfigError(
            f"{hints.options(replicas=replicas)}: must be 1 to {REPLICAS_MAX} "
            "(3 survive the loss of one, 5 the loss of two; even numbers add nothing)"
        )
    if not 0 <= nodes <= NODES_MAX:
        raise ConfigError(f"{hints.options(nodes=nodes)}: must be 0 to {NODES_MAX}")
    if not _PORT_BASE_MIN <= port_base <= PORT_BASE_MAX:
        raise ConfigError(f"{hints.options(port_base=port_base)}: must be {_PORT_BASE_MIN} to {PORT_BASE_MAX}")
    if store not in STORES:
        raise ConfigError(f"{hints.options(store=store)}: must be {' or '.join(STORES)}")
    if hosts not in HOSTS:
        raise ConfigError(f"{hints.options(hosts=hosts)}: must be {', '.join(HOSTS[:-1])} or {HOSTS[-1]}")
    if hosts == "links" and store != "embedded":
        raise ConfigError(
            f"{hints.options(hosts=hosts)} puts relays between replicas only; with {hints.options(store=store)}, "
            f"use {hints.options(hosts='netns')}"
        )
    if hosts == "links" and nodes > LINKS_NODES_MAX:
        raise ConfigError(f"{hints.options(nodes=nodes)}: at most {LINKS_NODES_MAX} with {hints.options(hosts=hosts)}")
    if runtime not in RUNTIMES:
        raise ConfigError(f"{hints.options(runtime=runtime)}: must be {' or '.join(RUNTIMES)}")
    if runtime == "cri" and hosts == "netns":
        raise ConfigError(
            f"{hints.options(runtime=runtime)} already gives each pod its own network: use "
            f"{hints.options(hosts='loopback')} or {hints.options(hosts='links')}"
        )
    number = _number(port_base)
    services = f"241.{number}.0.0/17" if runtime == "cri" else f"127.{64 + number // 2}.{128 * (number % 2)}.0/17"
    return ClusterSpec(
        port_base=port_base,
        token=secrets.token_hex(8),
        service_cidr=services,
        cluster_cidr=f"240.{number}.0.0/16" if hosts == "netns" or runtime == "cri" else f"127.{128 + number}.0.0/16",
        replicas=tuple(_replica(port_base, i, hosts) for i in range(1, replicas + 1)),
        nodes=tuple(_node(port_base, j, hosts, runtime) for j in range(1, nodes + 1)),
        store=tuple(_store_member(port_base, i, hosts) for i in range(1, STORE_MEMBERS + 1)) if store == "etcd" else (),
        tls=tls,
        hosts=hosts,
        archive=archive,
        runtime=runtime,
    )


def api_names(service_cidr: str) -> list[str]:
    """Return the names under which clients in pods reach the replicas: the names of the Service ``kubernetes``, and the
    address that it gets if that address is free."""
    short = "kubernetes.default.svc"
    return ["kubernetes", "kubernetes.default", short, f"{short}.cluster.local", str(IPv4Network(service_cidr)[1])]


def _number(port_base: int) -> int:
    """Return the network number for a port base: 0 to 124 for the bases 1024 to 32266.

    Services use half of one network in 127.64 to 127.126. Pods use one of 127.128 to 127.252, or of 240.0 to 240.124.
    Hosts use one of 198.18.0 to 198.18.124.
    """
    return (port_base - _PORT_BASE_MIN) // 250


def _trailing_number(name: str) -> int:
    return int(name.rpartition("-")[2])


def _host(port_base: int, hosts: str, number: int) -> str:
    """Return the address of host ``number``. Replicas have the numbers 1 to 9, etcd members 11 to 13, and nodes 21 and
    above."""
    return f"198.18.{_number(port_base)}.{number}" if hosts == "netns" else _HOST


def _replica(port_base: int, number: int, hosts: str) -> ReplicaSpec:
    first, host = port_base + 10 * number, _host(port_base, hosts, number)
    return ReplicaSpec(f"r{number}", f"{host}:{first}", f"{host}:{first + 1}", f"{host}:{first + 2}")


def _store_member(port_base: int, number: int, hosts: str) -> StoreMemberSpec:
    first, host = port_base + 10 * number + 5, _host(port_base, hosts, 10 + number)
    return StoreMemberSpec(f"etcd-{number}", f"{host}:{first}", f"{host}:{first + 1}")


def _host_for_pods(port_base: int, number: int) -> str:
    """Return the address of node ``number`` that containers can reach."""
    return f"241.{_number(port_base)}.128.{number}"


def _node(port_base: int, number: int, hosts: str, runtime: str) -> NodeSpec:
    first, host = port_base + 100 + 2 * number, _host(port_base, hosts, 20 + number)
    own = host
    if runtime == "cri":
        own = _host_for_pods(port_base, number)
    elif hosts != "netns":  # in a pod with its own network, 127.0.x.x is the pod itself
        own = f"127.17.{_number(port_base)}.{number}"
    return NodeSpec(f"node-{number}", f"{own}:{first}", f"{host}:{first + 1}")
