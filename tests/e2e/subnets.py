"""Two subnets of test machines, with two routers between them."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from controlplane.qd.local_cluster.faults.hosts import Hosts

#: The link between the routers carries smaller packets than the subnets do.
_MTU = "1400"
_ROUTER = "router"


class Subnets(Hosts):
    """Hosts in two subnets, each with a router as their default gateway. The routers know only the two subnets. All
    hosts and routers have strict reverse-path filters, and only the routers forward packets."""

    def __init__(self, left: Hosts, right: Hosts) -> None:
        self._sides = left, right
        self.names = tuple(name for side in self._sides for name in side.names if name != _ROUTER)

    def address(self, name: str) -> str:
        return self._side(name).address(name)

    def enter(self, name: str) -> list[str]:
        """Unlike ``ip netns exec``, this prefix keeps the mounts, which containerd shares with its agent."""
        return ["sh", "-c", 'exec nsenter --net="/run/netns/$0" "$@"', self._side(name).enter(name)[-1]]

    def run(self, name: str, *command: str) -> str:
        """Run a command on a host, and return its output."""
        return _run(*self.enter(name), *command)

    def settings(self, name: str) -> str:
        """Return the network settings of a host, without the states of links, which the kernel updates with a delay."""
        listings = (
            "ip -br link | cut -d' ' -f1; ip -4 route show table all; nft list ruleset; sysctl net.ipv4.ip_forward"
        )
        return self.run(name, "sh", "-ec", listings).replace(" linkdown", "")

    def block_udp(self, port: int | None) -> None:
        """Let the routers drop UDP packets to this port; None: to no port."""
        rule = f"udp dport {port} drop;" if port is not None else ""
        table = f"table ip wall {{ chain wall {{ type filter hook forward priority 0; {rule} }}; }}"
        _run(*self._sides[0].enter(_ROUTER), "nft", f"flush ruleset; {table}")

    def _side(self, name: str) -> Hosts:
        return next(side for side in self._sides if name in side.names)


@contextmanager
def subnets(left: Sequence[str], right: Sequence[str], *, network: int) -> Iterator[Subnets]:
    """Create hosts with these names in the networks with the numbers ``network`` and ``network + 1``."""
    with Hosts([*left, _ROUTER], network=network) as one, Hosts([*right, _ROUTER], network=network + 1) as two:
        routers = one.enter(_ROUTER)[-1], two.enter(_ROUTER)[-1]
        _run("ip", "-n", routers[0], "link", "add", "wan", "type", "veth", "peer", "name", "wan", "netns", routers[1])
        for side, other, number in ((one, two, 1), (two, one, 2)):
            for name in side.names:
                settings = ("net.ipv4.conf.all.rp_filter=1", f"net.ipv4.ip_forward={int(name == _ROUTER)}")
                _run(*side.enter(name), "sysctl", "-qw", *settings)
                if name != _ROUTER:
                    _run(*side.enter(name), "ip", "route", "add", "default", "via", side.address(_ROUTER))
            ip = (*side.enter(_ROUTER), "ip")
            _run(*ip, "address", "add", f"192.0.2.{number}/30", "dev", "wan")
            _run(*ip, "link", "set", "wan", "mtu", _MTU, "up")
            _run(
                *ip, "route", "add", f"{other.address(_ROUTER).rpartition('.')[0]}.0/24", "via", f"192.0.2.{3 - number}"
            )
        yield Subnets(one, two)


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout
