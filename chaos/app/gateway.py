"""Lets the user's check reach the application without DNS and without a route into the cluster.

The gateway has two ports on loopback: an HTTP proxy that knows only the hosts of the application, and a port that leads
to the first URL.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from functools import partial
from typing import Final
from urllib.parse import urlsplit, urlunsplit

from chaos.cluster.driver import ClusterDriver
from chaos.cluster.machine_cluster import require_machines
from chaos.cluster.target import TargetUrl
from controlplane.base.errors import QuarterdeckError
from controlplane.base.processes.options import split_address

__all__ = ["gateway", "qd_environment"]

Locate = Callable[[str], Awaitable[TargetUrl]]
_Streams = tuple[asyncio.StreamReader, asyncio.StreamWriter]

_CONNECT_S: Final = 5.0
_CHUNK_BYTES: Final = 64 * 1024
_HOP_HEADERS: Final = (b"connection:", b"proxy-connection:")


@asynccontextmanager
async def gateway(driver: ClusterDriver, first: TargetUrl | None, locate: Locate) -> AsyncIterator[dict[str, str]]:
    """Serve the gateway, and yield the environment variables that lead a program to it. ``locate`` finds the address of
    a URL, and raises QuarterdeckError if the application does not serve it."""
    clients: set[asyncio.Task[None]] = set()

    async def forward(client: _Streams) -> None:
        if first is not None:
            await _relay(client, await _connect(driver, first))

    async def listen(serve: Callable[[_Streams], Awaitable[None]]) -> asyncio.Server:
        async def handle(client: _Streams) -> None:
            # The client learns of a failure from the end of its connection.
            with closing(client[1]), suppress(OSError, asyncio.IncompleteReadError, asyncio.LimitOverrunError):
                await serve(client)

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            clients.add(task := asyncio.create_task(handle((reader, writer))))
            task.add_done_callback(clients.discard)

        return await asyncio.start_server(accept, "127.0.0.1", 0)

    with closing(await listen(partial(_proxy, driver, locate))) as proxy, closing(await listen(forward)) as direct:
        through, address = (f"127.0.0.1:{one.sockets[0].getsockname()[1]}" for one in (proxy, direct))
        own = ",".join(dict.fromkeys(["127.0.0.1", *(split_address(one)[0] for one in driver.spec.endpoints)]))
        proxies = {"http_proxy": f"http://{through}", "https_proxy": f"http://{through}", "no_proxy": own}
        proxies |= {name.upper(): value for name, value in proxies.items()}
        try:
            yield {"QD_URL": first.url if first else "", "QD_ADDRESS": address, **proxies}
        finally:
            for task in clients:
                task.cancel()
            await asyncio.gather(*clients, return_exceptions=True)


def qd_environment(driver: ClusterDriver) -> dict[str, str]:
    """Return the variables that point ``qd`` at this cluster. Without them, ``qd`` in a check would use the user's
    running cluster."""
    admin = driver.pki.admin.absolute()
    return {
        "QD_FOLDER": str(driver.root.absolute()), "QD_ENDPOINTS": ",".join(driver.spec.endpoints),
        "QD_CACERT": str(admin.ca), "QD_CERT": str(admin.cert), "QD_KEY": str(admin.key),
    }  # fmt: skip


async def _proxy(driver: ClusterDriver, locate: Locate, client: _Streams) -> None:
    """Serve one request or one tunnel."""
    reader, writer = client
    line, *headers = (await reader.readuntil(b"\r\n\r\n")).split(b"\r\n")[:-2]
    try:
        method, target, version = line.decode().split()
        scheme = "https" if target.endswith(":443") else "tcp"
        url = await locate(f"{scheme}://{target}" if method == "CONNECT" else target)
        server = await _connect(driver, url)
    except (QuarterdeckError, OSError, ValueError) as error:
        body = f"qd chaos app: {str(error) or 'no connection in time'}\n".encode()
        writer.write(
            b"HTTP/1.1 502 Bad Gateway\r\nConnection: close\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
        )
        return
    if method == "CONNECT":
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
    else:
        parts = urlsplit(target)
        line = f"{method} {urlunsplit(('', '', url.path or parts.path or '/', parts.query, ''))} {version}".encode()
        kept = [one for one in headers if not one.lower().startswith(_HOP_HEADERS)]
        # The client's next request may be for another host, so it needs a new connection.
        server[1].write(b"\r\n".join([line, *kept, b"Connection: close", b"", b""]))
    await _relay(client, server)


async def _connect(driver: ClusterDriver, url: TargetUrl) -> _Streams:
    assert url.address is not None  # the URLs of an application are reached without DNS
    if url.inside:
        machines = require_machines(driver)
        sock = machines.socket_in_pod(machines.present()[0])
    else:
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        async with asyncio.timeout(_CONNECT_S):
            await asyncio.get_running_loop().sock_connect(sock, url.address)
        return await asyncio.open_connection(sock=sock)
    except BaseException:
        sock.close()
        raise


async def _relay(client: _Streams, server: _Streams) -> None:
    """Copy both directions until the server has ended its side."""
    upload = asyncio.create_task(_copy(client[0], server[1]))
    try:
        await _copy(server[0], client[1])
    finally:
        upload.cancel()
        server[1].close()
        await asyncio.gather(upload, return_exceptions=True)


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(_CHUNK_BYTES):
        writer.write(data)
        await writer.drain()
    writer.write_eof()
