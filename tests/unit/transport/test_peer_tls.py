"""Peer links with certificates: members with a certificate of the cluster's authority connect, and all others are
refused."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from prometheus_client import REGISTRY

from controlplane.base.clock import SystemClock
from controlplane.base.processes.process import version
from controlplane.base.rand import SeededRand
from controlplane.base.security.identity import ADMINS, Identity, member, node, user
from controlplane.base.security.revocations import Revocations
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import Frame, Hello
from controlplane.transport.peer import PeerAddress, PeerLinks
from controlplane.transport.peer_connection import PROTOCOL_VERSION, encode
from controlplane.transport.tls import Reloader, TlsFiles, client_context
from tests.fakes.pki import TestPki
from tests.unit.raft.replica_support import free_ports
from tests.unit.transport.peer_support import Events, forward
from tests.waiting import eventually, settle


@pytest.fixture
def pki(tmp_path: Path) -> TestPki:
    return TestPki(tmp_path)


@pytest.fixture
def addresses() -> dict[int, PeerAddress]:
    ports = free_ports(2)
    return {n: PeerAddress(n, f"r{n}", f"127.0.0.1:{port}") for n, port in zip((1, 2), ports, strict=True)}


@asynccontextmanager
async def replica(
    n: int, addresses: dict[int, PeerAddress], files: TlsFiles | None
) -> AsyncIterator[tuple[PeerLinks, Events]]:
    """The links of replica ``n``. Its only peer is the other replica."""
    events = Events()
    links = PeerLinks(
        cluster_id=9,
        me=addresses[n],
        peers=[addresses[3 - n]],
        events=events,
        clock=SystemClock(),
        rand=SeededRand(n),
        tls=Reloader(files) if files is not None else None,
    )
    await links.start()
    try:
        yield links, events
    finally:
        await links.stop()


def refusals(name: str, **labels: str) -> float:
    return REGISTRY.get_sample_value(name, labels) or 0.0


async def test_members_link_up_and_messages_pass(pki: TestPki, addresses: dict[int, PeerAddress]) -> None:
    async with (
        replica(1, addresses, pki.files(member("r1"))) as (links, events),
        replica(2, addresses, pki.files(member("r2"))) as (_, theirs),
    ):
        await events.until(lambda: events.up)
        assert links.send(2, forward(3_000_000))
        await theirs.until(lambda: theirs.received)
        assert len(theirs.received[0][1].forward.proposals[0]) > 3_000_000


async def test_a_member_that_goes_away_is_dead_at_once(pki: TestPki, addresses: dict[int, PeerAddress]) -> None:
    async with replica(1, addresses, pki.files(member("r1"))) as (_, events):
        async with replica(2, addresses, pki.files(member("r2"))):
            await events.until(lambda: events.up)
        await events.until(lambda: events.died)
        assert events.died == [2]


@pytest.mark.parametrize("who", [node("node-1"), user("admin", (ADMINS,)), member("r3"), None])
async def test_who_is_not_the_member_expected_is_not_heard(
    pki: TestPki, addresses: dict[int, PeerAddress], who: Identity | None
) -> None:
    """The caller sends a correct hello as r2, with any of these certificates."""
    async with replica(1, addresses, pki.files(member("r1"))) as (_, events):
        host, port = addresses[1].split()
        context = client_context(pki.files(who)) if who is not None else None
        reader, writer = await asyncio.open_connection(host, port, ssl=context)
        hello = Hello(protocol_version=PROTOCOL_VERSION, cluster_id=9, member_id=2, member_name="r2", to_member_id=1)
        writer.write(encode(Frame(hello=hello)) + encode(Frame(raft=forward(1))))
        try:
            answer = await reader.read()
        except OSError:
            answer = b""
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
        # Another member is told the reason. Other callers get no answer.
        assert (b"your certificate is that of r3" in answer) if who == member("r3") else (answer == b"")
        assert events.received == []


async def test_a_certificate_of_another_authority_is_counted(
    pki: TestPki, addresses: dict[int, PeerAddress], tmp_path: Path
) -> None:
    before = refusals("quarterdeck_tls_handshakes_refused_total", port="peer")
    stranger = pki.foreign(TestPki(tmp_path, "other-ca"), member("r2"))
    async with replica(1, addresses, pki.files(member("r1"))) as (_, events):
        host, port = addresses[1].split()
        reader, writer = await asyncio.open_connection(host, port, ssl=client_context(stranger))
        # The connection breaks or ends. With TLS 1.3, the client learns of the refusal only when it reads.
        with contextlib.suppress(OSError):
            assert await reader.read() == b""
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
        assert events.received == []
    assert refusals("quarterdeck_tls_handshakes_refused_total", port="peer") == before + 1


async def test_a_dialled_peer_must_have_the_certificate_of_the_member_wanted(
    pki: TestPki, addresses: dict[int, PeerAddress]
) -> None:
    before = refusals("quarterdeck_peer_connections_refused_total", reason="certificate")
    async with (
        replica(1, addresses, pki.files(member("r1"))) as (_, events),
        replica(2, addresses, pki.files(node("node-1"))) as (_, theirs),
    ):
        while refusals("quarterdeck_peer_connections_refused_total", reason="certificate") < before + 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert events.up == theirs.up == []
        assert events.died == []


async def test_a_guest_that_took_anothers_id_is_parted_from_when_the_name_of_that_id_is_known(
    pki: TestPki, addresses: dict[int, PeerAddress]
) -> None:
    async with replica(1, addresses, pki.files(member("r1"))) as (links, events):
        host, port = addresses[1].split()
        reader, writer = await asyncio.open_connection(host, port, ssl=client_context(pki.files(member("r3"))))
        hello = Hello(
            protocol_version=PROTOCOL_VERSION, cluster_id=9, member_id=99, member_name="r3", to_member_id=1,
            build=version(),
            peer_address="127.0.0.1:9",
        )  # fmt: skip
        writer.write(encode(Frame(hello=hello)) + encode(Frame(raft=forward(1))))
        await events.until(lambda: events.received)
        links.set_peers([addresses[2], PeerAddress(99, "r9", "127.0.0.1:9")], {})
        async with asyncio.timeout(60):
            await reader.read()
        writer.close()
        with contextlib.suppress(OSError):
            await writer.wait_closed()


async def test_stop_leaves_no_connection_open(pki: TestPki, addresses: dict[int, PeerAddress]) -> None:
    """Regression: if a peer did not answer the end of TLS, its connection stayed open for a second after stop(). If the
    event loop ended before that, Python warned of an unclosed transport in whichever test was running."""
    hello = Hello(protocol_version=PROTOCOL_VERSION, cluster_id=9, member_id=2, member_name="r2", to_member_id=1)

    def link_up(raw: socket.socket) -> None:
        context = client_context(pki.files(member("r2")))
        with context.wrap_socket(raw.dup(), server_hostname="127.0.0.1") as connection:
            connection.sendall(encode(Frame(hello=hello)))
            assert connection.recv(100)

    async with replica(1, addresses, pki.files(member("r1"))):
        raw = socket.create_connection(addresses[1].split())
        await asyncio.to_thread(link_up, raw)
    with raw:
        raw.settimeout(10)  # the event loop does not run meanwhile, so connections that are still open stay open
        with contextlib.suppress(ConnectionResetError):
            while raw.recv(4096):
                pass


@pytest.mark.parametrize("turns", range(6))
@pytest.mark.parametrize("encrypted", [False, True])
async def test_stop_closes_what_was_accepted_last(
    pki: TestPki, addresses: dict[int, PeerAddress], turns: int, encrypted: bool
) -> None:
    """Regression: a connection that was accepted in the same loop iteration as the call of stop() stayed open until the
    timeout for its hello."""
    async with replica(1, addresses, pki.files(member("r1")) if encrypted else None):
        await asyncio.sleep(0.01)
        raw = socket.create_connection(addresses[1].split())
        await settle(turns)
    await settle(100)
    with raw:
        raw.settimeout(10)  # the event loop does not run meanwhile
        with contextlib.suppress(ConnectionResetError):
            assert raw.recv(1) == b""


async def test_a_revoked_member_loses_both_links_and_gets_no_new_one(pki, addresses, caplog) -> None:
    async with (
        replica(1, addresses, pki.files(member("r1"))) as (links, events),
        replica(2, addresses, pki.files(member("r2"))) as (_, theirs),
    ):
        await events.until(lambda: events.up)
        await theirs.until(lambda: theirs.up)
        links._tls.learn(Revocations({member("r2").common_name: 1}))
        await events.until(lambda: events.down)
        await theirs.until(lambda: theirs.down)
        await eventually(lambda: "your certificate was revoked" in caplog.text)
        assert (events.up, theirs.up) == ([2], [1])
