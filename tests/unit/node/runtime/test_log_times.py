"""Times of the lines in a plain log, and following a log while it is rotated."""

from __future__ import annotations

import asyncio
import fcntl
import os
import subprocess
import sys
import threading

import pytest

from controlplane.base.clock import ManualClock, SystemClock
from node.runtime import logs, stdio, terminal_helper
from node.runtime.cri import logs as cri_logs
from node.runtime.log_times import times_file
from node.runtime.log_watcher import LogWatcher
from tests.waiting import eventually


class PlainLog:
    """A log that grows at times that the test chooses."""

    def __init__(self, path):
        self.path = path

    def write(self, text, at_s, *, is_noticed=True):
        with self.path.open("a") as file:
            file.write(text)
        os.utime(self.path, (at_s, at_s))
        if is_noticed:
            assert logs.note_growth(self.path)

    async def read(self, **options):
        chunks = logs.read(self.path, ended=lambda: True, clock=ManualClock(), **options)
        return b"".join([chunk async for chunk in chunks]).decode()

    async def since(self, at_s, **options):
        return await self.read(since_ms=at_s * 1000, **options)


class SteppingClock(ManualClock):
    """Runs the next step whenever a reader waits for more output."""

    def __init__(self, *steps):
        super().__init__()
        self.steps = list(steps)

    async def sleep(self, seconds):
        self.steps.pop(0)()


@pytest.fixture
def log(tmp_path):
    return PlainLog(tmp_path / "0.log")


@pytest.fixture(params=["collapses", "only truncates"])
def file_system(request, monkeypatch):
    if request.param == "only truncates":
        monkeypatch.setattr(logs, "_collapse", lambda *_: False)


async def test_lines_are_chosen_by_when_they_were_written(log):
    for at_s in (10, 20, 30):
        log.write(f"{at_s}\n", at_s)
    assert [await log.since(at_s) for at_s in (5, 10)] == ["10\n20\n30\n"] * 2
    assert [await log.since(at_s) for at_s in (11, 20)] == ["20\n30\n"] * 2
    assert [await log.since(at_s) for at_s in (30, 31)] == ["30\n", ""]


async def test_a_line_that_was_begun_before_is_shown_whole(log):
    log.write("a\nhalf", 10)
    log.write(" and half\nb\n", 20)
    assert await log.since(15) == "half and half\nb\n"


async def test_of_tail_and_since_the_narrower_choice_counts(log):
    for at_s in (10, 20, 30):
        log.write(f"{at_s}\n", at_s)
    assert [await log.since(15, tail_lines=lines) for lines in (0, 1, 3)] == ["", "30\n", "20\n30\n"]


async def test_each_line_has_its_own_time_and_keeps_it_across_rotations(log):
    log.write("a\nb\nha", 10)
    log.write("lf\n\n", 20)
    stamped = await log.read(timestamps=True)
    assert stamped.split("\n") == [
        "1970-01-01T00:00:10.000000000Z a",
        "1970-01-01T00:00:10.000000002Z b",
        "1970-01-01T00:00:10.000000004Z half",
        "1970-01-01T00:00:20.000000003Z ",
        "",
    ]
    assert logs.rotate(log.path, bytes_max=1, files_max=3)
    log.write("written while no agent ran", 30, is_noticed=False)
    assert await log.read(timestamps=True) == f"{stamped}1970-01-01T00:00:30.000000000Z written while no agent ran"
    assert await log.since(25) == "written while no agent ran"


async def test_times_of_removed_files_are_removed(log):
    for at_s in range(1, 100):
        log.write(f"{at_s:09}\n", at_s)
        logs.rotate(log.path, bytes_max=100, files_max=2)
    assert times_file(log.path).stat().st_size < 300
    assert await log.since(98) == "000000098\n000000099\n"


async def test_the_rotated_files_of_an_earlier_release_are_read(log):
    log.path.with_name("0.log.1").write_text("old\n")
    log.write("new\n", 20, is_noticed=False)
    assert await log.read() == await log.since(5) == "old\nnew\n"


async def test_no_line_is_cut_where_files_begin(log, file_system):
    lines = [f"{number:0999}\n" for number in range(40)]
    for at_s, line in enumerate(lines, start=1):
        log.write(line, at_s)
        logs.rotate(log.path, bytes_max=5000, files_max=3)
    kept = (await log.read()).splitlines(keepends=True)
    assert 8 <= len(kept) < 20
    assert kept == lines[-len(kept) :]
    for count in range(1, 9):
        assert await log.read(tail_lines=count) == await log.since(41 - count) == "".join(lines[-count:])


async def test_following_a_log_loses_no_line_in_two_rotations(log, file_system):
    """Regression: the follower went on in the new file, and so lost the end of the old one."""
    lines = [f"{number:04999}\n" for number in range(4)]

    def write_and_rotate_twice():
        for line in lines[1:3]:
            log.write(line, 2)
            assert logs.rotate(log.path, bytes_max=100, files_max=5)
        log.write(lines[3], 3)

    log.write(lines[0], 1)
    clock = SteppingClock(write_and_rotate_twice)
    chunks = [chunk async for chunk in logs.read(log.path, ended=lambda: not clock.steps, clock=clock)]
    assert b"".join(chunks).decode() == "".join(lines)


def test_a_rotation_waits_for_a_writer_that_was_interrupted_in_a_write(log, monkeypatch):
    """Regression: the rotation waited for about a millisecond, and could then truncate output that it had not read."""
    monkeypatch.setattr(logs, "_collapse", lambda *_: False)
    with log.path.open("ab", buffering=0) as writer:
        fcntl.flock(writer, fcntl.LOCK_EX)
        writer.write(b"first half")
        rotation = threading.Thread(target=logs.rotate, args=[log.path], kwargs={"bytes_max": 1, "files_max": 2})
        rotation.start()
        rotation.join(0.05)
        has_waited = rotation.is_alive()
    rotation.join()
    assert has_waited


@pytest.mark.slow
def test_rotations_lose_no_output_of_a_busy_container(log, file_system, monkeypatch):
    monkeypatch.setattr(logs, "_LOCK_TRIES", 60_000)  # the writer may have to wait for a processor or for the disk
    count = 300_000
    with log.path.open("ab") as file, subprocess.Popen(["seq", str(count)], stdout=subprocess.PIPE) as program:
        pipe = program.stdout.fileno()
        helper = [sys.executable, "-IS", terminal_helper.__file__, str(pipe)]
        with subprocess.Popen(helper, stdin=subprocess.DEVNULL, stdout=file, pass_fds=[pipe]) as writer:
            while writer.poll() is None:
                logs.rotate(log.path, bytes_max=20_000, files_max=1000)
    assert asyncio.run(log.read()).split() == [str(number + 1) for number in range(count)]


async def test_the_watcher_notices_each_write_and_closes_its_descriptor(log):
    watcher, before = LogWatcher(), len(os.listdir("/proc/self/fd"))
    log.path.touch()
    watching = asyncio.create_task(watcher.watch(log.path, SystemClock()))
    await eventually(times_file(log.path).exists)
    for at_s in (10, 20):
        size = times_file(log.path).stat().st_size
        log.write(f"{at_s}\n", at_s, is_noticed=False)
        await eventually(lambda size=size: times_file(log.path).stat().st_size > size)
    watching.cancel()
    await asyncio.gather(watching, return_exceptions=True)
    assert await log.since(15) == "20\n"
    assert len(os.listdir("/proc/self/fd")) <= before


async def test_a_follower_of_a_container_runtimes_log_gets_the_end_of_each_rotated_file(log):
    def rotate_in_steps():
        log.write("b\n", 1, is_noticed=False)
        assert cri_logs.move_aside(log.path, 0)

    def finish_and_rotate_again():
        with log.path.with_name("0.log.0").open("a") as renamed:
            renamed.write("c\n")
        for text in ("d\n", "e\n"):
            log.write(text, 1, is_noticed=False)
            cri_logs.finish_rotation(log.path, 5)
            assert text == "e\n" or cri_logs.move_aside(log.path, 0)

    log.write("skipped\na\n", 1, is_noticed=False)
    clock = SteppingClock(rotate_in_steps, finish_and_rotate_again)
    chunks = [chunk async for chunk in cri_logs.follow(log.path, 1, ended=lambda: not clock.steps, clock=clock)]
    assert b"".join(chunks) == b"a\nb\nc\nd\ne\n"


def test_an_agent_uses_its_own_log_writer_after_another_release_was_installed(tmp_path, monkeypatch):
    """Regression: the writer of 0.6.0 crashed on two descriptors, so the container could not print."""
    (tmp_path / "old.py").write_text("import sys; int(sys.argv[1])")
    monkeypatch.setattr(stdio, "_TERMINAL_HELPER", tmp_path / "old.py")
    ours, theirs = zip(os.pipe(), os.pipe(), strict=True)
    for end in theirs:
        os.write(end, b"line\n")
        os.close(end)
    argv = [*stdio._helper_command(), ",".join(map(str, ours))]
    assert subprocess.check_output(argv, stdin=subprocess.DEVNULL, pass_fds=ours) == 2 * b"line\n"
    for end in ours:
        os.close(end)
