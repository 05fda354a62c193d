"""The DNS server of this node's pods. It answers names of the cluster, and forwards all other names to the host's
resolvers.

The server listens on a loopback address. Pods can use this address because they share the host's network, and other
machines cannot. The address depends only on the state directory. So a new agent with the same directory has the same
address, and running pods can still use it.

The server needs port 53, because ``resolv.conf`` supports no other port. If the agent may not use this port, there is
no DNS server, and pods use the host's resolvers.

During an upgrade, the UDP socket stays open, and the next agent answers the queries that have arrived meanwhile.
"""

from __future__ import annotations

import asyncio
import hashlib
import ipaddress
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final

from controlplane.base.low_ports import on_host
from node import dns_message as dns
from node.cluster_names import DOMAIN, TTL_S, ClusterNames, zone
from node.socket_handover import leave_socket, take_socket

__all__ = ["PORT", "DnsServer", "Upstream", "address_for"]

log = logging.getLogger("quarterdeck.dns")

PORT: Final = 53
#: Address and port of another resolver.
Upstream = tuple[str, int]

#: By default, no Service or pod has an address in this range.
_RANGE: Final = ipaddress.IPv4Network("127.32.0.0/11")
_QUERIES_MAX: Final = 512
_CONNECTIONS_MAX: Final = 64
_IDLE_S: Final = 10.0
#: The longest time that a query waits for the list of Services after a start.
_SYNC_S: Final = 4.0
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
    ) -> None:
        self._handover = handover
        self._names = names
        self._synced = synced
        self._upstreams = upstreams
        self._place = on_host(address, port)
        self._is_moved = self._place != (address, port)
        self._udp: socket.socket | None = None
        self._tcp: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._connections = 0
        #: The reason why the server does not listen.
        self._refused = ""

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
            if len(self._tasks) < _QUERIES_MAX:  # otherwise the client repeats its query
                self._begin(self._answer_datagram(udp, data, client))

    def _begin(self, work: Awaitable[None]) -> None:
        task = asyncio.ensure_future(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer_datagram(self, udp: socket.socket, data: bytes, client: tuple[str, int]) -> None:
        answer = await self.answer(data, tcp=False)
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
                answer = await self.answer(data, tcp=True)
                if not answer:
                    return
                writer.write(struct.pack("!H", len(answer)) + answer)
                async with asyncio.timeout(_IDLE_S):
                    await writer.drain()
        except (asyncio.IncompleteReadError, OSError, TimeoutError):
            pass  # the client has closed the connection, or was idle for too long
        finally:
            self._connections -= 1
            self._tasks.discard(task)
            writer.close()

    # -- answers -------------------------------------------------------------------------------------------------

    async def answer(self, data: bytes, *, tcp: bool) -> bytes:
        """Return the answer to a message. Empty if the message must not be answered."""
        try:
            question = dns.read_question(data)
        except dns.MessageError as error:
            return dns.refusal(data, error.code) if error.code else b""
        bytes_max = _MESSAGE_BYTES_MAX if tcp else dns.UDP_BYTES_MAX
        if (its := self._names.find_address(question.name, question.type)) is not None:
            return dns.reply(question, its.code, its.records, bytes_max=bytes_max)
        if question.name[-len(DOMAIN) :] != DOMAIN:
            forwarded = await self._forward(data, tcp=tcp)
            return forwarded or dns.reply(question, dns.SERVER_FAILURE, bytes_max=bytes_max)
        try:
            async with asyncio.timeout(_SYNC_S):
                await self._synced()
            code, found = await self._find(question)
        except (TimeoutError, ValueError, struct.error) as error:  # a Service may contain invalid data
            log.debug("event=dns-failure name=%s why=%s", ".".join(question.name), error)
            return dns.reply(question, dns.SERVER_FAILURE, bytes_max=bytes_max)
        return dns.reply(question, code, found, () if found else (zone(),), bytes_max=bytes_max)

    async def _find(self, question: dns.Question) -> tuple[int, list[dns.DnsRecord]]:
        """Return the records for a question. Follow aliases, because programs expect that from their resolver. Raises
        ValueError."""
        name, records = question.name, list[dns.DnsRecord]()
        for _ in range(_ALIASES_MAX):
            found = self._names.find(name, question.type)
            if found is None:
                code, more = await self._find_elsewhere(name, question)
                return code, [*records, *more]
            records += found.records
            if not found.alias or question.type == dns.CNAME:
                return found.code, records
            name = found.alias
        raise ValueError("the aliases form a loop")

    async def _find_elsewhere(self, name: dns.Labels, question: dns.Question) -> tuple[int, list[dns.DnsRecord]]:
        asked = dns.query(question.id, name, question.type)
        data = await self._forward(asked, tcp=False)
        if data and data[2] & 0x02:  # the answer is truncated
            data = await self._forward(asked, tcp=True)
        if not data:
            return dns.SERVER_FAILURE, []
        code, found = dns.addresses_in(data, question.type)
        plain = question.type in (dns.A, dns.AAAA)  # other records may contain pointers into their message
        return code, [dns.DnsRecord(name, question.type, min(ttl_s, TTL_S), one) for ttl_s, one in found if plain]

    async def _forward(self, data: bytes, *, tcp: bool) -> bytes:
        """Ask the host's resolvers one by one, and return the first answer. Empty if no resolver answers."""
        others = [one for one in self._upstreams() if one != self._place]  # the host may use this server, too
        for upstream in others[:_UPSTREAMS_MAX]:
            try:
                async with asyncio.timeout(_UPSTREAM_S):
                    return await (_ask_by_tcp if tcp else _ask)(upstream, data)
            except (OSError, TimeoutError, asyncio.IncompleteReadError) as error:
                log.debug("event=dns-upstream address=%s:%d why=%r", *upstream, error)
        return b""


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
