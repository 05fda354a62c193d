"""A client outside a cluster of machines reaches LoadBalancer Services and Ingresses at the machines' addresses."""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.security.identity import node
from controlplane.base.security.pki import Authority
from controlplane.qd.machine.settings import PORT
from tests.e2e.machines import PATIENCE_S, Machines, machines_on
from tests.e2e.support import WEB, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.hosts,
    pytest.mark.needs("curl", "curl"),
    pytest.mark.needs("kubectl", "kubernetes-client"),
    pytest.mark.timeout(900),
]

NODES = ("m1", "m2")
#: The port at which m1's replica serves its clients.
REPLICA_PORT = PORT + 1


class Site:
    """Two machines that run the example ``web``, and a client."""

    def __init__(self, machines: Machines) -> None:
        self.machines = machines
        self.addresses = [machines.hosts.address(name) for name in NODES]

    def apply(self, kind: str, name: str, **fields: Any) -> None:
        version = "networking.k8s.io/v1" if kind == "Ingress" else "v1"
        file = self.machines.folder / "manifest.json"
        file.write_text(json.dumps({"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}))
        self.machines.qd("m1", "apply", "-f", str(file))

    def expose(self, name: str, port: int) -> None:
        ports = [{"port": port, "targetPort": "http"}]
        self.apply("Service", name, spec={"type": "LoadBalancer", "selector": {"app": "web"}, "ports": ports})

    def kubectl(self, *words: str) -> str:
        done = self.machines.ask("m1", "kubectl", f"--kubeconfig={self.machines.folder}/m1/kubeconfig", *words)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def curl(self, *words: str) -> str:
        """The body of the answer; empty if there is none."""
        return self.machines.ask("client", "curl", "--silent", "--noproxy", "*", "--max-time", "20", *words).stdout

    def wait_hello(self, *words: str) -> None:
        wait_until(lambda: self.curl(*words).startswith("hello from web-"), PATIENCE_S)

    def wait_event(self, text: str) -> None:
        wait_until(lambda: text in self.machines.qd("m1", "get", "events", "-o", "json"), PATIENCE_S)

    def web_ports(self) -> str:
        """The sockets of all machines that listen at port 80 or 443, with their processes."""
        listening = ("ss", "-Hltnp", "sport = :80 or sport = :443")
        return "".join(self.machines.ask(name, *listening).stdout for name in NODES)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with machines_on(tmp_path_factory.mktemp("outside"), (*NODES, "client"), network=340) as machines:
        machines.type("m1", "server")
        as_node = next(line for line in machines.wait_said("m1", " --node").splitlines() if line.endswith(" --node"))
        machines.type("m2", *as_node.split()[1:])
        machines.wait_said("m2", "runs: a node")
        machines.qd("m1", "apply", "-f", "examples/privileged/default.yaml")
        machines.qd("m1", "apply", "-f", str(WEB))
        machines.qd("m1", "rollout", "status", "deployment/web", "--timeout", "200s")
        yield Site(machines)


def test_a_load_balancer_is_reached_at_every_machine(site: Site) -> None:
    site.expose("public", 8000)
    for address in site.addresses:
        site.wait_hello(f"http://{address}:8000/")
    assert ",".join(site.addresses) in site.machines.qd("m1", "get", "service", "public")
    site.expose("second", 8000)
    site.wait_event("port 8000/TCP of the nodes is used by Service default/public")


def test_a_load_balancer_does_not_take_the_port_of_a_replica(site: Site) -> None:
    site.expose("greedy", REPLICA_PORT)
    site.wait_event(f"port {REPLICA_PORT} belongs to the API")
    site.wait_hello(f"http://{site.addresses[1]}:{REPLICA_PORT}/")
    for name in ("m2", "client"):
        asked = site.machines.ask(name, "curl", "-sk", "--noproxy", "*", f"https://{site.addresses[0]}:{REPLICA_PORT}/")
        assert asked.returncode == 0  # only the replica speaks TLS


def test_an_ingress_is_served_on_every_machine_only_while_it_exists(site: Site, tmp_path: Path) -> None:
    assert site.web_ports() == ""
    now_ms = SystemClock().wall_ms()
    authority = Authority.create("shop", now_ms=now_ms)
    pair = authority.issue(node("shop"), names=["shop.example"], now_ms=now_ms)
    (tmp_path / "ca.crt").write_bytes(authority.pair.certificate)
    data = {"tls.crt": base64.b64encode(pair.certificate).decode(), "tls.key": base64.b64encode(pair.key).decode()}
    site.apply("Secret", "shop", type="kubernetes.io/tls", data=data)
    paths = [{"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"name": "http"}}}}]
    tls = [{"hosts": ["shop.example"], "secretName": "shop"}]
    site.apply("Ingress", "shop", spec={"rules": [{"host": "shop.example", "http": {"paths": paths}}], "tls": tls})
    for address in site.addresses:
        site.wait_hello("--header", "Host: shop.example", f"http://{address}/")
        trusting = ("--cacert", str(tmp_path / "ca.crt"), "--resolve", f"shop.example:443:{address}")
        site.wait_hello(*trusting, "https://shop.example/")
        assert site.curl(f"http://{address}/") == "no Ingress has a rule for this host and path\n"
    assert ",".join(site.addresses) in site.kubectl("get", "ingress", "shop")

    # When the agent is replaced, its server outlives it for a while and then ends.
    before = set(re.findall(r"pid=\d+", site.web_ports()))
    site.machines.kill_command("m2")
    site.machines.type("m2", "server")
    wait_until(lambda: len(before & set(re.findall(r"pid=\d+", site.web_ports()))) == 1, PATIENCE_S)
    site.wait_hello("--header", "Host: shop.example", f"http://{site.addresses[1]}/")

    site.kubectl("delete", "ingress", "shop")
    wait_until(lambda: site.web_ports() == "", PATIENCE_S)
