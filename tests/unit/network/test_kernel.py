"""Network plans in the real kernel, on hosts in two subnets."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from subprocess import PIPE

import pytest

from controlplane.network.kernel import MachineNetwork, NetworkError
from controlplane.network.plan import FILTER_TABLE, TUNNEL, NetworkPlan, peers_of
from node.proxy import nft_rules
from node.proxy.table import Frontend, ServicePort
from tests.e2e.subnets import Subnets, subnets
from tests.unit.network.plan_support import CLUSTER, node

pytestmark = [pytest.mark.hosts, pytest.mark.slow]

#: Connects from the first address to a closed port of the second one. It succeeds if the connection is refused.
_KNOCK = "import socket, sys; s = socket.socket(); s.bind((sys.argv[1], 0)); print(s.connect_ex((sys.argv[2], 9)))"
#: Listens as a pod of the second host, until its input ends.
_LISTEN = "import socket, sys; s = socket.create_server(('240.42.2.5', 8080)); print(flush=True); sys.stdin.read()"
_REFUSED = "111\n"


@pytest.fixture(scope="module")
def hosts() -> Iterator[Subnets]:
    with subnets(["m1"], ["m2"], network=332) as made:
        yield made


class Machine:
    """The host with this number. Its plan contains the other host."""

    def __init__(self, hosts: Subnets, number: int, folder: Path, *, enter: tuple[str, ...] = ()) -> None:
        self.hosts, self.name = hosts, f"m{number}"
        self.cni = folder / "cni"
        self.network = MachineNetwork(folder / self.name, cni_folder=self.cni, enter=(*hosts.enter(self.name), *enter))
        self.plan = NetworkPlan(
            self.network.uplink(hosts.address(self.name)),
            CLUSTER,
            pods=IPv4Network(f"240.42.{number}.0/24"),
            services=IPv4Network("10.43.0.0/16"),
            kernel_proxy=True,
        )
        self.plan = self.with_peer(3 - number, hosts.address(f"m{3 - number}"))

    def with_peer(self, number: int, address: str) -> NetworkPlan:
        peers = peers_of(self.plan.uplink.address, CLUSTER, [node(number, f"{address}/24")], ())
        return replace(self.plan, peers=peers)

    def settings(self) -> str:
        return self.hosts.settings(self.name)

    def knock(self, source: str, target: str) -> str:
        return self.hosts.run(self.name, sys.executable, "-ISc", _KNOCK, source, target)


@pytest.fixture
def m1(hosts: Subnets, tmp_path: Path) -> Iterator[Machine]:
    made = Machine(hosts, 1, tmp_path)
    untouched = made.settings()
    yield made
    made.network.remove(CLUSTER)
    assert made.settings() == untouched
    assert list(made.cni.glob("*")) == []


def test_pods_and_machines_reach_each_other_through_strict_routers(hosts: Subnets, m1: Machine, tmp_path: Path) -> None:
    m2 = Machine(hosts, 2, tmp_path)
    assert m1.network.apply(m1.plan) + m2.network.apply(m2.plan) == []
    assert m1.knock("240.42.1.5", "240.42.2.5") == _REFUSED
    assert m1.knock("240.42.1.5", hosts.address("m2")) == _REFUSED
    assert m1.knock(hosts.address("m1"), "240.42.2.5") == _REFUSED


def test_a_service_with_a_loopback_address_reaches_a_pod_in_another_subnet(
    hosts: Subnets, m1: Machine, tmp_path: Path
) -> None:
    """Regression: with nftables and the default range of Services, a connection to a cluster IP timed out."""
    m2 = Machine(hosts, 2, tmp_path)
    assert m1.network.apply(replace(m1.plan, services=IPv4Network("127.96.0.0/16"))) + m2.network.apply(m2.plan) == []
    port = ServicePort("default", "web", "uid", "", (("240.42.2.5", 8080),), 0)
    hosts.run("m1", "nft", nft_rules.full_table("proxy", {Frontend("127.96.0.7", 9, "TCP"): port}, ""))
    try:
        with subprocess.Popen([*hosts.enter("m2"), sys.executable, "-ISc", _LISTEN], stdin=PIPE, stdout=PIPE) as pod:
            assert pod.stdout is not None
            pod.stdout.readline()
            assert m1.knock("0.0.0.0", "127.96.0.7") == "0\n"
    finally:
        m1.network.remove_tables(["proxy"])


def test_the_tunnel_accepts_no_packet_from_a_host_outside_the_cluster(
    hosts: Subnets, m1: Machine, tmp_path: Path
) -> None:
    m2 = Machine(hosts, 2, tmp_path)
    assert m1.network.apply(m1.with_peer(2, "198.51.100.7")) + m2.network.apply(m2.plan) == []
    send = "import socket; socket.socket(type=socket.SOCK_DGRAM).sendto(b'?', ('240.42.1.5', 9))"
    hosts.run("m2", sys.executable, "-ISc", send)
    assert m2.knock(hosts.address("m2"), hosts.address("m1")) == _REFUSED  # the datagram has arrived before this
    (tunnel,) = json.loads(hosts.run("m1", "ip", "-json", "-statistics", "link", "show", TUNNEL))
    assert tunnel["stats64"]["rx"]["packets"] == 0


def test_the_next_agent_keeps_the_tunnel_and_forgets_an_old_address(hosts: Subnets, m1: Machine) -> None:
    assert m1.network.apply(m1.with_peer(2, "198.51.100.7")) == []
    index = hosts.run("m1", "ip", "link", "show", TUNNEL).partition(":")[0]
    assert m1.network.apply(m1.plan) == []
    assert hosts.run("m1", "ip", "link", "show", TUNNEL).partition(":")[0] == index
    shown = m1.settings() + hosts.run("m1", "sh", "-c", "ip neighbor; bridge fdb")
    assert "198.51.100.7" not in shown
    assert f"dst {hosts.address('m2')}" in shown


def test_the_tunnel_ends_with_the_last_node_in_another_subnet(hosts: Subnets, m1: Machine) -> None:
    assert m1.network.apply(replace(m1.plan, containers=True)) == []
    assert [path.name for path in m1.cni.iterdir()] == ["10-quarterdeck.conflist"]
    assert m1.network.apply(replace(m1.plan, peers=())) == []
    assert TUNNEL not in hosts.run("m1", "ip", "link")


def test_removal_keeps_forwarding_that_was_on_before(hosts: Subnets, m1: Machine) -> None:
    hosts.run("m1", "sysctl", "-w", "net.ipv4.ip_forward=1")
    assert m1.network.apply(m1.plan) == []
    m1.network.remove(CLUSTER)
    assert "ip_forward = 1" in m1.settings()
    hosts.run("m1", "sysctl", "-w", "net.ipv4.ip_forward=0")


def test_removal_includes_the_routes_of_earlier_releases(hosts: Subnets, m1: Machine) -> None:
    hosts.run("m1", "ip", "route", "add", str(CLUSTER), "dev", "eth0")
    hosts.run("m1", "ip", "route", "add", "local", "240.42.1.0/24", "dev", "lo")
    m1.network.remove(CLUSTER)
    assert "240.42" not in m1.settings()


@pytest.mark.parametrize(
    ("failing", "problem"), [("vxlan", "the VXLAN tunnel does not work"), ("nft", "need nftables")]
)
def test_there_is_no_tunnel_without_vxlan_or_without_its_filter(
    hosts: Subnets, m1: Machine, tmp_path: Path, failing: str, problem: str
) -> None:
    lacking = ("sh", "-c", f'case "$*" in *{failing}*) echo not supported >&2; exit 1;; esac; exec "$@"', "sh")
    network = Machine(hosts, 1, tmp_path, enter=lacking).network
    (said,) = network.apply(m1.plan)
    assert problem in said
    assert TUNNEL not in hosts.run("m1", "ip", "link")
    assert "local 10.43.0.0/16" in m1.settings()
    m1.network.check_tunnel()
    with pytest.raises(NetworkError, match="not supported"):
        network.check_tunnel()


def test_removal_keeps_the_routes_of_others_in_the_range_of_pods(hosts: Subnets, m1: Machine) -> None:
    hosts.run("m1", "ip", "route", "add", "240.42.9.0/24", "dev", "eth0")
    m1.network.remove(CLUSTER)
    assert "240.42.9.0/24" in m1.settings()
    hosts.run("m1", "ip", "route", "delete", "240.42.9.0/24")


def test_the_cni_network_of_another_program_stays_in_use(m1: Machine) -> None:
    m1.cni.mkdir()
    (m1.cni / "20-theirs.conf").touch()
    (said,) = m1.network.apply(replace(m1.plan, containers=True))
    assert "20-theirs.conf" in said
    assert "240.42.2.0/24" not in m1.settings()
    (m1.cni / "20-theirs.conf").unlink()
    assert list(m1.cni.iterdir()) == []


def test_a_node_cannot_remove_the_route_of_services_by_its_address(m1: Machine) -> None:
    assert m1.network.apply(m1.with_peer(2, "10.43.0.7")) == []
    assert "local 10.43.0.0/16" in m1.settings()


def test_a_service_range_must_not_hide_a_replica(m1: Machine) -> None:
    (said,) = m1.network.apply(replace(m1.plan, replicas=(IPv4Address("10.43.0.7"),)))
    assert "contains 10.43.0.7" in said
    assert "10.43.0.0/16" not in m1.settings()
    assert FILTER_TABLE in m1.settings()
