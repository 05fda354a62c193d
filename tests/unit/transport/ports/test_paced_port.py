"""A port for clients, on loopback: its transport, and how callers share its connections and its memory."""

from __future__ import annotations

import asyncio
import random
import select
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from controlplane.base.limits import MIB
from controlplane.base.security.identity import Identity, member, node, user
from controlplane.transport.ports import paced_port
from controlplane.transport.ports.listener import bind
from controlplane.transport.ports.paced_port import PacedPort
from controlplane.transport.ports.paced_transport import PacedTransport
from controlplane.transport.ports.pacing import Lane
from controlplane.transport.tls import client_context, server_context
from tests.fakes.pki import TestPki
from tests.waiting import eventually, settle


class Served(asyncio.Protocol):
    """The server's side of a connection, with the streams of its client."""

    transport: PacedTransport
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def __init__(self, made: asyncio.Queue[Served]) -> None:
        self._made = made
        self.received = bytearray()
        self.is_lost = self.is_paused = False

    def connection_made(self, transport) -> None:
        self.transport = transport
        self._made.put_nowait(self)

    def data_received(self, data: bytes) -> None:
        self.received += data

    def connection_lost(self, exc) -> None:
        self.is_lost = True

    def pause_writing(self) -> None:
        self.is_paused = True

    def resume_writing(self) -> None:
        self.is_paused = False


class Rig:
    def __init__(self, folder: Path) -> None:
        self.pki = TestPki(folder)
        self._made: asyncio.Queue[Served] = asyncio.Queue()
        self.port = PacedPort("test", lambda: Served(self._made), connections_max=12, files_share=1.0, detects_tls=True)
        sockets = bind("127.0.0.1", 0)
        self.address = sockets[0].getsockname()
        self.port.start(sockets, server_context(self.pki.files(member("r1"))))
        self.writers: list[asyncio.StreamWriter] = []

    async def connect(self, identity: Identity | None = None) -> Served:
        """Connect with the certificate of ``identity``, or without TLS."""
        context = None if identity is None else client_context(self.pki.files(identity))
        reader, writer = await asyncio.open_connection(*self.address, ssl=context)
        self.writers.append(writer)
        writer.write(b"!")
        served = await self._made.get()
        served.reader, served.writer = reader, writer
        await eventually(lambda: served.received == b"!", period_s=0.001)
        served.received.clear()
        return served

    async def open_silently(self) -> asyncio.StreamReader:
        reader, writer = await asyncio.open_connection(*self.address)
        self.writers.append(writer)
        return reader


@pytest.fixture(params=["epoll", "portable"])
async def rig(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Rig]:
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "portable":
            patch.delattr(select, "epoll")
        rig = Rig(tmp_path)
    yield rig
    rig.port.close()
    for writer in rig.writers:
        writer.transport.abort()
    await asyncio.sleep(0)


ALICE, BOB, ADMIN = user("alice"), user("bob"), user("root", ["system:masters"])
WITH_AND_WITHOUT_TLS = pytest.mark.parametrize("identity", [ALICE, None], ids=["tls", "plain"])


@WITH_AND_WITHOUT_TLS
async def test_writes_of_all_sizes_arrive_in_order_before_the_close(rig: Rig, identity: Identity | None) -> None:
    served, rand = await rig.connect(identity), random.Random(1)
    served.transport.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 256 * 1024)
    pieces = [rand.randbytes(size) for size in (1, 16_384, 16_385, 6 * MIB, 3, 70_000) * 2]
    for piece in pieces:
        served.transport.write(piece)
    assert served.is_paused
    served.transport.close()
    assert await served.reader.read() == b"".join(pieces)
    await eventually(lambda: served.is_lost)
    assert not served.is_paused


@WITH_AND_WITHOUT_TLS
async def test_everything_is_read_before_the_end_of_the_connection(rig: Rig, identity: Identity | None) -> None:
    served, data = await rig.connect(identity), random.Random(2).randbytes(3 * MIB + 1)
    served.writer.write(data)
    served.writer.close()
    await eventually(lambda: served.is_lost)
    assert served.received == data


@WITH_AND_WITHOUT_TLS
async def test_a_paused_connection_reads_and_buffers_nothing(rig: Rig, identity: Identity | None) -> None:
    served = await rig.connect(identity)
    served.transport.pause_reading()
    served.writer.write(bytes(MIB))
    await rig.connect(identity)
    assert (served.received, served.transport.held_bytes()) == (b"", 0)
    served.transport.resume_reading()
    await eventually(lambda: len(served.received) == MIB)


@pytest.mark.parametrize("is_closing", [False, True], ids=["paused", "closing"])
async def test_a_stalled_connection_does_not_keep_the_loop_busy(rig: Rig, is_closing: bool) -> None:
    """The client has sent its end, and reads nothing. So the socket stays readable, and never becomes writable."""
    served = await rig.connect()
    served.writer.transport.pause_reading()
    served.transport.write(bytes(16 * MIB))
    served.transport.close() if is_closing else served.transport.pause_reading()
    served.writer.write(b"last words")
    served.writer.write_eof()
    loop, descriptor = asyncio.get_running_loop(), served.transport.socket.fileno()
    await eventually(lambda: select.select([descriptor], [], [], 0)[0] == [descriptor])
    await settle(200)
    await eventually(lambda: not served.transport.is_waiting)
    assert not loop.remove_reader(descriptor)
    served.writer.transport.resume_reading()
    assert len(await served.reader.readexactly(16 * MIB)) == 16 * MIB


@pytest.mark.provokes("TypeError: unsupported operand")
async def test_a_bug_of_a_protocol_ends_only_its_connection(rig: Rig, caplog: pytest.LogCaptureFixture) -> None:
    broken, other = await rig.connect(), await rig.connect()
    broken.received = None
    broken.writer.write(b"x")
    other.writer.write(b"x")
    await eventually(lambda: broken.is_lost and other.received == b"x")
    assert "event=connection_failed" in caplog.text


@pytest.mark.provokes("RuntimeError: a bug")
async def test_a_failure_to_create_one_protocol_does_not_stop_the_accepting(caplog: pytest.LogCaptureFixture) -> None:
    """The connection stayed open without a protocol, and those behind it waited until another client connected."""
    made: asyncio.Queue[Served] = asyncio.Queue()
    protocols = [Served(made)] * 2

    def factory() -> Served:
        protocol = protocols.pop()
        if protocols:
            raise RuntimeError("a bug")
        return protocol

    port, sockets = PacedPort("test", factory, connections_max=12, files_share=1.0), bind("127.0.0.1", 0)
    address = sockets[0].getsockname()
    with socket.create_connection(address), socket.create_connection(address), closing(port):
        port.start(sockets, None)
        await eventually(lambda: "a bug" in caplog.text and not made.empty())
        assert [one.get_protocol() for one in port.connections()] == [made.get_nowait()]


async def test_certificates_choose_the_lane(rig: Rig) -> None:
    lanes = [(await rig.connect(one)).transport.caller.lane for one in (node("n1"), member("r2"), ADMIN, ALICE, None)]
    assert lanes == [Lane.CLUSTER, Lane.CLUSTER, Lane.ADMINISTRATORS, Lane.CLIENTS, Lane.CLIENTS]


async def test_the_first_authenticated_user_names_a_connection(rig: Rig) -> None:
    first, second, other = [(await rig.connect()).transport for _ in range(3)]
    first.name_caller("noisy")
    second.name_caller("noisy")
    second.name_caller("somebody else")
    assert first.caller is second.caller is not other.caller


async def test_a_full_port_closes_the_newest_connection_of_the_largest_caller(rig: Rig) -> None:
    served = [await rig.connect(ALICE) for _ in range(11)] + [await rig.connect(BOB)]
    await rig.connect(ADMIN)
    assert [one.is_lost for one in served] == [False] * 10 + [True, False]


async def test_silent_connections_from_the_same_address_do_not_lock_a_node_out(rig: Rig) -> None:
    silent = [await rig.open_silently() for _ in range(30)]
    assert await silent[0].read() == b""
    assert not (await rig.connect(node("n1"))).is_lost
    assert len(list(rig.port.connections())) == 12


async def test_a_connection_without_a_handshake_is_closed_after_its_deadline(rig: Rig) -> None:
    silent, served = await rig.open_silently(), await rig.connect(ALICE)
    rig.port.enforce_deadlines(float("inf"))
    assert await silent.read() == b""
    assert not served.is_lost


def client_hello(*protocols: str) -> bytes:
    context, outgoing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.set_alpn_protocols(protocols)
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="r1").do_handshake()
    return outgoing.read()


async def test_handshakes_are_grouped_by_library_and_limited(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paced_port, "_HANDSHAKES_MAX", 3)
    for protocols in (("h2", "http/1.1"),) * 3 + (("h2",),):
        reader = await rig.open_silently()
        rig.writers[-1].write(client_hello(*protocols))
        assert await reader.read(1)
    first, second, grpc = (one.caller for one in rig.port.connections())
    assert first is second is not grpc


async def say_hello(rig: Rig, *protocols: str) -> asyncio.Task[bytes]:
    reader = await rig.open_silently()
    rig.writers[-1].write(client_hello(*protocols))
    return asyncio.create_task(reader.read(1))


async def test_an_origin_with_many_unfinished_handshakes_waits_and_others_do_not(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paced_port, "_UNFINISHED_MAX", 2)
    monkeypatch.setattr(paced_port, "_UNFINISHED_S", 600)
    for _ in range(2):
        assert await (await say_hello(rig, "http/1.1"))
    third = await say_hello(rig, "http/1.1")
    assert await (await say_hello(rig, "h2"))
    assert not third.done()
    rig.writers[0].transport.abort()
    assert await third


@pytest.mark.parametrize(("identity", "is_favoured"), [(ADMIN, True), (ALICE, False), (node("n1"), False)])
async def test_only_a_burst_of_administrators_allows_more_unfinished_handshakes(
    rig: Rig, monkeypatch: pytest.MonkeyPatch, identity: Identity, is_favoured: bool
) -> None:
    for name, value in (("_UNFINISHED_MAX", 1), ("_UNFINISHED_S", 600), ("_BURST_S", 600)):
        monkeypatch.setattr(paced_port, name, value)
    for _ in range(paced_port._BURST_HANDSHAKES):
        (await rig.connect(identity)).transport.abort()
    assert await (await say_hello(rig, "http/1.1"))
    second = await say_hello(rig, "http/1.1")
    assert await (await say_hello(rig, "h2"))
    assert await second if is_favoured else second.cancel()


async def test_silent_clients_delay_other_handshakes_of_their_origin_only_briefly(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(paced_port, "_UNFINISHED_MAX", 1)
    assert all(await asyncio.gather(*[await say_hello(rig, "h2") for _ in range(3)]))
    assert len(list(rig.port.connections())) == 3


async def test_the_port_does_not_hold_an_origin_with_many_silent_clients(
    rig: Rig, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (("_UNFINISHED_MAX", 3), ("_UNFINISHED_S", 600), ("_SILENT_MIN", 3)):
        monkeypatch.setattr(paced_port, name, value)
    for _ in range(5):
        assert await (await say_hello(rig, "h2"))


class Holding:
    """The buffers of a protocol."""

    def __init__(self, served: Served, size_mib: float, answer_mib: float = 0) -> None:
        self.size, self.answer = int(size_mib * MIB), int(answer_mib * MIB)
        served.transport.buffers = self

    def buffered_bytes(self) -> int:
        return self.size

    def largest_answer_bytes(self) -> int:
        return self.answer


async def test_only_stalled_connections_of_the_largest_caller_are_closed(rig: Rig) -> None:
    served = [await rig.connect(one) for one in (ALICE, ALICE, ALICE, BOB, ADMIN)]
    *_, reading = (Holding(one, size) for one, size in zip(served, (12, 11, 10, 20, 100), strict=True))
    for now_s in (0.0, 1.0, 2.0):
        assert not any(one.is_lost for one in served)
        reading.size -= 1
        rig.port.limit_memory(now_s)
    assert [one.is_lost for one in served] == [True, False, False, False, False]


async def test_a_pause_of_the_server_does_not_make_its_clients_stalled(rig: Rig) -> None:
    """Two clients lost their large lists because the server itself had not sent anything for some seconds."""
    served = [await rig.connect(one) for one in (ALICE, BOB)]
    for one in served:
        Holding(one, 60, 60)
    rig.port.limit_memory(0.0)
    rig.port.limit_memory(5.0)
    assert not any(one.is_lost for one in served)


@pytest.mark.parametrize(("answer_mib", "is_closed"), [(1, True), (900, False)])
async def test_only_a_single_answer_may_exceed_the_limit_of_memory(rig: Rig, answer_mib: int, is_closed: bool) -> None:
    large, small = await rig.connect(ALICE), await rig.connect(ALICE)
    Holding(large, 900, answer_mib)
    Holding(small, 0.01)
    rig.port.limit_memory(0.0)
    assert (large.is_lost, small.is_lost) == (is_closed, False)


async def test_a_client_does_not_wait_behind_the_handshakes_of_hundreds_of_machines(tmp_path: Path) -> None:
    """Regression: while 333 agents moved to a replica, a new connection of another client took over 4 s."""
    pki, sockets, origins = TestPki(tmp_path), bind("127.0.0.1", 0), asyncio.Queue[str]()
    address, context = sockets[0].getsockname(), client_context(pki.files(ALICE))

    class Noted(asyncio.Protocol):
        def connection_made(self, transport) -> None:
            origins.put_nowait(transport.address[0])

    sources = [*(f"127.20.0.{n}" for n in range(1, 121)), "127.0.0.1"]
    waiting = [socket.create_connection(address, source_address=(source, 0)) for source in sources]
    connects = asyncio.gather(
        *(asyncio.open_connection(sock=one, ssl=context, server_hostname=address[0]) for one in waiting)
    )
    with closing(PacedPort("test", Noted, connections_max=200, files_share=1.0)) as port:
        await asyncio.sleep(0.05)
        port.start(sockets, server_context(pki.files(member("r1"))))
        order = [await origins.get() for _ in sources]
        for _, writer in await connects:
            writer.transport.abort()
    assert order.index("127.0.0.1") < 60
