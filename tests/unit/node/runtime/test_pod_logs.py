"""The default runtime writes a copy of each log for collectors."""

from __future__ import annotations

import os
import re
import shutil
import threading
from datetime import datetime
from types import SimpleNamespace

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.cleanup import remove_pods
from node.runtime import procs, terminal_helper
from node.runtime.base import ContainerConfig, SandboxConfig
from node.runtime.process import ProcessRuntime
from node.runtime.terminal_helper import CriLogCopy
from tests.e2e.support import wait_until
from tests.waiting import eventually

POD = Pod(metadata={"namespace": "shop", "name": "web", "uid": "u1"})
COPY = "log/pods/shop_web_u1/main/0.log"


def records(path):
    return [line.split(b" ", 1)[1] for line in path.read_bytes().split(b"\n")[:-1]]


def new_runtime(layout, **options):
    return ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand(), **options)


@pytest.fixture
async def runtime(layout, tmp_path, request):
    procs.restore_child_signals()
    made = new_runtime(layout, pod_logs=tmp_path / "log/pods", mounts=getattr(request, "param", False))
    await made.start()
    yield made
    await made.close()


async def start(runtime, script, attempt=0, **fields):
    await runtime.run_pod_sandbox(SandboxConfig("u1", "shop", "web", "web", "127.130.1.2", pod=POD))
    config = ContainerConfig("main", attempt, "host", ("sh", "-c", script), {"PATH": os.defpath}, pod=POD, **fields)
    return await runtime.start_container(await runtime.create_container("u1", config))


async def finish(runtime, script, **fields):
    return await runtime.wait((await start(runtime, script, **fields)).id)


@pytest.mark.parametrize("runtime", [False, True], indirect=True)
async def test_the_copy_names_the_streams_and_the_log_stays_plain(runtime, tmp_path):
    ended = await finish(runtime, "echo out; echo error >/dev/stderr")
    assert sorted(records(tmp_path / COPY)) == [b"stderr F error", b"stdout F out"]
    assert sorted(ended.log_path.read_text().splitlines()) == ["error", "out"]
    (link,) = (tmp_path / "log/containers").iterdir()
    assert re.fullmatch(r"web_shop_main-([0-9a-f]{64})\.log", link.name)[1] == ended.id
    assert link.readlink() == tmp_path / COPY
    assert not link.stat().st_mode & 0o007


async def test_the_output_of_a_terminal_is_copied(runtime, tmp_path):
    await finish(runtime, "echo one; printf two >&2", tty=True)
    assert records(tmp_path / COPY) == [b"stdout F one", b"stdout F two"]


async def test_removing_a_run_keeps_the_files_of_the_next_run(runtime, tmp_path):
    first, second = [await finish(runtime, "echo x", attempt=number) for number in range(2)]
    (tmp_path / f"{COPY}.1").touch()
    await runtime.remove_container(first.id)
    assert {one.name for one in tmp_path.glob("log/**/*.log*")} == {"1.log", f"web_shop_main-{second.id}.log"}


async def test_copying_needs_no_agent_and_cleanup_removes_only_our_files(runtime, layout, tmp_path):
    for folder in ("pods/shop_web_u2", "containers"):
        (tmp_path / "log" / folder).mkdir(parents=True)
    (tmp_path / "log/containers/web_shop_main-1.log").symlink_to(tmp_path / "log/pods/shop_web_u2/main/0.log")
    (tmp_path / "log/containers/web_shop_main-2.log").touch()
    foreign = set(tmp_path.glob("log/*/*"))
    await start(runtime, f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; echo alone; sleep 600")
    await runtime.close()
    (tmp_path / "go").touch()
    try:
        await eventually(lambda: records(tmp_path / COPY) == [b"stdout F alone"], timeout_s=30)
    finally:
        await remove_pods(new_runtime(layout, mounts=False), layout)
    assert set(tmp_path.glob("log/*/*")) == foreign


@pytest.mark.parametrize("has_worked", [False, True])
async def test_pods_start_and_end_if_var_log_is_broken(runtime, layout, tmp_path, has_worked):
    if has_worked:
        await finish(runtime, "true")
        shutil.rmtree(tmp_path / "log")
    (tmp_path / "log").touch()
    assert (await finish(runtime, "echo x", attempt=1)).log_path.read_text() == "x\n"
    await runtime.remove_pod_sandbox("u1")
    assert layout.pod_uids() == []


def test_lines_are_joined_and_split_as_by_containerd(tmp_path):
    copy, full = CriLogCopy(str(tmp_path / "0.log"), 1 << 20), b"x" * 16384
    copy.add(b"stdout", b"a")
    copy.add(b"stderr", b"100%\xff\n\n")
    for printed in (b"b\r", b"\n" + full, b"\n" + full + b"y", b"z", b""):
        copy.add(b"stdout", printed)
    copy.add(b"stderr", b"")
    assert records(tmp_path / "0.log") == [
        b"stderr F 100%\xff",
        b"stderr F ",
        b"stdout F ab",
        b"stdout F " + full,
        b"stdout P " + full,
        b"stdout F yz",
    ]
    times = {line.split()[0].decode() for line in (tmp_path / "0.log").read_bytes().splitlines()}
    assert len(times) == 6
    assert abs(datetime.fromisoformat(max(times)).timestamp() - (tmp_path / "0.log").stat().st_mtime) < 60


@pytest.mark.parametrize(("interval_s", "lines_per_file"), [(0, 3), (600, 23)])
def test_rotation_renames_the_file_and_waits_in_a_burst(tmp_path, monkeypatch, interval_s, lines_per_file):
    monkeypatch.setattr(terminal_helper, "_ROTATION_S", interval_s)
    copy = CriLogCopy(str(tmp_path / "0.log"), 100)
    for number in range(2 * lines_per_file):
        copy.add(b"stdout", b"%03d\n" % number)
    inode = (tmp_path / "0.log").stat().st_ino
    copy.add(b"stdout", b"new\n")
    assert {one.name: len(records(one)) for one in tmp_path.iterdir()} == {"0.log": 1, "0.log.1": lines_per_file}
    assert (tmp_path / "0.log.1").stat().st_ino == inode


def test_a_full_disk_leaves_no_half_record(tmp_path, monkeypatch):
    copy, write = CriLogCopy(str(tmp_path / "0.log"), 4096), os.write
    with monkeypatch.context() as full:
        full.setattr(os, "write", lambda file, data: write(file, data[:-3]))
        copy.add(b"stdout", b"kept\nlost\n")
    copy.add(b"stdout", b"next\n")
    assert records(tmp_path / "0.log") == [b"stdout F kept", b"stdout F next"]


def test_the_parts_of_a_long_line_stay_together_up_to_a_limit(tmp_path):
    """Regression: OpenTelemetry's collector joined the first part with a line of the other stream."""
    copy = CriLogCopy(str(tmp_path / "0.log"), 1 << 20)
    for stream, printed in ((b"stderr", b"x" * 20_000), (b"stdout", b"a\n"), (b"stderr", b"\n" + b"x" * 300_000)):
        copy.add(stream, printed)
    assert [one[:8] for one in records(tmp_path / "0.log")] == [
        b"stdout F",
        b"stderr P",
        b"stderr F",
        *[b"stderr P"] * 18,
    ]


def test_waiting_lines_of_the_other_stream_do_not_split_a_line_of_the_log(monkeypatch):
    logged, (out, error) = [], (os.pipe(), os.pipe())
    monkeypatch.setattr(terminal_helper, "_log", logged.append)
    streams = {out[0]: b"stdout", error[0]: b"stderr"}
    for to_out, to_error in ((b"a", b"1\n"), (b"b\n", b"2"), (b"c\n", b"3\n")):
        os.write(out[1], to_out)
        os.write(error[1], to_error)
        streams = terminal_helper._forward(streams, None)
    for descriptor in (*out, *error):
        os.close(descriptor)
    assert b"".join(logged) == b"1\nab\n23\nc\n"


def test_a_copy_gives_its_room_back_on_a_nearly_full_disk(tmp_path, monkeypatch) -> None:
    copy = CriLogCopy(str(tmp_path / "0.log"), 10**6)
    copy.add(b"stdout", b"old\n")
    (tmp_path / "0.log.1").write_text("older")
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_bavail=5, f_blocks=100, f_frsize=4096))
    copy.add(b"stdout", b"new\n")
    assert (tmp_path / "0.log").read_text().split()[1:] == ["stdout", "F", "new"]
    assert not (tmp_path / "0.log.1").exists()


def test_the_copy_of_a_silent_container_also_gives_its_room_back(tmp_path, monkeypatch) -> None:
    reading, writing = os.pipe()
    for name in ("0.log", "0.log.1"):
        (tmp_path / name).write_text("old")
    monkeypatch.setattr("sys.argv", ["helper", str(reading), str(tmp_path / "0.log"), "100"])
    monkeypatch.setattr(terminal_helper, "_ROOM_CHECK_MS", 1)
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_bavail=5, f_blocks=100, f_frsize=4096))
    helper = threading.Thread(target=terminal_helper.main)
    helper.start()
    try:
        wait_until(lambda: not (tmp_path / "0.log.1").exists() and not (tmp_path / "0.log").read_text(), 60)
    finally:
        os.close(writing)
        helper.join()
        os.close(reading)
