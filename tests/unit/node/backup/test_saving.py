"""Backups of volumes in use: the copy, the pause, hooks and locks. Processes and file systems are real."""

from __future__ import annotations

import asyncio
import contextlib
import filecmp
import json
import os
import random
import shutil
import signal
import stat
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.limits import MIB
from controlplane.client.restic.command import Restic, ResticError
from controlplane.pb.quarterdeck.v1.backup_pb2 import RestoreVolume, SavedVolume, SaveResult, SaveVolumes
from node.backup import hooks, quiescing, reading
from node.backup.copying import VolumeCopy, volume_copy
from node.backup.saving import PauseLimitError, VolumeJobError
from node.runtime.base import ExecResult
from tests.unit.node.backup.support import WritingPod, needs_restic
from tools.bench.database_pause import scratch_file_system

PRE, POST = "pre.hook.backup.velero.io/", "post.hook.backup.velero.io/"
SUMMARY = """echo '{"message_type": "summary", "snapshot_id": "abc"}'"""
EXT4, XFS, BTRFS = (
    pytest.param(kind, marks=[pytest.mark.hosts, pytest.mark.needs(f"mkfs.{kind}", package)])
    for kind, package in (("ext4", "e2fsprogs"), ("xfs", "xfsprogs"), ("btrfs", "btrfs-progs"))
)
on_own_disk = pytest.mark.parametrize("disk", [EXT4], indirect=True)
FakeRestic = Callable[..., Restic]


@pytest.fixture
def disk(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    """A directory, which has its own file system if the test names one."""
    (directory := tmp_path / "disk").mkdir()
    kind = getattr(request, "param", "")
    with (
        scratch_file_system(kind, (64 if kind == "ext4" else 320) * MIB, directory)
        if kind
        else contextlib.nullcontext()
    ):
        yield directory


@pytest.fixture
def pod(disk: Path) -> Iterator[WritingPod]:
    made = WritingPod(disk)
    with made.process:
        yield made
        made.process.kill()


@pytest.fixture
def fake_restic(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeRestic:
    """Makes a restic that runs a script, with the command in $2, and then reports a snapshot."""
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def make(script: str = "") -> Restic:
        (tmp_path / "restic").write_text(f"#!/bin/sh\n{script}\n{SUMMARY}\n")
        (tmp_path / "restic").chmod(0o755)
        return Restic("rest:nowhere", "secret")

    return make


def contents(top: Path) -> dict[str, Any]:
    found = {}
    for path in (top, *top.rglob("*")):
        if path.name not in ("plain", "mapped"):  # the files of WritingPod
            facts = path.lstat()
            data = (hash(path.read_bytes()), facts.st_nlink) if stat.S_ISREG(facts.st_mode) else None
            more = path.readlink() if path.is_symlink() else {key: os.getxattr(path, key) for key in os.listxattr(path)}
            found[str(path.relative_to(top))] = (facts.st_mode, facts.st_uid, facts.st_mtime_ns // 10**8, data, more)
    return found


def change_something(top: Path, rand: random.Random) -> None:
    path, other = (top.joinpath(*rand.choices("abc", k=rand.randint(1, 2))) for _ in range(2))

    def write() -> None:
        with open(os.open(path, os.O_RDWR | os.O_CREAT), "r+b") as file:
            file.seek(rand.choice([0, 40_000, 16 * MIB - 5]))
            file.write(rand.choice([bytes, rand.randbytes])(rand.randrange(100_000)))

    changes = [
        write, write, write, path.mkdir, path.unlink, lambda: shutil.rmtree(path), lambda: path.rename(other),
        lambda: os.truncate(path, rand.choice([0, 50_001, 17 * MIB])), lambda: path.hardlink_to(other),
        lambda: path.symlink_to("no/where"), lambda: os.setxattr(path, "user.a", rand.randbytes(3)),
        lambda: path.chmod(rand.choice([0o700, 0o6755])), lambda: os.lchown(path, rand.randrange(9), -1),
    ]  # fmt: skip
    with contextlib.suppress(OSError):  # the change does not fit the path
        rand.choice(changes)()


@pytest.mark.parametrize("disk", [EXT4, XFS, BTRFS], indirect=True)
async def test_the_copy_equals_the_volume_at_the_last_round_after_random_changes(disk: Path) -> None:
    for seed in range(8):
        rand, top = random.Random(seed), disk / "v"
        top.mkdir()
        async with volume_copy(disk, ["v"], print) as copy:
            for paused in (False, False, False, True):
                for _ in range(15):
                    change_something(top, rand)
                is_exact = await copy.catch_up((), paused=paused)
            expected = contents(top)
            shutil.rmtree(top)
            assert (is_exact, await copy.build()) == (True, 0)
            assert contents(copy.tree / "v") == expected, seed
    assert not copy.tree.parent.exists()


@needs_restic
async def test_later_backups_copy_only_changed_files_and_restore_everything(
    pod: WritingPod, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    restic, build, placeholders = Restic(str(tmp_path / "repository"), "secret"), VolumeCopy.build, []

    async def counting_build(copy: VolumeCopy) -> int:
        placeholders.append(await build(copy))
        return placeholders[-1]

    async def save_and_compare(parent: str) -> str:
        (saved,) = (await pod.saver.save(restic, SaveVolumes(handles=["v"], parent=parent), print, print)).volumes
        job = RestoreVolume(source=saved, handle=saved.snapshot[:8])
        await reading.restore(restic, job, pod.volumes, SystemClock(), print)
        assert contents(pod.volumes.path(job.handle)) == contents(pod.path)
        return saved.snapshot

    def write_with_the_same_time(text: str) -> None:
        (pod.path / "disguised").write_text(text)
        os.utime(pod.path / "disguised", (1000, 1000))

    monkeypatch.setattr(VolumeCopy, "build", counting_build)
    await restic.run("init")
    (pod.path / os.fsdecode(b"caf\xe9")).write_bytes(os.urandom(MIB))
    (pod.path / "hard").hardlink_to(pod.path / os.fsdecode(b"caf\xe9"))
    (pod.path / "latin-1").symlink_to(os.fsdecode(b"caf\xe9"))
    (pod.path / "empty").touch()
    os.mkfifo(pod.path / "pipe")
    write_with_the_same_time("one")
    snapshot = await save_and_compare("deadbeef" * 8)  # a lost parent, so there is a draft
    write_with_the_same_time("two")
    snapshot = await save_and_compare(snapshot)
    assert placeholders == [4, 3]

    monkeypatch.setattr(pod, "list_containers", list)
    pod.process.kill()
    (pod.path / "latin-1").unlink()
    write_with_the_same_time("six")
    await save_and_compare(snapshot)
    assert len(placeholders) == 2


async def test_a_backup_fails_if_restic_has_read_a_placeholder(pod: WritingPod, fake_restic: FakeRestic) -> None:
    (pod.path / "cold").write_text("data")
    restic, job = fake_restic(), SaveVolumes(handles=["v"], parent="abc")
    await pod.saver.save(restic, job, print, print)
    with pytest.raises(VolumeJobError, match="took 0 instead of 1 unchanged files"):
        await pod.saver.save(restic, job, print, print)
    assert (await pod.saver.save(restic, job, print, print)).method == "paused"


async def test_restic_runs_outside_the_turn_and_a_waiting_backup_blocks_no_other(
    pod: WritingPod, fake_restic: FakeRestic, tmp_path: Path
) -> None:
    restic, calls = fake_restic(f"echo $2 >> {tmp_path}/calls"), tmp_path / "calls"
    pod.volumes.make("other")

    @contextlib.asynccontextmanager
    async def turn() -> AsyncIterator[None]:
        assert (await pod.saver.save(restic, SaveVolumes(handles=["other"]), print, print)).method == "unchanged"
        calls.unlink()
        yield
        assert (calls.exists(), pod.is_paused()) == (False, False)

    assert (await pod.saver.save(restic, SaveVolumes(handles=["v"]), print, print, turn)).method == "paused"
    assert calls.read_text() == "backup\n"


@pytest.mark.parametrize(("limit", "message"), [("1us", "so no pod was paused"), ("1500ms", "the pods were resumed")])
async def test_a_pause_over_the_limit_is_avoided_or_ended(
    pod: WritingPod, fake_restic: FakeRestic, monkeypatch: pytest.MonkeyPatch, limit: str, message: str
) -> None:
    async def hang_in_the_pause(_copy: VolumeCopy, _mapped: object, *, paused: bool = False) -> bool:
        return await asyncio.sleep(60 * paused, False)

    monkeypatch.setattr(VolumeCopy, "catch_up", hang_in_the_pause)
    pod.pod.metadata.annotations[hooks.PAUSE_LIMIT] = limit
    with pytest.raises(PauseLimitError, match=f"{message}; raise the pod's annotation"):
        await pod.save(fake_restic())
    assert not pod.is_paused()


@on_own_disk
@pytest.mark.parametrize("during", ["first", "last"])
async def test_a_copy_is_given_up_before_the_disk_is_full(
    pod: WritingPod, fake_restic: FakeRestic, during: str
) -> None:
    (pod.path / "table").write_bytes(b"x" * (30 * MIB if during == "first" else 1))
    fill = f"fallocate -l {shutil.disk_usage(pod.path).free - 2 * MIB} {pod.path}/table; exec sleep 60"
    with pytest.raises(VolumeJobError, match="no room for a temporary copy"):
        await pod.save(fake_restic(f'case "$*" in *pass=first*) touch v/table;; *pass=last*) {fill};; esac'))
    assert len(pod.snapshots) == (during == "first")
    assert not list(pod.layout.persistent.glob(".staged*"))


@pytest.mark.parametrize("disk", [XFS, BTRFS], indirect=True)
async def test_a_clone_needs_no_room_for_the_data_and_follows_random_writes(disk: Path) -> None:
    rand = random.Random(1)
    (disk / "v").mkdir()
    subprocess.run(["chattr", "-f", "+C", disk / "v"], check=False)  # noqa: ASYNC221 - only Btrfs has the flag
    (disk / "v/table").write_bytes(b"x" * (shutil.disk_usage(disk).free * 11 // 20))
    async with volume_copy(disk, ["v"], print) as copy:
        assert (await copy.survey(())).clones
        for paused in (False, False, True):
            with (disk / "v/table").open("r+b") as table:
                for offset in rand.sample(range(40 * MIB), 50):
                    os.pwrite(table.fileno(), rand.randbytes(9000), offset)
                table.truncate(table.seek(0, os.SEEK_END) - 100_000)
                table.truncate(table.tell() + 1)  # a hole replaces data
            await copy.catch_up((), paused=paused)
        await copy.build()
        assert filecmp.cmp(disk / "v/table", copy.tree / "v/table", shallow=False)


@pytest.mark.parametrize(
    ("before", "on_error", "after", "method"),
    [
        ("true", "", "end", "hooks"),
        ("false", "Continue", "end", "paused"),
        ("false", "", "end", ""),
        ("true", "", "false", ""),
    ],
)
async def test_a_pod_that_writes_after_its_hook_is_paused_and_the_post_hook_always_runs(
    pod: WritingPod, fake_restic: FakeRestic, before: str, on_error: str, after: str, method: str
) -> None:
    pod.pod.metadata.annotations.update({PRE + "command": before, PRE + "on-error": on_error, POST + "command": after})
    if method:
        saved = await pod.save(fake_restic())
        assert (saved.method, saved.pause_ms > 0) == (method, True)
    else:
        with pytest.raises(VolumeJobError, match="exit code 1: it said no"):
            await pod.save(fake_restic())
    assert pod.commands == [before, after]


@pytest.mark.parametrize("cancels", [True, False])
async def test_the_post_hook_runs_to_its_end_after_a_hung_hook_or_repeated_cancellation(
    pod: WritingPod, fake_restic: FakeRestic, monkeypatch: pytest.MonkeyPatch, cancels: bool
) -> None:
    async def exec_sync(_container: str, argv: Sequence[str], _timeout_s: float) -> ExecResult:
        if cancels:
            saving.cancel()
        await asyncio.sleep(60 if argv[0] == "hang" else 0.1)
        pod.commands.append(argv[0])
        return ExecResult(0, "")

    monkeypatch.setattr(pod, "exec_sync", exec_sync)
    monkeypatch.setattr(quiescing, "_GRACE_S", 0)
    pod.pod.metadata.annotations.update({PRE + "command": "hang", PRE + "timeout": "1s", POST + "command": "end"})
    saving: asyncio.Task[SaveResult] = asyncio.create_task(pod.save(fake_restic()))
    with pytest.raises(asyncio.CancelledError if cancels else VolumeJobError):
        await saving
    assert pod.commands == ["end"]


async def test_the_next_agent_resumes_the_pod_and_runs_the_post_hook(pod: WritingPod, disk: Path) -> None:
    pod.pod.metadata.annotations[POST + "command"] = "end"
    (disk / "journal").write_text('{"pods": ["u1"]}')
    pod.process.send_signal(signal.SIGSTOP)
    await pod.saver.recover()
    await pod.saver.recover()
    assert (pod.commands, pod.is_paused()) == (["end"], False)


def is_thawed_soon(disk: Path) -> bool:
    """Wait for a write. Thaw the disk in any case, because no signal ends a write to a frozen disk."""
    with subprocess.Popen(["touch", disk / "probe"]) as write:
        with contextlib.suppress(subprocess.TimeoutExpired):
            write.wait(20)
        return subprocess.run(["fsfreeze", "--unfreeze", disk], capture_output=True, check=False).returncode != 0


@on_own_disk
async def test_the_fsfreeze_hooks_of_velero_give_a_backup_even_if_the_freeze_blocks_the_agent(
    pod: WritingPod, disk: Path, fake_restic: FakeRestic, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def exec_sync(_container: str, argv: Sequence[str], _timeout_s: float) -> ExecResult:
        code = subprocess.call(argv)  # noqa: ASYNC221 - blocks the agent on purpose
        assert is_thawed_soon(disk)
        return ExecResult(code, "")

    monkeypatch.setattr(pod, "exec_sync", exec_sync)
    for hook, option in ((PRE, "--freeze"), (POST, "--unfreeze")):
        pod.pod.metadata.annotations[hook + "command"] = json.dumps(["fsfreeze", option, str(disk)])
    assert (await pod.save(fake_restic())).pause_ms > 0


@on_own_disk
def test_a_freeze_after_the_death_of_the_agent_is_undone(disk: Path) -> None:
    argv = [sys.executable, Path(quiescing.__file__).with_name("thaw_helper.py"), "60", disk]
    with subprocess.Popen(argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as helper:
        assert helper.stdout is not None
        helper.stdout.readline()
        helper.stdout.close()
        subprocess.run(["fsfreeze", "--freeze", disk], check=True)
        is_thawed = is_thawed_soon(disk)
        helper.kill()
    assert is_thawed


@pytest.mark.parametrize(
    ("kind", "age", "left_s"),
    [
        ("exclusively ", "11m0.5s", 0),
        ("exclusively ", "4m0s", 390),
        ("exclusively ", "900.1ms", 630),
        ("", "20m0s", 600),
    ],
)
async def test_only_an_abandoned_exclusive_lock_is_removed_early(
    fake_restic: FakeRestic, tmp_path: Path, kind: str, age: str, left_s: int
) -> None:
    restic = fake_restic(f"""[ "$3" = --remove-all ] && touch {tmp_path}/unlocked
[ $2 = unlock -o -e {tmp_path}/unlocked ] && exit
echo "repository is already locked {kind}by PID 7 on m3 by root (UID 0, GID 0)
lock was created at 2026-01-01 10:00:00 ({age} ago)" >&2; exit 1""")
    with pytest.raises(ResticError, match=f"on m3; .* after {left_s} s") if left_s else contextlib.nullcontext():
        await restic.run("prune")


@pytest.mark.parametrize("script", ["touch slept", "touch slept; exec sleep 600", "echo unable to refresh lock >&2"])
async def test_a_backup_that_may_have_lost_its_lock_fails(fake_restic: FakeRestic, tmp_path: Path, script: str) -> None:
    class SleepingClock(SystemClock):
        def wall_ms(self) -> int:
            now_ms = 3_600_000 * (tmp_path / "slept").exists()
            (tmp_path / "watched").touch()
            return now_ms

    restic = replace(fake_restic(f"until [ -e watched ]; do sleep 0.01; done; {script}"), clock=SleepingClock())
    with pytest.raises(ResticError, match="may have lost its lock"):
        await restic.backup(tmp_path, ["v"], "", [], print, print)


async def test_a_restic_without_holes_does_not_fill_the_disk(pod: WritingPod, fake_restic: FakeRestic) -> None:
    job = RestoreVolume(source=SavedVolume(handle="v", size_bytes=1 << 60, sparse=True), handle="w")
    with pytest.raises(VolumeJobError, match=r"restic 0\.15 or newer"):
        await reading.restore(fake_restic(), job, pod.volumes, SystemClock(), print)
