"""Pods with routed networks have their own address in both directions, so that NetworkPolicies are right.

Each test moves its thread into a new network namespace, which stands for the machine.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.network.plan import POD_LINKS, NetworkPlan, Uplink, filter_rules
from controlplane.pb.k8s.core_v1_pb2 import Container, Pod, PodSpec, Sysctl
from node.images.store import ImageStore
from node.layout import Layout
from node.proxy import nft_rules
from node.proxy.table import Frontend, ServicePort
from node.runtime.base import ContainerConfig, ContainerInfo, ContainerRuntimeError, ContainerState, SandboxConfig
from node.runtime.process import ProcessRuntime
from node.runtime.routed_networks import Routing
from tests.unit.node.images.support import Made, save
from tests.unit.node.policy.support import app, policy, rules_of, running
from tests.unit.node.runtime.image_containers_support import AS_ROOT, image_layer
from tests.unit.node.runtime.pod_networks_support import echo, serves
from tests.waiting import eventually

pytestmark = [pytest.mark.hosts, pytest.mark.slow, pytest.mark.needs("busybox", "busybox-static")]

_NEWNET = 0x40000000
ROUTING = Routing(IPv4Address("240.42.1.1"), 1400)
PODS = {"db": "240.42.1.2", "web": "240.42.1.3", "job": "240.42.1.4"}
SERVICE = "10.43.0.5"
#: Serves the pod's address, and logs its clients.
SERVER = "echo $0 > index.html; exec busybox httpd -vv -f -p 80"


def shell(script: str, text: str = "") -> str:
    return subprocess.run(["sh", "-ec", script], input=text, capture_output=True, text=True, check=True).stdout


class Machine:
    def __init__(self, folder: Path) -> None:
        self.layout = Layout(folder / "state")
        self.layout.prepare()
        self.images = folder / "images"
        self.images.mkdir()
        save(self.images / "own.tar", "own:1", image=Made([image_layer()], AS_ROOT))
        self.events: list[tuple[str, str, str]] = []
        self._attempt = 0

    async def start_agent(self, routing: Routing | None = ROUTING) -> None:
        images = ImageStore(self.images, self.layout.images, clock=SystemClock())
        self.runtime = ProcessRuntime(
            self.layout, clock=SystemClock(), rand=SystemRand(), images=images, routing=lambda: routing
        )
        await self.runtime.start()

    async def run(self, name: str, script: str = SERVER, image: str = "host", **spec) -> ContainerInfo:
        self._attempt += 1
        container = Container(name=f"c{self._attempt}", image=image, command=["sh", "-c", script, PODS[name]])
        pod = Pod(spec=PodSpec(containers=[container], **spec))
        await self.runtime.run_pod_sandbox(SandboxConfig(name, "default", name, name, PODS[name], pod=pod))
        config = ContainerConfig(
            container.name, 0, image, tuple(container.command), {"PATH": os.defpath}, pod=pod, container=container,
            tell=lambda *event: self.events.append(event),
        )  # fmt: skip
        return await self.runtime.start_container(await self.runtime.create_container(name, config))

    async def ask(self, container: ContainerInfo, script: str) -> str:
        return (await self.runtime.exec_sync(container.id, ["sh", "-c", script], 60)).output

    async def reaches(self, container: ContainerInfo, address: str, *, expected: bool = True) -> bool:
        knock = f"busybox nc -w {60 if expected else 1} {address} 80 -e true && echo open"
        return await self.ask(container, knock) == "open\n"

    async def remove_pods(self) -> None:
        for info in self.runtime.list_containers():
            if info.state is not ContainerState.EXITED:
                await self.runtime.stop_container(info.id, 0)
        for uid in self.layout.pod_uids():
            await self.runtime.remove_pod_sandbox(uid)


@pytest.fixture
def own_network() -> Iterator[None]:
    libc, before = ctypes.CDLL(None), os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    assert libc.unshare(_NEWNET) == 0
    try:
        shell("ip link set lo up; ip route add local 240.42.1.0/24 dev lo; ip route add local 10.43.0.0/16 dev lo")
        shell("sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=1")
        plan = NetworkPlan(Uplink("lo", IPv4Interface("192.0.2.1/24"), 1500), IPv4Network("240.42.0.0/16"))
        ports = {Frontend(SERVICE, 80, "TCP"): ServicePort("default", "db", "", "", ((PODS["db"], 80),), 0)}
        shell("nft -f -", filter_rules(plan) + nft_rules.full_table("t", ports, "") + nft_rules.hairpin_rule("t"))
        yield
    finally:
        assert libc.setns(before, _NEWNET) == 0
        os.close(before)


@pytest.fixture
async def machine(own_network: None, tmp_path: Path) -> AsyncIterator[Machine]:
    made = Machine(tmp_path)
    await made.start_agent()
    yield made
    await made.remove_pods()
    await eventually(lambda: POD_LINKS not in shell("ip link; ip route show table all"))
    await made.runtime.close()


async def test_a_policy_sees_the_pod_in_both_directions(machine: Machine) -> None:
    """Regression: pods sent from their machine's address, so a stranger on the same machine got in."""
    db, web, job = await machine.run("db"), await machine.run("web", image="own:1"), await machine.run("job")
    for address in PODS.values():
        await serves(address, 80)
    for client, name in ((web, "web"), (job, "job")):
        assert await machine.ask(client, f"busybox wget -Y off -qO- http://{SERVICE}") == f"{PODS['db']}\n"
        assert PODS[name] in db.log_path.read_text()

    policies = (
        policy("db", ingress=[{"from": [app("web")]}]),
        policy("web", policyTypes=["Egress"], egress=[{"to": [app("db")]}]),
    )
    shell("nft -f -", rules_of(policies, [running(*one) for one in PODS.items()], {"default": {}}))
    expected = {
        (web, PODS["db"]): True,
        (web, SERVICE): True,
        (db, SERVICE): True,  # itself
        (db, PODS["web"]): True,
        (job, PODS["db"]): False,
        (job, SERVICE): False,
        (web, PODS["job"]): False,
    }
    found = await asyncio.gather(*(machine.reaches(*pair, expected=passes) for pair, passes in expected.items()))
    assert found == list(expected.values())
    await serves(PODS["db"], 80)  # probes of the node always pass


async def test_a_pod_has_eth0_its_sysctls_and_the_nodes_dns_but_its_own_localhost(machine: Machine) -> None:
    sysctls = [Sysctl(name="net.ipv4.tcp_fin_timeout", value="17")]
    pod = await machine.run("web", "sleep 600", securityContext={"sysctls": sysctls})
    assert "mtu 1400" in await machine.ask(pod, "busybox ip link show eth0")
    assert await machine.ask(pod, "cat /proc/sys/net/ipv4/tcp_fin_timeout") == "17\n"
    async with echo("127.32.0.9") as dns, echo("127.0.0.1") as local:
        assert await machine.ask(pod, f"echo from | busybox nc 127.32.0.9 {dns}") == f"from {PODS['web']}\n"
        assert "refused" in await machine.ask(pod, f"echo from | busybox nc 127.0.0.1 {local}")


async def test_pods_stay_in_the_network_that_an_earlier_agent_gave_them(machine: Machine) -> None:
    def network(container: ContainerInfo) -> str:
        return os.readlink(f"/proc/{container.pid}/ns/net")

    routed = await machine.run("db")
    await machine.runtime.close()
    await serves(PODS["db"], 80)
    await machine.start_agent(routing=None)  # like the release that had no routed networks
    shared = await machine.run("job", "echo $0 > index.html; exec busybox httpd -f -p $0:80")
    await machine.runtime.close()

    await machine.start_agent()
    assert network(await machine.run("db", "sleep 600")) == network(routed)
    second = await machine.run("job", "sleep 600")
    assert network(second) == network(shared) == os.readlink("/proc/thread-self/ns/net")
    await serves(PODS["job"], 80)
    assert await machine.reaches(routed, PODS["job"])
    assert await machine.reaches(shared, PODS["db"])
    assert network(await machine.run("web", "sleep 600", hostNetwork=True)) == network(shared)
    for container in (shared, second):
        await machine.runtime.stop_container(container.id, 0)
    assert network(await machine.run("job", "sleep 600")) == os.readlink("/proc/thread-self/ns/net")


async def test_no_container_starts_before_the_policies_of_its_pod_are_applied(machine: Machine) -> None:
    answers = ["the pod waits for its NetworkPolicies", ""]

    async def isolate(_pod: Pod, _ip: str) -> str:
        return answers.pop(0)

    await machine.runtime.close()
    await machine.start_agent(Routing(ROUTING.gateway, ROUTING.mtu, isolate))
    with pytest.raises(ContainerRuntimeError, match="NetworkPolicies"):
        await machine.run("db", "sleep 600")
    for _ in range(2):  # further containers do not ask again
        await machine.run("db", "sleep 600")
    assert answers == []


def test_root_of_a_user_namespace_can_configure_a_pod() -> None:
    """Regression: the kernel refused pings for groups outside the namespace, so no pod started in LXC."""
    configure = (
        "from node.runtime.routed_networks import Routing, _configure as c; c('10.0.0.2', Routing('10.0.0.1', 0))"
    )
    shell(f"unshare -Urn sh -ec 'ip link add eth0 type veth peer name other; {sys.executable}'", configure)
