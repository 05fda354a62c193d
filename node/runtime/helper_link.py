"""The agent's end of the socket to the helper of a starting container. ``helper.spec`` describes the messages."""

from __future__ import annotations

import array
import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from typing import Final

__all__ = ["HelperLink"]

_MESSAGE_BYTES_MAX: Final = 16 << 10
_DESCRIPTORS_MAX: Final = 2


class HelperLink:
    """Reads the messages of a helper. It takes over the descriptor. ``error`` is the reason why the start failed."""

    def __init__(self, descriptor: int) -> None:
        self._socket = socket.socket(fileno=descriptor)
        self._socket.setblocking(False)
        self.error = ""
        self.has_timed_out = False

    async def messages(self, silent_s_max: float) -> AsyncIterator[tuple[str, str, list[int]]]:
        """Yield the word, the text and the descriptors of each message, until the program runs or has failed."""
        while True:
            descriptors = array.array("i")
            room = socket.CMSG_SPACE(_DESCRIPTORS_MAX * descriptors.itemsize)
            try:
                data, rights, _, _ = self._socket.recvmsg(_MESSAGE_BYTES_MAX, room, socket.MSG_CMSG_CLOEXEC)
            except BlockingIOError:
                if not await self._is_readable_within(silent_s_max):
                    self.error = f"the process that starts the container has not answered for {silent_s_max:g} s"
                    self.has_timed_out = True
                    return
                continue
            except ConnectionResetError:  # the process was killed before it read the permission
                continue
            if not data:
                return
            for _, _, numbers in rights:
                descriptors.frombytes(numbers)
            text = data.decode(errors="replace")
            if text.startswith("\0"):
                word, _, rest = text[1:].partition(" ")
                yield word, rest, list(descriptors)
            else:
                self.error += text

    async def _is_readable_within(self, limit_s: float) -> bool:
        loop, readable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._socket, readable.set)
        try:
            await asyncio.wait_for(readable.wait(), limit_s)
        except TimeoutError:
            return False
        finally:
            loop.remove_reader(self._socket)
        return True

    def permit(self) -> None:
        """Let the container's first process go on."""
        with contextlib.suppress(BrokenPipeError, ConnectionResetError):  # it has ended, which is reported as usual
            self._socket.send(b".")

    def close(self) -> None:
        """Close the socket. A first process without permission then exits."""
        self._socket.close()
