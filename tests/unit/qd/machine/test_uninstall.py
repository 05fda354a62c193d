"""A machine that leaves: ``qd uninstall``, and a machine that the cluster has removed."""

from __future__ import annotations

import errno
import sys
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from controlplane.base.agent_state.volume_notes import note_volume
from controlplane.base.clock import SystemClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.security import identity
from controlplane.local.environment import environment
from controlplane.local.pki import Pki
from controlplane.local.processes import ProcessError
from controlplane.pb.etcd.rpc_pb2 import Member
from controlplane.qd.machine import removal, running, uninstall
from controlplane.qd.machine.backups import save_keys
from controlplane.qd.machine.hardware import HARDWARE_FILE, remember_computer
from controlplane.qd.machine.removed import MachineRemovedError
from controlplane.qd.machine.running import AGENT, REPLICA, MachineProcesses, processes_of
from controlplane.qd.machine.settings import MachineSettings
from controlplane.qd.machine.unit import NAME, remove_unit, unit_text
from controlplane.raft.log import LogOwner
from tests.unit.qd.cli.commands import qd
from tests.unit.qd.machine.maintenance_support import FakeAdmin, FakeClient, FakeCluster

MACHINE = MachineSettings("m1", "127.0.0.1", cluster_cidr="127.128.0.0/16")
SLEEP = ["sleep", "600"]
TOLD = "quarterdeck: replica m1 stopped: member m1 (2e) was removed from the cluster at index 30"


class Timeless(SystemClock):
    """A clock on which every process ends soon after its start."""

    def monotonic(self) -> float:
        return 0.0

    async def sleep(self, seconds: float) -> None:
        await super().sleep(0.01)


@pytest.fixture
def cluster(monkeypatch):
    made = FakeCluster()
    monkeypatch.setattr(removal, "ClusterAdmin", lambda _, tls, say: FakeAdmin(made, tls=tls, say=say))
    monkeypatch.setattr("controlplane.qd.cli.uninstall.GrpcClient", lambda *_, **__: nullcontext())
    return made


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cluster) -> Path:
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
        refused = qd("uninstall", "--delete-volumes", "--data-dir", str(folder), stdin=answer)
        assert refused.exit_code == 1
        assert "1 persistent volumes" in refused.output
        assert "ALL OBJECTS OF THE CLUSTER" in refused.output
    assert sorted(folder.rglob("*")) == before


@pytest.mark.quick
@pytest.mark.parametrize("options", [["--yes"], ["--yes", "--force"], ["--dry-run"]])
@pytest.mark.parametrize("name", ["data", "pvc-1.data-5"], ids=["usual", "in use after an undo"])
def test_a_volume_is_deleted_only_if_an_option_says_so(folder: Path, options: list[str], name: str) -> None:
    """Regression: a script that forgot --move-volumes deleted the only copy of a claim that the cluster still had."""
    (folder / "node/volumes/data").rename(folder / "node/volumes" / name)
    note_volume(folder / "node", name, claim="shop/db")
    before = sorted(folder.rglob("*"))
    refused = qd("uninstall", "--data-dir", str(folder), *options)
    assert refused.exit_code == 2
    assert "qd drain m1 --ignore-daemonsets --move-volumes" in refused.output
    assert sorted(folder.rglob("*")) == before


def test_the_old_directories_of_moved_volumes_need_no_option(folder: Path) -> None:
    (folder / "node/volumes/data").rename(folder / "node/volumes/pvc-1.data-5")
    assert qd("uninstall", "--data-dir", str(folder), "--yes").exit_code == 0


def test_processes_unit_and_data_are_removed(folder: Path, tmp_path: Path) -> None:
    (tmp_path / NAME).write_text(unit_text(Path("/usr/bin/qd"), folder))
    pids = [processes_of(folder).start(name, SLEEP, env=environment(), cwd=folder) for name in (AGENT, REPLICA)]
    assert qd("uninstall", "--delete-volumes", "--data-dir", str(folder), stdin="y\n").exit_code == 0
    assert list(tmp_path.iterdir()) == []
    assert not any(Path(f"/proc/{pid}/cwd").exists() for pid in pids)


@pytest.mark.quick
def test_files_of_others_are_kept(folder: Path, tmp_path: Path) -> None:
    (tmp_path / NAME).write_text(unit_text(Path("/usr/bin/qd"), tmp_path / "another-machine"))
    (folder / "log").mkdir()
    theirs = [folder / "notes.txt", folder / "log" / "syslog", folder / "backups" / "mail.tar", tmp_path / "linked"]
    for path in theirs:
        path.write_text("mine")
    (folder / "node" / "volumes" / "data" / "link").symlink_to(tmp_path)
    assert "notes.txt" in qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes").output
    assert {path for path in tmp_path.rglob("*") if path.is_file()} == {*theirs, tmp_path / NAME}


@pytest.mark.quick
@pytest.mark.parametrize("kind", ["link", "mount"])
def test_backups_on_another_disk_are_kept(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """Regression: the snapshots of all clusters in a linked or mounted folder were deleted."""
    disk = folder / "backups"
    if kind == "link":
        disk = disk.rename(tmp_path / "disk")
        (folder / "backups").symlink_to(disk)
    else:
        monkeypatch.setattr(Path, "is_mount", lambda path: path == disk)
    before = sorted(disk.rglob("*"))
    assert qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes").exit_code == 0
    assert sorted(disk.rglob("*")) == before


def test_a_folder_without_a_machine_is_left_alone(folder: Path) -> None:
    (folder / "machine.json").unlink()
    assert "contains no machine" in qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes").output
    assert (folder / "pki" / "ca.key").exists()


def test_a_replica_that_cannot_leave_its_cluster_keeps_its_data(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_quorum(_client: object) -> None:
        raise StatusError(Code.UNAVAILABLE, "no leader")

    monkeypatch.setattr(FakeClient, "members", no_quorum)
    replace(MACHINE, endpoints=("127.0.0.1:1",)).save(folder)
    before = sorted(folder.rglob("*"))
    assert (
        "cannot leave its cluster: no leader"
        in qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes").output
    )
    assert sorted(folder.rglob("*")) == before


def member(number: int, address: str) -> Member:
    return Member(ID=number, peerURLs=[f"https://{address}:7412"], clientURLs=[f"https://{address}:7410"])


@pytest.fixture
def members(cluster, folder: Path, monkeypatch: pytest.MonkeyPatch) -> list[Member]:
    """The members of the cluster. The folder has the log of member 1, which is stopped."""
    monkeypatch.setattr(uninstall, "identity_on_disk", lambda _disk: LogOwner(0xC1, 1))
    replace(MACHINE, node=False, endpoints=("127.0.0.1:1",)).save(folder)
    return cluster.members


def test_a_replica_that_has_moved_leaves_and_its_successor_at_the_address_stays(
    folder: Path, members: list[Member]
) -> None:
    """Regression: the member at the machine's address was removed, and its own member stayed without data."""
    members += [member(1, "127.0.0.7"), member(2, MACHINE.address)]
    assert qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes").exit_code == 0
    assert [one.ID for one in members] == [2]


@pytest.mark.quick
def test_the_last_replica_asks_again_if_it_had_promised_others(folder: Path, members: list[Member]) -> None:
    members.append(member(1, MACHINE.address))
    assert "ALL OBJECTS" in qd("uninstall", "--delete-volumes", "--data-dir", str(folder), stdin="y\nn\n").output
    assert (folder / "replica").exists()


def test_an_interrupted_removal_can_be_repeated(
    folder: Path, members: list[Member], monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(path: Path, *, missing_ok: bool = False) -> None:
        unlink(path, missing_ok=missing_ok)
        if path.name == "admin.key":
            raise OSError(errno.EIO, "input/output error")

    unlink = Path.unlink
    members += [member(1, MACHINE.address), member(2, "127.0.0.2")]
    with monkeypatch.context() as patch:
        patch.setattr(Path, "unlink", interrupted)
        said = qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes").output
    assert "run this command again" in said
    assert qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes").exit_code == 0
    assert not folder.exists()


def test_with_force_the_commands_for_the_cluster_are_printed(folder: Path) -> None:
    replace(MACHINE, endpoints=("127.0.0.1:1",)).save(folder)
    said = qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes", "--force").output
    assert "qd member remove m1" in said
    assert "qd delete node m1" in said


@pytest.mark.parametrize("option", ["--dry-run", "--yes"])
def test_each_volume_is_named_with_its_claim_and_last_backup(folder, option):
    """Regression: the command counted caches as volumes, and named none."""
    for name in (".restic-cache", ".backup-indexes", "lost+found", "logs"):
        (folder / "node/volumes" / name).mkdir()
    note_volume(folder / "node", "data", claim="shop/db")
    note_volume(folder / "node", "data", backup_ms=86_400_000)
    said = qd("uninstall", "--delete-volumes", "--data-dir", str(folder), option).output
    assert "2 persistent volumes" in said
    assert "data of the claim shop/db; last backup: 1970-01-02 00:00:00 UTC" in said
    assert "logs of an unknown claim; last backup: none is known" in said


@pytest.mark.quick
@pytest.mark.parametrize("is_copy", [False, True])
def test_a_copy_of_the_disk_does_not_remove_its_silent_original(folder, members, is_copy):
    members += [member(1, MACHINE.address), member(2, "127.0.0.2")]
    remember_computer(folder, MACHINE.address)
    if is_copy:
        (folder / HARDWARE_FILE).write_text("02:00:5e:00:53:01")
    assert qd("uninstall", "--delete-volumes", "--data-dir", str(folder), "--yes").exit_code == 0
    assert [one.ID for one in members] == [1] * is_copy + [2]


def private_keys(folder: Path) -> list[Path]:
    return [path for path in folder.rglob("*") if path.is_file() and b"PRIVATE KEY" in path.read_bytes()]


async def test_a_removed_machine_starts_no_agent_deletes_its_keys_and_stays_stopped(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = [sys.executable, "-c", f"raise SystemExit({TOLD!r})"]
    monkeypatch.setattr(running, "replica_argv", lambda *_: told)
    monkeypatch.setattr(running, "check_ports", lambda *_, **__: None)
    for _ in range(2):
        with pytest.raises(MachineRemovedError), MachineProcesses(folder, say=print) as processes:  # noqa: PT012
            processes.start(replace(MACHINE, started=True))
            await processes.watch()
        assert not processes_of(folder).log_path(AGENT).exists()
        assert private_keys(folder) == []


@pytest.mark.parametrize(("earlier", "now"), [(TOLD, "the disk is full"), ("", f"WARNING refused name={TOLD!r}")])
async def test_an_old_or_quoted_message_is_no_removal(folder: Path, earlier: str, now: str) -> None:
    """Regression: a replica that ended with these words near the end of its log cost the machine its keys."""
    (folder / "log").mkdir()
    processes_of(folder).log_path(REPLICA).write_text(f"{earlier}\n")
    with MachineProcesses(folder, say=print, clock=Timeless()) as processes:
        processes._start(REPLICA, ["echo", now])
        with pytest.raises(ProcessError, match="the replica has ended"):
            await processes.watch()
    assert (folder / "pki" / "ca.key").exists()
