"""Tells a slow reader from a stalled one. A time limit for a reader counts from its last progress, never from the
beginning or the end of the answer."""

from __future__ import annotations

import asyncio
import fcntl
import struct
import termios
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, Final

__all__ = ["unsent_bytes", "wait_until_sent", "while_progressing"]

_LOOKS: Final = 10
#: The first and the longest pause between two looks at a socket.
_PAUSE_S, _PAUSE_S_MAX = 0.001, 0.1


def unsent_bytes(transport: Any) -> int:
    """Return the bytes that wait for the peer, in the transport and in the kernel."""
    size: int = transport.get_write_buffer_size()
    if (connection := transport.get_extra_info("socket")) is not None:
        try:
            size += struct.unpack("i", fcntl.ioctl(connection.fileno(), termios.TIOCOUTQ, bytes(4)))[0]
        except OSError, ValueError:
            pass  # the socket is closed, or the system is not Linux
    return size


async def wait_until_sent(transport: Any, limit_s: float) -> None:
    """Return when the peer's machine has acknowledged all data, or when the transport is closed.

    Raises:
        TimeoutError: the peer has taken nothing for ``limit_s``.
    """
    pause_s = _PAUSE_S
    async with while_progressing(lambda: unsent_bytes(transport), limit_s):
        while not transport.is_closing() and unsent_bytes(transport) > 1:  # FIN counts as a byte
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _PAUSE_S_MAX)


@asynccontextmanager
async def while_progressing(progress: Callable[[], object], limit_s: float) -> AsyncIterator[None]:
    """Run the block until the value of ``progress`` has not changed for ``limit_s``. Raises TimeoutError then."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def look(last: object, same: int) -> None:
        nonlocal timer
        same = same + 1 if (now := progress()) == last else 0
        if same == _LOOKS:
            limit.reschedule(0)
        else:
            timer = loop.call_later(limit_s / _LOOKS, look, now, same)

    async with asyncio.timeout(None) as limit:
        timer = loop.call_later(limit_s / _LOOKS, look, None, 0)
        try:
            yield
        finally:
            timer.cancel()
