"""After the commands of ``qd token create --kubelet --pod-network``, the pods of kubelets and agents share one network.

m1 has the replica and an agent whose pods are processes. c1 has an agent with containerd. k1 and k2 have kubelets, and
k2 is reached only through the tunnel. Nobody adds routes, kube-proxy or CoreDNS.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from itertools import permutations
from typing import Any

import pytest

from controlplane.network.plan import ADDRESS_ANNOTATION
from tests.e2e.kubelets import (
    NEEDS_KUBELET,
    WAIT,
    WEB,
    MixedCluster,
    booted,
    in_background,
    named,
    need_kubelets,
    running,
    serving_on_agent,
)
from tests.e2e.machines import PATIENCE_S, machines_on
from tests.e2e.support import QD, wait_until
from tests.unit.node.policy.support import app, manifest

pytestmark = [pytest.mark.long, pytest.mark.hosts, pytest.mark.timeout(900), NEEDS_KUBELET]

NODES = ("m1", "c1", "k1", "k2")
#: The signal of `qd upgrade`.
REPLACE = "kill -USR1 $(cat /run/qd.pid)"


def serve(cluster: MixedCluster, name: str, node: str) -> None:
    """Start a pod that serves its name, behind a Service of that name."""
    spec = serving_on_agent(name) if node == "m1" else running(WEB)
    service = {"type": "NodePort", "selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}
    cluster.apply(named("v1", "Service", name, spec=service))
    cluster.start(name, {**spec, "nodeSelector": {"kubernetes.io/hostname": node}})


def reaches(cluster: MixedCluster, client: str, server: str) -> bool:
    fetch = f"timeout 5 busybox wget -qO- http://{server}.default.svc.cluster.local"
    return cluster.run(f"exec {client} -- {fetch}").stdout == f"{server}\n"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedCluster]:
    folder = tmp_path_factory.mktemp("network")
    need_kubelets(folder)
    with machines_on(folder, NODES, network=379) as machines, ExitStack() as stack:
        machines.type("m1", "server")
        c1, k1, k2 = (stack.enter_context(booted(machines, name, bridge=False)) for name in NODES[1:])
        _, as_node = machines.join_commands("m1")
        in_background(c1, f"qd {' '.join(as_node)} --node-arg=--runtime=cri")
        network, kubeadm = machines.qd("m1", "token", "create", "--kubelet", "--pod-network").splitlines()
        in_background(k1, network)
        in_background(k2, network.replace("--kubelet", "--kubelet --node-arg=--always-tunnel"))
        k1.ok(kubeadm)
        k2.ok(kubeadm)
        made = MixedCluster(k1, folder / "m1" / "kubeconfig")
        made.allow_host_pods()
        for node in NODES:
            made.wait_ready(node)
            serve(made, f"on-{node}", node)
        for node, bits in (("k1", 24), ("k2", 32)):  # both ends of a tunnel need this
            made.kubectl(f"annotate node {node} {ADDRESS_ANNOTATION}={machines.hosts.address(node)}/{bits}")
        yield made
        made.kubectl(f"delete pod on-c1 {WAIT}")  # its control groups are outside those that the machine removes


@pytest.fixture
def isolate(cluster: MixedCluster) -> Iterator[Any]:
    yield lambda pod, **spec: cluster.apply(manifest(pod, **spec))
    cluster.kubectl("delete networkpolicies --all")


def wait_for(cluster: MixedCluster, expected: dict[tuple[str, str], bool]) -> None:
    """Wait until exactly the expected connections between (client, server) work."""
    wait_until(lambda: all(reaches(cluster, *pair) is works for pair, works in expected.items()), PATIENCE_S)


def test_every_pod_reaches_the_service_of_every_other_by_name(cluster: MixedCluster) -> None:
    for client, server in (*permutations(NODES, 2), ("k1", "k1")):
        wait_for(cluster, {(f"on-{client}", f"on-{server}"): True})
    assert "qd-tunnel" in cluster.k1.ok(f"ip route show {cluster.get('node k2')['spec']['podCIDR']}")


def test_a_kubelets_pod_reaches_the_api_and_its_node_serves_node_ports(cluster: MixedCluster) -> None:
    cluster.kubectl("exec on-k1 -- sh -c 'nc -w 20 $KUBERNETES_SERVICE_HOST $KUBERNETES_SERVICE_PORT -e true'")
    port = cluster.get("service on-m1")["spec"]["ports"][0]["nodePort"]
    url = f"http://{cluster.get('node k1')['status']['addresses'][0]['address']}:{port}"
    wait_until(lambda: cluster.run(f"exec on-c1 -- timeout 5 wget -qO- {url}").stdout == "on-m1\n", PATIENCE_S)


def test_a_kubelets_node_serves_host_ports(cluster: MixedCluster) -> None:
    cluster.start("exposed", running(WEB, ports=[{"containerPort": 8080, "hostPort": 8081}]))
    url = f"http://{cluster.get('node k1')['status']['addresses'][0]['address']}:8081"
    wait_until(lambda: cluster.run(f"exec on-c1 -- timeout 5 wget -qO- {url}").stdout == "exposed\n", PATIENCE_S)


@pytest.mark.parametrize(
    ("server", "friend", "stranger"),
    [("on-k1", "on-c1", "on-k2"), ("on-k2", "on-k1", "on-c1"), ("on-m1", "on-k2", "on-k1")],
)
def test_a_policy_admits_only_the_selected_pod(cluster: MixedCluster, isolate, server, friend, stranger) -> None:
    wait_for(cluster, {(stranger, server): True})
    isolate(server, ingress=[{"from": [app(friend)]}])
    wait_for(cluster, {(stranger, server): False, (friend, server): True})


def test_a_process_pod_is_admitted_by_its_labels_and_not_as_its_node(cluster: MixedCluster, isolate) -> None:
    isolate("on-k1", ingress=[{"from": [app("on-m1")]}])
    wait_for(cluster, {("on-m1", "on-k1"): True, ("on-c1", "on-k1"): False})
    address = cluster.get("node m1")["status"]["addresses"][0]["address"]
    isolate("on-k1", ingress=[{"from": [{"ipBlock": {"cidr": f"{address}/32"}}, app("on-c1")]}])
    wait_for(cluster, {("on-m1", "on-k1"): False, ("on-c1", "on-k1"): True})


def test_a_policy_limits_the_connections_of_a_kubelets_pod_also_after_a_restart(cluster: MixedCluster, isolate) -> None:
    expected = {("on-k1", "on-m1"): True, ("on-k1", "on-c1"): False, ("on-k1", "on-k2"): False}
    isolate("on-k1", policyTypes=["Egress"], egress=[{"to": [app("on-m1")]}])
    wait_for(cluster, expected)
    starts = "grep -c kubelet-network-started /var/lib/quarterdeck/log/agent.log"
    before = cluster.k1.ok(starts)
    cluster.k1.ok(REPLACE)
    assert not reaches(cluster, "on-k1", "on-c1")
    wait_until(lambda: cluster.k1.ok(starts) != before, PATIENCE_S)
    wait_for(cluster, expected)
    assert "nothing to do" in cluster.k1.ok(f"{QD} upgrade")
