"""Each kind of cluster refuses the faults that it cannot have, before anything is changed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import grpc
import pytest

from chaos.cluster import remote
from chaos.cluster.cluster import TestCluster
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.undo import ImpossibleError, Injection
from chaos.faults import fault_named, missing
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.v1 import chaos_pb2 as pb
from tests.unit.chaos.faults import rig


@pytest.fixture
def through_agents(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestCluster]:
    """A cluster whose only agent has all processes, and no control groups."""
    replicas = [pb.ChaosProcess(name=f"r{n}", kind="replica", endpoint=f"127.0.0.1:{n}") for n in (1, 2, 3)]
    processes = [*replicas, pb.ChaosProcess(name="node-1", kind="node")]
    described = Mock(machine="one", processes=processes, impossible={"throttle": "no control groups"})
    monkeypatch.setattr(grpc, "secure_channel", Mock())
    monkeypatch.setattr(remote, "ChaosAgentStub", lambda _: Mock(Describe=Mock(return_value=described)))
    with closing(remote.RemoteCluster(tmp_path, ["127.0.0.1:4"], Mock())) as driver:
        yield replace(rig.cluster(tmp_path)[0], driver=driver)


@pytest.fixture
def on_machines(tmp_path: Path) -> TestCluster:
    return replace(rig.cluster(tmp_path)[0], driver=MachineCluster(tmp_path, 3))


def planned(cluster: TestCluster, fault: str, *targets: str, **params: Any) -> Injection:
    return fault_named(fault).plan(cluster, targets, params, SeededRand(1))


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        ("partition", "chaos agents cannot change links"),
        ("cpu-throttle", "one: no control groups"),
        ("pull-plug", "it needs an experiment with the setting `machines`"),
    ],
)
def test_agents_say_why_a_fault_is_impossible(through_agents: TestCluster, fault: str, why: str) -> None:
    assert why in str(missing(through_agents, fault_named(fault)))


@pytest.mark.parametrize(
    ("fault", "target", "params", "error", "why"),
    [
        ("rolling-restart", "node-1", {}, ImpossibleError, "rolling-restart of node-1: chaos agents do not report"),
        ("rolling-restart", "r1", {"release": "newest"}, ImpossibleError, "not as another release"),
        ("tear", "r1", {"where": "snapshot"}, ConfigError, "tear: chaos agents can tear only the log"),
        ("kill", "pod/web-1", {}, ConfigError, "kill: pod/web-1: processes on other machines cannot receive"),
    ],
)
def test_agents_refuse_some_targets_and_parameters_of_a_possible_fault(
    through_agents: TestCluster, fault: str, target: str, params: dict[str, str], error: type[Exception], why: str
) -> None:
    assert missing(through_agents, fault_named(fault)) is None
    with pytest.raises(error, match=why):
        planned(through_agents, fault, target, **params)


def test_agents_restart_replicas_and_fill_a_disk_with_a_failpoint(through_agents: TestCluster) -> None:
    assert planned(through_agents, "rolling-restart", "r1").victims == ("r1",)
    assert planned(through_agents, "disk-full", "r1").args["real"] is False


def test_memory_is_taken_once_on_the_machine_of_each_agent(through_agents: TestCluster) -> None:
    assert planned(through_agents, "memory-pressure").args["on"] == ["r1"]


def test_machines_lose_their_power_but_no_single_process(on_machines: TestCluster) -> None:
    assert missing(on_machines, fault_named("pull-plug")) is None
    assert "it needs a local cluster" in str(missing(on_machines, fault_named("pause")))
    assert planned(on_machines, "kill", "pod/web-1").victims == ("pod/web-1",)
    with pytest.raises(ImpossibleError, match="use pull-plug for a machine"):
        planned(on_machines, "kill", "m1")
