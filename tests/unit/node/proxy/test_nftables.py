"""Service addresses that the kernel forwards: containers with a network of their own reach Services through their node.

The test uses hosts of one network segment as the node and its containers, as on a bridge. Traffic from one container to
another bypasses the node, but traffic to a Service does not.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.qd.local_cluster.faults.hosts import Hosts
from node.agent import Agent
from node.config import AgentConfig
from node.proxy import nft_rules
from node.proxy.conntrack import open_netlink
from node.proxy.nftables import NftablesProxy
from node.proxy.table import Frontend, ProxyLocation, ServicePort
from tests.fakes.api import FakeApi
from tests.unit.node.proxy.relay_support import free_port
from tests.unit.node.proxy.table_support import endpoint_slice, service
from tests.unit.node.proxy.userspace_support import answers, until
from tests.waiting import eventually

VIP = "10.96.0.1"
PORT = 8080
#: A TCP and UDP server that answers with its own name and the client's address.
SERVE = """
import socket, sys, threading
me, port = sys.argv[1], int(sys.argv[2])
tcp, udp = socket.create_server(("", port)), socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.bind(("", port))
def datagrams():
    while True:
        _, client = udp.recvfrom(9)
        udp.sendto(f"{me} {client[0]}".encode(), client)
threading.Thread(target=datagrams, daemon=True).start()
print("ready", flush=True)
while True:
    connection, client = tcp.accept()
    with connection:
        connection.sendall(f"{me} {client[0]}".encode())
"""
#: A client that sends the given number of requests, one after the other.
ASK = """
import socket, sys
kind, where = int(sys.argv[1]), (sys.argv[2], int(sys.argv[3]))
for _ in range(int(sys.argv[4])):
    with socket.socket(socket.AF_INET, kind) as sock:
        sock.settimeout(float(sys.argv[5]))
        try:
            sock.connect(where)
            sock.send(b"?")
            print(sock.recv(99).decode())
        except TimeoutError:
            print("silence")
        except OSError:
            print("refused")
"""
#: A client that prints a line whenever another server answers.
STREAM = """
import socket, sys
last = b""
with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
    sock.settimeout(0.05)
    while True:
        try:
            sock.sendto(b"?", (sys.argv[1], int(sys.argv[2])))
            heard = sock.recv(99)
        except OSError:
            continue
        if heard != last:
            print(heard.decode(), flush=True)
        last = heard
"""


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with Hosts(["node", "one", "two"], network=61) as made:
        forward = ["sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv4.conf.all.send_redirects=0"]
        subprocess.run([*made.enter("node"), *forward], check=True)
        subprocess.run([*made.enter("node"), "sysctl", "-qw", "net.ipv4.conf.eth0.send_redirects=0"], check=True)
        servers = []
        for name in made.names:
            if name != "node":
                route = ["ip", "route", "add", "default", "via", made.address("node")]
                subprocess.run([*made.enter(name), *route], check=True)
            command = [*made.enter(name), sys.executable, "-c", SERVE, made.address(name), str(PORT)]
            servers.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        for server in servers:
            assert server.stdout is not None
            assert server.stdout.readline() == "ready\n"
        # This is the node's only route to the Service addresses.
        subprocess.run([*made.enter("node"), "ip", "route", "add", "10.96.0.0/16", "dev", "eth0"], check=True)
        yield made
        for server in servers:
            server.kill()
            server.communicate()


class Rig:
    """The Service proxy of the node ``node``."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.api = FakeApi()
        self.proxy = NftablesProxy(
            self.api,
            clock=SystemClock(),
            rand=SeededRand(1),
            report=lambda *_: None,
            place=ProxyLocation(ip=hosts.address("node"), node="node"),
            pods=lambda: "198.18.61.0/24",
            enter=hosts.enter("node"),
            netlink=self._netlink,
        )

    def _netlink(self) -> socket.socket:
        """Open the netlink socket on the node: a socket belongs to the network namespace of the thread that creates
        it."""
        libc = ctypes.CDLL(None, use_errno=True)
        with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{self.hosts.enter('node')[-1]}") as node:
            assert libc.setns(node.fileno(), 0) == 0
            try:
                return open_netlink()
            finally:
                assert libc.setns(own.fileno(), 0) == 0

    def slice(self, *names: str) -> EndpointSlice:
        made = endpoint_slice(*((self.hosts.address(name), True) for name in names), port=PORT)
        made.metadata.name = "web-1"
        for endpoint, name in zip(made.endpoints, names, strict=True):
            endpoint.nodeName = "node" if name == "node" else "elsewhere"
        return made

    async def ask(
        self, source: str, ip: str = VIP, port: int = 80, *, times: int = 1, kind: int = 1, wait_s: float = 30.0
    ) -> list[str]:
        """Return the answers that clients on that host receive."""
        command = [
            *self.hosts.enter(source),
            sys.executable,
            "-c",
            ASK,
            str(kind),
            ip,
            str(port),
            str(times),
            str(wait_s),
        ]
        done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=True)
        return str(done.stdout).splitlines()

    async def until(self, source: str, wanted: set[str], ip: str = VIP, port: int = 80) -> None:
        """Return once clients receive exactly these answers."""
        async with asyncio.timeout(60):
            while set(await self.ask(source, ip, port, times=12)) != wanted:
                pass


def tables(hosts: Hosts) -> str:
    listed = subprocess.run([*hosts.enter("node"), "nft", "list", "tables"], capture_output=True, text=True, check=True)
    return listed.stdout


@pytest.fixture
async def rig(hosts: Hosts) -> AsyncIterator[Rig]:
    made = Rig(hosts)
    await made.proxy.start()
    yield made
    await made.proxy.stop()
    assert tables(hosts) == ""


@pytest.mark.hosts
@pytest.mark.slow
async def test_containers_and_the_node_reach_every_endpoint_and_a_pod_reaches_itself(rig: Rig) -> None:
    rig.api.put(service(ip=VIP))
    rig.api.put(rig.slice("one", "two"))
    node, one, two = (rig.hosts.address(name) for name in ("node", "one", "two"))
    await rig.until("one", {f"{one} {node}", f"{two} {node}"})
    assert {said.split()[0] for said in await rig.ask("node", times=20)} == {one, two}

    moved = rig.slice("two")
    rig.api.put(moved)
    await rig.until("one", {f"{two} {node}"})
    moved.endpoints[0].conditions.ready = False
    rig.api.put(moved)
    await rig.until("one", {"refused"})
    assert await rig.ask("node") == ["refused"]


@pytest.mark.hosts
@pytest.mark.slow
async def test_containers_whose_addresses_are_the_runtimes_own_reach_themselves_and_each_other(rig: Rig) -> None:
    """Regression: on a node with containerd, containers could not reach any pod on their own bridge."""
    rig.proxy._pods = lambda: "10.244.0.0/24"
    rig.api.put(service(ip=VIP))
    rig.api.put(rig.slice("one", "two"))
    node, one, two = (rig.hosts.address(name) for name in ("node", "one", "two"))
    async with asyncio.timeout(60):
        while set(await rig.ask("one", times=12, wait_s=1.0)) != {f"{one} {node}", f"{two} {node}"}:
            pass


@pytest.mark.parametrize("has_fib", [True, False])
async def test_a_new_table_has_its_hairpin_rule_at_once_if_the_kernel_supports_it(has_fib: bool, monkeypatch) -> None:
    """Regression: while a new agent replaced the table, a pod could not connect to itself through its Service."""
    applied: list[str] = []

    async def nft(text: str) -> bool:
        if is_accepted := has_fib or " fib " not in text:
            applied.append(text)
        return is_accepted

    place = ProxyLocation(ip="127.0.0.1", node="node")
    proxy = NftablesProxy(FakeApi(), clock=SystemClock(), rand=SeededRand(1), report=lambda *_: None, place=place)
    monkeypatch.setattr(proxy, "_nft", nft)
    assert await proxy.sync(set())
    assert [" fib " in text for text in applied] == [has_fib]


async def test_what_is_on_loopback_is_relayed_to_containers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the kernel does not route containers to loopback, so no pod of a local cluster reached the API
    server."""
    told: list[str] = []

    async def nft(_proxy: NftablesProxy, text: str) -> bool:
        told.append(text)
        return True

    monkeypatch.setattr(NftablesProxy, "_nft", nft)

    async def serve(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"the API server")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    api, port = FakeApi(), free_port("127.0.0.1")
    place = ProxyLocation(ip="127.0.0.1", node="node")
    proxy = NftablesProxy(
        api, clock=SystemClock(), rand=SeededRand(1), report=lambda *_: None, place=place, containers=True
    )
    api.put(service(ip="127.0.0.1", port=port))
    found = endpoint_slice(("127.0.0.1", True), port=server.sockets[0].getsockname()[1])
    found.metadata.name = "web-1"
    api.put(found)
    await proxy.start()
    try:
        await until(port, {"the API server"})
        assert f"127.0.0.1 . tcp . {port} : goto" not in "".join(told)
        moved = await api.get(EndpointSlice, "web-1", namespace="default")
        moved.endpoints[0].addresses[0] = "192.0.2.9"
        api.put(moved)
        await eventually(lambda: f"127.0.0.1 . tcp . {port} : goto" in "".join(told), timeout_s=60)
        api.put(found)
        await until(port, {"the API server"})
    finally:
        await proxy.stop(leave=True)
        assert await answers(port) == ""
        server.close()


@pytest.mark.hosts
@pytest.mark.slow
async def test_a_client_keeps_its_endpoint_under_session_affinity_and_gets_another_when_it_leaves(rig: Rig) -> None:
    rig.api.put(service(ip=VIP, sessionAffinity="ClientIP"))
    rig.api.put(rig.slice("one", "two"))
    async with asyncio.timeout(60):
        while (first := set(await rig.ask("one", times=20))) & {"refused", "silence"}:
            pass
    assert len(first) == 1
    (kept,) = {said.split()[0] for said in first}
    left = "two" if kept == rig.hosts.address("one") else "one"
    rig.api.put(rig.slice(left, "node"))
    async with asyncio.timeout(60):
        while kept in {said.split()[0] for said in await rig.ask("one", times=6)}:
            pass
    assert len(set(await rig.ask("one", times=20))) == 1


@pytest.mark.hosts
@pytest.mark.slow
async def test_addresses_for_clients_outside_follow_their_policy(rig: Rig) -> None:
    """With the policy Local, the endpoint sees the client's address."""
    made = service(ip=VIP, type="LoadBalancer", externalTrafficPolicy="Local")
    made.spec.ports[0].nodePort = 30_080
    made.spec.loadBalancerSourceRanges.extend([f"{rig.hosts.address('one')}/32", "10.0.0.0/8", "10.1.0.0/16"])
    made.status.loadBalancer.ingress.add(ip="10.96.9.9")
    rig.api.put(made)
    rig.api.put(rig.slice("node", "two"))
    node, one, two = (rig.hosts.address(name) for name in ("node", "one", "two"))
    # The pod range does not contain the clients outside the cluster.
    rig.proxy._pods = lambda: "10.244.0.0/24"
    await rig.until("one", {f"{node} {one}"}, "10.96.9.9")
    await rig.until("two", {f"{node} {two}"}, node, 30_080)
    assert await rig.ask("two", "10.96.9.9", wait_s=0.5) == ["silence"]

    made.spec.externalTrafficPolicy = "Cluster"
    rig.api.put(made)
    await rig.until("one", {f"{node} {one}", f"{two} {node}"}, "10.96.9.9")
    heard = await rig.ask("node", node, 30_080, times=20)
    assert {said.split()[0] for said in heard} == {node, two}


@pytest.mark.hosts
@pytest.mark.slow
async def test_datagrams_are_led_too(rig: Rig) -> None:
    made, behind = service(ip=VIP), rig.slice("two")
    made.spec.ports[0].protocol = behind.ports[0].protocol = "UDP"
    rig.api.put(made)
    rig.api.put(behind)
    heard = f"{rig.hosts.address('two')} {rig.hosts.address('node')}"
    async with asyncio.timeout(60):
        while await rig.ask("one", kind=2, wait_s=0.5) != [heard]:
            pass
        behind.endpoints[0].conditions.ready = False
        rig.api.put(behind)
        while await rig.ask("one", kind=2, wait_s=0.5) != ["refused"]:
            pass


@pytest.mark.hosts
@pytest.mark.slow
async def test_a_stream_of_datagrams_leaves_an_endpoint_that_left(rig: Rig) -> None:
    """The client keeps its socket, and never pauses for long enough that the kernel's connection tracking forgets
    it."""
    made, behind = service(ip=VIP), rig.slice("two")
    made.spec.ports[0].protocol = behind.ports[0].protocol = "UDP"
    rig.api.put(made)
    rig.api.put(behind)
    command = [*rig.hosts.enter("one"), sys.executable, "-c", STREAM, VIP, "80"]
    client = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    assert client.stdout is not None
    try:
        async with asyncio.timeout(60):
            assert (await client.stdout.readline()).decode().split()[0] == rig.hosts.address("two")
            moved = rig.slice("one")
            moved.ports[0].protocol = "UDP"
            rig.api.put(moved)
            assert (await client.stdout.readline()).decode().split()[0] == rig.hosts.address("one")
    finally:
        client.kill()
        await client.wait()


@pytest.mark.hosts
@pytest.mark.slow
async def test_a_table_that_somebody_removed_is_made_anew_with_the_next_change(rig: Rig) -> None:
    rig.api.put(service(ip=VIP))
    rig.api.put(rig.slice("two"))
    heard = {f"{rig.hosts.address('two')} {rig.hosts.address('node')}"}
    await rig.until("one", heard)
    command = [*rig.hosts.enter("node"), "nft", "delete", "table", "ip", rig.proxy.table]
    await asyncio.to_thread(subprocess.run, command, check=True)
    rig.api.put(service("other", ip="10.96.0.2"))
    await rig.until("one", heard)
    await rig.api.delete(Service, "other", namespace="default")
    await rig.until("one", heard)


#: A machine that has only a loopback interface. It loads the given rules and runs a server and a client.
ALONE = """
import socket, subprocess, sys
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
subprocess.run(["nft", "-f", "-"], input=sys.stdin.read(), text=True, check=True)
with socket.create_server(("127.1.0.1", 8080)), socket.create_connection(("127.16.0.1", 80), timeout=30) as client:
    print(*client.getpeername())
"""


@pytest.mark.hosts
def test_pods_on_loopback_are_reached_by_addresses_for_clients_outside() -> None:
    """Regression: the rules replaced the source address by one that loopback does not have, and the connection hung."""
    frontend = Frontend("127.16.0.1", 80, "TCP")
    behind = ServicePort("default", "web", "", "http", (("127.1.0.1", 8080),), 0, external=True)
    rules = nft_rules.full_table("t", {frontend: behind}, "127.1.0.0/24")
    command = ["unshare", "--net", sys.executable, "-c", ALONE]
    done = subprocess.run(command, input=rules, capture_output=True, text=True, check=True)
    assert done.stdout == "127.16.0.1 80\n"


#: A fake ``nft``. A change needs an existing table; a complete ruleset creates the table.
PROGRAM = """#!/bin/sh
text=$(cat)
case "$text" in "add table"*) echo "$text" > "$0.table";; *) test -e "$0.table";; esac
"""


class Kernel:
    """The state that the fake ``nft`` has created."""

    def __init__(self, folder: Path) -> None:
        self.program = folder / "nft"
        self.table = folder / "nft.table"
        self.api = FakeApi()

    def install(self) -> None:
        self.program.write_text(PROGRAM)
        self.program.chmod(0o755)

    def proxy(self) -> NftablesProxy:
        return NftablesProxy(
            self.api,
            clock=self.api.clock,
            rand=SeededRand(1),
            report=lambda *_: None,
            place=ProxyLocation(node="node"),
            enter=(str(self.program),),
        )

    async def until_made(self) -> None:
        """Advance the clock until the table has the Service."""
        async with asyncio.timeout(60):
            while not self.table.exists() or VIP not in self.table.read_text():
                self.api.clock.advance(1.0)
                await asyncio.sleep(0.001)


@pytest.fixture
def kernel(tmp_path: Path) -> Kernel:
    return Kernel(tmp_path)


async def test_an_agent_that_never_served_leaves_the_table_of_the_one_that_does(kernel: Kernel) -> None:
    """Regression: a second agent on the same folder was refused, and removed the Services of the first agent."""
    kernel.install()
    kernel.table.write_text("the first agent's")
    await kernel.proxy().stop()
    assert kernel.table.read_text() == "the first agent's"


async def test_an_agent_that_leaves_its_pods_to_the_next_leaves_the_table_too(kernel: Kernel) -> None:
    """Regression: while an agent was upgraded, nobody on its machine reached a Service."""
    kernel.install()
    kernel.api.put(service(ip=VIP))
    proxy = kernel.proxy()
    await proxy.start()
    await kernel.until_made()
    await proxy.stop(leave=True)
    assert VIP in kernel.table.read_text()


async def test_a_program_that_cannot_be_run_is_tried_again(kernel: Kernel) -> None:
    """Regression: while a package upgrade replaced nft, the proxy ended for good and logged nothing."""
    kernel.api.put(service(ip=VIP))
    proxy = kernel.proxy()
    await proxy.start()
    for _ in range(20):
        kernel.api.clock.advance(1.0)
        await asyncio.sleep(0)
    kernel.install()
    await kernel.until_made()
    await proxy.stop()


@pytest.mark.parametrize("turns", range(12))
async def test_the_proxy_stops_at_any_moment_of_the_start_of_nft(kernel: Kernel, turns: int) -> None:
    """Regression: asyncio waited for ever for the pipes of a process whose start was cancelled."""
    kernel.install()
    syncing = asyncio.create_task(kernel.proxy().sync(set()))
    for _ in range(turns):
        await asyncio.sleep(0)
        time.sleep(0.005)  # noqa: ASYNC251 - the program starts its child, while the loop stands still
    syncing.cancel()
    done, _ = await asyncio.wait([syncing], timeout=30)
    assert done


async def test_a_table_that_somebody_removed_comes_back_without_a_change(kernel: Kernel) -> None:
    """Regression: restarting the machine's firewall removed all Services until the next change of a Service."""
    kernel.install()
    kernel.api.put(service(ip=VIP))
    proxy = kernel.proxy()
    await proxy.start()
    await kernel.until_made()
    kernel.table.unlink()
    await kernel.until_made()
    await proxy.stop()


def port(*endpoints: tuple[str, int], affinity_s: int = 0, sources: tuple[str, ...] = ()) -> ServicePort:
    return ServicePort("default", "web", "", "http", endpoints, affinity_s, sources)


def test_a_change_speaks_of_nothing_else() -> None:
    frontend = Frontend(VIP, 80, "TCP")
    text = nft_rules.change("t", [(frontend, port(("10.1.0.1", 80)), port(("10.1.0.2", 80)))])
    assert text.splitlines() == [
        "delete element ip t frontends { 10.96.0.1 . tcp . 80 }",
        "flush chain ip t tcp/10.96.0.1/80",
        "delete chain ip t tcp/10.96.0.1/80",
        "add chain ip t tcp/10.96.0.1/80",
        "add rule ip t tcp/10.96.0.1/80 meta l4proto tcp dnat ip to numgen random mod 1 map { 0 : 10.1.0.2 . 80 }",
        "add element ip t frontends { 10.96.0.1 . tcp . 80 : goto tcp/10.96.0.1/80 }",
    ]


def test_sctp_is_led_as_tcp_is() -> None:
    frontend, behind = Frontend(VIP, 80, "SCTP"), port(("10.1.0.1", 80))
    rule = "meta l4proto sctp dnat ip to numgen random mod 1 map { 0 : 10.1.0.1 . 80 }"
    assert f"add rule ip t sctp/10.96.0.1/80 {rule}" in nft_rules.change("t", [(frontend, None, behind)])
    assert nft_rules.full_table("t", {frontend: behind}, "").count("meta l4proto { tcp, udp, sctp }") == 4


def test_endpoints_that_stay_keep_their_clients() -> None:
    frontend = Frontend(VIP, 80, "TCP")
    old = port(("10.1.0.1", 80), ("10.1.0.2", 80), affinity_s=60)
    new = port(("10.1.0.2", 80), ("10.1.0.3", 80), affinity_s=60)
    lines = nft_rules.change("t", [(frontend, old, new)]).splitlines()
    assert [line for line in lines if line.startswith("delete set")] == ["delete set ip t tcp/10.96.0.1/80/10.1.0.1/80"]


@pytest.mark.parametrize(
    "text", ["10.0.0.1; flush ruleset", "fe80::1", "web.example", "010.0.0.1", "1", "", "10.0.0.1\n"]
)
def test_no_text_of_an_object_reaches_the_rules(text: str) -> None:
    assert nft_rules.change("t", [(Frontend(text, 80, "TCP"), None, port(("10.1.0.1", 80)))]) == ""
    rules = nft_rules.change("t", [(Frontend(VIP, 80, "TCP"), None, port((text, 80), sources=(text,)))])
    assert rules == "add element ip t refused { 10.96.0.1 . tcp . 80 }\n"


async def test_an_agent_without_the_means_for_it_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config = AgentConfig("node-1", ("127.0.0.1:1",), tmp_path / "state", proxy_mode="nftables")
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(ConfigError, match="--proxy-mode nftables needs root"):
        Agent(config, clock=SystemClock(), rand=SeededRand(1))


def test_tables_of_several_agents_have_names_of_their_own() -> None:
    assert nft_rules.table_name("node-1.a") == "quarterdeck_node_1_a"


@pytest.mark.hosts
@pytest.mark.slow
async def test_under_the_policy_local_only_the_nodes_own_clients_reach_other_nodes(rig: Rig) -> None:
    node, one, two = (rig.hosts.address(name) for name in ("node", "one", "two"))
    rig.proxy._pods = lambda: f"{one}/32"
    made = service(ip=VIP, type="NodePort", externalTrafficPolicy="Local")
    made.spec.ports[0].nodePort = 30_080
    rig.api.put(made)
    rig.api.put(rig.slice("two"))
    for client in ("node", "one"):
        await rig.until(client, {f"{two} {node}"}, node, 30_080)
    assert await rig.ask("two", node, 30_080) == ["refused"]
    rig.api.put(rig.slice("node"))
    await rig.until("two", {f"{node} {two}"}, node, 30_080)
