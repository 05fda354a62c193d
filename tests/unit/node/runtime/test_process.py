"""The process runtime with real processes: process groups, exits, leftover processes, adoption, limits."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.rand import SystemRand
from node.layout import Layout, read_json
from node.runtime import procs
from node.runtime.base import (
    ContainerInfo,
    ContainerRuntimeError,
    ContainerState,
    CreateError,
    ExecTimeoutError,
    ImageError,
    SandboxConfig,
)
from node.runtime.process import ProcessRuntime
from tests.unit.node.runtime.process_support import UID, alive, run
from tests.unit.node.support import make_pod, python
from tests.waiting import eventually


def _bytes(path: str) -> bytes:
    return Path(path).read_bytes()


async def said(info: ContainerInfo, wanted: str = "\n") -> str:
    await eventually(lambda: wanted in info.log_path.read_text())
    return info.log_path.read_text()


async def test_a_run_has_its_own_directory_environment_log_and_session(
    process_runtime: ProcessRuntime, layout: Layout
) -> None:
    code = (
        "import os, sys\nprint(os.getcwd(), sorted(os.environ), os.getsid(0) == os.getpid())\n"
        "print('err', file=sys.stderr)"
    )
    info = await run(process_runtime, *python(code))
    ended = await process_runtime.wait(info.id)
    assert (ended.exit_code, ended.reason, ended.state) == (0, "Completed", ContainerState.EXITED)
    text = info.log_path.read_text()
    assert str(layout.container_dir(UID, "main")) in text
    assert "['LC_CTYPE', 'PATH', 'POD_IP', 'QD_CONTAINER_ID'] True" in text
    assert "err\n" in text


async def test_a_pod_that_asks_for_a_runtime_class_is_not_run_as_processes(process_runtime: ProcessRuntime) -> None:
    """The pod would be less isolated than its author expects. A pod that was started by a release without
    RuntimeClasses runs on."""
    pod = make_pod("a")
    pod.spec.runtimeClassName = "gvisor"
    config = SandboxConfig(UID, "default", "a", "a", "127.130.1.2", pod)
    with pytest.raises(ContainerRuntimeError, match="RuntimeClass gvisor: this node runs pods as processes") as caught:
        await process_runtime.run_pod_sandbox(config)
    assert caught.value.reason == "FailedCreatePodSandBox"
    await run(process_runtime, "true")
    assert await process_runtime.run_pod_sandbox(config) == "127.130.1.2"


async def test_an_exit_code_and_a_signal_are_told(process_runtime: ProcessRuntime) -> None:
    ended = await process_runtime.wait((await run(process_runtime, "sh", "-c", "exit 3")).id)
    assert (ended.exit_code, ended.signal, ended.reason) == (3, 0, "Error")
    ended = await process_runtime.wait((await run(process_runtime, "sh", "-c", "kill -SEGV $$", attempt=1)).id)
    assert (ended.exit_code, ended.signal) == (139, 11)


async def test_a_command_that_does_not_exist_is_a_start_error(process_runtime: ProcessRuntime) -> None:
    info = await run(process_runtime, "no-such-command")
    assert (info.state, info.reason, info.exit_code) == (ContainerState.EXITED, "StartError", 128)
    assert "no-such-command" in info.message


async def test_what_a_container_leaves_behind_is_killed_with_it(process_runtime: ProcessRuntime) -> None:
    # The script starts a child in its process group, and a daemon with a session of its own.
    script = "sleep 300 & echo $!; setsid sleep 300 & sleep 0.2; echo $!; exit 0"
    info = await run(process_runtime, "sh", "-c", script)
    await process_runtime.wait(info.id)
    pids = [int(line) for line in info.log_path.read_text().split()]
    assert len(pids) == 2
    await eventually(lambda: not any(alive(pid) for pid in pids))


async def test_stop_asks_and_then_kills_the_whole_group(process_runtime: ProcessRuntime) -> None:
    info = await run(process_runtime, "sh", "-c", "trap 'echo asked' TERM; sleep 300 & echo $!; while :; do wait; done")
    child = int((await said(info)).split()[0])
    clock = process_runtime._clock = ManualClock()
    stopping = asyncio.create_task(process_runtime.stop_container(info.id, 5))
    await said(info, "asked")
    clock.advance(5)
    await stopping
    ended = process_runtime.status(info.id)
    assert (ended.exit_code, ended.signal) == (137, 9)
    await eventually(lambda: not alive(child))
    assert not alive(info.pid)


async def test_stop_is_quick_when_the_container_goes_by_itself(process_runtime: ProcessRuntime) -> None:
    info = await run(process_runtime, "sleep", "300", stop_signal="SIGINT")
    await process_runtime.stop_container(info.id, 60)
    assert process_runtime.status(info.id).signal == signal.SIGINT


def test_a_container_hears_a_stop_signal_that_its_agent_was_started_to_ignore(tmp_path: Path) -> None:
    """A shell's `&` and nohup make the agent ignore such signals."""
    spawning = """
import signal, sys, time
from node.runtime import procs
for signum in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
    signal.signal(signum, signal.SIG_IGN)
procs.restore_child_signals()
signal.raise_signal(signal.SIGHUP)  # it goes on ignoring it itself
pid = procs.spawn([sys.executable, "-c", sys.argv[1]], env={}, cwd="/", stdout=1)
"""
    telling = "import signal; print([signal.getsignal(s) == signal.SIG_IGN for s in (2, 3, 1)])"
    done = subprocess.run(
        [sys.executable, "-c", spawning, telling], cwd=Path(__file__).parents[4], stdout=subprocess.PIPE, check=False
    )
    assert (done.returncode, done.stdout) == (0, b"[False, False, False]\n")


async def test_only_the_host_image_is_run(process_runtime: ProcessRuntime) -> None:
    with pytest.raises(ImageError, match="write `image: host`, and a `command`"):
        process_runtime.check_image("nginx")


async def test_a_working_dir_that_does_not_exist_is_refused(process_runtime: ProcessRuntime) -> None:
    with pytest.raises(CreateError, match="/no/such"):
        await run(process_runtime, "true", working_dir="/no/such")


async def test_limits_are_set(process_runtime: ProcessRuntime) -> None:
    code = "import resource,os; input()\nprint(resource.getrlimit(resource.RLIMIT_NOFILE)[0], os.nice(0))"
    base = os.nice(0)
    info = await run(process_runtime, *python(code), open_files_max=100, nice=3, stdin=True)
    typed = process_runtime.open_stdin(info.id)
    os.write(typed, b"\n")
    os.close(typed)
    await process_runtime.wait(info.id)
    assert info.log_path.read_text().split() == ["100", str(min(base + 3, 19))]


async def test_what_cannot_be_recorded_does_not_run(
    process_runtime: ProcessRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: with a terminal, the process ran on beside its successor: the agent killed its process group before
    there was one."""
    save = ProcessRuntime._save

    def full(runtime: ProcessRuntime, run: Any) -> None:
        if run.record.pid and not run.record.finished_at_ms:
            raise OSError("no space left")
        save(runtime, run)

    monkeypatch.setattr(ProcessRuntime, "_save", full)
    monkeypatch.setattr(procs, "kill_group", lambda _pgid, _signum: False)
    with pytest.raises(CreateError, match="no space left"):
        await run(process_runtime, "sleep", "300", tty=True)
    (info,) = process_runtime.list_containers()
    async with asyncio.timeout(60):
        assert (await process_runtime.wait(info.id)).signal == signal.SIGKILL


async def test_a_record_says_how_to_find_its_processes(process_runtime: ProcessRuntime, layout: Layout) -> None:
    info = await run(process_runtime, "sleep", "300")
    record = read_json(layout.record(UID, info.id))
    assert record is not None
    identity = procs.identity_of(info.pid)
    assert identity is not None
    assert (record["pid"], record["pgid"], record["start_ticks"], record["boot_id"], record["finished_at_ms"]) == (
        info.pid,
        info.pid,
        identity.start_ticks,
        identity.boot_id,
        0,
    )
    assert os.getpgid(info.pid) == info.pid


async def test_the_next_runtime_adopts_what_runs_and_sees_its_end(
    process_runtime: ProcessRuntime, layout: Layout
) -> None:
    info = await run(process_runtime, "sleep", "300")
    await process_runtime.close()
    later = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand())
    await later.start()
    assert later.status(info.id).state is ContainerState.RUNNING
    assert later.status(info.id).pid == info.pid
    result = await later.exec_sync(info.id, ["sh", "-c", "echo $POD_IP"], 60)
    assert (result.exit_code, result.output) == (0, "127.130.1.2\n")
    await later.stop_container(info.id, 60)
    ended = later.status(info.id)
    assert (ended.exit_code, ended.reason) == (143, "Error")
    await later.close()
    process_runtime._runs.clear()


async def test_a_terminal_outlives_the_agent_and_nothing_of_it_is_left(
    process_runtime: ProcessRuntime, layout: Layout
) -> None:
    info = await run(process_runtime, "sh", stdin=True, tty=True)
    await process_runtime.close()
    later = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand())
    await later.start()
    typed = later.open_stdin(info.id)
    os.write(typed, b"echo $((6*7))\n")
    os.close(typed)
    await said(info, "42\n")
    helper = later._run(info.id).record.helper_pid
    assert alive(helper)
    await later.stop_container(info.id, 0)
    assert later.status(info.id).signal == signal.SIGKILL
    assert not alive(helper)
    await later.close()
    process_runtime._runs.clear()


async def test_what_is_typed_does_not_go_to_who_has_the_number_of_an_ended_helper(
    process_runtime: ProcessRuntime,
) -> None:
    """Regression: after a restart of the agent, the helper's process ID could be reused, and another program received
    the input."""
    one, other = [
        process_runtime._run((await run(process_runtime, "sleep", "300", stdin=True, stdin_once=True, attempt=n)).id)
        for n in range(2)
    ]
    own = one.record
    one.record = dataclasses.replace(own, helper_pid=other.record.helper_pid)
    with pytest.raises(ContainerRuntimeError, match="has no standard input"):
        os.close(process_runtime.open_stdin(own.id))
    one.record = own
    os.close(process_runtime.open_stdin(own.id))


async def test_a_process_whose_pid_went_to_somebody_else_is_not_adopted(
    process_runtime: ProcessRuntime, layout: Layout
) -> None:
    info = await run(process_runtime, "sleep", "300")
    await process_runtime.stop_container(info.id, 0)
    path = layout.record(UID, info.id)
    record = read_json(path)
    assert record is not None
    # The record of a run that was in progress when its agent died. Its process ID now belongs to this test.
    path.write_text(json.dumps({**record, "pid": os.getpid(), "pgid": os.getpid(), "finished_at_ms": 0}))
    later = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand())
    await later.start()
    assert later.status(info.id).state is ContainerState.EXITED
    await later.close()


@pytest.mark.quick
async def test_exec_has_a_time_and_leaves_nothing(process_runtime: ProcessRuntime) -> None:
    info = await run(process_runtime, "sleep", "300")
    with pytest.raises(ExecTimeoutError, match=r"0\.2 s"):
        await process_runtime.exec_sync(info.id, [sys.executable, "-ISc", "import time; time.sleep(60)"], 0.2)
    result = await process_runtime.exec_sync(info.id, ["sh", "-c", "head -c 300000 /dev/zero | tr '\\0' x; exit 4"], 60)
    assert (result.exit_code, len(result.output)) == (4, 4096)
    with pytest.raises(ContainerRuntimeError, match="cannot run"):
        await process_runtime.exec_sync(info.id, ["no-such-command"], 60)


async def test_a_command_gets_the_containers_environment_though_its_process_wrote_over_it(
    process_runtime: ProcessRuntime,
) -> None:
    """Regression: programs that rename themselves, such as PostgreSQL and nginx, overwrite their environment. Their
    exec probes had no PATH, and the pods were never ready."""
    renaming = (
        "import ctypes, time\n"
        "begin, end = [int(open('/proc/self/stat').read().rpartition(')')[2].split()[n]) for n in (47, 48)]\n"
        "ctypes.memset(begin, 0, end - begin)\nprint('renamed', flush=True)\ntime.sleep(60)"
    )
    info = await run(process_runtime, *python(renaming))
    await said(info, "renamed")
    assert procs.environment_of(info.pid) == {}
    result = await process_runtime.exec_sync(info.id, ["sh", "-c", "echo $POD_IP"], 60)
    assert (result.exit_code, result.output) == (0, "127.130.1.2\n")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run processes as others")
async def test_a_container_of_another_user_works_in_its_directory_and_sees_no_other() -> None:
    with tempfile.TemporaryDirectory() as state:  # other users cannot enter pytest's own directory
        layout = Layout(Path(state))
        layout.prepare()
        runtime = ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand())
        await runtime.start()
        own = layout.container_dir(UID, "main")
        script = f"id -u; id -G; touch here; ls {own}; ls {layout.pods} 2>&1; echo end; sleep 300"
        layout.make_pod("uid-other")
        info = await run(runtime, "sh", "-c", script, run_as=(7, 8, 9))
        text = await said(info, "end\n")
        assert "other" not in text
        assert text.split()[:4] == ["7", "8", "9", "here"]
        assert (await runtime.exec_sync(info.id, ["id", "-u"], 60)).output == "7\n"
        missing = await run(runtime, "no-such-command", attempt=1, run_as=(7, 8))
        assert (missing.reason, "no-such-command" in missing.message) == ("StartError", True)
        await runtime.stop_container(info.id, 0)
        await runtime.close()


async def test_a_runtime_that_never_started_can_be_closed(layout: Layout) -> None:
    """Regression: an agent that could not start printed a traceback instead of the reason."""
    await ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand()).close()


async def test_standard_input_stays_open_for_who_asks(process_runtime: ProcessRuntime) -> None:
    """Regression: a shell with `stdin: true` ended at once, again and again."""
    ended = await process_runtime.wait((await run(process_runtime, "cat")).id)
    assert ended.exit_code == 0
    info = await run(process_runtime, "sh", "-c", "echo begun; cat", attempt=1, stdin=True)
    await said(info)
    assert process_runtime.status(info.id).state is ContainerState.RUNNING


async def test_logs_rotate_under_a_running_process(process_runtime: ProcessRuntime) -> None:
    info = await run(process_runtime, "sh", "-c", "while :; do echo 0123456789012345678901234567890123456789; done")
    await eventually(lambda: info.log_path.stat().st_size > 5000)
    await process_runtime.rotate_logs(4096, 2)
    assert len(_bytes(f"{info.log_path}.1")) > 4096
    await said(info)


@pytest.mark.quick
async def test_a_pods_room_is_removed_only_when_nothing_runs_in_it(
    process_runtime: ProcessRuntime, layout: Layout
) -> None:
    info = await run(process_runtime, "sleep", "300")
    with pytest.raises(ContainerRuntimeError, match="main"):
        await process_runtime.remove_pod_sandbox(UID)
    await process_runtime.stop_container(info.id, 0)
    await process_runtime.remove_pod_sandbox(UID)
    assert not layout.pod(UID).exists()
    assert process_runtime.list_containers() == []


async def test_a_container_can_end_by_a_signal_without_a_name(process_runtime: ProcessRuntime) -> None:
    """Regression: such a container was reported as running forever, and its pod could not be deleted."""
    number = signal.SIGRTMIN + 3
    info = await run(process_runtime, "sh", "-c", f"kill -{number} $$")
    await eventually(lambda: process_runtime.status(info.id).state is ContainerState.EXITED)
    assert process_runtime.status(info.id).message == f"killed by signal {number}"


async def test_an_unknown_stop_signal_is_replaced_by_sigterm(process_runtime: ProcessRuntime) -> None:
    info = await run(process_runtime, "sleep", "300", stop_signal="SIGNONE")
    await process_runtime.stop_container(info.id, 60)
    assert process_runtime.status(info.id).signal == signal.SIGTERM


@pytest.mark.quick
async def test_removing_a_container_removes_only_its_own_files_and_only_after_it_has_ended(
    process_runtime: ProcessRuntime, layout: Layout
) -> None:
    ended = await process_runtime.wait((await run(process_runtime, "echo", "first")).id)
    running = await run(process_runtime, "sleep", "300", attempt=1)
    with pytest.raises(ContainerRuntimeError, match="still runs"):
        await process_runtime.remove_container(running.id)
    await process_runtime.remove_container(ended.id)
    assert [one.id for one in process_runtime.list_containers()] == [running.id]
    for info, is_kept in ((ended, False), (running, True)):
        assert (info.log_path.exists(), layout.record(UID, info.id).exists()) == (is_kept, is_kept)


@pytest.mark.parametrize("program", ["true", "no-such-program"])
async def test_a_run_without_a_living_process_is_known_to_precede_a_reboot(process_runtime, monkeypatch, program):
    """Regression: its record named no boot, so the pod's init containers did not run again."""
    monkeypatch.setattr(procs, "identity_of", lambda _: None)
    assert not (await run(process_runtime, program)).is_before_reboot
    monkeypatch.setattr("node.runtime.record._this_boot", lambda: "the next boot")
    assert [info.is_before_reboot for info in process_runtime.list_containers()] == [True]
