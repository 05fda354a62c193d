"""Exit codes survive the agent, also on kernels that tell them only to a parent."""

from __future__ import annotations

import errno
import os
import resource
import signal
import socket
from pathlib import Path

import psutil
import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.host import kernel
from controlplane.base.rand import SystemRand
from node.runtime import keeper_link
from node.runtime.base import ContainerConfig, ContainerState, CreateError
from node.runtime.process import ProcessRuntime
from node.runtime.procs import MARKER
from node.runtime.run_limits import RunLimits
from tests.unit.node.runtime.process_support import UID, alive, run
from tests.waiting import eventually


@pytest.fixture(params=[True, False], ids=["mounts", "no-mounts"])
async def new_agent(request, layout, monkeypatch):
    monkeypatch.setattr(kernel, "pidfd_exit_status", lambda _: None)
    made = []

    async def start():
        made.append(ProcessRuntime(layout, clock=SystemClock(), rand=SystemRand(), mounts=request.param))
        await made[-1].start()
        return made[-1]

    yield start
    for info in made[-1].list_containers():
        await made[-1].stop_container(info.id, 0)
    await made[-1].close()


async def exiting_on_sigterm(runtime, code):
    """Start a container with a child process. Return the run and the PID of its keeper."""
    info = await run(runtime, "sh", "-c", f"trap 'exit {code}' TERM; sleep 300 & echo $!; wait")
    await eventually(info.log_path.read_text)
    keeper = psutil.Process(info.pid).ppid()
    assert keeper != os.getpid()
    return info, keeper


async def end_without_agent(runtime, info, keeper):
    await runtime.close()
    os.kill(keeper, signal.SIGTERM)
    os.kill(info.pid, signal.SIGTERM)
    await eventually(lambda: not alive(keeper) and not alive(int(info.log_path.read_text())))


@pytest.mark.parametrize(("code", "reason"), [(0, "Completed"), (143, "Error")])
async def test_a_container_that_ends_without_an_agent_has_its_exit_code_and_time(new_agent, layout, code, reason):
    """Regression: the code was 137, so a finished Job ran again."""
    info, keeper = await exiting_on_sigterm(first := await new_agent(), code)
    await end_without_agent(first, info, keeper)
    before_ms, later = SystemClock().wall_ms(), await new_agent()
    ended = later.status(info.id)
    assert (ended.exit_code, ended.signal, ended.reason) == (code, 0, reason)
    assert info.started_at_ms <= ended.finished_at_ms <= before_ms
    await later.remove_container(info.id)
    assert os.listdir(layout.records(UID)) == []


@pytest.mark.parametrize("has_new_agent", [False, True])
async def test_an_exit_code_is_not_guessed_while_the_keeper_is_frozen(new_agent, monkeypatch, has_new_agent):
    """Regression: the code was 137 after 30 s, so a finished Job ran again."""
    tries, wake = [], keeper_link._continue_keeper_of
    monkeypatch.setattr(keeper_link, "_QUICK_TRIES", 1)
    monkeypatch.setattr(keeper_link, "_FROZEN_RETRY_S", 0)
    monkeypatch.setattr(keeper_link, "_continue_keeper_of", tries.append)
    info, keeper = await exiting_on_sigterm(runtime := await new_agent(), 0)
    os.kill(keeper, signal.SIGSTOP)
    os.kill(info.pid, signal.SIGTERM)
    await eventually(lambda: len(tries) > 3_000)
    if has_new_agent:
        await runtime.close()
        runtime = await new_agent()
    assert runtime.status(info.id).state is ContainerState.RUNNING
    monkeypatch.setattr(keeper_link, "_continue_keeper_of", wake)
    assert (await runtime.wait(info.id)).exit_code == 0


async def test_an_oom_kill_is_reported_although_another_agent_has_removed_the_group(new_agent, tmp_path, monkeypatch):
    monkeypatch.setattr(RunLimits, "start", lambda _, one, _config: one.update(memory_group=str(tmp_path)))
    info, keeper = await exiting_on_sigterm(first := await new_agent(), 137)
    (tmp_path / "memory.events").write_text("oom 1\noom_kill 1\n")
    await end_without_agent(first, info, keeper)
    (tmp_path / "memory.events").unlink()
    assert (await new_agent()).status(info.id).reason == "OOMKilled"


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(bytes(32))], ids=["missing", "zeros"])
async def test_a_lost_exit_file_never_counts_as_success(new_agent, layout, damage):
    info, keeper = await exiting_on_sigterm(first := await new_agent(), 0)
    await end_without_agent(first, info, keeper)
    damage(layout.record(UID, info.id).with_suffix(".exit"))
    assert (await new_agent()).status(info.id).reason == "ContainerStatusUnknown"


async def test_a_container_that_a_reboot_has_stopped_does_not_count_as_success(new_agent, monkeypatch):
    """Regression: systemd's last SIGTERM made an unfinished Job succeed."""
    info, keeper = await exiting_on_sigterm(first := await new_agent(), 0)
    await end_without_agent(first, info, keeper)
    monkeypatch.setattr("node.runtime.procs.boot_id", lambda: "next")
    assert (await new_agent()).status(info.id).exit_code == 137


@pytest.mark.parametrize(("signum", "code"), [(signal.SIGKILL, 137), (signal.SIGSTOP, 3)])
async def test_containers_run_and_start_after_their_keeper_was_killed_or_stopped(new_agent, signum, code):
    info, keeper = await exiting_on_sigterm(runtime := await new_agent(), 3)
    os.kill(keeper, signum)
    await eventually(lambda: psutil.Process(keeper).status() in (psutil.STATUS_ZOMBIE, psutil.STATUS_STOPPED))
    assert (await runtime.wait((await run(runtime, "sh", "-c", "exit 4", attempt=1)).id)).exit_code == 4
    assert alive(info.pid)
    await runtime.stop_container(info.id, 60)
    assert runtime.status(info.id).exit_code == code


async def test_a_keeper_without_free_descriptors_is_replaced_and_keeps_its_codes(new_agent):
    info, keeper = await exiting_on_sigterm(runtime := await new_agent(), 3)
    await runtime.wait((await run(runtime, "true", attempt=1)).id)
    resource.prlimit(keeper, resource.RLIMIT_NOFILE, (4, 4))
    assert (await run(runtime, "true", attempt=2)).reason == "StartError"
    assert (await runtime.wait((await run(runtime, "true", attempt=3)).id)).exit_code == 0
    await runtime.stop_container(info.id, 60)
    assert runtime.status(info.id).exit_code == 3


async def test_on_a_full_disk_a_start_fails_and_the_agent_still_learns_the_outcome(new_agent, monkeypatch):
    monkeypatch.setattr(ProcessRuntime, "_exit_file", lambda *_: Path("/dev/full"))
    runtime = await new_agent()
    with pytest.raises(CreateError, match=os.strerror(errno.ENOSPC)):
        await run(runtime, "sleep", "300")
    assert (await runtime.wait(runtime.list_containers()[0].id)).signal == signal.SIGKILL


async def test_a_container_inherits_no_signal_settings_and_no_descriptors_of_the_keeper(new_agent):
    await exiting_on_sigterm(runtime := await new_agent(), 0)
    info = await run(runtime, "sleep", "300", attempt=1)
    await eventually(lambda: sorted(os.listdir(f"/proc/{info.pid}/fd")) == ["0", "1", "2"])
    info = await runtime.wait((await run(runtime, "grep", "SigIgn", "/proc/self/status", attempt=2)).id)
    ignored = int(info.log_path.read_text().split()[1], 16) << 1
    assert not [one for one in (signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE, signal.SIGCHLD) if ignored >> one & 1]


@pytest.mark.parametrize("new_agent", [True], indirect=True)
async def test_a_run_whose_program_has_never_started_is_not_reported_as_failed(new_agent, layout):
    first = await new_agent()
    layout.make_pod(UID)
    await first.create_container(UID, ContainerConfig("main", 0, "host", ["true"], {}))
    await first.close()
    assert (await new_agent()).list_containers() == []


@pytest.mark.parametrize("call", ["_serve", "_spawn"], ids=["before it reads", "after it has read"])
async def test_a_hung_keeper_is_replaced_and_leaves_no_unknown_container(new_agent, monkeypatch, tmp_path, call):
    """Regression: the agent waited without limit."""
    gate = tmp_path / "gate"
    hanging = f"""
def {call}(*args, real={call}):
    while os.path.exists({str(gate)!r}):
        select.select([], [], [], 0.01)
    return real(*args)
if __name__"""
    with monkeypatch.context() as patch:
        patch.setattr(keeper_link, "_SOURCE", keeper_link._SOURCE.replace(b"if __name__", hanging.encode()))
        info, keeper = await exiting_on_sigterm(runtime := await new_agent(), 3)
        gate.touch()
        patch.setattr(keeper_link, "_ANSWER_S", 0.2)
        try:
            assert "keeper has not answered" in (await run(runtime, "sleep", "300", attempt=1)).message
        finally:
            gate.unlink()
    assert (await runtime.wait((await run(runtime, "sh", "-c", "exit 4", attempt=2)).id)).exit_code == 4
    await runtime.stop_container(info.id, 60)
    assert runtime.status(info.id).exit_code == 3
    await eventually(lambda: not alive(keeper))
    marks = {one.info["environ"].get(MARKER) for one in psutil.process_iter(["environ"]) if one.info["environ"]}
    assert marks.isdisjoint(one.id for one in runtime.list_containers())


async def test_an_answer_at_the_timeout_does_not_fail_the_next_start(new_agent, monkeypatch):
    def time_out(_, link):
        patch.undo()
        link.recv(1, socket.MSG_PEEK)
        return False

    runtime = await new_agent()
    with monkeypatch.context() as patch:
        patch.setattr(keeper_link.KeeperLink, "_has_answered", time_out)
        for code in (3, 4):
            info = await run(runtime, "sh", "-c", f"exit {code}", attempt=code)
            assert (await runtime.wait(info.id)).exit_code == code


async def test_a_keeper_that_is_stopped_during_a_start_is_continued(new_agent, monkeypatch):
    """Regression: the agent blocked for 30 s, so its node counted as dead, and its pods resolved no names."""
    stopping = """
def _spawn(*args, real=_spawn):
    select.select([], [], [], 0.05)
    os.kill(os.getpid(), _signal.SIGSTOP)
    return real(*args)
if __name__"""
    monkeypatch.setattr(keeper_link, "_SOURCE", keeper_link._SOURCE.replace(b"if __name__", stopping.encode()))
    runtime = await new_agent()
    assert (await runtime.wait((await run(runtime, "sh", "-c", "exit 4")).id)).exit_code == 4
