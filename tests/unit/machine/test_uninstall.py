"""A machine that leaves: ``qd uninstall``, and a machine that the cluster has removed."""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from controlplane.base import identity
from controlplane.base.errors import Code, StatusError
from controlplane.client.members_client import MembersClient
from controlplane.local.pki import Pki
from controlplane.local.programs import environment
from controlplane.machine import running, uninstall
from controlplane.machine.backups import save_keys
from controlplane.machine.removed import MachineRemovedError
from controlplane.machine.running import AGENT, REPLICA, MachineProcesses, processes_of
from controlplane.machine.settings import MachineSettings
from controlplane.machine.unit import NAME, remove_unit, unit_text
from tests.unit.cli.commands import qd

MACHINE = MachineSettings("m1", "127.0.0.1", cluster_cidr="127.128.0.0/16")
SLEEP = ["sleep", "600"]


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A machine with data. The network and the units of the host that runs the test are left alone."""
    monkeypatch.setattr(uninstall, "remove_network", lambda _folder, _machine: None)
    monkeypatch.setattr(uninstall, "remove_unit", partial(remove_unit, units=tmp_path, booted=tmp_path / "no-systemd"))
    made = tmp_path / "m1"
    Pki.create(made / "pki").issue(identity.node("m1"), ["m1"])
    MACHINE.save(made)
    save_keys(MACHINE, made)
    for name in ("replica/wal", "node/volumes/data", "backups/00000000000000c1/snapshots"):
        (made / name).mkdir(parents=True)
    return made


def test_nothing_is_deleted_without_consent(folder: Path) -> None:
    before = sorted(folder.rglob("*"))
    for answer in ("n\n", ""):
        refused = qd("uninstall", "--data-dir", str(folder), stdin=answer)
        assert refused.exit_code == 1
        assert "1 persistent volumes" in refused.output
        assert "ALL OBJECTS OF THE CLUSTER" in refused.output
    assert sorted(folder.rglob("*")) == before


def test_processes_unit_and_data_are_removed(folder: Path, tmp_path: Path) -> None:
    (tmp_path / NAME).write_text(unit_text(Path("/usr/bin/qd"), folder))
    pids = [processes_of(folder).start(name, SLEEP, env=environment(), cwd=folder) for name in (AGENT, REPLICA)]
    assert qd("uninstall", "--data-dir", str(folder), stdin="y\n").exit_code == 0
    assert list(tmp_path.iterdir()) == []
    assert not any(Path(f"/proc/{pid}/cwd").exists() for pid in pids)


def test_files_of_others_are_kept(folder: Path, tmp_path: Path) -> None:
    (tmp_path / NAME).write_text(unit_text(Path("/usr/bin/qd"), tmp_path / "another-machine"))
    (folder / "log").mkdir()
    theirs = [folder / "notes.txt", folder / "log" / "syslog", folder / "backups" / "mail.tar", tmp_path / "linked"]
    for path in theirs:
        path.write_text("mine")
    (folder / "node" / "volumes" / "data" / "link").symlink_to(tmp_path)
    assert "notes.txt" in qd("uninstall", "--data-dir", str(folder), "--yes").output
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == {*theirs, tmp_path / NAME}


def test_a_folder_without_a_machine_is_left_alone(folder: Path) -> None:
    (folder / "machine.json").unlink()
    assert "contains no machine" in qd("uninstall", "--data-dir", str(folder), "--yes").output
    assert (folder / "pki" / "ca.key").exists()


def test_a_replica_that_cannot_leave_its_cluster_keeps_its_data(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_quorum(_client: object) -> None:
        raise StatusError(Code.UNAVAILABLE, "no leader")

    monkeypatch.setattr(MembersClient, "members", no_quorum)
    replace(MACHINE, endpoints=("192.0.2.2:7410",)).save(folder)
    before = sorted(folder.rglob("*"))
    assert "cannot leave its cluster: no leader" in qd("uninstall", "--data-dir", str(folder), "--yes").output
    assert sorted(folder.rglob("*")) == before


def test_with_force_the_commands_for_the_cluster_are_printed(folder: Path) -> None:
    replace(MACHINE, endpoints=("127.0.0.1:1",)).save(folder)
    said = qd("uninstall", "--data-dir", str(folder), "--yes", "--force").output
    assert "qd member remove m1" in said
    assert "qd delete node m1" in said


def private_keys(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and b"PRIVATE KEY" in path.read_bytes()]


async def test_a_removed_machine_starts_no_agent_deletes_its_keys_and_stays_stopped(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = [sys.executable, "-c", "raise SystemExit('member m1 (2e) was removed from the cluster at index 30')"]
    monkeypatch.setattr(running, "replica_argv", lambda *_: told)
    monkeypatch.setattr(running, "check_ports", lambda *_, **__: None)
    for _ in range(2):
        with pytest.raises(MachineRemovedError), MachineProcesses(folder, say=print) as processes:  # noqa: PT012
            processes.start(replace(MACHINE, started=True))
            await processes.watch()
        assert not processes_of(folder).log_path(AGENT).exists()
        assert private_keys(folder) == []
