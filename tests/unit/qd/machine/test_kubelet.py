"""A machine of `qd join --kubelet` runs the pod network, and never an agent."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.machine.requirements import HostFacts, check_machine
from controlplane.qd.machine.running import agent_argv
from controlplane.qd.machine.settings import MachineSettings, pki_of
from node import kubelet_network
from tests.unit.qd.cli.commands import qd

MACHINE = MachineSettings(
    "k1", "192.0.2.7", replica=False, cluster_cidr="240.42.0.0/16", service_cidr="10.43.0.0/16",
    endpoints=("192.0.2.1:7410",), kubelet=True,
)  # fmt: skip


def test_the_network_process_understands_the_command_line_of_the_machine(tmp_path: Path) -> None:
    _, _, module, *words = agent_argv(
        MACHINE.changed({"node_args": ("--always-tunnel",)}), tmp_path, pki_of(tmp_path).admin
    )
    options = kubelet_network.main.make_context(module, words).params
    assert module == kubelet_network.__name__
    assert (options["name"], str(options["services"]), options["always_tunnel"]) == ("k1", "10.43.0.0/16", True)


@pytest.mark.parametrize("kubelet", [True, False])
def test_only_a_kubelets_machine_saves_the_key_that_older_releases_refuse(tmp_path: Path, kubelet: bool) -> None:
    machine = replace(MACHINE, kubelet=kubelet)
    machine.save(tmp_path)
    assert MachineSettings.load(tmp_path) == machine
    assert ("kubelet" in json.loads((tmp_path / "machine.json").read_text())) is kubelet


def test_the_machine_needs_nftables_and_ranges_that_containers_reach() -> None:
    check_machine(MACHINE, HostFacts(root=True))
    with pytest.raises(ConfigError, match=r"cannot reach this cluster's range 127\.96"):
        check_machine(replace(MACHINE, service_cidr="127.96.0.0/16"), HostFacts(root=True))
    with pytest.raises(ConfigError, match="nft is missing"):
        check_machine(MACHINE, HostFacts(root=True, no_nftables="nft is missing"))


def test_an_agents_machine_cannot_become_a_kubelets(tmp_path: Path) -> None:
    replace(MACHINE, kubelet=False).save(tmp_path)
    assert "--rejoin" in qd("join", "--kubelet", "--data-dir", str(tmp_path)).output
    assert "either" in qd("join", "--kubelet", "--no-node", "--data-dir", str(tmp_path)).output
