"""The kernel filters by the rules. The host ``node`` routes between its pod ``db`` and a pod of another node."""

from __future__ import annotations

import json
import random
import subprocess
import sys
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from controlplane.network.allowances import NetworkFlow
from controlplane.network.policy_gate import NodePolicies, PolicyGate
from controlplane.qd.local_cluster.faults.hosts import Hosts
from node.proxy import nft_rules
from node.proxy.table import Frontend, ServicePort
from tests.unit.node.policy.support import app, isolated_by, policy, publish, rules_of, running

pytestmark = [pytest.mark.hosts, pytest.mark.slow]

DB, PROCESS, WEB, VIP = "10.1.0.2", "10.1.0.3", "10.2.0.2", "10.96.0.1"
#: No server listens, so a connection that passes the rules is refused by the other side's answer.
KNOCK = """
import socket, sys
with socket.socket(socket.AF_INET, int(sys.argv[1])) as sock:
    sock.settimeout(30)
    sock.bind((sys.argv[2], 0))
    try:
        sock.connect((sys.argv[3], int(sys.argv[4])))
        sock.send(b"?")
        sock.recv(1)
    except OSError as error:
        print(type(error).__name__)
"""
#: Prints for each flow whether it has reached its target.
KNOCK_ALL = """
import json, socket, sys
for source, target, port, protocol in json.load(sys.stdin):
    with socket.socket(type={"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}[protocol]) as sock:
        sock.settimeout(30)
        sock.bind((source, 0))
        try:
            sock.connect((target, port))
            sock.send(b"?")
            sock.recv(1)
        except OSError as error:
            print(isinstance(error, ConnectionRefusedError))
"""
TCP, UDP = 1, 2
#: The addresses of the node's pods, and those of other pods and of a stranger.
NEAR, FAR = (DB, "10.1.0.4"), (WEB, "10.2.0.3", "240.42.1.2", "203.0.113.9")


def run(hosts: Hosts, name: str, *command: str, text: str = "") -> str:
    done = subprocess.run([*hosts.enter(name), *command], input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with Hosts(["node", "db", "web"], network=67) as made:
        settings = ["ip_forward=1", "conf.all.send_redirects=0", "conf.eth0.send_redirects=0", "icmp_ratemask=0"]
        for name in made.names:
            run(made, name, "sysctl", "-qw", *(f"net.ipv4.{one}" for one in settings))
        run(made, "node", "ip", "route", "add", "local", PROCESS, "dev", "lo")
        for name, addresses in (("db", NEAR), ("web", FAR)):
            run(made, name, "ip", "route", "replace", "default", "via", made.address("node"))
            for ip in addresses:
                run(made, name, "ip", "address", "add", ip, "dev", "eth0")
                run(made, "node", "ip", "route", "add", ip, "via", made.address(name))
        service = ServicePort("default", "db", "uid", "", ((DB, 8080),), 0)
        run(made, "node", "nft", "-f", "-", text=nft_rules.full_table("proxy", {Frontend(VIP, 80, "TCP"): service}, ""))
        yield made


def enforce(hosts: Hosts, selected: str, **spec: Any) -> None:
    pods = [running("db", DB), running("process", PROCESS), running("web", WEB, "kubelet")]
    pods.append(running("impostor", hosts.address("node")))
    load(hosts, rules_of([policy(selected, **spec)], pods, {"default": {}}))


def load(hosts: Hosts, text: str) -> None:
    """The rules answer instead of dropping, so that no test has to wait for silence."""
    run(hosts, "node", "nft", "-f", "-", text=text.replace(" drop\n", " reject with icmp type admin-prohibited\n"))


def passes(hosts: Hosts, name: str, ip: str, port: int, kind: int = TCP) -> bool:
    source = {"db": DB, "web": WEB}.get(name, "")
    error = run(hosts, name, sys.executable, "-IS", "-c", KNOCK, str(kind), source, ip, str(port)).strip()
    assert error in ("ConnectionRefusedError", "OSError")
    return error == "ConnectionRefusedError"


def test_an_isolated_pod_is_open_only_to_its_node_and_to_replies(hosts: Hosts) -> None:
    enforce(hosts, "db")
    assert not passes(hosts, "web", DB, 8080)
    assert not passes(hosts, "web", VIP, 80)
    assert passes(hosts, "node", DB, 8080)
    assert passes(hosts, "db", WEB, 8080)


def test_a_peer_on_another_host_reaches_the_allowed_ports(hosts: Hosts) -> None:
    ports = [{"port": "http"}, {"protocol": "UDP", "port": 50, "endPort": 60}, {"protocol": "SCTP", "port": 9}]
    others = {"from": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.2.0.0/24"]}}]}
    enforce(hosts, "db", ingress=[{"from": [app("web")], "ports": ports}, others], policyTypes=["Ingress", "Egress"])
    assert passes(hosts, "web", DB, 8080)
    assert passes(hosts, "web", VIP, 80)
    assert passes(hosts, "web", DB, 55, UDP)
    assert not passes(hosts, "web", DB, 55)
    assert not passes(hosts, "web", DB, 61, UDP)
    assert not passes(hosts, "db", WEB, 8080)


def test_egress_reaches_the_named_port_of_a_peer(hosts: Hosts) -> None:
    enforce(hosts, "db", egress=[{"to": [app("web")], "ports": [{"port": "http"}]}])
    assert passes(hosts, "db", WEB, 8080)
    assert not passes(hosts, "db", WEB, 8081)


def test_a_process_is_protected_from_other_machines(hosts: Hosts) -> None:
    enforce(hosts, "process", ingress=[{"ports": [{"port": 80}]}])
    assert passes(hosts, "web", PROCESS, 80)
    assert not passes(hosts, "web", PROCESS, 81)
    assert passes(hosts, "node", PROCESS, 81)


def test_a_pod_that_claims_the_address_of_its_machine_does_not_isolate_the_machine(hosts: Hosts) -> None:
    enforce(hosts, "impostor")
    assert passes(hosts, "web", hosts.address("node"), 22)


def random_spec(rand: random.Random) -> dict[str, Any]:
    blocks = [("0.0.0.0/0", ["10.0.0.0/8"]), ("10.0.0.0/8", ["10.2.0.3/32"]), ("240.0.0.0/4", []), ("10.2.0.3/32", [])]
    peers = [app("web"), {"podSelector": {}}, {"namespaceSelector": {}}, {"namespaceSelector": {}} | app("job")]
    peers += [{"ipBlock": {"cidr": cidr, "except": holes}} for cidr, holes in blocks]
    ports = [{"port": 80}, {"port": "http"}, {"port": "none"}, {"port": 81, "endPort": 8080}, {"protocol": "SCTP"}]
    ports += [{"protocol": "UDP"}, {"protocol": "UDP", "port": 81}]

    def rules(key: str) -> list[dict[str, Any]]:
        sizes = [(rand.randrange(3), rand.randrange(3)) for _ in range(rand.randrange(3))]
        return [{key: rand.sample(peers, some), "ports": rand.sample(ports, others)} for some, others in sizes]

    types = rand.sample(["Ingress", "Egress"], rand.randint(1, 2))
    return {"policyTypes": types, "ingress": rules("from"), "egress": rules("to")}


@pytest.mark.parametrize("seed", range(12))
def test_the_kernel_and_the_relays_give_the_same_verdicts(hosts: Hosts, tmp_path: Path, seed: int) -> None:
    rand = random.Random(seed)
    pods = [running("db", NEAR[0]), running("cache", NEAR[1]), running("web", FAR[0], "other")]
    pods += [running("job", FAR[1], "other", "shop"), running("web", FAR[2], "other")]
    pods[1].spec.containers[0].ports[0].containerPort = 81
    policies = [policy(selected, **random_spec(rand)) for selected in ("db", "db", "cache")]
    namespaces: dict[str, dict[str, str]] = {"default": {}, "shop": {}}
    load(hosts, rules_of(policies, pods, namespaces))
    gate = PolicyGate(tmp_path)
    publish(gate, NodePolicies(isolated_by(policies, pods, namespaces).isolation))
    for name, sources, targets in (("db", NEAR, FAR), ("web", FAR, NEAR)):
        flows = [NetworkFlow(*one) for one in product(sources, targets, (80, 81, 8080, 8081), ("tcp", "udp"))]
        verdicts = run(hosts, name, sys.executable, "-IS", "-c", KNOCK_ALL, text=json.dumps(flows)).split()
        assert dict(zip(flows, verdicts, strict=True)) == {flow: str(gate.allows(flow)) for flow in flows}
