"""The DNS server of this node's pods. It answers names of the cluster, and forwards all other names to the host's
resolvers.

The server listens on a loopback address. The node's pods can use this address, and other machines cannot.
The address depends only on the state directory. So a new agent with the same directory has the same
address, and running pods can still use it.

The server needs port 53, because ``resolv.conf`` supports no other port. If the agent may not use this port, there is
no DNS server, and pods use the host's resolvers.

The server shares the agent's event loop, and answers at most one query in each iteration. So a flood of queries does
not delay heartbeats. One client can fill only a part of the queue, and so can queries that wait for other resolvers.

During a restart, the UDP socket stays open, and the next agent answers the queries that have arrived meanwhile.
"""

from __future__ import annotations

import asyncio
import hashlib
import ipaddress
import logging
import os
import socket
import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from controlplane.base.host.low_ports import on_host
from node.dns import dns_message as dns
from node.dns.cluster_names import DOMAIN, TTL_S, ClusterNames, ResolvedName, is_reverse_lookup, zone
from node.dns.socket_handover import SocketHolder, leave_socket, take_socket

__all__ = ["PORT", "DnsServer", "Upstream", "address_for"]

log = logging.getLogger("quarterdeck.dns")

PORT: Final = 53
#: Address and port of another resolver.
Upstream = tuple[str, int]

#: By default, no Service or pod has an address in this range.
_RANGE: Final = ipaddress.IPv4Network("127.32.0.0/11")
#: The most unanswered datagrams, in all and of one address. Clients repeat the queries that are dropped.
_QUERIES_MAX: Final = 2048
_CLIENT_QUERIES_MAX: Final = 512
#: The most queries that wait for other resolvers. Further ones fail.
_FORWARDS_MAX: Final = 384
_CONNECTIONS_MAX: Final = 64
_IDLE_S: Final = 10.0
#: The longest time that a query waits for the list of Services after a start.
_SYNC_S: Final = 4.0
#: For this long after a restart, queries wait without that limit, because the agent first adopts its pods.
_RESTART_S: Final = 15.0
#: The time for the last answers before the next agent takes over.
_LAST_ANSWERS_S: Final = 0.2
#: Time limit for each of the host's resolvers. Programs wait for 5 s by default.
_UPSTREAM_S: Final = 1.5
_UPSTREAMS_MAX: Final = 3
_MESSAGE_BYTES_MAX: Final = 65_535
#: The maximum length of a chain of aliases.
_ALIASES_MAX: Final = 8
#: The maximum number of datagrams read at once, so that other tasks can run.
_BURST: Final = 64


def address_for(state_dir: Path) -> str:
    """Return the address of the DNS server for an agent with this state directory."""
    number = int.from_bytes(hashlib.sha256(os.fsencode(state_dir.absolute())).digest()[:4])
    return str(_RANGE[1 + number % (_RANGE.num_addresses - 2)])


class DnsServer:
    """Answers DNS queries over UDP and TCP.

    Args:
        synced: returns when the Services are known.
        upstreams: returns the host's current resolvers.
        handover: the path at which agents pass the UDP socket on; None: they do not.
        survives_kill: also pass the socket on if this process is killed.
    """

    def __init__(
        self,
        names: ClusterNames,
        address: str,
        port: int = PORT,
        *,
        synced: Callable[[], Awaitable[None]],
        upstreams: Callable[[], Sequence[Upstream]],
        handover: Path | None = None,
        survives_kill: bool = False,
    ) -> None:
        self._handover = handover
        self._survives_kill = survives_kill
        self._holder: SocketHolder | None = None
        self._restart_until_s = 0.0
        self._names = names
        self._synced = synced
        self._upstreams = upstreams
        self._place = on_host(address, port)
        self._is_moved = self._place != (address, port)
        self._udp: socket.socket | None = None
        self._tcp: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._connections = 0
        self._forwards = 0
        #: The number of unanswered datagrams of each address.
        self._waiting: Counter[str] = Counter()
        self._turns = asyncio.Lock()
        self._knows_services = False
        #: The reason why the server does not listen.
        self._refused = ""
        #: The hooks of ``node.faults``: whether a client's lookups fail, and the record that it gets for a real one.
        self.fails: Callable[[Upstream, Upstream, int], bool] | None = None
        self.rewrite: Callable[[dns.DnsRecord, str], Awaitable[dns.DnsRecord]] | None = None

    @property
    def address(self) -> str:
        """The address at which pods can connect to this server. Empty if the server does not listen."""
        return self._place[0] if self._udp is not None else ""

    async def start(self) -> None:
        """Start to listen, unless the server listens already. If that fails, log each reason once. The caller may try
        again later."""
        if self._udp is not None:
            return
        taken = await self._take_over()
        udp = taken or socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
        try:
            if taken is None:
                udp.bind(self._place)
            self._tcp = await asyncio.start_server(self._serve, *self._place)
        except OSError as error:
            udp.close()
            why, said = error.strerror or str(error), self._refused
            self._refused = why
            if why == said:
                return
            log.warning(
                "event=no-dns address=%s:%d why=%r: pods on this node resolve Services with /etc/hosts, and cannot "
                "resolve pods. The port needs root, or net.ipv4.ip_unprivileged_port_start=53",
                *self._place, why,
            )  # fmt: skip
            return
        self._udp, self._refused = udp, ""
        if self._survives_kill and self._handover is not None:
            try:
                self._holder = SocketHolder(udp, self._handover)
            except OSError as error:
                log.warning("event=dns_socket_not_held why=%s", error)
        if taken is not None:
            self._restart_until_s = asyncio.get_running_loop().time() + _RESTART_S
        asyncio.get_running_loop().add_reader(udp, self._read, udp)
        log.info("event=dns address=%s:%d", *self._place)
        if self._is_moved:
            log.warning(
                "event=no-dns: pods on the host's network resolve Services with /etc/hosts, and cannot resolve pods. "
                "Port 53 needs root, or net.ipv4.ip_unprivileged_port_start=53"
            )

    async def _take_over(self) -> socket.socket | None:
        """Return the UDP socket of the previous agent, if it has left one with the right address."""
        if self._handover is None or not self._handover.exists():
            return None
        taken = await asyncio.to_thread(take_socket, self._handover)
        if taken is not None and taken.getsockname() != self._place:
            taken.close()
            return None
        return taken

    async def stop(self, *, hand_over: bool = False) -> None:
        """Stop answering. If ``hand_over`` is true, another agent follows at once, and gets the UDP socket."""
        if self._holder is not None:
            self._holder.cancel()
            self._holder = None
        if self._udp is not None:
            asyncio.get_running_loop().remove_reader(self._udp)
            if hand_over and self._handover is not None:
                try:
                    leave_socket(self._udp, self._handover)
                except OSError as error:
                    log.warning("event=dns-not-handed-over why=%s", error)
                if self._tasks:
                    await asyncio.wait(self._tasks, timeout=_LAST_ANSWERS_S)
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._udp is not None:
            self._udp.close()
            self._udp = None
        if self._tcp is not None:
            self._tcp.close()
            self._tcp = None

    # -- connections ---------------------------------------------------------------------------------------------

    def _read(self, udp: socket.socket) -> None:
        for _ in range(_BURST):
            try:
                data, client = udp.recvfrom(_MESSAGE_BYTES_MAX)
            except OSError:  # there is no other datagram, or a client has closed its port
                return
            if len(self._tasks) < _QUERIES_MAX and self._waiting[client[0]] < _CLIENT_QUERIES_MAX:
                self._begin(self._answer_datagram(udp, data, client), client[0])

    def _begin(self, work: Awaitable[None], client: str) -> None:
        def end(task: asyncio.Task[None]) -> None:
            self._tasks.discard(task)
            self._waiting[client] -= 1
            if not self._waiting[client]:
                del self._waiting[client]

        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        self._waiting[client] += 1
        task.add_done_callback(end)

    async def _answer_datagram(self, udp: socket.socket, data: bytes, client: tuple[str, int]) -> None:
        answer = await self.answer(data, tcp=False, client=client)
        if answer:
            try:
                udp.sendto(answer, client)
            except OSError as error:  # the client repeats its query, as after a lost datagram
                log.debug("event=dns-answer-lost client=%s why=%s", client, error)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None, "streams are served by tasks"
        if self._connections >= _CONNECTIONS_MAX:
            writer.close()
            return
        self._connections += 1
        self._tasks.add(task)
        try:
            while True:
                async with asyncio.timeout(_IDLE_S):
                    (length,) = struct.unpack("!H", await reader.readexactly(2))
                    data = await reader.readexactly(length)
                answer = await self.answer(data, tcp=True, client=writer.get_extra_info("peername"))
                if not answer:
                    return
                writer.write(struct.pack("!H", len(answer)) + answer)
                async with asyncio.timeout(_IDLE_S):
                    await writer.drain()
        except asyncio.IncompleteReadError, OSError, TimeoutError:
            pass  # the client has closed the connection, or was idle for too long
        finally:
            self._connections -= 1
            self._tasks.discard(task)
            writer.close()

    # -- answers -------------------------------------------------------------------------------------------------

    async def answer(self, data: bytes, *, tcp: bool, client: Upstream | None = None) -> bytes:
        """Return the answer to a message. Empty if the message must not be answered."""
        await self._wait_for_turn()
        try:
            question = dns.read_question(data)
        except dns.MessageError as error:
            return dns.refusal(data, error.code) if error.code else b""
        bytes_max = _MESSAGE_BYTES_MAX if tcp else question.udp_bytes_max
        if question.edns_version:
            return dns.reply(question, dns.BAD_VERSION, bytes_max=bytes_max)
        try:
            protocol = socket.IPPROTO_TCP if tcp else socket.IPPROTO_UDP
            if self.fails is not None and client and self.fails(client, self._place, protocol):
                return dns.reply(question, dns.SERVER_FAILURE, bytes_max=bytes_max)
            found = await self._find(question)
            if found is None:
                return await self._forward(data, tcp=tcp) or dns.reply(
                    question, dns.SERVER_FAILURE, bytes_max=bytes_max
                )
            is_denial = not found.records and question.name[-len(DOMAIN) :] == DOMAIN
            records, authority = _rotated(found.records, question.id), [zone()] if is_denial else []
            if self.rewrite is not None and client:
                records = [await self.rewrite(one, client[0]) for one in records]
            return dns.reply(question, found.code, records, authority, found.additional, bytes_max=bytes_max)
        except (OSError, ValueError, struct.error) as error:  # a Service may contain invalid data
            log.debug("event=dns-failure name=%s why=%s", ".".join(question.name), error)
            return dns.reply(question, dns.SERVER_FAILURE, bytes_max=bytes_max)

    async def _wait_for_turn(self) -> None:
        """Return in an iteration of the event loop in which no other query has its turn."""
        async with self._turns:
            await asyncio.sleep(0)

    async def _wait_for_services(self) -> None:
        """Return when the Services are known. Raises TimeoutError."""
        if not self._knows_services:
            async with asyncio.timeout(max(_SYNC_S, self._restart_until_s - asyncio.get_running_loop().time())):
                await self._synced()
            self._knows_services = True
            await self._wait_for_turn()  # all queries that have waited wake up at once

    async def _find(self, question: dns.Question) -> ResolvedName | None:
        """Return the records for a question. None if other resolvers must answer it. Follow aliases, because programs
        expect that from their resolver. Raises ValueError, TimeoutError."""
        name, records = question.name, tuple[dns.DnsRecord, ...]()
        if is_reverse_lookup(name):
            with suppress(TimeoutError):  # most addresses do not belong to the cluster
                await self._wait_for_services()
            return self._names.find_address(name, question.type)
        if name[-len(DOMAIN) :] != DOMAIN:
            return None
        await self._wait_for_services()
        for _ in range(_ALIASES_MAX):
            found = self._names.find(name, question.type) or await self._find_elsewhere(name, question)
            records += found.records
            if not found.alias or question.type == dns.CNAME:
                return replace(found, records=records)
            name = found.alias
        raise ValueError("the aliases form a loop")

    async def _find_elsewhere(self, name: dns.Labels, question: dns.Question) -> ResolvedName:
        asked = dns.query(question.id, name, question.type)
        data = await self._forward(asked, tcp=False)
        if data and data[2] & 0x02:  # the answer is truncated
            data = await self._forward(asked, tcp=True)
        if not data:
            return ResolvedName(dns.SERVER_FAILURE)
        code, found = dns.addresses_in(data, question.type)
        if question.type not in (dns.A, dns.AAAA, dns.TXT):  # other records may contain pointers into their message
            return ResolvedName(code)
        return ResolvedName(code, tuple(dns.DnsRecord(name, question.type, min(ttl, TTL_S), one) for ttl, one in found))

    async def _forward(self, data: bytes, *, tcp: bool) -> bytes:
        """Ask the host's resolvers one by one, and return the first answer. Empty if no resolver answers."""
        if self._forwards >= _FORWARDS_MAX:
            return b""
        others = [one for one in self._upstreams() if one != self._place]  # the host may use this server, too
        self._forwards += 1
        try:
            for upstream in others[:_UPSTREAMS_MAX]:
                try:
                    async with asyncio.timeout(_UPSTREAM_S):
                        return await (_ask_by_tcp if tcp else _ask)(upstream, data)
                except (OSError, TimeoutError, asyncio.IncompleteReadError) as error:
                    log.debug("event=dns-upstream address=%s:%d why=%r", *upstream, error)
            return b""
        finally:
            self._forwards -= 1


def _rotated(records: Sequence[dns.DnsRecord], steps: int) -> list[dns.DnsRecord]:
    """Rotate the records after the aliases. Most clients use the first address, so this spreads them over the
    endpoints of a headless Service. ``steps`` is the ID of the query, which clients choose at random."""
    aliases = sum(one.type == dns.CNAME for one in records)
    first = aliases + steps % max(len(records) - aliases, 1)
    return [*records[:aliases], *records[first:], *records[aliases:first]]


async def _ask(upstream: Upstream, data: bytes) -> bytes:
    """Send a query over UDP, and return the answer. Use a new port for each query, so that attackers cannot guess where
    an answer is expected. Raises OSError."""
    loop = asyncio.get_running_loop()
    family, kind, _, _, place = socket.getaddrinfo(*upstream, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST)[0]
    with socket.socket(family, kind | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC) as asking:
        asking.connect(place)
        await loop.sock_sendall(asking, data)
        while not dns.answers(answer := await loop.sock_recv(asking, _MESSAGE_BYTES_MAX), data):
            pass
        return answer


async def _ask_by_tcp(upstream: Upstream, data: bytes) -> bytes:
    """Send a query over TCP, and return the answer. Raises OSError, IncompleteReadError."""
    reader, writer = await asyncio.open_connection(*upstream)
    try:
        writer.write(struct.pack("!H", len(data)) + data)
        (length,) = struct.unpack("!H", await reader.readexactly(2))
        answer = await reader.readexactly(length)
        if not dns.answers(answer, data):
            raise OSError("the resolver answered another question")
        return answer
    finally:
        writer.close()
