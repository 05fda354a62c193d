"""Serves ``healthCheckNodePort``, through which a load balancer learns whether this node has endpoints of a Service.

The answer is that of kube-proxy: the number of endpoints, with status 503 if there is none. The agents of a local
cluster share a loopback address. There, a node without endpoints does not listen, so that clients reach another agent.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from collections.abc import Callable
from typing import Final

from node.proxy.shared_ports import listening_socket, why_contested

__all__ = ["HealthChecks"]

log = logging.getLogger("quarterdeck.proxy")

_REQUEST_S: Final = 5.0
_REQUEST_BYTES_MAX: Final = 8_192
_CONNECTIONS_MAX: Final = 64


class HealthChecks:
    """The health check ports of all Services.

    Args:
        ip: the node's address; empty: no ports are opened.
        warn: is called with a Service's key, a reason and a message if another program has the port.
    """

    def __init__(self, ip: str, warn: Callable[[str, str, str], None] = lambda *_: None) -> None:
        self._ip = ip
        self._warn = warn
        #: The port and the number of local endpoints by Service (``namespace/name``).
        self._there: dict[str, tuple[int, int]] = {}
        self._servers: dict[str, tuple[asyncio.Server, socket.socket]] = {}
        #: The last reported failure of each Service whose port is not open.
        self._refused: dict[str, str] = {}
        self._connections = 0

    @property
    def are_open(self) -> bool:
        """Whether all wanted ports are open."""
        return not self._refused

    async def update(self, key: str, port: int, endpoints: int) -> None:
        """Set the port of a Service, and its number of endpoints on this node. Port 0: the Service has no such port."""
        before = self._there.get(key, (0, 0))[0]
        wanted = port if self._ip and (endpoints or not self._ip.startswith("127.")) else 0
        if wanted:
            self._there[key] = port, endpoints
        else:
            self._there.pop(key, None)
            self._refused.pop(key, None)
        if before != wanted and (old := self._servers.pop(key, None)) is not None:
            old[0].close()
        if wanted and key not in self._servers:
            await self._open(key, port)

    async def open_missing(self) -> None:
        """Try again to open the ports that another program was using."""
        for key, (port, _) in self._there.items():
            if key not in self._servers:
                await self._open(key, port)

    def review(self) -> None:
        """Report the programs that have begun to listen on these ports. Raises OSError."""
        for key, (_, sock) in self._servers.items():
            if why := why_contested(sock):
                self._warn(key, "PortContested", why)

    async def stop(self) -> None:
        """Close all ports."""
        servers, self._servers = self._servers, {}
        self._there.clear()
        self._refused.clear()
        for server, _ in servers.values():
            server.close()

    async def _open(self, key: str, port: int) -> None:
        async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await self._answer(key, reader, writer)

        try:
            sock = listening_socket(socket.SOCK_STREAM, self._ip, port)
            try:
                self._servers[key] = await asyncio.start_server(answer, sock=sock, limit=_REQUEST_BYTES_MAX), sock
            except OSError:
                sock.close()
                raise
        except OSError as error:
            why = f"cannot listen on {self._ip}:{port}/TCP for health checks: {error.strerror or error}"
            if self._refused.get(key) != why:
                log.warning("event=no-health-check service=%s port=%d reason=%s", key, port, error.strerror or error)
                self._warn(key, "ListenFailed", why)
            self._refused[key] = why
        else:
            self._refused.pop(key, None)

    async def _answer(self, key: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections += 1
        try:
            if self._connections > _CONNECTIONS_MAX:
                return
            async with asyncio.timeout(_REQUEST_S):
                await reader.readuntil(b"\r\n\r\n")
                writer.write(self._said(key))
                await writer.drain()
        except (OSError, TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
            log.debug("event=health-check-broken service=%s reason=%r", key, error)
        finally:
            self._connections -= 1
            writer.close()

    def _said(self, key: str) -> bytes:
        namespace, _, name = key.partition("/")
        count = self._there.get(key, (0, 0))[1]
        service = {"namespace": namespace, "name": name}
        body = json.dumps({"service": service, "localEndpoints": count, "serviceProxyHealthy": True}).encode()
        status = b"200 OK" if count else b"503 Service Unavailable"
        head = b"HTTP/1.1 %s\r\nContent-Type: application/json\r\nContent-Length: %d\r\nConnection: close\r\n"
        return head % (status, len(body)) + b"X-Load-Balancing-Endpoint-Weight: %d\r\n\r\n" % count + body
