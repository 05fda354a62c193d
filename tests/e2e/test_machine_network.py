"""Pods, Services, DNS and the API work between machines in two subnets, also while the machines are upgraded."""

# ruff: noqa: T201 - `pytest -s` shows the results

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.network.plan import TUNNEL_PORT
from controlplane.qd.local_cluster.containerd_image import IMAGE
from tests.e2e.machine_network_support import _VISIT, ECHO, Cluster, network_pod, running_containerd
from tests.e2e.machines import PATIENCE_S, Machines, release
from tests.e2e.subnets import subnets
from tests.e2e.support import REPOSITORY, wait_until

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.hosts, pytest.mark.timeout(1200)]
#: Opens new connections to each ``host:port``, and keeps a long connection to each pod of the first Service. It prints
#: the counts after each round.
_LOAD = """
import collections, json, socket, sys, time
targets = [(word.partition(":")[0], int(word.partition(":")[2])) for word in sys.argv[1:]]
counts, long = collections.Counter(), {}
while len(long) < 3:
    sock = socket.create_connection(targets[0], 60)
    long[sock.recv(99).split()[0]] = sock
while True:
    for sock in long.values():
        sock.sendall(b"?")
        assert sock.recv(1) == b"?"
        counts["echoes on long connections"] += 1
    for host, port in targets:
        try:
            socket.create_connection((host, port), 60).close()
            counts[f"connected to {host}"] += 1
        except OSError as error:
            counts[f"failed: {host}: {error}"] += 1
    print(json.dumps(counts), flush=True)
    time.sleep(0.2)
"""
#: Sends its node's name, and then a megabyte.
_GREET = "echo $NODE; head -c 1048576 /dev/zero"
#: Prints the nodes that have sent the whole megabyte, and whether the port of the API is open.
_FETCH = """
for try in $(seq 30); do
  nc echo 80 -e dd of=/tmp/got 2> /dev/null
  if [ $(wc -c < /tmp/got) -gt 1048576 ]; then head -n 1 /tmp/got; else echo failed; fi
done | sort -u
nc $KUBERNETES_SERVICE_HOST $KUBERNETES_SERVICE_PORT -e true && echo API
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with subnets(("m1", "m2", "guest"), ("m3", "m4"), network=330) as hosts:
        machines = Machines(tmp_path, hosts)
        try:
            yield Cluster(machines, hosts)
        finally:
            machines.clean_up()


def test_pods_services_dns_and_the_api_work_across_two_routers(cluster: Cluster) -> None:
    machines, hosts = cluster.machines, cluster.hosts
    untouched = hosts.settings("m3")
    cluster.found()
    cluster.join("m2", "--node")

    hosts.block_udp(TUNNEL_PORT)
    cluster.join("m3", "--node")
    print(machines.wait_said("m3", f"Allow UDP port {TUNNEL_PORT}"))
    wait_until(lambda: "the pods of m3 are unreachable" in cluster.problem("m1"), PATIENCE_S)
    hosts.block_udp(None)
    wait_until(lambda: not any(map(cluster.problem, ("m1", "m2", "m3"))), PATIENCE_S)

    cluster.join("m4", "--no-node")
    service = cluster.serve(("m1", "m2", "m3"), "host", sys.executable, "-Ic", ECHO)
    print(hosts.run("m1", "ip", "route"))
    for node in ("m1", "m2", "m3"):
        print(f"host {node} -> Service: {cluster.visit(node, service['clusterIP'], 80, 3)}")
    for node in ("m1", "m3"):
        address, output = cluster.run_pod(node, "host", sys.executable, "-Ic", _VISIT, "echo", "80", "3")
        print(f"pod {address} on {node} -> Service by name, and the API: {output}")
        assert json.loads(output) == {
            "user": "system:serviceaccount:default:default", **dict.fromkeys(("m1", "m2", "m3"), address)
        }  # fmt: skip
    for client, node in (("guest", "m1"), ("guest", "m3"), ("m1", "m3"), ("m4", "m2")):
        seen = cluster.visit(client, hosts.address(node), service["ports"][0]["nodePort"], 3)
        print(f"host {client} -> node port of {node}: {seen}")
    for pod in cluster.get("pods", "-l", "app=echo")["items"]:
        print(f"replica without a node -> pod: {cluster.visit('m4', pod['status']['podIP'], 8080, 1)}")

    assert machines.stop("m3") == 0
    cluster.remove_network("m3")
    assert hosts.settings("m3") == untouched
    machines.qd("m1", "delete", "node", "m3")
    wait_until(lambda: hosts.address("m3") not in hosts.settings("m1"), PATIENCE_S)


def test_upgrading_the_machines_interrupts_no_connection_to_a_service(cluster: Cluster) -> None:
    machines, names = cluster.machines, ("m1", "m2", "m3")
    earlier = release(machines.folder / "earlier")
    for name in names:
        machines.install(name, earlier)
    cluster.found()
    cluster.join("m2")
    cluster.join("m3")
    service = cluster.serve(("m1", "m2", "m3"), "host", sys.executable, "-Ic", ECHO)
    for name in names:
        cluster.visit(name, service["clusterIP"], 80, 3)

    targets = f"{service['clusterIP']}:80", "echo:80", "kubernetes:443"
    load = network_pod("load", "m3", "host", sys.executable, "-Ic", _LOAD, *targets)
    # On a busy machine, an agent may need longer to start than the 5 s that a resolver waits by default.
    load["spec"]["dnsConfig"] = {"options": [{"name": "timeout", "value": "30"}]}
    cluster.apply(load)

    def last_round() -> str:
        return machines.ask("m1", *machines.command("m1"), "logs", "load-m3", "--tail", "1").stdout

    wait_until(lambda: "connected" in last_round(), PATIENCE_S)
    for name in ("m3", "m2", "m1"):
        machines.install(name, REPOSITORY)
        print(machines.qd(name, "upgrade"))
    upgraded = last_round()
    wait_until(lambda: last_round() != upgraded, PATIENCE_S)  # the long connections are still in use
    counts = json.loads(last_round())
    print(counts)
    assert sorted(counts) == [
        *sorted(f"connected to {one.partition(':')[0]}" for one in targets),
        "echoes on long connections",
    ]


def test_containers_reach_services_across_two_routers(cluster: Cluster) -> None:
    hosts = cluster.hosts
    untouched = hosts.settings("m3")
    with running_containerd(cluster.machines, "m1") as first, running_containerd(cluster.machines, "m3") as second:
        cluster.found(*first.options)
        cluster.join("m3", "--node", *second.options)
        service = cluster.serve(("m1", "m3"), IMAGE, "nc", "-ll", "-p", "8080", "-e", "sh", "-c", _GREET)
        for client, host, port in (
            ("m1", service["clusterIP"], 80),
            ("m3", service["clusterIP"], 80),
            ("guest", hosts.address("m3"), service["ports"][0]["nodePort"]),
        ):
            fetch = f"for try in $(seq 40); do busybox nc {host} {port} -e sh -c 'head -n 1 >&2' 2>&1; done | sort -u"
            wait_until(lambda: set(hosts.run(client, "sh", "-c", fetch).split()) == {"m1", "m3"}, PATIENCE_S)  # noqa: B023
        for node in ("m1", "m3"):
            address, output = cluster.run_pod(node, IMAGE, "sh", "-c", _FETCH)
            print(f"container {address} on {node} -> Service by name, and the API: {output.split()}")
            assert output.split() == ["m1", "m3", "API"]
    cluster.remove_network("m3")
    assert hosts.settings("m3") == untouched
