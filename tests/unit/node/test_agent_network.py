"""An agent leaves its nftables tables only to an agent that will update them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.client.events import EventRecorder
from controlplane.network.kernel import MachineNetwork
from node.agent_network import AgentNetwork
from node.config import AgentConfig
from node.network.podips import PodIPs
from tests.fakes.api import FakeApi
from tests.waiting import eventually

TABLE = "quarterdeck_m1"


@pytest.fixture
def tables(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The tables of a fake kernel."""
    present: set[str] = set()

    async def nft(_command: Sequence[str], *, stdin: bytes) -> tuple[int, str]:
        for line in stdin.decode().splitlines():
            if line.startswith("delete table"):
                present.discard(line.split()[-1])
            elif line.startswith("table"):
                present.add(line.split()[2])
        return 0, ""

    monkeypatch.setattr("node.proxy.nftables.missing", lambda: None)
    monkeypatch.setattr("controlplane.network.commands.run_program", nft)
    monkeypatch.setattr(MachineNetwork, "remove_tables", lambda _, names: present.difference_update(names))
    return present


@asynccontextmanager
async def agent(folder: Path, mode: str) -> AsyncIterator[None]:
    """Run the network of an agent that is replaced at the end."""
    api, clock, rand = FakeApi(), ManualClock(), SeededRand(1)
    config = AgentConfig("m1", ("192.0.2.1:7410",), folder, proxy_mode=mode)
    events = EventRecorder(api, "kubelet", clock=clock, rand=rand)
    network = AgentNetwork(config, api, PodIPs(folder / "ips"), events, clock=clock, rand=rand)
    await network.start()
    running = asyncio.create_task(network.run())
    yield
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await network.stop(leave_pods=True, replaced=True, keep_policies=False)


async def test_an_agent_with_the_userspace_proxy_removes_the_table_of_its_predecessor(tmp_path, tables) -> None:
    async with agent(tmp_path, "nftables"):
        await eventually(lambda: tables == {TABLE})
    assert tables == {TABLE}
    async with agent(tmp_path, "userspace"):
        await eventually(lambda: not tables)


async def test_the_table_of_another_clusters_node_with_the_same_name_stays(tmp_path, tables) -> None:
    tables.add(TABLE)
    (tmp_path / "stand-in.pid").touch()
    async with agent(tmp_path, "userspace"):
        await eventually(lambda: not (tmp_path / "stand-in.pid").exists())
        await asyncio.sleep(0.05)
    assert tables == {TABLE}
