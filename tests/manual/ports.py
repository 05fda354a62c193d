"""The page about ports, from the settings of a machine and the plan of a local cluster."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from controlplane.network.plan import KUBELET_PORT, TUNNEL_PORT
from controlplane.qd.local_cluster import prometheus
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.machine.movable.frames import ETHERTYPE
from controlplane.qd.machine.settings import MachineSettings
from tests.manual.markdown import table

_CLIENT = "Kubernetes API, etcd API and the sessions of agents"
_HTTP = "metrics and health of the control-plane replica, and the APIs over HTTP/1.1"
_PEER = "Raft"
_AGENT = "logs, `exec`, port forwarding, volumes and images of the agent"
_AGENT_HTTP = "metrics and health of the agent"


def _ports(addresses: Iterable[str]) -> str:
    return ", ".join(address.rpartition(":")[2] for address in addresses)


def page() -> Iterator[str]:
    yield "# Ports"
    yield "## Machines"
    yield "These are the ports of `qd server` and `qd join`. `--port` sets the first TCP port; the others follow."
    machine = MachineSettings("m1", "192.0.2.1")
    yield table(
        ("port", "serves", "who connects"),
        (
            (f"TCP {_ports([machine.entrance])}", "joining, certificates, copies of backups", "all machines"),
            (f"TCP {_ports([machine.client])}", _CLIENT, "users, pods and all machines"),
            (f"TCP {_ports([machine.http])}", _HTTP, "other replicas, Prometheus"),
            (f"TCP {_ports([machine.peer])}", _PEER, "other replicas"),
            (f"TCP {_ports([machine.agent])}", _AGENT, "replicas, other agents"),
            (f"TCP {_ports([machine.agent_http])}", _AGENT_HTTP, "Prometheus"),
            (
                f"TCP {KUBELET_PORT}",
                "the kubelet's metrics, if the port is free; `--port` does not move it",
                "[kube-prometheus-stack](../operating/add-ons.md#kube-prometheus-stack), from all machines",
            ),
            (f"UDP {TUNNEL_PORT}", "VXLAN tunnel between pods of different subnets", "all machines"),
            (f"UDP {_ports([machine.client])}", "broadcasts that find replicas at new addresses", "all machines"),
        ),
    )
    yield (
        "Nodes also open the node ports and host ports of your workloads, and 80 and 443 while an Ingress exists. "
        f"[Movable addresses](../operating/addresses.md) need no port, but Ethernet frames of type 0x{ETHERTYPE:X}."
    )
    yield "## Local clusters"
    cluster = plan(replicas=3, nodes=3, port_base=7400, store="etcd")
    yield (
        f"These are the TCP ports of `make cluster`, on loopback addresses. `PORT_BASE` ({cluster.port_base}) moves "
        "all of them. Give clusters on one computer bases that are at least 250 apart, or 500 with `HOSTS=links`."
    )
    yield table(
        ("ports", "serve"),
        (
            (str(cluster.port_base), "the kubeconfig's address, from which agents forward to a running replica"),
            (_ports(one.client for one in cluster.replicas), _CLIENT),
            (_ports(one.metrics for one in cluster.replicas), _HTTP),
            (_ports(one.peer for one in cluster.replicas), _PEER),
            (_ports(one.listen for one in cluster.nodes), _AGENT),
            (_ports(one.metrics for one in cluster.nodes), _AGENT_HTTP),
            (_ports(one.client for one in cluster.store), "clients of etcd, with `STORE=etcd`"),
            (_ports(one.peer for one in cluster.store), "Raft of etcd, with `STORE=etcd`"),
            (str(cluster.port_base + prometheus.PORT_OFFSET), "Prometheus, with `make prometheus`"),
        ),
    )
