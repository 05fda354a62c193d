"""A machine gives its agent the pod network, and tells its user about problems."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from controlplane.base.clock import ManualClock
from controlplane.network.kernel import STATE_FOLDER, MachineNetwork, NetworkError
from controlplane.qd.machine import routes
from controlplane.qd.machine.routes import check_tunnel, network_flags, watch_network
from controlplane.qd.machine.settings import MachineSettings
from tests.unit.network.plan_support import UPLINK
from tests.waiting import settle


@pytest.mark.parametrize(
    ("address", "pods", "flags"),
    [
        ("10.0.0.1", "240.42.0.0/16", ["--pod-network", "240.42.0.0/16"]),
        ("127.0.0.1", "240.42.0.0/16", ["--pod-routes"]),
        ("10.0.0.1", "127.128.0.0/16", []),
    ],
)
def test_only_a_machine_that_others_can_reach_has_a_pod_network(address: str, pods: str, flags: list[str]) -> None:
    assert network_flags(MachineSettings("m1", address, cluster_cidr=pods)) == flags


@pytest.mark.parametrize(("other", "warns"), [("10.0.1.2", False), ("10.0.2.2", True)])
def test_a_kernel_without_vxlan_matters_only_in_another_subnet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, other: str, warns: bool
) -> None:
    def refuse(_network: MachineNetwork) -> None:
        raise NetworkError("Unknown device type")

    monkeypatch.setattr(routes, "may_configure_network", lambda: True)
    monkeypatch.setattr(MachineNetwork, "uplink", lambda _network, _host: UPLINK)
    monkeypatch.setattr(MachineNetwork, "check_tunnel", refuse)
    assert ("VXLAN tunnel: Unknown device type" in check_tunnel(tmp_path, "10.0.1.1", other)) == warns


async def test_the_command_prints_each_change_of_the_agent_s_problem_once(tmp_path: Path) -> None:
    clock, said = ManualClock(), list[str]()
    watching = asyncio.create_task(watch_network(tmp_path, MachineSettings("m1", "10.0.0.1"), said.append, clock))
    await settle()
    for problem in ("", "blocked", "blocked", ""):
        MachineNetwork(tmp_path / "node" / STATE_FOLDER).record_problem(problem)
        clock.advance(1)
        await settle()
    watching.cancel()
    assert said == ["pod network: blocked", "pod network: the problem has ended"]
