"""Processes end when they receive a signal, however busy they are."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

_HEAD = """
import asyncio, os, signal, sys
import uvloop
from controlplane.base.processes.signals import on_signals

async def main():
    stop = asyncio.Event()
    on_signals({signal.SIGTERM: stop.set, signal.SIGINT: stop.set}, limit_s=0.4, while_busy="busy" in sys.argv)
    print("up", flush=True)
"""
_TAIL = """
(uvloop.run if "uvloop" in sys.argv else asyncio.run)(main())
"""
_ENDS = "    await stop.wait()\n    print('ended', flush=True)\n"
_SPINS = "    while True: pass\n"
_TAKES_ITS_TIME = (
    "    await stop.wait()\n    await asyncio.sleep(2.1)\n    print('ended', flush=True)\n    os._exit(0)\n"
)


def told(program: str, *arguments: str, signum: int = signal.SIGTERM) -> tuple[int, str, str]:
    """Send a signal to a program after its first output. Return its exit code and its other output."""
    with subprocess.Popen(
        [sys.executable, "-c", program, *arguments], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        try:
            assert process.stdout.readline() == "up\n"
            time.sleep(0.05)  # lets the program continue to its next statement
            process.send_signal(signum)
            out, err = process.communicate(timeout=20)
        finally:
            process.kill()
    return process.returncode, out, err


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_a_process_that_spins_is_ended_and_shows_where(loop: str) -> None:
    """Regression: replicas whose event loop was stuck in a computation ignored SIGTERM."""
    code, _, err = told(_HEAD + _SPINS + _TAIL, loop)
    assert code == 1
    assert 'File "<string>", line 10 in main' in err


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGINT])
def test_a_process_that_waits_ends_by_itself(loop: str, signum: int) -> None:
    patient = _HEAD.replace("limit_s=0.4", "limit_s=60")  # on a busy machine, Python needs longer than that to exit
    assert told(patient + _ENDS + _TAIL, loop, signum=signum) == (0, "ended\n", "")


def test_a_process_that_is_not_busy_may_be_given_all_its_time() -> None:
    patient = _HEAD.replace("limit_s=0.4", "limit_s=2")  # a pause of the machine also blocks the event loop
    assert told(patient + _TAKES_ITS_TIME + _TAIL, "busy") == (0, "ended\n", "")
    assert told(_HEAD + _SPINS + _TAIL, "busy")[0] == 1
    assert told(_HEAD + _TAKES_ITS_TIME + _TAIL)[:2] == (1, "")


_REPLICA = """
import sys
from pathlib import Path
from controlplane.replica.config import ReplicaConfig
from controlplane.raft.config import MemberConfig
from controlplane.replica import app

async def spin(*_arguments, **_settings):
    print("up", flush=True)
    while True: pass

app.STOP_S, app.supervise = 0.2, spin
member = MemberConfig("r1", "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")
app.run(ReplicaConfig(name="r1", data_dir=Path(sys.argv[1]), initial_cluster=(member,)))
"""
_AGENT = """
import sys
from node import __main__ as program

async def spin(_agent):
    print("up", flush=True)
    while True: pass

program.STOP_S, program.Agent.run = 0.2, spin
sys.argv = ["node", "--name=n", "--endpoints=127.0.0.1:1", f"--state-dir={sys.argv[1]}"]
program.main()
"""


@pytest.mark.parametrize("program", [pytest.param(_REPLICA, id="replica"), pytest.param(_AGENT, id="agent")])
def test_a_replica_and_an_agent_end_though_their_event_loop_spins(program: str, tmp_path: Path) -> None:
    code, _, err = told(program, str(tmp_path))
    assert code == 1
    assert " in spin" in err
