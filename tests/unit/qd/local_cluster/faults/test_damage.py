"""Damage to a data directory: the end of the log, and bits that are flipped and restored. Also the files that shift
clocks."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError
from controlplane.qd.local_cluster.faults.clocks import Clocks, library
from controlplane.qd.local_cluster.faults.damage import flip_bit, last_frame, restore, rot_target
from controlplane.raft.log import encode_frame

FRAMES = [encode_frame(3, number, [bytes([number]) * 20]) for number in (7, 8, 9)]


def log(folder: Path, *frames: bytes) -> Path:
    path = folder / "wal" / f"{3:016x}.wal"
    path.parent.mkdir()
    path.write_bytes(b"".join(frames))
    return path


def test_the_last_frame_is_found_and_cut_in_whole_or_in_part(tmp_path: Path) -> None:
    path = log(tmp_path, *FRAMES)
    tail = last_frame(tmp_path)
    assert tail is not None
    assert (tail.start, tail.end) == (len(FRAMES[0]) + len(FRAMES[1]), sum(map(len, FRAMES)))
    assert tail.cut(5) == len(FRAMES[2]) - 5
    assert path.read_bytes() == FRAMES[0] + FRAMES[1] + FRAMES[2][:5]


def test_the_only_frame_of_a_segment_is_left_alone(tmp_path: Path) -> None:
    log(tmp_path, FRAMES[0])
    assert last_frame(tmp_path) is None
    with pytest.raises(ConfigError, match="cannot be damaged yet"):
        rot_target(tmp_path, "wal")


def test_a_log_that_is_damaged_already_is_not_damaged_more(tmp_path: Path) -> None:
    log(tmp_path, FRAMES[0], FRAMES[1][:-1])
    with pytest.raises(ConfigError, match="damaged already"):
        last_frame(tmp_path)
    with pytest.raises(ConfigError, match="no snapshot yet"):
        rot_target(tmp_path, "snapshot")


def test_a_bit_turns_and_is_put_back(tmp_path: Path) -> None:
    path = log(tmp_path, *FRAMES)
    target, low, high = rot_target(tmp_path, "wal")
    assert (target, low) == (path, 0)
    assert high < len(FRAMES[0]) + len(FRAMES[1]), "the last frame could be taken for a torn one"
    flipped = flip_bit(path, 5, 3)
    assert flipped.before ^ flipped.after == 8
    assert path.read_bytes() != b"".join(FRAMES)
    restore(path, flipped.offset, flipped.before)
    assert path.read_bytes() == b"".join(FRAMES)


def test_what_rots_is_the_newest_snapshot_and_not_what_was_set_aside_or_half_received(tmp_path: Path) -> None:
    """Regression: a bit of such a file was flipped, and this counted as an effective fault."""
    folder = tmp_path / "snapshots"
    folder.mkdir()
    for name in ("1-1.snap", "2-1.snap", "2-1.snap.corrupt", "3-1.snap.corrupt", "4-1-9-ab.part", "5-1.tmp"):
        (folder / name).write_bytes(b"0123456789")
    assert rot_target(tmp_path, "snapshot") == (folder / "2-1.snap", 0, 9)


def test_a_process_gets_a_clock_of_its_own_only_if_there_is_a_file_for_it(tmp_path: Path) -> None:
    """Regression: a process whose clock had been corrected still ran with libfaketime after every later start."""
    clocks = Clocks(tmp_path)
    assert clocks.environment("r1") == {}
    clocks.set("r1", offset_s=-5, rate=2)
    assert (tmp_path / "r1.clock").read_text() == "-5.000s x2\n"
    if library() is not None:
        assert clocks.environment("r1")["FAKETIME_DONT_FAKE_MONOTONIC"] == "1"
        clocks.set("r1", offset_s=5, monotonic=True)
        assert "FAKETIME_DONT_FAKE_MONOTONIC" not in clocks.environment("r1")
    clocks.clear("r1")
    assert clocks.environment("r1") == {}
    clocks.set("r1", offset_s=5)
    clocks.right("r1")
    assert (tmp_path / "r1.clock").read_text() == "+0.000s x1\n"  # a process under libfaketime reads this file
    assert clocks.environment("r1") == {}  # a process that starts now does not use libfaketime
    clocks.set("r1", offset_s=5)
    assert bool(clocks.environment("r1")) == (library() is not None)


#: For each line of input, the program prints the time of its wall clock.
_TELLING_TIME = """
import sys, time
for _ in sys.stdin:
    print(time.time(), flush=True)
"""


@pytest.mark.skipif(library() is None and "CI" not in os.environ, reason="libfaketime is not installed")
def test_a_corrected_clock_of_a_running_process_has_the_right_rate_and_time(tmp_path: Path) -> None:
    """Regression: after clock-skew was healed, libfaketime kept the last rate that the file had named."""
    clocks = Clocks(tmp_path)
    clocks.set("r1", rate=10)
    with subprocess.Popen(
        [sys.executable, "-c", _TELLING_TIME], env={**os.environ, **clocks.environment("r1")},
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0,
    ) as process:  # fmt: skip

        def is_right() -> bool:
            assert process.stdin is not None
            assert process.stdout is not None
            before_s = time.time()
            process.stdin.write(b"\n")
            return before_s - 0.01 <= float(process.stdout.readline()) <= time.time() + 0.01

        def wait_for(*, right: bool) -> None:
            deadline_s = time.monotonic() + 10
            while is_right() != right:
                assert time.monotonic() < deadline_s, f"the clock is still {'wrong' if right else 'right'}"
                time.sleep(0.05)

        wait_for(right=False)
        clocks.right("r1")
        wait_for(right=True)
        time.sleep(0.2)
        assert is_right()


#: Two threads that pass the interpreter's lock back and forth for half a second. The program prints how often.
_HANDING_OVER = """
import queue, threading, time
there, back = queue.SimpleQueue(), queue.SimpleQueue()
def count_up():
    for n in range(20_000):
        pass
def work():
    while there.get():
        count_up()
        back.put(True)
thread = threading.Thread(target=work)
thread.start()
ends_s, count = time.perf_counter() + 0.5, 0
while time.perf_counter() < ends_s:
    there.put(True)
    count_up()
    back.get()
    count += 1
there.put(False)
thread.join()
print(count)
"""


@pytest.mark.skipif(library() is None and "CI" not in os.environ, reason="libfaketime is not installed")
def test_threads_under_a_wall_clock_of_their_own_do_not_wait_a_second_for_each_other(tmp_path: Path) -> None:
    """Regression: the replica stalled for seconds and lost its links."""
    clocks = Clocks(tmp_path)
    clocks.set("r1", offset_s=3600)

    def handed_over() -> tuple[int, int]:
        """Run the program with and without libfaketime at the same time, so that other load on the machine slows
        both."""
        running = [
            subprocess.Popen(
                [sys.executable, "-c", _HANDING_OVER], env={**os.environ, **environment}, stdout=subprocess.PIPE
            )
            for environment in (clocks.environment("r1"), {})
        ]
        under, without = (int(one.communicate(timeout=100)[0]) for one in running)
        return under, without

    under, without = (sum(counts) for counts in zip(*(handed_over() for _ in range(3)), strict=True))
    # Measured: the count is the same as without libfaketime. With libfaketime's fix for timed waits, it is an eighth,
    # or only three times a second.
    assert under > without / 4
