"""An HTTP/1.1 client that uses very little processor time, so that a load generator measures the server and not itself.

It keeps one connection open and has one outstanding request. Bodies are counted but not parsed. The bodies of
Kubernetes' API are JSON without line breaks, so the last bytes of a chunked body show that it is complete.

Do not use it in production: it has no redirects or compression, and a broken connection fails its request.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from collections.abc import Callable
from typing import Final, cast

from controlplane.base.processes.options import split_address

__all__ = ["Done", "Http1Client", "connect"]

_LENGTH: Final = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)
_RETRY_AFTER: Final = re.compile(rb"\r\nretry-after: *(\d+)", re.IGNORECASE)
_LAST_CHUNK: Final = b"\r\n0\r\n\r\n"

#: Callback for the end of a request, with (status, or 0 if the connection broke; number of bytes in the body).
Done = Callable[[int, int], None]


class Http1Client(asyncio.Protocol):
    """An HTTP/1.1 connection. ``head`` has the header lines of every request, each with its line end."""

    def __init__(self, head: bytes) -> None:
        self._head = head
        self._transport: asyncio.Transport | None = None
        self._done: Done | None = None
        self._opened: Done | None = None
        self._on_events: Callable[[int], None] | None = None
        self._received = b""
        self._status = 0
        #: The pause that the last failed request was asked to make, or 0.
        self.retry_after_s = 0
        #: State of the body: number of received bytes, expected length (-1 if it is chunked), and the last received
        #: bytes.
        self._count, self._length, self._last = 0, 0, b""

    def request(self, method: str, path: str, body: bytes, done: Done, fields: str = "") -> None:
        """Send a request; ``done`` is called after its answer. ``fields`` has additional header lines."""
        assert self._done is None
        self._done, self._status, self._received = done, 0, b""
        head = f"{method} {path} HTTP/1.1\r\n{fields}Content-Length: {len(body)}\r\n".encode()
        if self._transport is None:
            self._end()
        else:
            self._transport.write(b"".join((head, self._head, b"\r\n", body)))

    def watch(self, path: str, opened: Done, on_events: Callable[[int], None]) -> None:
        """Start a watch. ``opened`` is called after the response header, and then ``on_events`` with the number of new
        events. If the server ends the watch, ``opened`` is called again with status 0."""
        self._on_events, self._opened = on_events, opened
        self.request("GET", path, b"", opened)

    def close(self) -> None:
        self._on_events = None
        if self._transport is not None:
            self._transport.close()

    # -- asyncio.Protocol

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport, self._status = None, 0
        if self._on_events is not None:
            self._done = self._opened
        self._end()

    def data_received(self, data: bytes) -> None:
        if not self._status:
            self._received += data
            head, separator, data = self._received.partition(b"\r\n\r\n")
            if not separator:
                return
            self._status = int(head[9:12])
            if self._status >= 400:
                pause = _RETRY_AFTER.search(head)
                self.retry_after_s = 0 if pause is None else int(pause[1])
            length = _LENGTH.search(head)
            self._length = -1 if length is None else int(length[1])
            self._count, self._last = 0, b"\r\n"
            if self._on_events is not None:
                self._end()
        if self._on_events is not None:
            # Each event ends with a line feed. The line feeds of the chunk encoding follow a carriage return and are
            # not counted.
            events = data.count(b"\n") - data.count(b"\r")
            if events > 0:
                self._on_events(events)
            if data.endswith(_LAST_CHUNK[2:]) and self._transport is not None:
                self._transport.close()  # the server has ended the watch
            return
        self._count += len(data)
        self._last = (self._last + data[-len(_LAST_CHUNK) :])[-len(_LAST_CHUNK) :]
        if self._count == self._length or (self._length < 0 and self._last == _LAST_CHUNK):
            self._end()

    def _end(self) -> None:
        done, self._done = self._done, None
        if done is not None:
            done(self._status, self._count)


async def connect(endpoint: str, tls: ssl.SSLContext | None = None, fields: str = "") -> Http1Client:
    """Open a connection. ``fields`` has the header lines of every request, each with its line end."""
    host, port = split_address(endpoint)
    head = f"Host: {endpoint}\r\n{fields}".encode()
    _, client = await asyncio.get_running_loop().create_connection(lambda: Http1Client(head), host, port, ssl=tls)
    return client
