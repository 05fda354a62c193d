"""The relay on real loopback sockets: it transfers bytes, skips dead endpoints, and passes on half-closes and
resets."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import cast

import pytest

from controlplane.base.clock import SystemClock
from node.proxy.balancer import Balancer
from node.proxy.tcp import TcpFrontend
from node.proxy.udp import UdpFrontend
from tests.unit.node.proxy.relay_support import free_port


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    data = await reader.read()  # reads until the client half-closes the connection
    writer.write(data.upper())
    writer.close()


@pytest.fixture
async def backend() -> AsyncIterator[tuple[str, int]]:
    server = await asyncio.start_server(_echo, "127.0.0.1", 0)
    yield "127.0.0.1", server.sockets[0].getsockname()[1]
    server.close()


async def ask(port: int, data: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(data)
    writer.write_eof()
    answer = await reader.read()
    writer.close()
    return answer


async def frontend(*endpoints: tuple[str, int]) -> tuple[TcpFrontend, int]:
    balancer = Balancer()
    balancer.update(endpoints, 0)
    port = free_port("127.0.0.1")
    made = TcpFrontend("127.0.0.1", port, balancer, SystemClock())
    await made.start()
    return made, port


async def test_large_payloads_pass_both_ways_after_a_half_close(backend: tuple[str, int]) -> None:
    proxy, port = await frontend(backend)
    payload = b"abc" * 700_000
    assert await ask(port, payload) == payload.upper()
    await proxy.stop()


async def test_an_endpoint_that_refuses_is_skipped(backend: tuple[str, int]) -> None:
    proxy, port = await frontend(("127.0.0.1", free_port("127.0.0.1")), backend)
    assert [await ask(port, b"x") for _ in range(4)] == [b"X"] * 4
    await proxy.stop()


async def test_without_endpoints_the_connection_is_reset(backend: tuple[str, int]) -> None:
    proxy, port = await frontend()
    with pytest.raises(ConnectionError):
        assert await ask(port, b"x") == b"answered by nobody"
    await proxy.stop()


async def test_agents_share_an_address_and_one_may_go(backend: tuple[str, int]) -> None:
    first, port = await frontend(backend)
    balancer = Balancer()
    balancer.update((backend,), 0)
    second = TcpFrontend("127.0.0.1", port, balancer, SystemClock())
    await second.start()
    await first.stop()
    assert [await ask(port, b"x") for _ in range(8)] == [b"X"] * 8
    await second.stop()


async def test_a_proxy_that_stops_finishes_what_it_has_taken(backend: tuple[str, int]) -> None:
    """Regression: the proxy reset connections that it had accepted and not yet answered."""
    proxy, port = await frontend(backend)
    open_reader, open_writer = await asyncio.open_connection("127.0.0.1", port)
    open_writer.write(b"half")
    await open_writer.drain()
    # the connection is in the kernel's queue, because the event loop has not run since
    waiting = socket.create_connection(("127.0.0.1", port))
    stopping = asyncio.ensure_future(proxy.stop(drain_s=60))
    open_writer.write_eof()
    assert await open_reader.read() == b"HALF"
    open_writer.close()
    reader, writer = await asyncio.open_connection(sock=waiting)
    writer.write(b"late")
    writer.write_eof()
    assert await reader.read() == b"LATE"
    writer.close()
    await stopping
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", port)


async def test_a_proxy_that_stops_waits_for_idle_connections_no_longer_than_told() -> None:
    heard = asyncio.Event()

    async def listen(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        heard.set()
        await reader.read()
        writer.close()

    server = await asyncio.start_server(listen, "127.0.0.1", 0)
    proxy, port = await frontend(server.sockets[0].getsockname())
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"x")
    await heard.wait()  # a reset would lose data that is not passed on yet
    await proxy.stop(drain_s=0.05)
    assert await reader.read() == b""
    writer.close()
    server.close()


async def test_a_port_held_without_sharing_is_refused() -> None:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        held.listen()
        frontend = TcpFrontend("127.0.0.1", held.getsockname()[1], Balancer(), SystemClock())
        with pytest.raises(OSError, match="in use"):
            await frontend.start()


class _UdpEcho(asyncio.DatagramProtocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.DatagramTransport, transport)

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.transport.sendto(data.upper(), addr)


class _UdpClient(asyncio.DatagramProtocol):
    def __init__(self) -> None:
        self.received: asyncio.Queue[bytes] = asyncio.Queue()

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.received.put_nowait(data)


async def test_udp_answers_come_back_to_the_client_that_asked() -> None:
    loop = asyncio.get_running_loop()
    echo, _ = await loop.create_datagram_endpoint(_UdpEcho, local_addr=("127.0.0.1", 0))
    balancer = Balancer()
    balancer.update((echo.get_extra_info("sockname"),), 0)
    port = free_port("127.0.0.1", socket.SOCK_DGRAM)
    proxy = UdpFrontend("127.0.0.1", port, balancer, SystemClock())
    await proxy.start()
    clients = [await loop.create_datagram_endpoint(_UdpClient, remote_addr=("127.0.0.1", port)) for _ in range(3)]
    for number, (transport, _) in enumerate(clients):
        transport.sendto(b"from %d" % number)
    answers = [await asyncio.wait_for(protocol.received.get(), 60) for _, protocol in clients]
    assert answers == [b"FROM 0", b"FROM 1", b"FROM 2"]
    for transport, _ in clients:
        transport.close()
    await proxy.stop()
    echo.close()


async def test_udp_goes_on_for_a_client_that_spoke_just_before_a_rest() -> None:
    """Regression: the client's datagrams were queued for a session that nobody opened any more."""
    loop = asyncio.get_running_loop()
    echo, _ = await loop.create_datagram_endpoint(_UdpEcho, local_addr=("127.0.0.1", 0))
    balancer = Balancer()
    balancer.update((echo.get_extra_info("sockname"),), 0)
    port = free_port("127.0.0.1", socket.SOCK_DGRAM)
    proxy = UdpFrontend("127.0.0.1", port, balancer, SystemClock())
    await proxy.start()
    client, protocol = await loop.create_datagram_endpoint(_UdpClient, remote_addr=("127.0.0.1", port))
    proxy.received(b"lost", client.get_extra_info("sockname"))
    await proxy.rest()
    await proxy.start()
    client.sendto(b"heard")
    assert await asyncio.wait_for(protocol.received.get(), 60) == b"HEARD"
    client.close()
    await proxy.stop()
    echo.close()


async def test_udp_stays_with_an_endpoint_until_it_serves_no_more() -> None:
    """Regression: clients of a game or a call were moved to another server as soon as their server was told to stop."""
    loop = asyncio.get_running_loop()
    echoes = [(await loop.create_datagram_endpoint(_UdpEcho, local_addr=("127.0.0.1", 0)))[0] for _ in range(2)]
    old, new = (echo.get_extra_info("sockname") for echo in echoes)
    balancer = Balancer()
    balancer.update((old,), 0)
    port = free_port("127.0.0.1", socket.SOCK_DGRAM)
    proxy = UdpFrontend("127.0.0.1", port, balancer, SystemClock())
    await proxy.start()
    client, protocol = await loop.create_datagram_endpoint(_UdpClient, remote_addr=("127.0.0.1", port))
    address = client.get_extra_info("sockname")
    led_to = []
    for endpoints, ending in (((old,), ()), ((new,), (old,)), ((new,), ())):
        balancer.update(endpoints, 0, ending=frozenset(ending))
        client.sendto(b"x")
        assert await asyncio.wait_for(protocol.received.get(), 60) == b"X"
        led_to.append(proxy._sessions[address].endpoint)
    assert led_to == [old, old, new]
    await proxy.stop()
    for transport in (client, *echoes):
        transport.close()


async def test_all_that_wait_to_be_accepted_are_answered_before_an_agent_stops(backend: tuple[str, int]) -> None:
    """Regression: when an agent was replaced while many clients connected at once, all but 64 connections were
    reset."""
    proxy, port = await frontend(backend)
    # the kernel accepts these connections without the program
    clients = [socket.create_connection(("127.0.0.1", port)) for _ in range(100)]
    for client in clients:
        client.sendall(b"x")
        client.shutdown(socket.SHUT_WR)
        client.setblocking(False)
    await proxy.stop(drain_s=60)
    loop = asyncio.get_running_loop()
    assert [await loop.sock_recv(client, 9) for client in clients] == [b"X"] * 100
    for client in clients:
        client.close()
