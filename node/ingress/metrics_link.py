"""Brings the metrics of the Ingress server to its agent, over a pair of sockets.

The agent sends one byte, and the server answers with the text and a zero byte. At most one question is open, so a
server that hangs costs the agent nothing.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.limits import MIB

__all__ = ["DESCRIPTOR_VARIABLE", "MetricsLink", "answer_agent"]

#: The environment variable with the number of the server's socket.
DESCRIPTOR_VARIABLE: Final = "QD_INGRESS_METRICS_FD"
#: The time for which a scrape waits for the answer to its question.
WAIT_S = 1.0
#: While a question is open for less than this time, scrapes get the previous answer.
_LATE_S: Final = 30.0
_TEXT_BYTES_MAX: Final = 32 * MIB
#: The server formats this much text, in about a millisecond, before it serves requests again.
_BYTES_PER_TURN: Final = 16 * 1024
_END: Final = b"\0"


async def answer_agent(link: socket.socket, parts: Callable[[], Iterable[bytes]]) -> None:
    """Answer the agent's questions until it closes the link. This part runs in the server."""
    loop = asyncio.get_running_loop()
    link.setblocking(False)
    with suppress(ConnectionError):  # the agent has ended
        while await loop.sock_recv(link, 1):
            unsent = bytearray()
            for part in parts():
                unsent += part
                if len(unsent) >= _BYTES_PER_TURN:
                    await loop.sock_sendall(link, bytes(unsent))
                    unsent.clear()
                    await asyncio.sleep(0)
            await loop.sock_sendall(link, bytes(unsent) + _END)


class MetricsLink:
    """The agent's end of the link to one server process. That process must inherit ``theirs``."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ours, self.theirs = socket.socketpair()
        self._ours.setblocking(False)
        self._asking: asyncio.Task[None] | None = None
        self._asked_s = 0.0
        self._text: bytes | None = None

    async def text(self) -> bytes | None:
        """Return the server's metrics. None: it has ended, has never answered, or has not answered for a long time."""
        if self._asking is None or self._asking.done():
            self._asked_s, self._asking = self._clock.monotonic(), asyncio.create_task(self._ask())
            await asyncio.wait([self._asking], timeout=WAIT_S)
        return self._text if self._asking.done() or self._clock.monotonic() < self._asked_s + _LATE_S else None

    async def close(self) -> None:
        """Close both sockets."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.wait([self._asking])
        self._text = None
        self._ours.close()
        self.theirs.close()

    async def _ask(self) -> None:
        loop, received, is_too_long = asyncio.get_running_loop(), bytearray(), False
        with suppress(OSError):  # the server has ended, and its successor gets a new link
            await loop.sock_sendall(self._ours, b"?")
            while data := await loop.sock_recv(self._ours, MIB):
                is_too_long = is_too_long or len(received) + len(data) > _TEXT_BYTES_MAX
                received += b"" if is_too_long else data
                if data.endswith(_END):
                    self._text = None if is_too_long else bytes(received[:-1])
                    return
        self._text = None
