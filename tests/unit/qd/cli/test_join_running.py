"""Set-up lines on a machine that runs, and on a machine that has a systemd unit."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from controlplane.base.errors import ConfigError
from controlplane.base.processes.process import version
from controlplane.qd.cli import join, server
from controlplane.qd.machine import reconfigure, trial, unit
from controlplane.qd.machine.settings import MachineSettings
from tests.unit.qd.cli.commands import qd

NODE = MachineSettings("k1", "127.0.0.7", replica=False, cluster_cidr="240.42.0.0/16", endpoints=("127.0.0.1:2",))


@pytest.fixture
def command(tmp_path, monkeypatch):
    """The command that runs the machine. At a signal, it accepts the settings, unless ``starts`` is False."""
    made = SimpleNamespace(restarts=0, starts=True)

    def restart(*_):
        made.restarts += 1
        if made.starts:
            trial.end(tmp_path)
        else:
            trial.take_back(tmp_path, "invalid capacity")

    async def found(before, *, where, **_):
        return before if where == "127.0.0.1" else replace(before, cluster_token="restored", endpoints=(f"{where}:2",))

    NODE.save(tmp_path)
    monkeypatch.setattr(join, "continue_as", found)
    monkeypatch.setattr(server, "is_running", AsyncMock(return_value=True))
    for module in (join, server):
        monkeypatch.setattr(module, "log_what_matters", lambda: None)
    for name, value in {
        "processes_of": lambda _: SimpleNamespace(pid=lambda _: 1),
        "command_of": lambda _: 1,
        "os": SimpleNamespace(kill=restart),
        "build_at": AsyncMock(return_value=version()),
        "is_serving": AsyncMock(return_value=True),
        "try_programs": AsyncMock(),
    }.items():
        monkeypatch.setattr(reconfigure, name, value)
    return made


@pytest.mark.parametrize(
    ("line", "changes"),
    [
        ("server", {}),
        ("join 127.0.0.1 --name k1", {}),
        ("join 127.0.0.9", {"cluster_token": "restored", "endpoints": ("127.0.0.9:2",)}),
        ("server --node-arg=--label=a=b", {"node_args": ("--label=a=b",)}),
    ],
)
def test_a_repeated_line_succeeds_and_restarts_the_machine_only_for_a_change(tmp_path, command, line, changes):
    for _ in range(2):
        assert qd(*line.split(), "--data-dir", str(tmp_path)).exit_code == 0
    assert (MachineSettings.load(tmp_path), command.restarts) == (replace(NODE, **changes), bool(changes))


def test_settings_with_which_the_machine_does_not_start_are_taken_back(tmp_path, command):
    command.starts = False
    assert "invalid capacity" in qd("server", "--node-arg=--capacity=x", "--data-dir", str(tmp_path)).stderr
    assert MachineSettings.load(tmp_path) == NODE


def test_a_changed_setting_does_not_bypass_the_checks_of_an_upgrade(tmp_path, command):
    reconfigure.build_at.return_value = "0.7.0+8dcc60d7c2"
    assert "run `qd upgrade`" in qd("server", "--stop-pods", "--data-dir", str(tmp_path)).stderr
    assert command.restarts == 0


def test_only_the_machine_of_the_unit_counts_as_installed(tmp_path: Path) -> None:
    own, other = tmp_path / "own", tmp_path / "other"
    assert not unit.is_installed(own, units=tmp_path)
    (tmp_path / unit.NAME).write_text(unit.unit_text(Path("/usr/bin/qd"), own, agent_stop_s=10))
    assert (unit.is_installed(own, units=tmp_path), unit.is_installed(other, units=tmp_path)) == (True, False)
    unit.check_mounted(other, units=tmp_path)
    with pytest.raises(ConfigError, match="Is its disk mounted"):
        unit.check_mounted(own, units=tmp_path)
