"""The kernel filters by the rules. The host ``node`` routes between its pod ``db`` and a pod of another node."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from controlplane.local.hosts import Hosts
from node.proxy import nft_rules
from node.proxy.table import Frontend, ServicePort
from tests.unit.node.policy.support import app, policy, rules_of, running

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
TCP, UDP = 1, 2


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
        for name, ip in (("db", DB), ("web", WEB)):
            run(made, name, "ip", "address", "add", ip, "dev", "eth0")
            run(made, name, "ip", "route", "add", "10.0.0.0/8", "via", made.address("node"))
            run(made, "node", "ip", "route", "add", ip, "via", made.address(name))
        service = ServicePort("default", "db", "uid", "", ((DB, 8080),), 0)
        run(made, "node", "nft", "-f", "-", text=nft_rules.full_table("proxy", {Frontend(VIP, 80, "TCP"): service}, ""))
        yield made


def enforce(hosts: Hosts, selected: str, **spec: Any) -> None:
    """Load the rules of a policy. They answer instead of dropping, so that no test has to wait for silence."""
    pods = [running("db", DB), running("process", PROCESS), running("web", WEB, "kubelet")]
    pods.append(running("impostor", hosts.address("node")))
    text = rules_of([policy(selected, **spec)], pods, {"default": {}}).text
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
