"""Helpers for streaming calls. They run the reading and the writing part together, and end a stream when a leader that
its client requires is lost.

``make native`` does not compile this module. If a ``finally`` block contains an await, code compiled by mypyc may lose
the exception, or raise another one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from contextlib import aclosing
from typing import Any

from controlplane.etcd.calls import Context, LeaderGuard, no_leader, requires_leader


async def serve(guard: LeaderGuard, context: Context, work: Coroutine[Any, Any, None]) -> None:
    """Run a stream's work to its end, or until a leader that its client requires is lost. The work has stopped when
    this returns or raises.

    Raises:
        StatusError: Unavailable, if the leader is lost. Exceptions of the work are passed on.
    """
    if not requires_leader(context):
        await work
        return
    lost = asyncio.create_task(guard.until_lost())
    try:
        await _unless(lost, asyncio.ensure_future(work))
    finally:
        lost.cancel()
        await asyncio.wait((lost,))


async def served[ResponseT](
    guard: LeaderGuard, context: Context, responses: AsyncGenerator[ResponseT]
) -> AsyncGenerator[ResponseT]:
    """Yield a stream's responses until they end, or until a leader that its client requires is lost. The stream is
    ended only between two responses. So the stream does not end while the client reads nothing."""
    async with aclosing(responses):
        if not requires_leader(context):
            async for response in responses:
                yield response
            return
        lost = asyncio.create_task(guard.until_lost())
        try:
            while coming := await _unless(lost, asyncio.create_task(_next(responses))):
                yield coming[0]
        finally:
            lost.cancel()
            await asyncio.wait((lost,))


async def _next[ResponseT](responses: AsyncGenerator[ResponseT]) -> list[ResponseT]:
    """Return the next response in a list, or an empty list at the end."""
    async for response in responses:
        return [response]
    return []


async def _unless[ResultT](lost: asyncio.Task[None], work: asyncio.Task[ResultT]) -> ResultT:
    """Return the result of the work, unless the leader is lost first. The work has stopped when this returns or raises.

    Raises:
        StatusError: Unavailable, if the leader is lost. Exceptions of the work are passed on.
    """
    try:
        await asyncio.wait((work, lost), return_when=asyncio.FIRST_COMPLETED)
        if not work.done():
            raise no_leader()
        return work.result()
    finally:
        if work.cancel():
            await asyncio.wait((work,))


async def together(*halves: Coroutine[Any, Any, None]) -> None:
    """Run all coroutines until they have ended. The first exception cancels the others and is raised unchanged.
    Cancelling this call cancels all of them. When this returns or raises, all of them have stopped."""
    tasks = [asyncio.ensure_future(half) for half in halves]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
