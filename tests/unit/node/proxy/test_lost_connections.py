"""The kernel resets a connection to a dead machine's pod, and keeps nothing of it that harms the next connection."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.hosts, pytest.mark.slow]

#: Runs in an empty network namespace. It prints what happens to two connections from the same port.
CLIENT = """
import socket, subprocess, sys
from ipaddress import IPv4Network
from node.proxy import conntrack, nft_rules
from node.proxy.silence import SilentMachines
from node.proxy.table import Frontend, ServicePort

DEAD, ALIVE, VIP, OWN = "10.1.0.2", "10.2.0.2", "10.96.0.1", "10.0.0.1"
subprocess.run("ip link set lo up && ip address add 10.0.0.1/8 dev lo", shell=True, check=True)
servers = [socket.create_server((ip, 80)) for ip in (DEAD, ALIVE)]

def lead_to(ip):
    ports = {Frontend(VIP, 80, "TCP"): ServicePort("default", "web", "uid", "", ((ip, 80),), 0)}
    subprocess.run(["nft", "-f", "-"], input=nft_rules.full_table("proxy", ports, ""), text=True, check=True)

def connect():
    return socket.create_connection(({"Service": VIP, "pod": DEAD}[sys.argv[1]], 80), 20, (OWN, 20_000))

lead_to(DEAD)
with connect() as first:
    lead_to(ALIVE)
    silence = SilentMachines()
    silence.update([], [IPv4Network("10.1.0.0/24")])
    assert conntrack.end_lost_connections(silence, SilentMachines(), conntrack.open_netlink) == 1
    try:
        first.recv(1)
    except ConnectionResetError:
        print("reset")
servers[0].close()
servers[0] = socket.create_server((DEAD, 80))  # the machine has returned
connect().close()
print("connected")
"""


@pytest.mark.parametrize("target", ["Service", "pod"])
def test_the_port_of_a_reset_connection_can_be_used_again_at_once(target: str) -> None:
    command = ["unshare", "--net", sys.executable, "-c", CLIENT, target]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.stdout.split() == ["reset", "connected"], done.stderr
