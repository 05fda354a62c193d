"""What the targets share: the format of inputs, a limit of time, a transport and an event loop."""

from __future__ import annotations

import asyncio
import functools
import logging
from collections.abc import Awaitable, Callable, Iterator
from logging.handlers import BufferingHandler

from controlplane.transport.h2 import frames

#: Separates the pieces of an input.
CUT = b"\xfe\xca"
#: The processor time for work that the product limits to about a tenth of a second. Instrumented code is much slower.
STEPS_S = 5


def text_and_rest(data: bytes) -> tuple[str, bytes]:
    """Return the first piece of an input as text, and the bytes after it."""
    first, _, rest = data.partition(CUT)
    return first.decode(errors="replace"), rest


class NullTransport(asyncio.Transport):
    """Discards all data."""

    def __init__(self) -> None:
        super().__init__({"peername": ("127.0.0.1", 1), "sockname": ("127.0.0.1", 2)})
        self._is_closed = False

    def set_write_buffer_limits(self, high=None, low=None) -> None: ...

    def write(self, data) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        self._is_closed = True

    abort = close


def h2_pieces(data: bytes) -> Iterator[bytes]:
    """Split an input, and give each piece that begins with a zero byte the right length for an HTTP/2 frame. Otherwise
    few mutations would get past the framing."""
    for piece in data.split(CUT):
        size = len(piece) - frames.HEAD_BYTES
        yield size.to_bytes(3) + piece[3:] if size >= 0 and not piece[0] else piece


def on_loop(check: Callable[[bytes], Awaitable[None]]) -> Callable[[bytes], None]:
    """Run a check on a new event loop. It also fails if an error is logged, as for an exception in a callback."""

    @functools.wraps(check)
    def run(data: bytes) -> None:
        errors = BufferingHandler(capacity=10_000)
        errors.setLevel(logging.ERROR)
        logging.root.addHandler(errors)
        try:
            asyncio.run(check(data))
        finally:
            logging.root.removeHandler(errors)
        assert not errors.buffer, errors.format(errors.buffer[0])

    return run
