"""The pod network of a kubelet waits for the range of its Node, and stays in the kernel when the process ends."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from ipaddress import IPv4Network
from pathlib import Path

import pytest
from click.testing import CliRunner

from controlplane.base.clock import ManualClock, run_until_first
from controlplane.base.rand import SeededRand
from controlplane.client.endpoints import EndpointPool
from controlplane.client.replicas import follow_replicas
from controlplane.network.plan import filter_rules
from node.dns.dns_server import DnsServer
from node.kubelet_network import KubeletNetwork, KubeletNetworkSettings, follow_kubelet, main
from tests.fakes.api import FakeApi
from tests.fakes.threads import run_thread_jobs_inline
from tests.unit.network.follower_support import FakeMachine
from tests.unit.network.plan_support import CLUSTER, node
from tests.unit.node.proxy.table_support import endpoint_slice
from tests.waiting import eventually, settle


class Rig:
    """The network of the node m1. It records the commands for ``nft``, and the starts of the DNS server."""

    def __init__(self, folder: Path) -> None:
        self.api, self.clock, self.machine = FakeApi(), ManualClock(), FakeMachine(folder)
        settings = KubeletNetworkSettings("m1", "10.0.1.1", folder, CLUSTER, IPv4Network("10.43.0.0/16"))
        self.network = KubeletNetwork(settings, self.api, self.machine, clock=self.clock, rand=SeededRand(1))
        self.loaded: list[str] = []
        self.dns_starts = 0

    async def nft(self, _command: Sequence[str], *, stdin: bytes) -> tuple[int, str]:
        self.loaded.append(stdin.decode())
        return 0, ""

    async def start_dns(self) -> None:
        self.dns_starts += 1

    async def live(self) -> None:
        for _ in range(3):
            self.clock.advance(1)
            await settle(40)


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Rig]:
    made = Rig(tmp_path)
    run_thread_jobs_inline(monkeypatch)
    monkeypatch.setattr("controlplane.network.commands.run_program", made.nft)
    monkeypatch.setattr(DnsServer, "start", made.start_dns)
    assert made.network.why_not_ready()
    await made.api.create(node(2, "10.0.1.2/24"))
    running = asyncio.create_task(made.network.run())
    await made.live()
    yield made
    assert not running.done()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    count = len(made.loaded)
    await made.network.stop(replaced=False)
    assert len(made.loaded) == count, "the Services must keep working for the kubelet's pods"


async def test_the_process_is_ready_before_the_kubelet_joins_and_then_takes_its_range(rig: Rig) -> None:
    assert rig.network.why_not_ready() is None
    assert (rig.machine.plans, rig.dns_starts) == ([], 0)
    await rig.api.create(node(1, "10.0.1.1/24"))
    await rig.live()
    plan = rig.machine.plans[-1]
    assert (str(plan.pods), plan.containers, rig.dns_starts) == ("240.42.1.0/24", True, 1)
    assert any("ip saddr 240.42.1.0/24" in text for text in rig.loaded)
    rules = filter_rules(plan)
    assert rules.index("ip daddr 10.43.0.10 meta l4proto { tcp, udp } th dport 53 accept") < rules.index("reject")


async def test_a_range_outside_the_cluster_gets_no_route(rig: Rig) -> None:
    wrong = node(1, "10.0.1.1/24")
    wrong.spec.podCIDR = "10.0.0.0/8"
    await rig.api.create(wrong)
    await rig.live()
    assert rig.machine.plans == []
    assert "10.0.0.0/8" in rig.machine.recorded_problem()


@pytest.mark.parametrize("text", ["127.96.0.0/16", "10.43.0.0/30", "10.43.0.1/16", "x"])
def test_an_unusable_range_is_refused(text: str) -> None:
    done = CliRunner().invoke(main, ["--service-cidr", text])
    assert (done.exit_code, "Invalid value for '--service-cidr'" in done.output) == (2, True)


async def test_the_process_learns_of_later_replicas_and_of_the_kubelets_server(tmp_path: Path) -> None:
    """Regression: after a restore, the kubelet was Ready while this process asked only the dead replicas."""
    api, clock, pool = FakeApi(), ManualClock(), EndpointPool(["10.0.1.9:7410"], rand=SeededRand(1))
    later = endpoint_slice(("10.0.1.8", True), owner="kubernetes", port=7410)
    other = endpoint_slice(("10.0.1.7", True), owner="web")
    for name, one in (("kubernetes", later), ("web", other)):
        one.metadata.name, one.addressType = name, "IPv4"
        await api.create(one)
    kubeconfig = tmp_path / "kubelet.conf"
    parts = follow_replicas(api, pool, clock=clock, rand=SeededRand(1)), follow_kubelet(pool, clock, kubeconfig)
    running = asyncio.create_task(run_until_first(*parts))
    await eventually(lambda: len(pool.endpoints) == 2)
    kubeconfig.write_text("clusters:\n- cluster:\n    server: https://api.example:7410\n  name: default-cluster\n")
    clock.advance(60)
    await eventually(lambda: len(pool.endpoints) == 3)
    assert pool.endpoints == ("10.0.1.9:7410", "10.0.1.8:7410", "api.example:7410")
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
