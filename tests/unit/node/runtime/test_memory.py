"""Memory limits: the memory in use counts, and a container that exceeds its limit is killed and reported as
OOMKilled."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.rand import SystemRand
from controlplane.pb.k8s.core_v1_pb2 import Container, ResourceRequirements
from controlplane.pb.k8s.resource_pb2 import Quantity
from node.layout import Layout
from node.rules.resize import ContainerSize
from node.runtime import memory
from node.runtime.base import ContainerConfig, ContainerInfo, ContainerRuntimeError, SandboxConfig
from node.runtime.control_groups import ControlGroups, pods_group_of, was_out_of_memory
from node.runtime.process import ProcessRuntime
from tests.unit.node.support import python
from tests.waiting import eventually

LIMIT = 64 * 2**20


async def run(runtime: ProcessRuntime, code: str, **options) -> ContainerInfo:
    await runtime.run_pod_sandbox(SandboxConfig("uid-a", "default", "a", "a", "127.130.1.2"))
    env = {"PATH": os.environ["PATH"]}
    config = ContainerConfig("main", 0, "host", python(code), env, memory_bytes_max=LIMIT, **options)
    return await runtime.start_container(await runtime.create_container("uid-a", config))


async def test_a_program_that_reserves_much_and_uses_little_runs(process_runtime: ProcessRuntime) -> None:
    """Regression: a limit of 128 MiB ended Java, Node and Go programs at once, because they reserve gigabytes of
    addresses."""
    reserving = "import mmap, time\nmmap.mmap(-1, 2**34, mmap.MAP_PRIVATE, mmap.PROT_READ)\ntime.sleep(0.6)"
    ended = await process_runtime.wait((await run(process_runtime, reserving)).id)
    assert (ended.exit_code, ended.reason) == (0, "Completed")


async def test_a_program_that_uses_more_than_its_limit_is_killed_for_it(process_runtime: ProcessRuntime) -> None:
    info = await run(process_runtime, "import time\nhoard = b'x' * (100 * 2**20)\ntime.sleep(60)")
    ended = await process_runtime.wait(info.id)
    assert (ended.exit_code, ended.signal, ended.reason) == (137, 9, "OOMKilled")
    assert str(LIMIT) in ended.message


async def test_an_oom_kill_keeps_the_termination_message_from_the_log(process_runtime: ProcessRuntime) -> None:
    code = "import time\nprint('loading', flush=True)\nhoard = b'x' * (100 * 2**20)\ntime.sleep(60)"
    info = await run(process_runtime, code, container=Container(terminationMessagePolicy="FallbackToLogsOnError"))
    ended = await process_runtime.wait(info.id)
    assert (ended.reason, ended.message) == ("OOMKilled", "loading\n")


async def test_a_running_program_gets_another_limit_but_none_below_its_usage(process_runtime: ProcessRuntime) -> None:
    def size(limit: str) -> ContainerSize:
        return ContainerSize(ResourceRequirements(limits={"memory": Quantity(string=limit)}), ResourceRequirements())

    growing = (
        "import signal, time\nsignal.pthread_sigmask(signal.SIG_BLOCK, [10])\nheld = b'x' * 2**23\nprint(flush=True)\n"
        "signal.sigwait([10])\nmore = b'x' * (40 * 2**20)\ntime.sleep(60)"
    )
    info = await run(process_runtime, growing)
    await eventually(info.log_path.read_text)
    with pytest.raises(ContainerRuntimeError, match=r"memory limit \(\d+\) below current usage"):
        await process_runtime.update_resources(info.id, size("4Mi"))
    await process_runtime.update_resources(info.id, size("128Mi"))
    await process_runtime.update_resources(info.id, size("32Mi"))
    os.kill(info.pid, 10)
    ended = await process_runtime.wait(info.id)
    assert (ended.reason, str(32 * 2**20) in ended.message) == ("OOMKilled", True)


async def test_the_memory_of_its_children_counts(process_runtime: ProcessRuntime) -> None:
    hoarding = "if not os.fork():\n  hoard = b'x' * (30 * 2**20)\n  break\n"
    forking = f"import os, time\nfor _ in range(3):\n {hoarding}time.sleep(60)"
    ended = await process_runtime.wait((await run(process_runtime, forking)).id)
    assert ended.reason == "OOMKilled"


async def test_memory_that_its_processes_share_counts_once(process_runtime: ProcessRuntime) -> None:
    """Servers that fork workers after they loaded the program share such memory."""
    forking = "import os, time\nshared = b'x' * (40 * 2**20)\nos.fork() and os.fork()\ntime.sleep(0.8)"
    ended = await process_runtime.wait((await run(process_runtime, forking)).id)
    assert ended.reason == "Completed"


def test_workers_that_end_together_are_not_taken_for_larger_than_they_were(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after one worker had ended, the shared memory was counted again for each other worker, and these were
    killed."""
    seen = iter([LIMIT // 3, LIMIT // 2, LIMIT, 0, 0, LIMIT])
    monkeypatch.setattr(memory, "_children", lambda: {1: [2, 3]})
    monkeypatch.setattr(memory, "_resident_bytes", lambda _: LIMIT)
    monkeypatch.setattr(memory, "used_bytes", lambda _: next(seen))
    assert memory.used_shares({1: LIMIT}) == {1: 1.0}


def test_a_look_at_a_program_costs_no_more_if_it_has_many_threads() -> None:
    """Regression: ten idle containers of 40 threads each cost the agent a sixth of a processor."""

    def reads() -> int:
        return int(Path("/proc/thread-self/io").read_text().split("syscr: ")[1].split()[0])

    threads = "for _ in range(400): threading.Thread(target=time.sleep, args=(60,), daemon=True).start()"
    code = f"import threading, time\n{threads}\nprint(flush=True)\ntime.sleep(60)"
    with subprocess.Popen(python(code), stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        program.stdout.readline()
        before = reads()
        memory.used_shares({program.pid: LIMIT})
        cost = reads() - before
        program.kill()
    processes = sum(entry.name.isdigit() for entry in Path("/proc").iterdir())
    assert cost < 2 * processes + 200


async def test_a_container_far_below_its_limit_is_looked_at_less_often(
    layout: Layout, monkeypatch: pytest.MonkeyPatch
) -> None:
    share, looks = 0.1, 0

    def used_shares(limits: Mapping[int, int], beside: object) -> dict[int, float]:
        nonlocal looks
        looks += len(limits)
        return dict.fromkeys(limits, share)

    async def looks_in_2_s() -> int:
        before = looks
        for _ in range(8):
            await eventually(lambda: clock._sleepers)
            clock.advance(0.25)
            await eventually(lambda: clock._sleepers)  # a thread does the measuring
        return looks - before

    monkeypatch.setattr(memory, "used_shares", used_shares)
    monkeypatch.setattr(ControlGroups, "find", lambda **_: None)
    clock = ManualClock()
    runtime = ProcessRuntime(layout, clock=clock, rand=SystemRand())
    await runtime.start()
    info = await run(runtime, "import time\ntime.sleep(60)")
    await looks_in_2_s()
    assert await looks_in_2_s() == 2
    share = 0.9
    await looks_in_2_s()
    assert await looks_in_2_s() == 8
    await runtime.stop_container(info.id, 0)
    await runtime.close()


async def test_an_adopted_container_keeps_its_limit(process_runtime: ProcessRuntime, layout: Layout) -> None:
    hoarding = "import time\ninput()\nhoard = b'x' * (100 * 2**20)\ntime.sleep(60)"
    info = await run(process_runtime, hoarding, stdin=True)
    await process_runtime.close()
    later = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand())
    await later.start()
    typed = later.open_stdin(info.id)
    os.write(typed, b"\n")
    os.close(typed)
    ended = await later.wait(info.id)
    assert (ended.exit_code, ended.reason) == (137, "OOMKilled")
    await later.close()
    process_runtime._runs.clear()


async def test_an_end_that_nobody_saw_is_known_from_the_control_group(
    process_runtime: ProcessRuntime, layout: Layout, tmp_path: Path
) -> None:
    info = await run(process_runtime, "import time\ntime.sleep(60)")
    await process_runtime.stop_container(info.id, 0)
    (tmp_path / "memory.events").write_text("oom_kill 2\n")
    path = layout.record("uid-a", info.id)
    record = {**json.loads(path.read_text()), "finished_at_ms": 0, "memory_group": str(tmp_path)}
    path.write_text(json.dumps(record))
    later = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand())
    await later.start()
    assert (later.status(info.id).exit_code, later.status(info.id).reason) == (137, "OOMKilled")
    await later.close()


# -- control groups: the files a kernel would serve, as plain ones --------------------------------------------------


def _proc(tmp_path: Path, *, mounted: str, own: str, unified: bool) -> Path:
    """Make the /proc/self of a process in the control group ``own``, where the group ``mounted`` is visible."""
    (tmp_path / "groups").mkdir()
    kind = "cgroup2 cgroup2 rw" if unified else "cgroup cgroup rw,memory"
    (tmp_path / "mountinfo").write_text(
        f"22 1 0:20 / /proc rw - proc proc rw\n30 1 0:26 {mounted} {tmp_path}/groups rw - {kind}\n"
    )
    (tmp_path / "cgroup").write_text(f"0::{own}\n" if unified else f"5:cpu:/x\n4:memory:{own}\n0::/\n")
    return tmp_path


@pytest.mark.parametrize("unified", [True, False])
def test_a_container_gets_a_group_with_its_limit(tmp_path: Path, unified: bool) -> None:
    proc = _proc(tmp_path, mounted="/docker/a", own="/docker/a", unified=unified)
    (tmp_path / "groups/cgroup.controllers").write_text("cpu memory")
    (tmp_path / "groups/cgroup.subtree_control").write_text("cpu")
    groups = ControlGroups.find(proc)
    assert groups is not None
    with subprocess.Popen(["sleep", "60"]) as process:
        group = groups.hold("c1", process.pid, 1000)
        process.kill()
    limit, told = ("memory.max", "memory.events") if unified else ("memory.limit_in_bytes", "memory.oom_control")
    assert (group / limit).read_text() == "1000"
    assert (group / "cgroup.procs").read_text() == str(process.pid)
    assert not was_out_of_memory(group)
    (group / told).write_text("oom 1\noom_kill 1\n")
    assert was_out_of_memory(group)


@pytest.mark.parametrize("unified", [True, False])
def test_processor_time_is_limited_in_the_same_way(tmp_path: Path, unified: bool) -> None:
    proc = _proc(tmp_path, mounted="/docker/a", own="/docker/a", unified=unified)
    (tmp_path / "mountinfo").write_text((tmp_path / "mountinfo").read_text().replace("rw,memory", "rw,cpu"))
    (tmp_path / "cgroup").write_text((tmp_path / "cgroup").read_text().replace("5:cpu:/x", "5:cpu:/docker/a"))
    (tmp_path / "groups/cgroup.controllers").write_text("cpu memory")
    (tmp_path / "groups/cgroup.subtree_control").write_text("memory")
    groups = ControlGroups.find(proc, "cpu")
    assert groups is not None
    group = groups.slow_down("c1", os.getpid(), 250)
    assert (group / "cgroup.procs").read_text()
    if unified:
        assert (group / "cpu.max").read_text() == "25000 100000"
        assert (tmp_path / "groups/cgroup.subtree_control").read_text() == "+cpu"
    else:
        assert (group / "cpu.cfs_quota_us").read_text() == "25000"


def test_a_user_who_may_not_create_groups_has_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each agent of a plain user warned that it could not create the group for its pods."""
    monkeypatch.setattr(os, "access", lambda _path, _mode: False)
    assert ControlGroups.find(_proc(tmp_path, mounted="/", own="/", unified=False)) is None


@pytest.mark.parametrize("unified", [True, False])
def test_a_group_that_somebody_else_manages_is_not_divided(tmp_path: Path, unified: bool) -> None:
    assert ControlGroups.find(_proc(tmp_path, mounted="/", own="/user.slice/session-1", unified=unified)) is None


@pytest.mark.parametrize(
    ("unified", "expected"),
    [
        (True, {"memory.max": "max", "cpu.max": "max 100000"}),
        (False, {"memory.limit_in_bytes": "-1", "memory.memsw.limit_in_bytes": "-1", "cpu.cfs_quota_us": "-1"}),
    ],
)
def test_a_resize_to_zero_removes_the_limit(tmp_path: Path, unified: bool, expected: dict[str, str]) -> None:
    """Regression: the group got a limit of 0 bytes, with which the kernel kills the container."""
    groups = ControlGroups(tmp_path, unified=unified)
    (group := tmp_path / "quarterdeck-c1").mkdir()
    groups.hold("c1", os.getpid(), 0)
    groups.slow_down("c1", os.getpid(), 0)
    assert {name: (group / name).read_text() for name in expected} == expected


@pytest.mark.parametrize(("subgroup", "gets_scope"), [("/agent", True), ("/agent", False), ("", True)])
def test_the_pods_of_a_delegated_service_get_a_scope_or_else_the_services_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, subgroup: str, gets_scope: bool
) -> None:
    """Regression: with controllers enabled in the service's group, systemd could not restart it while pods ran."""
    proc = _proc(tmp_path, mounted="/", own=f"/system.slice/qd.service{subgroup}", unified=True)  # none before 254
    unit, scope = (tmp_path / "groups/system.slice" / name for name in ("qd.service", "qd-pods.scope"))
    (unit / "agent").mkdir(parents=True)
    (unit / "cgroup.controllers").write_text("memory")
    (unit / "cgroup.subtree_control").write_text("")
    (tmp_path / "systemd-run").write_text(f"#!/bin/sh\n{f'cp -r {unit} {scope}' if gets_scope else 'false'}\n")
    (tmp_path / "systemd-run").chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    assert ControlGroups.find(proc) is None
    # The kernel's file system stores this attribute. The file system of the tests may not support such attributes.
    marked = {(unit, "user.delegate"): b"1"}
    monkeypatch.setattr(os, "getxattr", lambda path, name: marked.get((path, name), b""))
    groups = ControlGroups.find(proc)
    assert groups is not None
    assert groups.hold("c1", os.getpid(), 1000).parent == (scope if gets_scope else unit)
    assert (unit / "cgroup.subtree_control").read_text() == ("" if gets_scope else "+memory")
    groups.pods_group(tmp_path).mkdir()
    assert pods_group_of(tmp_path, proc) == [groups.pods_group(tmp_path)], "evictions watch this group"


def test_a_group_without_the_memory_controller_is_of_no_use(tmp_path: Path) -> None:
    proc = _proc(tmp_path, mounted="/", own="/", unified=True)
    (tmp_path / "groups/cgroup.controllers").write_text("cpu io")
    assert ControlGroups.find(proc) is None


def test_a_group_that_has_processes_is_of_no_use(tmp_path: Path) -> None:
    proc = _proc(tmp_path, mounted="/", own="/", unified=True)
    (tmp_path / "groups/cgroup.controllers").write_text("memory")
    (tmp_path / "groups/cgroup.subtree_control").mkdir()  # a directory in place of the file makes writing fail
    assert ControlGroups.find(proc) is None


def test_in_a_container_the_processes_leave_the_top_group_and_later_agents_find_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: the kernel gives no controllers to the groups below a group with processes, so there were no limits.
    ``tests/containers/test_cgroup_v2.py`` has the same case with a real kernel."""
    proc, top, write = _proc(tmp_path, mounted="/", own="/", unified=True), tmp_path / "groups", Path.write_text
    for name, text in {"controllers": "memory", "subtree_control": "", "type": "domain", "procs": "1"}.items():
        (top / f"cgroup.{name}").write_text(text)

    def write_as_kernel(path: Path, text: str) -> None:
        if path.name == "cgroup.subtree_control" and (top / "cgroup.procs").read_text():
            raise OSError("Device or resource busy")
        if path == top / "init/cgroup.procs":
            write(top / "cgroup.procs", "")
            write(proc / "cgroup", "0::/init\n")
        write(path, text)

    monkeypatch.setattr(Path, "write_text", write_as_kernel)
    for _ in range(2):
        groups = ControlGroups.find(proc)
        assert groups is not None
        assert groups.hold("c1", os.getpid(), 1000).parent == top
