"""`qd join ADDRESS` on a machine that runs, and the printed commands of a machine that systemd runs."""

from __future__ import annotations

import signal
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.cli import join
from controlplane.machine import unit
from controlplane.machine.running import COMMAND, MachineProcesses
from controlplane.machine.settings import MachineSettings
from tests.unit.cli.commands import qd

NODE = MachineSettings("k1", "192.0.2.7", replica=False, cluster_cidr="240.42.0.0/16", endpoints=("192.0.2.1:7410",))


@pytest.mark.parametrize(
    ("machine", "where", "follows"),
    [(NODE, "192.0.2.9", True), (NODE, "192.0.2.1", False), (replace(NODE, replica=True), "192.0.2.9", False)],
)
def test_a_running_node_follows_its_restored_cluster(tmp_path: Path, monkeypatch, machine, where, follows) -> None:
    """Regression: the documented command was refused, because the machine was running."""

    async def found(before: MachineSettings, *_: object) -> MachineSettings:
        return replace(before, endpoints=(f"{where}:7410",))

    monkeypatch.setattr(join, "continue_as", found)
    machine.save(tmp_path)
    with MachineProcesses(tmp_path, say=print) as running, subprocess.Popen(["sleep", "600"]) as command:
        running.processes.enlist(COMMAND, command.pid, ["qd"])
        done = qd("join", where, "--data-dir", str(tmp_path))
        if not follows:
            command.kill()
    assert command.returncode == (-signal.SIGUSR1 if follows else -signal.SIGKILL)
    assert (done.exit_code == 0, "running already" in done.output) == (follows, not follows)
    assert MachineSettings.load(tmp_path) == (replace(machine, endpoints=(f"{where}:7410",)) if follows else machine)


def test_only_the_machine_of_the_unit_counts_as_installed(tmp_path: Path) -> None:
    own, other = tmp_path / "own", tmp_path / "other"
    assert not unit.is_installed(own, units=tmp_path)
    (tmp_path / unit.NAME).write_text(unit.unit_text(Path("/usr/bin/qd"), own, agent_stop_s=10))
    assert (unit.is_installed(own, units=tmp_path), unit.is_installed(other, units=tmp_path)) == (True, False)
