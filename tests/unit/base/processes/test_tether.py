"""Programs that must not outlive their parent."""

import asyncio
import os
import signal
import subprocess
import sys

import psutil
import pytest

from controlplane.base.processes.tether import tethered
from tests.fakes.loop_time import skip_time_until_done
from tests.waiting import eventually


async def test_a_program_reports_its_output_its_errors_and_its_exit_code():
    async with tethered(["sh", "-c", "echo out; echo one >&2; echo >&2; echo two >&2; exit 3"]) as program:
        assert await program.output.read() == b"out\n"
        assert await program.wait() == 3
    assert (list(program.errors), program.error_count, program.has_ended) == (["one", "two"], 2, True)


async def test_the_end_of_the_block_interrupts_the_program_and_closes_its_descriptors():
    descriptors = psutil.Process().num_fds()
    async with tethered(["sh", "-c", "echo $$; exec sleep 60"]) as program:
        pid = int(await program.output.readline())
        assert not program.has_ended
    await asyncio.sleep(0)
    assert await program.wait() == 130
    assert not psutil.pid_exists(pid)
    assert psutil.Process().num_fds() <= descriptors  # garbage of earlier tests may have closed some


async def test_a_program_finishes_its_cleanup_if_the_caller_is_cancelled_meanwhile(tmp_path):
    script = "trap 'touch began; sleep 0.2; echo cleaning; touch done; exit' INT; echo; while :; do sleep 0.02; done"

    async def run():
        async with tethered(["sh", "-c", script], cwd=tmp_path) as program:
            await program.output.readline()

    children, caller = psutil.Process().children(), asyncio.create_task(run())
    await eventually((tmp_path / "began").exists)
    caller.cancel()
    await eventually(lambda: set(psutil.Process().children()) <= set(children))
    assert (tmp_path / "done").exists()


async def test_a_missing_directory_is_an_error_of_the_start(tmp_path):
    with pytest.raises(FileNotFoundError):
        async with tethered(["true"], cwd=tmp_path / "missing"):
            pass


def test_no_fork_handler_runs_when_a_replica_starts_a_program():
    """The handlers of gRPC crash the child now and then. Replicas run on uvloop, whose subprocesses may run them."""
    script = """
import os, uvloop
from controlplane.base.processes.tether import tethered

async def main():
    async with tethered(["true"]) as program:
        print(await program.wait())

os.register_at_fork(after_in_child=lambda: os._exit(99))
uvloop.run(main())
"""
    assert subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False).stdout == "0\n"


async def test_the_block_ends_although_the_program_and_its_helper_are_frozen():
    async with asyncio.timeout(60), tethered(["sh", "-c", "echo $$; exec sleep 600"]) as program:
        pid = int(await program.output.readline())
        os.killpg(program.helper_pid, signal.SIGSTOP)
    assert not psutil.pid_exists(pid)


async def test_a_prefix_that_never_starts_the_helper_is_killed():
    async def run():
        async with tethered(["true"], prefix=["sh", "-c", "echo; exec sleep 600"]) as program:
            await program.output.readline()
            has_started.set()
        return program.has_ended

    has_started = asyncio.Event()
    running = asyncio.create_task(run())
    await has_started.wait()
    await skip_time_until_done(running)
    assert running.result()
