"""Packets of pods pass the firewalls of Docker and ufw, and other firewalls are reported. The kernel is real."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from ipaddress import IPv4Network

import pytest

from controlplane.network.firewall import Firewall
from tests.e2e.subnets import Subnets, subnets

pytestmark = [pytest.mark.hosts, pytest.mark.slow, pytest.mark.needs("iptables", "iptables")]

#: Prints whether a closed port refuses a connection, which means that packets get there and back.
_KNOCK = """
import socket, sys
socket.setdefaulttimeout(float(sys.argv[2]))
print(socket.socket().connect_ex((sys.argv[1], int(sys.argv[3]))))
"""


class Router:
    """The router of the host ``pod``, whose subnet stands for the range of pods."""

    def __init__(self, hosts: Subnets) -> None:
        self._hosts = hosts
        self.pods = IPv4Network(f"{hosts.address('pod')}/24", strict=False)
        self.firewall = Firewall(hosts.enter("router"))

    def run(self, script: str) -> str:
        return self._hosts.run("router", "sh", "-ec", script)

    def forwards(self, patience_s: float = 60) -> bool:
        knock = sys.executable, "-ISc", _KNOCK, self._hosts.address("pod"), str(patience_s), "9"
        return self._hosts.run("client", *knock) == "111\n"


@pytest.fixture(scope="module")
def hosts() -> Iterator[Subnets]:
    with subnets(["pod"], ["client"], network=338) as made:
        yield made


@pytest.fixture
def router(hosts: Subnets) -> Router:
    made = Router(hosts)
    made.run("nft flush ruleset; iptables -F; iptables -X; iptables -P FORWARD ACCEPT; iptables -P INPUT ACCEPT")
    return made


@pytest.mark.parametrize(
    "firewall",
    [
        "iptables -P FORWARD DROP; iptables -N USER; iptables -A USER -j RETURN; iptables -A FORWARD -j USER",
        "iptables -P INPUT DROP; iptables -N last; iptables -A last -j DROP; iptables -A FORWARD -j last",
        "iptables -A FORWARD -m comment --comment 'the rest' -j DROP",
    ],
    ids=["docker", "ufw", "last rule"],
)
def test_pods_pass_iptables_that_drops_by_default(router: Router, firewall: str) -> None:
    router.run(firewall)
    before = router.run("iptables -S")
    assert not router.forwards(0.1)
    router.firewall.admit(router.pods)
    assert router.forwards()
    assert router.firewall.problems(router.pods) == []
    counted = router.run("iptables -v -S QUARTERDECK-FORWARD")
    router.firewall.admit(router.pods)
    assert router.run("iptables -v -S QUARTERDECK-FORWARD") == counted, "rules that exist are not written again"
    router.firewall.remove()
    assert router.run("iptables -S") == before


def test_probes_between_pod_addresses_pass_but_other_ports_stay_closed(router: Router, hosts: Subnets) -> None:
    """Regression: if ufw admitted only the machines' addresses, the other nodes reported this node as unreachable."""
    router.run("iptables -P INPUT DROP")
    router.firewall.admit(router.pods)
    own = router.run(f"ip -o address show to {router.pods}").split()[3].partition("/")[0]
    knock = sys.executable, "-ISc", _KNOCK, own
    assert hosts.run("pod", *knock, "10", "7409") == "111\n"
    assert hosts.run("pod", *knock, "0.1", "7414") != "111\n"
    assert hosts.run("client", *knock, "0.1", "7409") != "111\n"


def test_the_administrators_rules_come_first(router: Router) -> None:
    router.run("iptables -P FORWARD DROP; iptables -A FORWARD -p tcp --dport 9 -j DROP")
    router.firewall.admit(router.pods)
    assert not router.forwards(0.1)


def test_a_machine_without_a_firewall_gets_no_rules(router: Router) -> None:
    router.firewall.admit(router.pods)
    assert "QUARTERDECK" not in router.run("iptables -S")
    assert router.firewall.problems(router.pods) == []


@pytest.mark.parametrize("default", ["policy drop;", "counter drop;"])
def test_another_table_that_drops_is_reported_with_a_command_that_helps(router: Router, default: str) -> None:
    router.run(f"nft 'table inet own {{ chain pass {{ type filter hook forward priority 0; {default} }}; }}'")
    assert not router.forwards(0.1)
    (problem,) = router.firewall.problems(router.pods)
    assert "inet own pass drops packets of pods" in problem
    router.run(re.findall("`(.*)`", problem)[0])
    assert router.forwards()
    assert router.firewall.problems(router.pods) == []


def test_firewalld_is_reported_until_a_zone_has_the_pods(router: Router) -> None:
    chain = "chain filter_FORWARD { type filter hook forward priority 10; jump zones; reject; }"
    router.run(f"nft 'table inet firewalld {{ chain zones {{ }}; {chain}; }}'")
    (problem,) = router.firewall.problems(router.pods)
    assert f"--zone=trusted --add-source={router.pods}" in problem
    router.run(f"nft add rule inet firewalld zones ip saddr {router.pods.supernet()} accept")
    assert router.firewall.problems(router.pods) == []
