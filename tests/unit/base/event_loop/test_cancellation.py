"""A cancelled task ends, even if a cleanup or a child fails at that moment."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.event_loop.cancellation import TaskGroup, keep_cancellation, shared_task, shielded
from controlplane.client.fenced import NotLeadingError
from controlplane.client.workqueue import WorkQueue
from tests.waiting import settle


async def forever() -> None:
    await asyncio.Event().wait()


async def fail() -> None:
    raise OSError("no space")


async def fail_when_cancelled() -> None:
    try:
        await forever()
    finally:
        await fail()


async def with_failing_cleanup(work) -> None:
    try:
        await work
    finally:
        with keep_cancellation():
            await fail()


async def ends_as_cancelled(work) -> bool:
    task = asyncio.create_task(work)
    await settle(30)
    assert task.cancel()
    await settle(30)
    return task.cancelled()


async def test_the_error_of_a_cleanup_is_logged_and_does_not_replace_the_cancellation(caplog):
    assert await ends_as_cancelled(with_failing_cleanup(forever()))
    assert "function=with_failing_cleanup error=OSError('no space')" in caplog.text


async def test_without_a_cancellation_the_error_of_a_cleanup_is_raised():
    with pytest.raises(OSError, match="no space"):
        await with_failing_cleanup(asyncio.sleep(0))


async def test_a_timeout_stays_a_timeout_if_the_cleanup_fails():
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await with_failing_cleanup(forever())


async def test_a_cleanup_can_catch_the_errors_of_the_functions_that_it_calls():
    caught = []

    async def work() -> None:
        try:
            await forever()
        finally:
            try:
                await with_failing_cleanup(asyncio.sleep(0))
            except OSError as error:
                caught.append(error)

    assert await ends_as_cancelled(work())
    assert caught


async def test_a_cancellation_that_was_replaced_inside_the_block_is_raised_again():
    async def attempt() -> None:
        with keep_cancellation():
            await fail_when_cancelled()

    assert await ends_as_cancelled(attempt())


async def test_a_failing_exit_of_a_context_manager_keeps_the_cancellation():
    class Connection:
        async def __aenter__(self) -> None:
            pass

        async def __aexit__(self, _kind, error, _traceback) -> None:
            with keep_cancellation(error):
                await fail()

    async def work() -> None:
        async with Connection():
            await forever()

    assert await ends_as_cancelled(work())


async def in_group(*children, body_waits: bool) -> None:
    async with TaskGroup() as group:
        for child in children:
            group.create_task(child)
        if body_waits:
            await forever()


@pytest.mark.parametrize("body_waits", [False, True])
async def test_a_cancelled_group_is_cancelled_although_a_child_fails(body_waits):
    assert await ends_as_cancelled(in_group(fail_when_cancelled(), body_waits=body_waits))


@pytest.mark.parametrize("body_waits", [False, True])
async def test_a_group_can_be_cancelled_while_it_stops_after_a_failure(body_waits):
    async def stop_slowly() -> None:
        try:
            await forever()
        finally:
            await settle(30)

    assert await ends_as_cancelled(in_group(stop_slowly(), fail(), body_waits=body_waits))


@pytest.mark.parametrize("body_waits", [False, True])
async def test_the_failure_of_a_child_is_not_mistaken_for_a_cancellation(body_waits):
    with pytest.raises(ExceptionGroup), keep_cancellation():
        await in_group(forever(), fail(), body_waits=body_waits)
    assert not asyncio.current_task().cancelling()


@pytest.mark.parametrize("raises", [False, True])
async def test_a_work_queue_stops_although_its_work_loses_the_cancellation(raises):
    """Regression: a CronJob's status write failed in a ``finally``, so its manager never finished the term."""

    async def work(_key: str) -> None:
        try:
            await forever()
        except asyncio.CancelledError:
            if raises:
                raise NotLeadingError("the write was not sent") from None

    queue = WorkQueue("loses", ManualClock())
    queue.add("a")
    assert await ends_as_cancelled(queue.run_workers(work, 2))


async def test_a_work_queue_does_not_continue_with_fewer_workers():
    async def work(_key: str) -> None:
        raise asyncio.CancelledError

    queue = WorkQueue("dies", ManualClock())
    queue.add("a")
    running = asyncio.create_task(queue.run_workers(work, 2))
    await settle(30)
    assert "dies-worker-0 was cancelled" in repr(running.exception())


@pytest.mark.provokes("shared_task_failed")
@pytest.mark.parametrize(
    ("error", "is_logged"), [(StatusError(Code.UNAVAILABLE, "stopped"), False), (KeyError(), True)]
)
async def test_a_shared_task_without_callers_logs_a_bug_but_no_refusal(caplog, error, is_logged):
    """Regression: a stopping replica logged "Task exception was never retrieved"."""

    async def fail():
        raise error

    await asyncio.wait({shared_task(fail())})
    await asyncio.sleep(0)
    assert bool(caplog.records) == is_logged


async def test_shielded_logs_a_failure_after_a_cancellation_as_info(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "quarterdeck.cancellation")
    work = asyncio.get_running_loop().create_future()
    leaving = asyncio.create_task(shielded(work))
    staying = asyncio.create_task(shielded(work))
    await settle()
    leaving.cancel()
    await settle()
    work.set_exception(StatusError(Code.UNAVAILABLE, "no leader"))
    with pytest.raises(StatusError, match="no leader"):
        await staying
    assert leaving.cancelled()
    await settle()
    assert [record.levelname for record in caplog.records] == ["INFO"]


async def test_a_child_that_fails_during_a_cancellation_interrupts_no_cleanup() -> None:
    cleaned = asyncio.Event()

    async def child() -> None:
        try:
            await forever()
        finally:
            raise ValueError("in the cleanup")

    async def parent() -> None:
        try:
            async with TaskGroup() as group:
                group.create_task(child())
        finally:
            await asyncio.sleep(0)
            cleaned.set()

    task = asyncio.create_task(parent())
    await settle()
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert cleaned.is_set()
