"""The DNS resolver from the view of pods, by UDP and TCP. The host's resolvers are fakes on loopback."""

from __future__ import annotations

import asyncio
import socket
import struct
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import cast

import pytest

from node.dns import dns_message as dns
from node.dns import dns_server, socket_handover
from node.dns.cluster_names import ClusterNames
from node.dns.dns_server import DnsServer, Upstream, address_for
from tests.fakes.hanging import in_virtual_time, never
from tests.unit.node.dns.cluster_names_support import Known
from tests.unit.node.proxy.relay_support import free_port
from tests.unit.node.proxy.table_support import endpoint_slice, service

IP = "127.0.0.1"
PTR = 12
WEB = ("web", "default", "svc", "cluster", "local")


class FakeResolver(asyncio.DatagramProtocol):
    """A UDP resolver that answers with ``answer`` and records its questions."""

    def __init__(self, answer: Callable[[bytes], list[bytes]]) -> None:
        self._answer = answer
        self.asked: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.DatagramTransport", transport)

    def datagram_received(self, data: bytes, client: tuple[str, int]) -> None:
        self.asked.append(data)
        for answer in self._answer(data):
            self.transport.sendto(answer, client)


def tells(last: int) -> Callable[[bytes], list[bytes]]:
    """Resolve every name to 10.0.0.LAST, and first send an answer that nobody asked for."""

    def answer(data: bytes) -> list[bytes]:
        question = dns.read_question(data)
        record = dns.DnsRecord(question.name, dns.A, 60, bytes([10, 0, 0, last]))
        return [b"\0\0" + data[2:], dns.reply(question, dns.NO_ERROR, [record], bytes_max=512)]

    return answer


class Node:
    """A node's resolver. ``upstreams`` are the resolvers of its host."""

    def __init__(self) -> None:
        self.upstreams: list[Upstream] = []
        pods = endpoint_slice(*((f"127.1.0.{number}", True) for number in range(1, 60)), owner="db")
        self.known = Known(service(), service("db", ip="None"), slices=[pods])
        self.place = (IP, free_port(IP))
        self.synced = asyncio.Event()
        self.synced.set()
        self.server = DnsServer(
            ClusterNames(self.known), *self.place, synced=self._wait_synced, upstreams=lambda: self.upstreams
        )
        self._fakes: list[FakeResolver] = []

    async def _wait_synced(self) -> None:
        await self.synced.wait()

    async def add_resolver(self, answer: Callable[[bytes], list[bytes]]) -> FakeResolver:
        loop = asyncio.get_running_loop()
        transport, fake = await loop.create_datagram_endpoint(lambda: FakeResolver(answer), local_addr=(IP, 0))
        self.upstreams.append(transport.get_extra_info("sockname"))
        self._fakes.append(fake)
        return fake

    async def ask(self, name: dns.Labels, kind: int = dns.A) -> tuple[int, list[bytes]]:
        """Return the response code and the records of the answer."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking:
            asking.setblocking(False)
            asking.connect(self.place)
            await loop.sock_sendall(asking, dns.query(9, name, kind))
            async with asyncio.timeout(60):
                code, found = dns.addresses_in(await loop.sock_recv(asking, 4096), kind)
        return code, [data for _, data in found]

    async def stop(self) -> None:
        await self.server.stop()
        for fake in self._fakes:
            fake.transport.close()


@pytest.fixture
async def node(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    # this process must answer its own questions, so the timeouts are longer
    for patience in ("_IDLE_S", "_SYNC_S", "_UPSTREAM_S"):
        monkeypatch.setattr(dns_server, patience, 60.0)
    made = Node()
    await made.server.start()
    assert made.server.address == IP
    yield made
    await made.stop()


async def test_a_service_is_found_by_name(node: Node) -> None:
    assert await node.ask(WEB) == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])
    assert await node.ask(("gone", *WEB[1:])) == (dns.NO_SUCH_NAME, [])


@pytest.mark.slow
async def test_the_next_agent_answers_a_query_that_arrived_between_the_two(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: pods could not resolve Services while their machine was upgraded."""
    monkeypatch.setattr(socket_handover, "_HOLD_S", 120)
    monkeypatch.setattr(socket_handover, "_TAKE_S", 120.0)
    folder = tmp_path / ("long" * 30)
    folder.mkdir()
    node = Node()
    old, new = (
        DnsServer(
            ClusterNames(node.known), *node.place, synced=node._wait_synced, upstreams=list, handover=folder / "s"
        )
        for _ in range(2)
    )
    await old.start()
    await old.stop(hand_over=True)
    asked = asyncio.create_task(node.ask(WEB))
    await asyncio.sleep(0)  # the query is sent
    await new.start()
    try:
        assert await asked == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])
    finally:
        await new.stop()


_KILLED_AGENT = """
import asyncio, pathlib, signal, sys
from node.dns.dns_server import DnsServer
_, ip, port, path = sys.argv
server = DnsServer(None, ip, int(port), synced=None, upstreams=list, handover=pathlib.Path(path), survives_kill=True)
asyncio.run(server.start())
signal.raise_signal(signal.SIGKILL)
"""


@pytest.mark.slow
async def test_a_query_after_a_kill_waits_until_the_next_agent_knows_the_services(tmp_path, monkeypatch) -> None:
    """Regression: the query was refused, or got SERVFAIL while the next agent adopted its pods."""
    monkeypatch.setattr(socket_handover, "_TAKE_S", 120.0)
    monkeypatch.setattr(dns_server, "_SYNC_S", 0.0)
    node, path = Node(), tmp_path / "s"
    old = await asyncio.create_subprocess_exec(sys.executable, "-c", _KILLED_AGENT, *map(str, node.place), path)
    await old.wait()
    asked = asyncio.create_task(node.ask(WEB))
    await asyncio.sleep(0)  # the query is sent
    new = DnsServer(
        ClusterNames(node.known), *node.place, synced=lambda: asyncio.sleep(0.01), upstreams=list, handover=path,
        survives_kill=True,
    )  # fmt: skip
    await new.start()
    try:
        assert await asked == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])
    finally:
        await new.stop()


async def test_a_final_stop_ends_the_holder_and_frees_the_port(tmp_path: Path) -> None:
    node = Node()
    server = DnsServer(None, *node.place, synced=None, upstreams=list, handover=tmp_path / "s", survives_kill=True)
    await server.start()
    await server.stop()
    with pytest.raises(ConnectionRefusedError):
        await node.ask(WEB)


async def test_an_agent_starts_after_the_holder_of_the_socket_has_ended(tmp_path: Path) -> None:
    (tmp_path / "s").touch()
    node = Node()
    node.server = DnsServer(
        ClusterNames(node.known), *node.place, synced=node._wait_synced, upstreams=list, handover=tmp_path / "s"
    )
    await node.server.start()
    assert node.server.address == IP
    await node.stop()


async def test_a_long_answer_comes_by_tcp_and_a_connection_takes_several_questions(node: Node) -> None:
    reader, writer = await asyncio.open_connection(*node.place)
    for name, count in ((("db", *WEB[1:]), 59), (WEB, 1)):
        asked = dns.query(3, name, dns.A)
        writer.write(struct.pack("!H", len(asked)) + asked)
        (length,) = struct.unpack("!H", await reader.readexactly(2))
        assert len(dns.addresses_in(await reader.readexactly(length), dns.A)[1]) == count
    writer.write(b"\0\3abc")  # an invalid message: the server closes the connection
    assert await reader.read() == b""
    writer.close()


async def test_other_names_are_asked_of_the_next_resolver_that_answers(node: Node) -> None:
    node.upstreams.append((IP, free_port(IP)))  # nobody listens there
    fake = await node.add_resolver(tells(7))
    unasked = await node.add_resolver(tells(8))
    assert await node.ask(("www", "example")) == (dns.NO_ERROR, [bytes([10, 0, 0, 7])])
    assert (len(fake.asked), unasked.asked) == (1, [])


async def test_names_of_the_cluster_are_never_asked_elsewhere(node: Node) -> None:
    fake = await node.add_resolver(tells(7))
    for name in (("gone", *WEB[1:]), ("example", *WEB[2:]), ("cluster", "local")):
        await node.ask(name)
    assert fake.asked == []


async def test_only_this_machine_knows_who_has_its_own_addresses(node: Node) -> None:
    """Regression: a database that looks up each client's name waited for upstream resolvers that cannot know that
    name."""
    fake = await node.add_resolver(tells(1))
    for address in ("7.0.107.240", "1.0.0.127"):
        assert await node.ask((*address.split("."), "in-addr", "arpa"), PTR) == (dns.NO_SUCH_NAME, [])
    assert fake.asked == []
    await node.ask(("7", "0", "0", "10", "in-addr", "arpa"), PTR)
    await node.ask(("240", "example", "com"))
    assert len(fake.asked) == 2


async def test_a_host_that_asks_the_agent_itself_makes_no_circle(node: Node) -> None:
    node.upstreams.append(node.place)
    await node.add_resolver(tells(7))
    assert await node.ask(("www", "example")) == (dns.NO_ERROR, [bytes([10, 0, 0, 7])])


async def test_without_an_answer_from_anybody_it_says_that_it_failed(node: Node) -> None:
    assert await node.ask(("www", "example")) == (dns.SERVER_FAILURE, [])


async def test_an_external_name_comes_with_its_addresses(node: Node) -> None:
    """Programs ask once, and an alias without an address is of no use to them."""
    await node.add_resolver(tells(7))
    targets = {"old": "db.example", "near": ".".join(WEB), "loop": ".".join(("loop", *WEB[1:]))}
    for name, target in targets.items():
        node.known.services[name] = service(name, ip="", type="ExternalName", externalName=target)
    assert await node.ask(("old", *WEB[1:])) == (dns.NO_ERROR, [bytes([10, 0, 0, 7])])
    assert await node.ask(("old", *WEB[1:]), dns.CNAME) == (dns.NO_ERROR, [dns.encoded(("db", "example"))])
    assert await node.ask(("near", *WEB[1:])) == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])
    assert await node.ask(("loop", *WEB[1:])) == (dns.SERVER_FAILURE, [])


async def test_a_service_with_a_bad_address_fails_for_itself_alone(node: Node) -> None:
    node.known.services["bad"] = service("bad", ip="nonsense")
    assert await node.ask(("bad", *WEB[1:])) == (dns.SERVER_FAILURE, [])
    assert await node.ask(WEB) == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])


@pytest.mark.quick
async def test_until_the_services_are_known_a_question_waits(node: Node) -> None:
    """Otherwise an existing Service would seem missing after each start of the agent."""
    node.synced.clear()
    asked = asyncio.ensure_future(node.ask(WEB))
    await asyncio.sleep(0.05)
    assert not asked.done()
    node.synced.set()
    assert await asked == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])


async def test_a_port_that_cannot_be_had_is_said_once_and_stops_nothing(
    node: Node, caplog: pytest.LogCaptureFixture
) -> None:
    second = DnsServer(ClusterNames(node.known), *node.place, synced=node._wait_synced, upstreams=list)
    await second.start()
    await second.start()
    assert second.address == ""
    own = [record.getMessage() for record in caplog.records if record.name == "quarterdeck.dns"]
    assert [text.split()[0] for text in own] == ["event=no-dns"]
    assert await node.ask(WEB) == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])
    await node.server.stop()
    await second.start()
    assert second.address == IP
    assert await node.ask(WEB) == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])
    await second.stop()


def test_an_agent_keeps_its_address_and_shares_it_with_none(tmp_path: Path) -> None:
    folders = [tmp_path / str(number) for number in range(50)]
    addresses = [address_for(folder) for folder in folders]
    assert addresses == [address_for(folder) for folder in folders]
    assert len(set(addresses)) == 50


@pytest.mark.parametrize("tcp", [False, True])
async def test_a_flood_of_queries_leaves_each_iteration_of_the_loop_to_heartbeats(node: Node, *, tcp: bool) -> None:
    """Regression: all queries in the socket's buffer were answered before any other task could run."""
    lookups, get = [0], node.known.get

    def counted(name: str, namespace: str) -> object:
        lookups[-1] += 1
        return get(name, namespace)

    node.known.get = counted  # type: ignore[assignment,method-assign]
    asked = dns.query(1, WEB, dns.A)
    with socket.socket(type=socket.SOCK_STREAM if tcp else socket.SOCK_DGRAM) as flood:
        flood.connect(node.place)
        for _ in range(100):
            flood.send(struct.pack("!H", len(asked)) + asked if tcp else asked)
        async with asyncio.timeout(60):
            while sum(lookups) < 100:
                lookups.append(0)
                await asyncio.sleep(0)
    assert max(lookups) == 1


async def test_queries_for_a_silent_resolver_leave_room_for_names_of_the_cluster(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_server, "_FORWARDS_MAX", 2)
    monkeypatch.setattr(dns_server, "_CLIENT_QUERIES_MAX", 4)
    await node.add_resolver(lambda _: [])
    with socket.socket(type=socket.SOCK_DGRAM) as flood:
        for _ in range(2):
            flood.sendto(dns.query(1, ("www", "example"), dns.A), node.place)
        assert await node.ask(("www", "example")) == (dns.SERVER_FAILURE, [])
        assert await node.ask(WEB) == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])


async def test_one_client_cannot_fill_the_queue(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_server, "_QUERIES_MAX", 8)
    monkeypatch.setattr(dns_server, "_CLIENT_QUERIES_MAX", 4)
    await node.add_resolver(lambda _: [])
    with socket.socket(type=socket.SOCK_DGRAM) as flood:
        flood.bind(("127.0.0.2", 0))
        for _ in range(20):
            flood.sendto(dns.query(1, ("www", "example"), dns.A), node.place)
        assert await node.ask(WEB) == (dns.NO_ERROR, [bytes([127, 96, 0, 1])])


@pytest.mark.quick
@pytest.mark.parametrize("name", [WEB, ("www", "example")])
def test_a_query_fails_if_the_services_never_arrive_or_the_resolver_hangs(
    name: dns.Labels, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asyncio, "open_connection", never)
    server = DnsServer(ClusterNames(Known()), IP, 1, synced=never, upstreams=lambda: [(IP, 2)])
    answer = in_virtual_time(server.answer(dns.query(9, name, dns.A), tcp=True))
    assert dns.addresses_in(answer, dns.A) == (dns.SERVER_FAILURE, [])
