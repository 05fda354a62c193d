"""Every command that destroys something runs in a folder that also has a user's files."""

from __future__ import annotations

import errno
import os
import random
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest

from chaos.app.cluster import own_folder
from chaos.cluster.machine_cluster import remove_machines
from controlplane.base.agent_state.volume_notes import note_volume
from controlplane.local import ports
from controlplane.local.pki import Pki
from controlplane.local.processes import ProcessError
from controlplane.qd.cli import local
from controlplane.qd.cli.server import read_machine_settings
from controlplane.qd.cli_common import options
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.machine.removed import delete_keys
from controlplane.qd.machine.settings import MachineSettings
from controlplane.raft.disk import RealDisk
from controlplane.raft.snapshots import SnapshotStore
from node.layout import Layout
from tests.unit.local.support import script
from tests.unit.qd.cli.commands import PORT_BASE, SHAPE, qd

pytestmark = pytest.mark.quick

ARCHIVED = "0be04220706f7c23-1a623381dbc01b10"
AUTOMATIC = f"{ARCHIVED}/snapshots/0000000000000005-1-4-1a2ff1124c4.qdsnap"
SAVED = f"{ARCHIVED}/snapshots/0000000000000089-1-cc-1a2ff1152bd.qdsnap"
POD = "pods/0b9c6f0e-5a55-4c1f-9d5e-3f6f1c2f7a10"
REPORT = "chaos/20270110T100713.000001Z-web"
# The files that release 0.10.0 writes.
AGENT = (
    *("format.json", "lineage", "lock", f"{POD}/web/out", "reserve/nodefs.available/0"),
    *("volumes/pvc-1/data", "volumes/.backup.json", "volumes/.fence.json"),
)
REPLICA = (
    *("LOCK", "founding", "installation.qdsnap", "reserve"),
    *("wal/0000000000000001.wal", f"snapshots/{'0' * 16}-{'1' * 16}.snap"),
)
ARCHIVE = (AUTOMATIC, f"{AUTOMATIC}.json", f"{ARCHIVED}/log/0000000000000006-000000000000000e-1-d-1a2ff112607.qdlog")
LOCAL = (
    *(f"nodes/node-1/{name}" for name in AGENT),
    *(f"replicas/r1/{name}" for name in REPLICA),
    *(f"archive/{name}" for name in ARCHIVE),
    *("kubeconfig", "logs/r1.log", "run/members-complete", f"{REPORT}/report.html", f"machines/{REPORT}/junit.xml"),
    *(f"machines/{REPORT}/m1.log", f"machines/{REPORT}/m1-logs-r1.log", "chaos/flipped-r1.tmp"),
)
MACHINE = (
    *(f"node/{name}" for name in AGENT),
    *(f"replica/{name}" for name in REPLICA),
    *(f"backups/{name}" for name in ARCHIVE),
    *("kubeconfig", "lock", "log/agent.log"),
)
IN_EACH_DIRECTORY = ("notes.txt", "app.log", "settings.json", "draft.tmp", "company.key")
#: Directories of a user that have the names of ours, and a backup location among ours.
BESIDE = (
    *("app/main.go", "etcd/etcd.conf", "prometheus/prometheus.yml", "machines/hosts/inventory", "containerd/root/a"),
    *("images/python.tar", "registries.yaml", "snapshots/monday.qdsnap", "relay", "before-restore-notes/a"),
    *("nodes/node-1/pods/mine/a", "nodes/node-1/seccomp/audit.json", "node/images/logos/a", "replica/offsite/a"),
    *("nodes/node-1/volumes/offsite/place.json", "nodes/node-2/place.json", "nodes/node-2/volumes/data/00/a"),
)


def write(folder: Path, *names: str, text: str = '{"saved_by": "r1"}') -> list[Path]:
    paths = [folder / name for name in names]
    for path in paths:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return paths


def contents(folder: Path) -> dict[Path, bytes | Path]:
    paths = [path for path in folder.rglob("*") if path.is_symlink() or path.is_file()]
    return {path: path.readlink() if path.is_symlink() else path.read_bytes() for path in paths}


def add_foreign_files(folder: Path) -> dict[Path, bytes | Path]:
    """Put a user's files everywhere but into pods and volumes, and return them."""
    before = contents(folder.parent)
    (outside,) = write(folder.parent, "outside/r1.log")
    directories = [folder, *(path for path in folder.rglob("*") if path.is_dir())]
    for directory in directories:
        if {"pods", "volumes"}.isdisjoint(directory.parent.parts):
            write(directory, *IN_EACH_DIRECTORY)
            if directory.name != "images":  # `qd chaos app` has links there
                (directory / "link").symlink_to(outside.parent)
    write(folder, *BESIDE)
    for archive in ("archive", "backups"):
        write(folder / archive, SAVED, f"{SAVED}.json", text='{"saved_by": "qd"}')
    write(outside.parent, "r1.clock", "agent.json")
    (folder / "clocks").symlink_to(outside.parent)
    return {path: content for path, content in contents(folder.parent).items() if path not in before}


def make_local(folder: Path) -> LocalCluster:
    cluster = LocalCluster.create(folder, plan(replicas=1, nodes=1, port_base=PORT_BASE, tls=True, archive="archive"))
    write(folder, *LOCAL)
    return cluster


def make_machine(folder: Path) -> None:
    Pki.create(folder / "pki")
    MachineSettings("m1", "127.0.0.1").save(folder)
    write(folder, *MACHINE)


def make_clean(*words: str) -> subprocess.CompletedProcess[str]:
    """Run ``make clean`` in the current folder, with the programs of this test's environment."""
    makefile = Path(__file__).parents[4] / "Makefile"
    argv = ["make", "-f", str(makefile), "clean", f"BIN={Path(sys.executable).parent}", *words]
    return subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)


def destroy(folder: Path) -> None:
    assert qd("--folder", str(folder), "local", "down", "--destroy", "--yes").exit_code == 0


def clean(folder: Path) -> None:
    theirs = write(folder.parent, "dist/site.zip", ".venv/notes.txt")
    done = make_clean("YES=1")
    assert done.returncode == 0, done.stderr
    assert all(path.exists() for path in theirs)


def uninstall(folder: Path) -> None:
    assert qd("uninstall", "--data-dir", str(folder), "--delete-volumes", "--yes").exit_code == 0


def remove_killed_runs(folder: Path) -> None:
    remove_machines(folder / "machines")
    (folder / "disposable").touch()
    with own_folder(folder, print):
        pass


def start_replica(folder: Path) -> None:
    write(folder, "replicas/r1/snapshots/saving.tmp")
    with closing(RealDisk(folder / "replicas/r1")) as disk:
        SnapshotStore(disk)


#: How the folder is made, the command, and the files that it must remove ("": all of ours).
COMMANDS: dict[str, tuple[Callable[[Path], object], Callable[[Path], object], str]] = {
    "local down --destroy": (make_local, destroy, ""),
    "make clean": (make_local, clean, ""),
    "local remove-node": (make_local, lambda folder: LocalCluster.open(folder).remove_node("node-1"), "nodes"),
    "member remove": (make_local, lambda folder: LocalCluster.open(folder).destroy_replica_data("r1"), "replicas"),
    "chaos heal": (make_local, remove_killed_runs, "nodes"),
    "a replica's start": (make_local, start_replica, "replicas/r1/snapshots/saving.tmp"),
    "uninstall": (make_machine, uninstall, ""),
    "a removed machine": (make_machine, delete_keys, "pki/ca.key"),
}


@pytest.fixture(autouse=True)
def _leave_the_host_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controlplane.qd.cli.uninstall.stop_machine", lambda *_: None)
    monkeypatch.setattr("controlplane.qd.cli.uninstall.pki_of", lambda folder: Pki(folder / "no-cluster-to-ask"))
    for command in ("server", "join"):
        monkeypatch.setattr(f"controlplane.qd.cli.{command}.warn_about_machine", lambda *_: pytest.fail("it starts"))


@pytest.mark.parametrize("name", COMMANDS)
def test_a_command_deletes_our_files_and_no_others(name: str, root: Path) -> None:
    """Regression: ``qd --folder shop local down --destroy`` deleted the shop's source code."""
    make, command, removed = COMMANDS[name]
    make(root)
    ours = contents(root)
    foreign = add_foreign_files(root)
    command(root)
    left = contents(root.parent)
    assert {path: left.get(path) for path in foreign} == foreign
    assert [path for path in left if path in ours and path.is_relative_to(root / removed)] == []


@pytest.mark.parametrize("name", ["local down --destroy", "uninstall"])
def test_a_folder_with_only_our_files_is_removed(name: str, root: Path) -> None:
    make, command, _ = COMMANDS[name]
    make(root)
    command(root)
    assert not root.exists()


@pytest.mark.parametrize("seed", range(5))
def test_a_removal_with_disk_errors_can_be_repeated(seed: int, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unlink_or_fail(path: str, *, dir_fd: int | None = None) -> None:
        if chance.random() < 0.3:
            raise OSError(errno.EIO, "input/output error")
        unlink(path, dir_fd=dir_fd)

    chance = random.Random(seed)
    unlink = os.unlink
    make_local(root)
    foreign = add_foreign_files(root)
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", unlink_or_fail)
        while LocalCluster.exists(root):
            with suppress(ProcessError):
                LocalCluster.open(root).destroy()
    assert contents(root.parent) == foreign


@pytest.mark.parametrize("kind", ["chosen", "marked", "mounted"])
def test_an_archive_that_is_not_only_the_clusters_stays(kind: str, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_local(root)
    if kind == "chosen":
        LocalCluster.open(root).become(plan(replicas=1, nodes=1, port_base=PORT_BASE, archive=str(root / "archive")))
    elif kind == "marked":
        write(root, "archive/place.json")
    else:
        monkeypatch.setattr(Path, "is_mount", lambda path: path == root / "archive")
    before = contents(root / "archive")
    destroy(root)
    assert contents(root / "archive") == before


@pytest.mark.parametrize("command", ["down --destroy", "remove-node node-1"])
def test_a_volume_needs_an_explicit_yes(command: str, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make_local(root)
    note_volume(root / "nodes/node-1", "pvc-1", claim="shop/db")
    monkeypatch.setenv("QD_YES", "1")
    before = contents(root)
    in_script = qd("local", *command.split())
    assert (in_script.exit_code, "shop/db" in in_script.stderr, "add --yes" in in_script.stderr) == (2, True, True)
    for module in (local, options):
        monkeypatch.setattr(module, "has_terminal", lambda: True)
    assert "[y/N]" in qd("local", *command.split(), stdin="n\n").stderr
    assert contents(root) == before


def test_make_clean_refuses_to_delete_a_volume_without_a_yes(root: Path) -> None:
    make_local(root)
    write(root.parent, ".venv/pyvenv.cfg")
    before = contents(root.parent)
    assert "add YES=1" in make_clean().stderr
    assert contents(root.parent) == before


@pytest.mark.parametrize(
    "name",
    [
        "",
        "before-restore-1/r1/founding",
        "replicas/r1-old-1/founding",
        f"archive/1{AUTOMATIC[1:]}",
        "nodes/node-1/volumes/pvc-2.replaced-5/rows",
    ],
)
def test_a_script_needs_a_yes_only_for_more_than_the_present_objects(name: str, root: Path) -> None:
    make_local(root)
    (root / "nodes/node-1/volumes/pvc-1").rename(root / "nodes/node-1/volumes/pvc-1.data-5")  # the volume has moved
    note_volume(root / "nodes/node-1", "pvc-1.data-5", backup_ms=1)
    write(root, name or "kubeconfig")
    assert qd("local", "down", "--destroy").exit_code == (2 if name else 0)


def test_the_archive_of_a_cluster_that_lost_its_data_needs_a_yes(root: Path) -> None:
    LocalCluster.create(root, plan(replicas=1, nodes=1, port_base=PORT_BASE, archive="archive"))
    write(root / "archive", *ARCHIVE)
    assert "may be the only copy" in qd("local", "down", "--destroy").stderr
    assert LocalCluster.exists(root)


@pytest.mark.parametrize("name", ["kubeconfig", "pki/ca.key"])
@pytest.mark.parametrize("command", ["local", "server", "join"])
def test_a_first_start_refuses_a_folder_whose_file_it_would_take(
    command: str, name: str, root: Path, program: Path
) -> None:
    script(program, "exit 1")
    write(root, name)
    before = contents(root)
    refused = qd("local", "up", *SHAPE) if command == "local" else qd(command, "--data-dir", str(root))
    assert (refused.exit_code, f"/{name} exists" in refused.stderr) == (2, True)
    assert contents(root) == before


def test_a_machine_starts_with_the_disks_of_an_earlier_one(root: Path) -> None:
    """Regression: with a new system disk, ``qd server --restore`` and ``qd join`` refused the surviving volumes."""
    write(root, *(f"node/{name}" for name in AGENT), *(f"replica/{name}" for name in REPLICA))
    assert read_machine_settings(None, {"data_dir": root}) == (root, {})


@pytest.mark.parametrize("names", [(), ("place.json", "volumes/config")])
def test_a_run_that_restored_its_application_does_not_block_the_next(names: tuple[str, ...], root: Path) -> None:
    """Regression: the backup location of the fault stayed, so the next ``qd chaos app`` refused the folder."""
    for _ in range(2):
        with own_folder(root, print):
            (root / "backups").mkdir()
            write(root / "backups", *names)


def test_saved_snapshots_and_other_files_do_not_prevent_a_new_cluster(root: Path, program: Path) -> None:
    script(program, "echo started; exit 1")
    make_local(root)
    foreign = write(root, "logs/app.log", f"archive/{SAVED}", f"archive/{SAVED}.json", text='{"saved_by": "qd"}')
    destroy(root)
    assert "started" in qd("local", "up", *SHAPE).stderr
    assert all(path.exists() for path in foreign)


def test_a_first_start_that_fails_removes_only_its_own_files(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise ProcessError("no start")

    monkeypatch.setattr(ports, "is_free", lambda _address: True)
    monkeypatch.setattr(LocalCluster, "start", fail)
    foreign = write(root, "logs/app.log", f"{REPORT}/report.html")
    assert "no start" in qd("local", "up", *SHAPE).stderr
    assert set(contents(root)) == set(foreign)


def test_an_agent_takes_no_directory_of_a_user_for_a_pod(root: Path) -> None:
    write(root, f"{POD}/web/out", "pods/mine/notes.txt")
    assert Layout(root).pod_uids() == [Path(POD).name]
