"""Creates the network namespace of a pod, and carries connections between the namespace and the host.

The agent runs this program beside the containers of each pod that has its own network, unless that is routed::

    python -IS network_helper.py KIND ADDRESS STATUS [NETWORK]

    KIND       the kind of the mount namespaces; see ``mounts``. With ``user``, the network belongs to a user namespace,
               so that the agent does not need to be root.
    ADDRESS    the address of the pod
    STATUS     an inherited descriptor. When the network is ready, this program writes the ID of a thread in the
               namespace to it. Later it writes a line for each problem.
    NETWORK    an inherited descriptor of an existing network namespace, whose helper has ended

Inside the namespace, 127.0.0.0/16 is the pod's own loopback network. All other addresses are routed to a TUN device.
This includes other loopback addresses, because Services, DNS and other pods have addresses such as 127.70.0.1.

Connections from the pod: for each TCP connection, this process first connects to the destination from the host. Then it
rewrites the addresses in the packets of the pod's connection, so that it can accept this connection inside the
namespace. Datagrams are sent from sockets of the host.

Connections to the pod: the ports on which the pod's programs listen are open at the pod's address on the host. Other
ports refuse connections, as probes and Services expect. TCP servers see the address of their client, except for the
host's 127.0.0.1, which they would trust as their own.

Connections in both directions must pass the NetworkPolicies; see ``controlplane.network.policy_gate``. Forbidden
packets of the pod are dropped. A forbidden client is reset, because the host's kernel has already accepted it.

The variable ``QD_LOW_PORTS`` has the lowest port that the agent may open, and the number that is added to lower ports
on the host. See ``controlplane.base.host.low_ports``.

The variable ``QD_SYSCTLS`` has the pod's sysctls as a JSON object.

The agent ends this process. If the agent has ended, this process ends after the last program in the namespace.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import errno
import fcntl
import json
import os
import re
import resource
import signal
import socket
import struct
import sys
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

if __name__ == "__main__":  # isolated mode has only the standard library in its path
    sys.path.append(str(Path(__file__).parents[2]))

from controlplane.network import netlink
from controlplane.network.allowances import NetworkFlow
from controlplane.network.netlink import attribute
from controlplane.network.policy_gate import NO_POLICIES, PolicyGate, bind_source, is_local

_NEWNET, _NEWUSER = 0x40000000, 0x10000000
#: The ioctl that opens the user namespace to which a namespace belongs.
_GET_USERNS = 0xB701
_TUNSETIFF, _TUN, _NO_PACKET_INFO = 0x400454CA, 0x0001, 0x1000
_NEWLINK, _NEWADDR, _DELADDR, _NEWROUTE, _NEWRULE = 16, 20, 21, 24, 32
#: The mark of connections in which this process has the address of a client, and the number of their routing table.
_OF_CLIENTS = 113
_DEVICE = "eth0"
_MTU = 65520
_TCP, _UDP, _ICMP = 6, 17, 1
_SYN, _RST, _ACK = 0x02, 0x04, 0x10
#: The state of a TCP socket after the other side has received all data.
_CLOSED = 7
#: The port at the pod's address where this process accepts the pod's connections. No program of the pod listens on it.
_RELAY_PORT = 1
#: Replaces the address of the pod's programs in connections to the relay port. No host has this address (RFC 7600).
_STAND_IN = "192.0.0.8"
_CHUNK_BYTES = 256 * 1024
_PACKETS_AT_ONCE = 64
_BACKLOG = 1024
_CONNECT_S = 60.0
#: The time in which the kernel may still send the last packets of a closed connection.
_LINGER_S = 60.0
_UDP_IDLE_S = 60.0
_UDP_FLOWS_MAX = 4096
#: The pause between two checks for newly opened ports. It is short after a change, and then grows up to the maximum.
_LOOK_S, _LOOK_S_MAX = 0.02, 0.5
#: The pause between two checks for programs in the namespace after the agent has ended.
_ALONE_S = 2.0
#: The address of the host to which a test connection is made, and the time limit of this connection.
_CHECK_ADDRESS, _CHECK_S = "127.255.255.254", 10.0
#: The kernel gives these ports to client sockets, so datagram sockets on them are no servers.
_EPHEMERAL = range(32768, 61000)
_FIRST_ALLOWED, _OFFSET = map(int, os.environ.get("QD_LOW_PORTS", "0 0").split())
#: The sysctls that belong to a network namespace or to an IPC namespace. All others would change the whole machine.
_OF_NAMESPACES = re.compile(r"(net|fs/mqueue)(/[-\w]+)+|kernel/(shm\w+|msg\w+|sem)")

_libc = ctypes.CDLL(None, use_errno=True)
_Address = tuple[str, int]
#: The kind of a socket, and the port number.
_Port = tuple[int, int]


def _check(result: int, what: str) -> None:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number), what)


# -- packets -----------------------------------------------------------------------------------------------------------


def folded_sum(data: bytes | bytearray) -> int:
    """Return the one's complement sum of 16-bit words, from which the checksums of IP, TCP and UDP are made."""
    if len(data) % 2:
        data = data + b"\0"
    total: int = sum(struct.unpack(f"!{len(data) // 2}H", data))
    while total > 0xFFFF:
        total = (total & 0xFFFF) + (total >> 16)
    return total


def ip_packet(protocol: int, source: bytes | bytearray, target: bytes | bytearray, payload: bytes) -> bytes:
    """Return an IPv4 packet. ``source`` and ``target`` are packed addresses."""
    header = struct.pack("!BBHHHBBH4s4s", 0x45, 0, 20 + len(payload), 0, 0, 64, protocol, 0, source, target)
    return b"".join((header[:10], struct.pack("!H", 0xFFFF - folded_sum(header)), header[12:], payload))


def refusal(packet: bytes | bytearray) -> bytes:
    """Return the TCP reset that answers a packet without a connection."""
    size = (packet[0] & 15) * 4
    source_port, target_port, sequence, acknowledged, _, flags = struct.unpack_from("!HHIIBB", packet, size)
    source, target = packet[12:16], packet[16:20]
    begins = bool(flags & _SYN)
    numbers = (0, sequence + 1 & 0xFFFFFFFF) if begins else (acknowledged, 0)
    flags = _RST | (_ACK if begins else 0)
    header = struct.pack("!HHIIBBHHH", target_port, source_port, *numbers, 5 << 4, flags, 0, 0, 0)
    checksum = 0xFFFF - folded_sum(target + source + struct.pack("!HH", _TCP, len(header)) + header)
    return ip_packet(_TCP, target, source, header[:16] + struct.pack("!H", checksum) + header[18:])


def unreachable(header: bytearray) -> bytes:
    """Return the ICMP error that answers a datagram for a closed port. ``header`` is the datagram without its data."""
    body = struct.pack("!BBHI", 3, 3, 0, 0) + header
    body = body[:2] + struct.pack("!H", 0xFFFF - folded_sum(body)) + body[4:]
    return ip_packet(_ICMP, header[16:20], header[12:16], body)


class Rewrite:
    """Replaces the addresses and ports in the packets of one direction of a TCP connection.

    Args:
        before, after: the packed source address, target address, source port and target port.
        sequence: the sequence number of the first packet, packed. The kernel may repeat this packet.
    """

    def __init__(self, before: bytes, after: bytes, sequence: bytes | bytearray = b"") -> None:
        self._after = after
        self.sequence = sequence
        self._ip_change = folded_sum(after[:8]) + 0xFFFF - folded_sum(before[:8])
        self._tcp_change = folded_sum(after) + 0xFFFF - folded_sum(before)

    def apply(self, packet: bytearray) -> None:
        size = (packet[0] & 15) * 4
        packet[12:20], packet[size : size + 4] = self._after[:8], self._after[8:]
        for place, change in ((10, self._ip_change), (size + 16, self._tcp_change)):
            total = 0xFFFF - (packet[place] << 8 | packet[place + 1]) + change
            while total > 0xFFFF:
                total = (total & 0xFFFF) + (total >> 16)
            packet[place : place + 2] = (0xFFFF - total).to_bytes(2, "big")


_Rewrites = list[tuple[bytes, Rewrite]]


# -- the namespace -----------------------------------------------------------------------------------------------------


def own_user_namespace() -> None:
    """Become root of a new user namespace. The process must have only one thread."""
    uid, gid = os.geteuid(), os.getegid()
    _check(_libc.unshare(_NEWUSER), "unshare")
    for name, text in (("setgroups", "deny"), ("uid_map", f"0 {uid} 1"), ("gid_map", f"0 {gid} 1")):
        Path("/proc/self", name).write_text(text)


def sysctl_path(name: str) -> str:
    """Return the file of a sysctl. Empty if a pod may not set this sysctl."""
    path = name.replace(".", "/")
    return f"/proc/sys/{path}" if _OF_NAMESPACES.fullmatch(path) else ""


def set_sysctls(sysctls: Mapping[str, str]) -> None:
    """Set the sysctls of a pod's network. The calling thread must be in its namespace. Raises OSError."""
    for name, value in sysctls.items():
        try:
            if not (path := sysctl_path(name)):
                raise OSError(errno.EPERM, "it applies to the whole machine")
            if name.startswith("net"):  # the pod's first container sets those of IPC
                Path(path).write_text(value)
        except OSError as error:
            raise OSError(error.errno, error.strerror, f"cannot set the sysctl {name}") from error


def _join(network: int, *, user: bool) -> None:
    """Enter a network namespace, or the user namespace to which it belongs."""
    owner = fcntl.ioctl(network, _GET_USERNS)
    _check(_libc.setns(owner if user else network, 0), "setns")
    os.close(owner)


def _ask_kernel(kind: int, body: bytes) -> None:
    """Change an interface, address or route. It is no error if the change was made before."""
    try:
        netlink.ask(netlink.ROUTE, kind, body, netlink.ACKNOWLEDGE | netlink.CREATE)
    except OSError as error:
        if error.errno not in (errno.EEXIST, errno.EADDRNOTAVAIL):
            raise OSError(error.errno, error.strerror, "netlink") from error


def _make_device(address: str) -> int:
    """Set up the network namespace of this thread. Return the descriptor of its TUN device."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", _DEVICE.encode(), _TUN | _NO_PACKET_INFO))
    own, loopback, number = socket.inet_aton(address), socket.inet_aton("127.0.0.1"), socket.if_nametoindex(_DEVICE)
    for index in (1, number):
        _ask_kernel(_NEWLINK, struct.pack("=BxHiII", 0, 0, index, 1, 1) + attribute(4, struct.pack("=I", _MTU)))
    # By default, the loopback interface has the whole network 127.0.0.0/8.
    for kind, index, ip, prefix in (
        (_DELADDR, 1, loopback, 8),
        (_NEWADDR, 1, loopback, 16),
        (_NEWADDR, number, own, 32),
    ):
        _ask_kernel(kind, struct.pack("=BBBBI", 2, prefix, 0, 254, index) + attribute(2, ip) + attribute(1, ip))
    settings = Path("/proc/sys/net/ipv4")
    (settings / "conf" / _DEVICE / "route_localnet").write_text("1")
    (settings / "ip_unprivileged_port_start").write_text("0")
    route = struct.pack("=BBBBBBBBI", 2, 0, 0, 0, 254, 4, 0, 1, 0)
    _ask_kernel(_NEWROUTE, route + attribute(4, struct.pack("=I", number)) + attribute(7, own))
    return device


def _route_answers_to_clients() -> bool:
    """Let the namespace of this thread deliver the answers to marked connections locally, whatever their address.
    Return whether the kernel supports this."""
    route = struct.pack("=BBBBBBBBI", 2, 0, 0, 0, _OF_CLIENTS, 4, 254, 2, 0)  # local default, in scope host
    rule = struct.pack("=BBBBBBBBI", 2, 0, 0, 0, _OF_CLIENTS, 0, 0, 1, 0)  # look up the table
    try:
        _ask_kernel(_NEWRULE, rule + attribute(10, struct.pack("=I", _OF_CLIENTS)))
        _ask_kernel(_NEWROUTE, route + attribute(4, struct.pack("=I", 1)))
        for name in ("tcp_fwmark_accept", "fwmark_reflect"):  # answers get the mark of their question
            Path("/proc/sys/net/ipv4", name).write_text("1")
    except OSError:
        return False
    return True


# -- connections -------------------------------------------------------------------------------------------------------


def _on_host(ip: str, port: int) -> _Address:
    """Return the address at which the host serves a port of a pod or Service."""
    is_moved = port < _FIRST_ALLOWED and ip.startswith("127.") and not ip.startswith("127.0.")
    return ip, port + _OFFSET if is_moved else port


def _listening(link: socket.socket, family: int, kind: int) -> Iterator[tuple[bytes, int]]:
    """Yield the packed addresses and the ports at which programs accept connections or datagrams.

    ``link`` is a socket for ``NETLINK_SOCK_DIAG`` inside the namespace. It is much faster than /proc/net/tcp.
    """
    protocol, state = (_TCP, 10) if kind == socket.SOCK_STREAM else (_UDP, 7)
    request = struct.pack("=BBBBI48x", family, protocol, 0, 0, 1 << state)
    netlink.send(link, netlink.SOCK_DIAG_BY_FAMILY, request, netlink.DUMP)
    for answer in netlink.answers(link):
        yield answer[8 : 12 if family == socket.AF_INET else 24], int.from_bytes(answer[4:6], "big")


class _Pump:
    """Copies bytes from one socket to another. When the source has ended, it closes the sending side of the target.

    The class uses callbacks, because ``loop.sock_recv`` registers the socket again for each piece of data.
    """

    def __init__(self, source: socket.socket, target: socket.socket) -> None:
        self._source = source
        self._target = target
        self._rest = b""
        self._loop = asyncio.get_running_loop()
        self.done = self._loop.create_future()
        self._loop.add_reader(source, self._read)

    def _read(self) -> None:
        if self.done.done():  # cancelled
            return
        try:
            self._rest = self._source.recv(_CHUNK_BYTES)
            if not self._rest:
                self._loop.remove_reader(self._source)
                self._target.shutdown(socket.SHUT_WR)
                self.done.set_result(None)
                return
        except BlockingIOError:
            return
        except OSError as error:
            self._fail(error)
            return
        if not self._send():
            self._loop.remove_reader(self._source)
            self._loop.add_writer(self._target, self._go_on)

    def _send(self) -> bool:
        """Send the data that was read. Return True if all data is sent, or if the connection has failed."""
        try:
            self._rest = self._rest[self._target.send(self._rest) :]
        except BlockingIOError:
            return False
        except OSError as error:
            self._fail(error)
            return True
        return not self._rest

    def _go_on(self) -> None:
        if self._send():
            self._loop.remove_writer(self._target)
            if not self.done.done():
                self._loop.add_reader(self._source, self._read)

    def _fail(self, error: OSError) -> None:
        self._loop.remove_reader(self._source)
        self.done.set_exception(error)


async def relay_connection(one: socket.socket, other: socket.socket) -> None:
    """Copy bytes in both directions until both connections have ended. If one connection fails, reset both."""
    loop = asyncio.get_running_loop()
    for side in (one, other):
        side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    try:
        await asyncio.gather(_Pump(one, other).done, _Pump(other, one).done)
        for side in (one, other):  # a slow reader may not have received everything yet
            while side.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != _CLOSED:  # noqa: ASYNC110 - no event tells it
                await asyncio.sleep(_LOOK_S_MAX)
    except OSError:
        for side in (one, other):
            side.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    finally:
        for side in (one, other):
            loop.remove_reader(side)
            loop.remove_writer(side)
            side.close()


class _Flows:
    """Sockets for datagrams, one for each pair of client and server. Idle sockets are closed."""

    def __init__(self) -> None:
        self._sockets: dict[object, tuple[socket.socket, float]] = {}

    def send(
        self,
        key: object,
        data: bytes,
        *,
        connect: Callable[[], socket.socket],
        answer: Callable[[bytes], object],
        refuse: Callable[[], object],
    ) -> None:
        """Send a datagram.

        Args:
            key: identifies the client and the server.
            connect: opens a socket for the first datagram of a client to a server. An OSError drops the datagram.
            answer: receives the datagrams that the server sends back.
            refuse: is called if the server's port is closed.
        """
        loop = asyncio.get_running_loop()
        sock, _ = self._sockets.pop(key, (None, 0.0))
        try:
            if sock is None:
                if len(self._sockets) >= _UDP_FLOWS_MAX:
                    self._close(next(iter(self._sockets)))
                sock = connect()
                sock.setblocking(False)
                loop.add_reader(sock, self._receive, sock, answer, refuse)
            self._sockets[key] = sock, loop.time()
            sock.send(data)
        except ConnectionRefusedError:
            refuse()
        except OSError:
            pass  # networks may lose datagrams

    def _receive(self, sock: socket.socket, answer: Callable[[bytes], object], refuse: Callable[[], object]) -> None:
        try:
            answer(sock.recv(0xFFFF))
        except ConnectionRefusedError:
            refuse()
        except OSError:
            pass

    def _close(self, key: object) -> None:
        sock, _ = self._sockets.pop(key)
        asyncio.get_running_loop().remove_reader(sock)
        sock.close()

    def close_idle(self) -> None:
        limit = asyncio.get_running_loop().time() - _UDP_IDLE_S
        for key in [key for key, (_, used) in self._sockets.items() if used < limit]:
            self._close(key)


class _FromPod:
    """Carries the connections and datagrams that the pod sends through its TUN device."""

    def __init__(self, device: int, address: str, inside: socket.socket, gate: PolicyGate = NO_POLICIES) -> None:
        """``inside`` is a socket in the namespace that listens on :data:`_RELAY_PORT` at the pod's address."""
        self._gate = gate
        #: Whether the test connection may pass.
        self.is_checking = True
        self._device = device
        self._address = address
        self._inside = inside
        self._rewrites: dict[bytes, Rewrite] = {}
        self._flows = _Flows()
        #: Connections that are not yet accepted, by the port that replaces the port of the pod's program.
        self._waiting: dict[int, tuple[socket.socket, _Rewrites]] = {}
        self._connecting: set[bytes] = set()
        self._port = 1
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self) -> None:
        asyncio.get_running_loop().add_reader(self._device, self._read)
        self._later(self._accept())

    def close_idle(self) -> None:
        self._flows.close_idle()

    def _later(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _read(self) -> None:
        for _ in range(_PACKETS_AT_ONCE):
            try:
                packet = bytearray(os.read(self._device, 0xFFFF))
            except BlockingIOError:
                return
            is_part = packet[6] & 0x3F or packet[7]
            if packet[0] >> 4 == 4 and not is_part:
                self._handle(packet)

    def _write(self, packet: bytes | bytearray) -> None:
        with contextlib.suppress(OSError):  # the queue is full; networks may lose packets
            os.write(self._device, packet)

    def _handle(self, packet: bytearray) -> None:
        size = (packet[0] & 15) * 4
        ends = bytes(packet[12:20] + packet[size : size + 4])
        if packet[9] == _UDP:
            self._send(ends, packet[: size + 8], bytes(packet[size + 8 :]))
        elif packet[9] == _TCP:
            begins = packet[size + 13] & (_SYN | _ACK | _RST) == _SYN
            rewrite = self._rewrites.get(ends)
            if rewrite is not None and (not begins or packet[size + 4 : size + 8] == rewrite.sequence):
                rewrite.apply(packet)
                self._write(packet)
            elif begins and ends not in self._connecting and self._may_begin(ends, "tcp"):
                self._later(self._connect(ends, packet))
            elif not begins and not packet[size + 13] & _RST:
                self._write(refusal(packet))

    def _may_begin(self, ends: bytes, protocol: str) -> bool:
        """Judge a flow by the pod's own address, whatever source its packet names."""
        target = socket.inet_ntoa(ends[4:8])
        flow = NetworkFlow(self._address, target, int.from_bytes(ends[10:12], "big"), protocol)
        return (self.is_checking and target == _CHECK_ADDRESS) or self._gate.lets_out(flow)

    def _to_host(self, kind: int, ends: bytes) -> tuple[socket.socket, _Address]:
        """Return a new socket of the host for a connection of the pod, and the address of the destination."""
        target = _on_host(socket.inet_ntoa(ends[4:8]), int.from_bytes(ends[10:12], "big"))
        sock = socket.socket(socket.AF_INET, kind)
        sock.setblocking(False)
        # Servers and relays see the address of the pod, wherever their answers can return to it.
        if is_local(self._address) and (is_local(target[0]) or self._gate.is_pod(target[0])):
            bind_source(sock, self._address)
        return sock, target

    def _send(self, ends: bytes, header: bytearray, data: bytes) -> None:
        def connect() -> socket.socket:
            if not self._may_begin(ends, "udp"):
                raise PermissionError
            sock, target = self._to_host(socket.SOCK_DGRAM, ends)
            sock.connect(target)
            return sock

        def answer(data: bytes) -> None:
            ports = ends[10:12] + ends[8:10]
            self._write(ip_packet(_UDP, ends[4:8], ends[:4], ports + struct.pack("!HH", 8 + len(data), 0) + data))

        self._flows.send(ends, data, connect=connect, answer=answer, refuse=lambda: self._write(unreachable(header)))

    async def _connect(self, ends: bytes, packet: bytearray) -> None:
        """Connect to the destination of a connection from the pod. Then let the relay accept the pod's connection."""
        loop = asyncio.get_running_loop()
        self._connecting.add(ends)
        upstream = None
        try:
            upstream, target = self._to_host(socket.SOCK_STREAM, ends)
            async with asyncio.timeout(_CONNECT_S):
                await loop.sock_connect(upstream, target)
        except OSError as error:
            if upstream is not None:
                upstream.close()
            if not isinstance(error, TimeoutError):
                self._write(refusal(packet))
            return
        finally:
            self._connecting.discard(ends)
        stand_in, own = socket.inet_aton(_STAND_IN), socket.inet_aton(self._address)
        relay = _RELAY_PORT.to_bytes(2, "big")
        for _ in range(0xFFFF):
            self._port = self._port % 0xFFFF + 1
            port = self._port.to_bytes(2, "big")
            there, back = stand_in + own + port + relay, own + stand_in + relay + port
            if back not in self._rewrites:
                break
        else:  # all ports are in use; the kernel repeats the packet later
            upstream.close()
            return
        size = (packet[0] & 15) * 4
        self._rewrites[ends] = Rewrite(ends, there, packet[size + 4 : size + 8])
        self._rewrites[back] = Rewrite(back, ends[4:8] + ends[:4] + ends[10:] + ends[8:10])
        self._waiting[self._port] = upstream, [(one, self._rewrites[one]) for one in (ends, back)]
        loop.call_later(_CONNECT_S, self._give_up, self._port, upstream)
        self._rewrites[ends].apply(packet)
        self._write(packet)

    async def _accept(self) -> None:
        while True:
            sock, (_, port) = await _accepted(self._inside)
            upstream, rewrites = self._waiting.pop(port, (None, []))
            if upstream is None:
                sock.close()  # a program of the pod has connected to the relay port itself
            else:
                self._later(self._carry(sock, upstream, rewrites))

    async def _carry(self, sock: socket.socket, upstream: socket.socket, rewrites: _Rewrites) -> None:
        await relay_connection(sock, upstream)
        asyncio.get_running_loop().call_later(_LINGER_S, self._forget, rewrites)

    def _give_up(self, port: int, upstream: socket.socket) -> None:
        """Close the connection to the destination if the pod's program has gone before its connection was accepted."""
        if port in self._waiting and self._waiting[port][0] is upstream:
            self._forget(self._waiting.pop(port)[1])
            upstream.close()

    def _forget(self, rewrites: _Rewrites) -> None:
        for ends, rewrite in rewrites:
            if self._rewrites.get(ends) is rewrite:
                del self._rewrites[ends]


class _ToPod:
    """Opens the ports of the pod's programs at the pod's address on the host.

    Args:
        inside: opens a socket inside the namespace.
        say: reports a problem to the agent.
        shows_clients: see :func:`_route_answers_to_clients`.
    """

    def __init__(
        self,
        address: str,
        inside: Callable[[int], socket.socket],
        say: Callable[[str], None],
        *,
        shows_clients: bool = False,
        gate: PolicyGate = NO_POLICIES,
    ) -> None:
        self._gate = gate
        self._shows_clients = shows_clients
        self._address = address
        self._inside = inside
        self._say = say
        self._open: dict[_Port, tuple[socket.socket, asyncio.Task[None] | None]] = {}
        self._refused: set[_Port] = set()
        self._flows = _Flows()
        self._tasks: set[asyncio.Task[None]] = set()

    def close_idle(self) -> None:
        self._flows.close_idle()

    def follow(self, ports: set[_Port]) -> bool:
        """Open and close ports so that exactly these ports are open. Return whether anything has changed."""
        self._refused &= ports
        closed, opened = self._open.keys() - ports, ports - self._open.keys()
        for port in closed:
            self._close(port)
        for port in opened:
            try:
                self._listen(port)
                self._refused.discard(port)
            except OSError as error:
                if port not in self._refused:
                    self._say(f"port {port[1]} of the pod is not reachable: {error.strerror} at {self._address}")
                self._refused.add(port)
        return bool(closed or opened - self._refused)

    def _listen(self, port: _Port) -> None:
        loop, (kind, number) = asyncio.get_running_loop(), port
        sock = socket.socket(socket.AF_INET, kind)
        try:
            sock.setblocking(False)
            if kind == socket.SOCK_STREAM:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(_on_host(self._address, number))
            if kind == socket.SOCK_STREAM:
                sock.listen(_BACKLOG)
        except OSError:
            sock.close()
            raise
        if kind == socket.SOCK_STREAM:
            self._open[port] = sock, loop.create_task(self._serve(sock, number))
        else:
            loop.add_reader(sock, self._receive, sock, number)
            self._open[port] = sock, None

    def _close(self, port: _Port) -> None:
        sock, serving = self._open.pop(port)
        # Remove the reader now, and not when the task ends, because the next socket may get the same descriptor.
        asyncio.get_running_loop().remove_reader(sock)
        if serving is not None:
            serving.cancel()
        sock.close()

    async def _serve(self, listener: socket.socket, port: int) -> None:
        while True:
            sock, (client, _) = await _accepted(listener)
            task = asyncio.get_running_loop().create_task(self._connect(sock, port, client))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    def _admits(self, client: str, port: int, protocol: str) -> bool:
        # Outside 127.0.0.0/8, the kernel gives the host's programs their destination as their source.
        source = "127.0.0.1" if client == self._address else client
        return self._gate.allows(NetworkFlow(source, self._address, port, protocol))

    async def _connect(self, sock: socket.socket, port: int, client: str) -> None:
        if not self._admits(client, port, "tcp"):
            _reset(sock)
            return
        target = None
        try:
            target = self._inside(socket.SOCK_STREAM)
            if self._shows_clients and not client.startswith("127.0."):
                target.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, _OF_CLIENTS)
                target.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
                bind_source(target, client)
            await asyncio.get_running_loop().sock_connect(target, (self._address, port))
        except OSError:  # the program has just ended, so refuse further clients
            if (socket.SOCK_STREAM, port) in self._open:
                self._close((socket.SOCK_STREAM, port))
            _reset(sock)
            if target is not None:
                target.close()
            return
        await relay_connection(sock, target)

    def _receive(self, sock: socket.socket, port: int) -> None:
        try:
            data, client = sock.recvfrom(0xFFFF)
        except OSError:
            return

        def connect() -> socket.socket:
            if not self._admits(client[0], port, "udp"):
                raise PermissionError
            target = self._inside(socket.SOCK_DGRAM)
            target.connect((self._address, port))
            return target

        def answer(data: bytes) -> None:
            with contextlib.suppress(OSError):
                sock.sendto(data, client)

        self._flows.send((sock, client), data, connect=connect, answer=answer, refuse=lambda: None)


def _reset(sock: socket.socket) -> None:
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()


async def _accepted(listener: socket.socket) -> tuple[socket.socket, _Address]:
    """Accept the next connection. If the process has no free descriptors, clients wait."""
    while True:
        try:
            return await asyncio.get_running_loop().sock_accept(listener)
        except OSError:
            await asyncio.sleep(_LOOK_S_MAX)


# -- the process -------------------------------------------------------------------------------------------------------


class _Network:
    """A thread inside the namespace, with methods for the event loop outside of it."""

    def __init__(self, kind: str, address: str, joined: int) -> None:
        """``joined`` is the descriptor of an existing network namespace; 0: create a new one."""
        if kind == "user":
            _join(joined, user=True) if joined else own_user_namespace()
        self.address = address
        self._thread = ThreadPoolExecutor(1)
        self._thread.submit(self._enter, joined).result()
        self.thread_id = self._thread.submit(threading.get_native_id).result()
        if os.path.samefile("/proc/self/ns/net", f"/proc/self/task/{self.thread_id}/ns/net"):
            raise OSError(errno.EINVAL, "the pod has the host's network, which must not be changed")
        self.device = self._thread.submit(_make_device, address).result()
        self.shows_clients = self._thread.submit(_route_answers_to_clients).result()
        sysctls = {} if joined else json.loads(os.environ.get("QD_SYSCTLS", "{}"))
        self._thread.submit(set_sysctls, sysctls).result()
        self._sockets = self._thread.submit(netlink.open_socket, netlink.SOCK_DIAG).result()

    def _enter(self, joined: int) -> None:
        if joined:
            _join(joined, user=False)
        else:
            _check(_libc.unshare(_NEWNET), "unshare")

    def open(self, kind: int) -> socket.socket:
        """Return a new socket inside the namespace."""
        sock = self._thread.submit(socket.socket, socket.AF_INET, kind).result()
        sock.setblocking(False)
        return sock

    def ports(self) -> set[_Port]:
        """Return the ports on which the pod's programs listen at the pod's address. Raises OSError."""
        own, mapped = socket.inet_aton(self.address), bytes(10) + b"\xff\xff"
        wanted = {bytes(4), bytes(16), own, mapped + own}
        return {
            (int(kind), port)
            for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM)
            for family in (socket.AF_INET, socket.AF_INET6)
            for address, port in _listening(self._sockets, family, kind)
            if address in wanted and port != _RELAY_PORT and not (kind == socket.SOCK_DGRAM and port in _EPHEMERAL)
        }

    def has_programs(self) -> bool:
        """Return whether other processes are in the namespace."""
        own = os.stat(f"/proc/self/task/{self.thread_id}/ns/net").st_ino
        for name in os.listdir("/proc"):
            with contextlib.suppress(OSError):  # the process has ended, or belongs to another user
                if name.isdigit() and os.stat(f"/proc/{name}/ns/net").st_ino == own:
                    return True
        return False


async def _check_route(network: _Network) -> None:
    """Connect from the namespace to the host. Raises OSError."""
    loop = asyncio.get_running_loop()
    with socket.create_server((_CHECK_ADDRESS, 0)) as server, network.open(socket.SOCK_STREAM) as sock:
        async with asyncio.timeout(_CHECK_S):
            await loop.sock_connect(sock, server.getsockname())


async def _serve(network: _Network, status: int) -> None:
    loop, alone, look_now = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()
    loop.add_signal_handler(signal.SIGUSR1, look_now.set)

    def say(text: str) -> None:
        with contextlib.suppress(OSError):  # the agent has ended
            os.write(status, f"{text}\n".encode())

    def leave_agent() -> None:
        loop.remove_reader(status)
        alone.set()

    loop.add_reader(status, leave_agent)
    relay = network.open(socket.SOCK_STREAM)
    relay.bind((network.address, _RELAY_PORT))
    relay.listen(_BACKLOG)
    gate = PolicyGate.of_environment()
    from_pod = _FromPod(network.device, network.address, relay, gate)
    to_pod = _ToPod(network.address, network.open, say, shows_clients=network.shows_clients, gate=gate)
    from_pod.start()
    await _check_route(network)
    from_pod.is_checking = False
    network.ports()  # if the kernel cannot list ports, fail before the network is reported as ready
    say(str(network.thread_id))
    pause, idle_at, seen_at = _LOOK_S, loop.time(), loop.time()
    while True:
        changed = to_pod.follow(network.ports())
        now = loop.time()
        if now - idle_at > _UDP_IDLE_S / 4:
            idle_at = now
            from_pod.close_idle()
            to_pod.close_idle()
        if not alone.is_set():
            seen_at = now
        elif now - seen_at > _ALONE_S:
            if not network.has_programs():
                return
            seen_at = now
        pause = _LOOK_S if changed or look_now.is_set() else min(pause * 1.3, _LOOK_S_MAX)
        look_now.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(pause):
                await look_now.wait()


def main() -> None:
    kind, address, status, joined = sys.argv[1], sys.argv[2], int(sys.argv[3]), int((*sys.argv[4:], "0")[0])
    os.set_inheritable(status, False)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    try:
        asyncio.run(_serve(_Network(kind, address, joined), status))
    except OSError as error:
        with contextlib.suppress(OSError):
            os.write(status, f"{error.filename or 'network'}: {error.strerror or 'no answer'}\n".encode())
        os._exit(1)
    os._exit(0)  # do not wait for the thread


if __name__ == "__main__":
    main()
