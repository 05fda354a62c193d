"""Starts helper processes that exchange lines with the agent."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from pathlib import Path

from controlplane.base.event_loop.cancellation import despite_cancellation, keep_cancellation

__all__ = ["despite_cancellation", "helper_process"]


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
