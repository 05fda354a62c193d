"""Keeps other errors from replacing a cancellation.

asyncio delivers a cancellation once, as an exception. If a cleanup fails while that exception passes, Python raises the
cleanup's error instead. A retry loop then catches the error and continues, and the task never ends.
``tests/tidy/test_cancellation.py`` finds the code that needs this module.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from types import TracebackType
from typing import Any, Self

from controlplane.base.errors import StatusError

__all__ = ["TaskGroup", "despite_cancellation", "keep_cancellation", "shared_task", "shielded"]

log = logging.getLogger("quarterdeck.cancellation")


async def despite_cancellation(work: Awaitable[object]) -> None:
    """Wait for work. A cancellation takes effect only when the work has ended."""
    task, cancellation = asyncio.ensure_future(work), None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation is not None:
        raise cancellation from task.exception()
    task.result()


async def shielded[T](work: Awaitable[T]) -> T:
    """Return the result of work that continues if the caller is cancelled.

    A failure after the cancellation is logged in one line. ``asyncio.shield`` would log it with a traceback, even if it
    is an ordinary refusal that other callers receive.
    """
    future = asyncio.ensure_future(work)
    if not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError:
            future.remove_done_callback(_note_failure)  # so that several cancelled callers cause one line
            future.add_done_callback(_note_failure)
            raise
    return future.result()


def _note_failure(future: asyncio.Future[Any]) -> None:
    if not future.cancelled() and (error := future.exception()) is not None:
        log.info("event=shielded_work_failed error=%r", error)


def keep_cancellation(pending: BaseException | None = None) -> _Guard:
    """Guard a block whose error could replace a cancellation::

        try:
            await work()
        finally:
            with keep_cancellation():
                await write_status()

    If the block fails during a cancellation, its error is logged and CancelledError is raised. The cancellation may be
    the exception that the calling function handles, or arrive while the block runs. Otherwise the error passes.

    Args:
        pending: in ``__aexit__``, the exception that ends the ``async with``.
    """
    caller, handled = sys._getframe(1), sys.exception()
    # A function that is merely called by a cleanup raises its errors as usual, because the cleanup may expect them.
    if handled is not None and handled.__traceback__ is not None and handled.__traceback__.tb_frame is caller:
        pending = handled
    return _Guard(caller.f_code.co_qualname, is_cancelled=isinstance(pending, asyncio.CancelledError))


class _Guard:
    def __init__(self, function: str, *, is_cancelled: bool = False) -> None:
        self._function = function
        self._is_cancelled = is_cancelled
        self._requests = _cancel_requests()

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, Exception) and (self._is_cancelled or _cancel_requests() > self._requests):
            log.warning("event=failed_while_cancelled function=%s error=%r", self._function, error)
            raise asyncio.CancelledError from error


def _cancel_requests() -> int:
    try:
        task = asyncio.current_task()
    except RuntimeError:  # the garbage collector closes a coroutine whose loop has ended
        return 0
    return 0 if task is None else task.cancelling()


def shared_task[T](work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a request that several callers await through :func:`shielded`. If they are all cancelled, nobody needs
    its refusal, which asyncio would log as a bug."""

    def ended(task: asyncio.Task[T]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None and not isinstance(error, StatusError):
            log.error("event=shared_task_failed error=%r", error, exc_info=error)

    task = asyncio.create_task(work)
    task.add_done_callback(ended)
    return task


class TaskGroup(asyncio.TaskGroup):
    """A task group that raises CancelledError if its parent is cancelled, even if a child fails at the same time.
    ``asyncio.TaskGroup`` raises only the child's error then."""

    async def __aenter__(self) -> Self:
        self._guard = _Guard(sys._getframe(1).f_code.co_qualname)
        return await super().__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with self._guard:
            try:
                await super().__aexit__(kind, error, traceback)
            except ExceptionGroup:
                if _cancel_requests():  # the base class has repeated the cancellation, which would hit the next cleanup
                    with suppress(asyncio.CancelledError):
                        await asyncio.sleep(0)
                raise
