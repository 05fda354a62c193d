"""Starts helper processes that exchange lines with the agent, and protects cleanup from cancellation."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path

from controlplane.base.cancellation import keep_cancellation

__all__ = ["despite_cancellation", "helper_process"]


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


@asynccontextmanager
async def helper_process(
    name: str, *arguments: object, prefix: Sequence[str] = ()
) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
    """Run a script of this package, and yield its output and input. It is killed when the block ends. If the agent
    is killed instead, the script sees the end of its input. Raises OSError."""
    argv = [*prefix, sys.executable, "-IS", str(Path(__file__).with_name(name)), *map(str, arguments)]
    ours, theirs = socket.socketpair()
    with theirs:
        reader, writer = await asyncio.open_unix_connection(sock=ours)
        with closing(writer):
            process = subprocess.Popen(  # noqa: ASYNC220 - see ``tethered``
                argv, stdin=theirs.fileno(), stdout=theirs.fileno(), start_new_session=True
            )
            theirs.close()
            try:
                yield reader, writer
            finally:
                process.kill()
                with keep_cancellation():
                    await despite_cancellation(asyncio.to_thread(process.wait))
