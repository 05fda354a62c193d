"""Experiments on test machines: their limits, their targets, and the messages when they cannot run."""

from __future__ import annotations

import asyncio
import os
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from chaos import releases
from chaos.cluster.machine_cluster import MachineCluster
from chaos.cluster.selectors import ObservedCluster, TargetError, resolve
from chaos.experiment.file import names, parse, read
from chaos.experiment.slack import eased
from chaos.faults.machine_pods import fill_proof
from chaos.judge.paths import SERVICE
from chaos.run.actions import catalogue
from chaos.workload.paths import ClientPath, request
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.qd.cli.main import cli

KNOWN = catalogue()
MACHINES = ("m1", "m2", "m3")
SEEN = ObservedCluster(MACHINES, MACHINES, holders=("m2",))
PLUG = {"address_gap_s": 1.5, "service_failed": 2, "ingress_failed": 0, "reset_s": 10}
WRITES = {"operations_failed": 0, "operations_unknown": 0, "elections": 0}
LIMITS: dict[str, dict[str, Any]] = {
    "address-partition": {"address_settled_s": 2, "address_gap_s": 1.5},
    "link-blip": {"kept_pods_ended": 0},
    "maintenance": {"paths_failed": 0},
    "plug-holder": PLUG,
    "plug-majority": {"failing_s": 3},
    "plug-other": PLUG,
    "pods-fill-disk": WRITES,
    "pods-spin": WRITES,
}


def test_the_experiments_have_the_limits_that_the_manual_promises() -> None:
    found = {name: read(name, KNOWN).settings for name in names()}
    assert [name for name, settings in found.items() if settings.machines] == list(LIMITS)
    assert {name: {key: found[name].budgets[key] for key in limits} for name, limits in LIMITS.items()} == LIMITS


@pytest.mark.parametrize(
    ("selector", "choices"),
    [
        ("address-holder", {("m2",)}),
        ("other-machine", {("m1",), ("m3",)}),
        ("majority-with-holder", {("m1", "m2"), ("m2", "m3")}),
        ("m3", {("m3",)}),
    ],
)
def test_machines_are_selected_by_the_address(selector: str, choices: set[tuple[str, ...]]) -> None:
    assert {resolve(SEEN, selector, SeededRand(seed)) for seed in range(20)} == choices


@pytest.mark.parametrize("selector", ["address-holder", "other-machine", "majority-with-holder"])
def test_no_machine_is_selected_while_none_has_the_address(selector: str) -> None:
    with pytest.raises(TargetError):
        resolve(replace(SEEN, holders=()), selector, SeededRand(1))


def test_with_slack_the_machine_stays_off_for_longer_than_the_limit_of_resets() -> None:
    experiment = eased(read("plug-holder", KNOWN), 3)
    assert experiment.method[-1].arguments["within_s"] > experiment.settings.budgets["reset_s"] == 30


def test_slack_allows_more_failed_connections_but_no_failed_get() -> None:
    budgets = eased(read("plug-holder", KNOWN), 3).settings.budgets
    assert (budgets["service_failed"], budgets["ingress_failed"]) == (6, 0)


@pytest.mark.parametrize(
    ("settings", "message"),
    [({"workload": ["paths"]}, "needs test machines"), ({"machines": 3, "workload": ["http"]}, "have only kv")],
)
def test_a_load_must_fit_the_kind_of_cluster(settings: dict[str, Any], message: str) -> None:
    raw = {**read("plug-holder", KNOWN).raw, "extensions": [{"name": "quarterdeck", **settings}]}
    with pytest.raises(ConfigError, match=message):
        parse(raw, "mine", "mine.yaml", KNOWN)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["run", "plug-holder"], "need root; run the command with sudo"),
        (["run", "--machines"], "need root; run the command with sudo"),
        (["run", "leader-kill", "--release", releases.newest()], "--release is only for experiments that create"),
        (["run", "plug-holder", "--agents", "127.0.0.1:1"], "cannot run with --agents"),
        (["run", "--dry-run", "plug-holder"], "qd chaos describe plug-holder"),
    ],
)
def test_a_run_that_is_impossible_says_why_and_creates_nothing(
    words: list[str], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    result = CliRunner().invoke(cli, ["--folder", str(tmp_path / "cluster"), "chaos", *words])
    assert (result.exit_code, message in " ".join(result.stderr.split())) == (2, True), result.output
    assert list(tmp_path.iterdir()) == []


def test_every_name_of_the_folder_leads_to_the_same_machines(tmp_path: Path) -> None:
    """The folder's path marks the owner of a network. Under another name, ``heal`` left the machines running."""
    (tmp_path / "link").symlink_to(tmp_path)
    assert MachineCluster(tmp_path / "link" / "machines", 3).root == tmp_path.resolve() / "machines"


def test_the_client_of_the_service_never_falls_back_to_the_network_of_its_machine(tmp_path: Path) -> None:
    path = ClientPath("Service from a pod on m1", SERVICE, ("127.0.0.1", 1), "m1")
    assert asyncio.run(request(MachineCluster(tmp_path, 3), path, 1)) == "the client pod on m1 does not run"


@pytest.mark.parametrize(
    ("evicted_on", "used", "bit"),
    [(MACHINES, 0.1, True), ((), 0.99, True), ((), 0.1, False), (("m1", "m2"), 0.1, False)],
)
def test_the_disks_count_as_filled_only_if_each_is_full_or_has_lost_its_pod(
    evicted_on: tuple[str, ...], used: float, bit: bool
) -> None:
    pods = [Pod(spec={"nodeName": name}, status={"reason": "Evicted"}) for name in evicted_on]
    assert fill_proof(dict.fromkeys(MACHINES, used), pods)["bit"] is bit
