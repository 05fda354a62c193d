"""Reads many watches with little processor time.

Receiving an event costs nearly as much as sending it, and one process receives all events. So this client avoids the
event loop's TLS transport: OpenSSL reads the sockets itself, and one callback serves all that are ready.
"""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
from collections.abc import Callable
from typing import Final

from chaos.cluster.cluster import run_in_thread
from controlplane.base.processes.options import split_address

__all__ = ["WatchReaders"]

#: The largest record of TLS. With this size, no data remains in OpenSSL's buffer.
_READ_BYTES: Final = 16 * 1024
_OPEN_S: Final = 60.0
_LAST_CHUNK: Final = b"0\r\n\r\n"


class WatchReaders:
    """Watches over HTTP/1.1 with JSON, each on its own connection. Call :meth:`close` at the end.

    Args:
        on_events: gets the number of new events.
        on_end: gets a description of each watch that the server has ended.
    """

    def __init__(self, on_events: Callable[[int], None], on_end: Callable[[str], None]) -> None:
        self._on_events = on_events
        self._on_end = on_end
        self._sockets: dict[int, socket.socket] = {}
        self._epoll = select.epoll()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._epoll.fileno(), self._read)

    async def open(self, endpoint: str, tls: ssl.SSLContext | None, path: str) -> None:
        """Open a watch that has no events yet. Raises RuntimeError if it is refused, and OSError."""
        connection = await run_in_thread(_open_watch, endpoint, tls, path)
        connection.setblocking(False)
        self._sockets[connection.fileno()] = connection
        self._epoll.register(connection, select.EPOLLIN)

    def close(self) -> None:
        self._loop.remove_reader(self._epoll.fileno())
        self._epoll.close()
        for connection in self._sockets.values():
            connection.close()

    def _read(self) -> None:
        events = 0
        for descriptor, _ in self._epoll.poll(0, 64):
            try:
                data = self._sockets[descriptor].recv(_READ_BYTES)
            except ssl.SSLWantReadError, BlockingIOError:
                continue
            except OSError:
                data = b""
            # Each event ends with a line feed. Those of the chunk encoding follow a carriage return.
            # With ``count`` in place of ``replace``, this client needs twice the processor time.
            events += len(data.replace(b"\r", b"")) - len(data.replace(b"\n", b""))
            if not data or data.endswith(_LAST_CHUNK):
                self._epoll.unregister(descriptor)
                self._on_end("the server has ended a watch")
        self._on_events(events)


def _open_watch(endpoint: str, tls: ssl.SSLContext | None, path: str) -> socket.socket:
    host, port = split_address(endpoint)
    connection = socket.create_connection((host, port), _OPEN_S)
    try:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            connection = tls.wrap_socket(connection, server_hostname=host)
        connection.sendall(f"GET {path} HTTP/1.1\r\nHost: {endpoint}\r\n\r\n".encode())
        head = b""
        while b"\r\n\r\n" not in head and (data := connection.recv(_READ_BYTES)):
            head += data
        if head[9:12] != b"200":
            raise RuntimeError(f"{endpoint}: a watch was answered {head[9:12].decode() or 'with nothing'}")
    except BaseException:
        connection.close()
        raise
    return connection
