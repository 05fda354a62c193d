"""The marks that tell a replica which object its manager process was handling when it ended."""

from __future__ import annotations

import asyncio
import mmap

import pytest

from controlplane.base.event_loop.work_marks import MARK_BYTES, WorkMarks, read_mark


@pytest.fixture
def memory():
    with mmap.mmap(-1, MARK_BYTES) as shared:
        yield shared


async def test_each_step_of_the_work_is_marked_and_no_pause_between(memory):
    marks, seen = WorkMarks(memory), []

    async def work():
        seen.append(read_mark(memory))
        await asyncio.sleep(0)
        seen.append(read_mark(memory))
        return 7

    task = asyncio.ensure_future(marks.run("gc|configmaps/default/loop", work()))
    await asyncio.sleep(0)
    assert read_mark(memory) == ""
    assert await task == 7
    assert seen == ["gc|configmaps/default/loop"] * 2
    assert read_mark(memory) == ""


async def test_tasks_that_the_work_starts_are_marked_too(memory):
    marks = WorkMarks(memory)
    marks.mark_tasks(asyncio.get_running_loop())

    async def look():
        return read_mark(memory)

    async def work():
        return await asyncio.gather(look(), look())

    assert await marks.run("job|default/a", work()) == ["job|default/a"] * 2
    assert await asyncio.create_task(look()) == ""


async def test_errors_and_cancellation_pass_through(memory):
    marks = WorkMarks(memory)

    async def fail():
        await asyncio.sleep(0)
        raise ValueError("as it was")

    with pytest.raises(ValueError, match="as it was"):
        await marks.run("x", fail())
    cleaned = []

    async def wait():
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.append(True)

    task = asyncio.create_task(marks.run("x", wait()))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert cleaned == [True]


def test_a_long_name_is_cut(memory):
    marks = WorkMarks(memory)
    marks.set("é" * MARK_BYTES)
    assert read_mark(memory).startswith("éé")
    marks.set("a")
    assert read_mark(memory) == "a"
