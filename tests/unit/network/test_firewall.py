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

#: The chains that ufw 0.36 creates for a hook. ``ufw-not-local`` ends in DROP, but is not the default.
UFW = """
iptables -P {hook} DROP
for name in before user after reject track not-local; do iptables -N ufw-$name; done
for name in before after reject track; do iptables -A {hook} -j ufw-$name; done
iptables -A ufw-before -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
iptables -A ufw-before -m conntrack --ctstate INVALID -j DROP
iptables -A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
iptables -A ufw-not-local -j DROP
[ {hook} = FORWARD ] || iptables -A ufw-before -j ufw-not-local
iptables -A ufw-before -j ufw-user
"""
DENY = "-p tcp --dport 9 -j DROP"
OWN_CHAIN = f"iptables -N own; iptables -A FORWARD -j own; iptables -A own {DENY}; iptables -A own -j REJECT"


class Router:
    """The router of the host ``pod``, whose subnet stands for the range of pods."""

    def __init__(self, hosts: Subnets) -> None:
        self._hosts = hosts
        self.pods = IPv4Network(f"{hosts.address('pod')}/24", strict=False)
        self.firewall = Firewall(hosts.enter("router"))

    def run(self, script: str) -> str:
        return self._hosts.run("router", "sh", "-ec", script)

    def forwards(self, patience_s: float = 60, port: int = 9) -> bool:
        knock = sys.executable, "-ISc", _KNOCK, self._hosts.address("pod"), str(patience_s), str(port)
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
        UFW.format(hook="FORWARD"),
        UFW.format(hook="FORWARD") + "iptables -A ufw-reject -j REJECT --reject-with icmp-host-prohibited",
        "iptables -P FORWARD DROP; iptables -A FORWARD -j RETURN",
    ],
    ids=["docker", "last chain", "last rule", "ufw", "ufw that rejects", "return"],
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


@pytest.mark.parametrize(
    "firewall",
    [
        f"iptables -P FORWARD DROP; iptables -A FORWARD {DENY}",
        UFW.format(hook="FORWARD") + f"iptables -A ufw-user {DENY}",
        (
            "iptables -P FORWARD DROP; iptables -N DOCKER-USER; iptables -A FORWARD -j DOCKER-USER; "
            "iptables -A DOCKER-USER -p tcp ! --dport 9 -j RETURN; iptables -A DOCKER-USER -j DROP"
        ),
        OWN_CHAIN,
        (
            "iptables -N drop; iptables -A drop -j DROP; iptables -A FORWARD -p tcp --dport 9 -j drop; "
            "iptables -A FORWARD -j drop"
        ),
    ],
    ids=["plain", "ufw", "docker", "own chain", "chain for all drops"],
)
def test_the_administrators_rules_come_first(router: Router, firewall: str) -> None:
    router.run(firewall)
    router.firewall.admit(router.pods)
    assert router.forwards(port=10)
    assert not router.forwards(0.1)


def test_our_chain_moves_behind_a_rule_that_is_appended_later(router: Router) -> None:
    router.run("iptables -P FORWARD DROP")
    router.firewall.admit(router.pods)
    router.run(f"iptables -A FORWARD {DENY}")
    router.firewall.admit(router.pods)
    assert not router.forwards(0.1)


@pytest.mark.parametrize(("policy", "last"), [("DROP", ["QUARTERDECK-INPUT"]), ("ACCEPT", [])])
def test_a_chain_before_the_rules_of_ufw_is_moved_or_removed(router: Router, policy: str, last: list[str]) -> None:
    """Regression: 0.9.0 took ufw-not-local for the default, so `ufw deny` had no effect on pods."""
    router.run(UFW.format(hook="INPUT"))
    router.run(f"iptables -P INPUT {policy}; iptables -N QUARTERDECK-INPUT; iptables -I INPUT -j QUARTERDECK-INPUT")
    router.firewall.admit(router.pods)
    order = re.findall(r"-j (\S+)", router.run("iptables -S INPUT"))
    assert order == ["ufw-before", "ufw-after", "ufw-reject", "ufw-track", *last]


def test_a_chain_for_both_hooks_is_reported_instead_of_changed(router: Router) -> None:
    router.run(f"{OWN_CHAIN}; iptables -A INPUT -j own")
    router.firewall.admit(router.pods)
    assert "QUARTERDECK" not in router.run("iptables -S")
    assert "the iptables chain own drops packets of pods" in router.firewall.problems(router.pods)[0]
    router.run(f"iptables -I own 2 -s {router.pods} -j ACCEPT")
    assert router.firewall.problems(router.pods) == []


def test_a_machine_without_a_firewall_gets_no_rules(router: Router) -> None:
    router.firewall.admit(router.pods)
    assert "QUARTERDECK" not in router.run("iptables -S")
    assert router.firewall.problems(router.pods) == []


@pytest.mark.parametrize("default", ["policy drop; tcp dport 10 drop;", "tcp dport 10 drop; counter drop;"])
def test_another_table_that_drops_is_reported_with_a_command_that_helps(router: Router, default: str) -> None:
    router.run(f"nft 'table inet own {{ chain pass {{ type filter hook forward priority 0; {default} }}; }}'")
    assert not router.forwards(0.1)
    (problem,) = router.firewall.problems(router.pods)
    assert "inet own pass drops packets of pods" in problem
    router.run(re.findall("`(.*)`", problem)[0])
    assert router.forwards()
    assert not router.forwards(0.1, port=10)
    assert router.firewall.problems(router.pods) == []


def test_firewalld_is_reported_until_a_zone_has_the_pods(router: Router) -> None:
    chain = "chain filter_FORWARD { type filter hook forward priority 10; jump zones; reject; }"
    router.run(f"nft 'table inet firewalld {{ chain zones {{ }}; {chain}; }}'")
    (problem,) = router.firewall.problems(router.pods)
    assert f"--zone=trusted --add-source={router.pods}" in problem
    router.run(f"nft add rule inet firewalld zones ip saddr {router.pods.supernet()} accept")
    assert router.firewall.problems(router.pods) == []
