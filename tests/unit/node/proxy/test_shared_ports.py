"""A port is shared only with the processes of the same cluster."""

from __future__ import annotations

import asyncio
import select
import socket
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from node.proxy import shared_ports, siblings
from node.proxy.health_checks import HealthChecks
from node.proxy.shared_ports import is_served, listening_socket, why_contested
from node.proxy.userspace import UserspaceProxy
from tests.fakes.api import FakeApi
from tests.ports import free_port
from tests.unit.node.proxy.table_support import service
from tests.waiting import eventually

IP = "127.0.0.1"
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
both_protocols = pytest.mark.parametrize("kind", [TCP, UDP], ids=["tcp", "udp"])


def stranger(kind: socket.SocketKind, port: int, ip: str = IP, option: int = socket.SO_REUSEPORT) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, kind)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, kind == TCP)
    sock.setsockopt(socket.SOL_SOCKET, option, 1)
    try:
        sock.bind((ip, port))
    except OSError:
        sock.close()
        raise
    if kind == TCP:
        sock.listen(100)
    return sock


def receivers(port: int, *listeners: socket.socket) -> set[socket.socket]:
    """Return the listeners that get some of 60 clients."""
    counts = Counter[socket.socket]()
    for _ in range(60):
        with socket.socket(socket.AF_INET, listeners[0].type) as client:
            client.connect((IP, port))
            client.sendall(b".")
            (chosen,) = select.select(listeners, [], [], 30)[0]
            chosen.accept()[0].close() if chosen.type == TCP else chosen.recv(1)
            counts[chosen] += 1
    return set(counts)


@both_protocols
@pytest.mark.parametrize("ip", [IP, "0.0.0.0", "::", f"::ffff:{IP}"])
def test_a_port_of_another_program_is_opened_only_once_it_is_free(kind: socket.SocketKind, ip: str) -> None:
    port = free_port()
    with stranger(kind, port, ip), pytest.raises(OSError, match="in use"):
        listening_socket(kind, IP, port)
    listening_socket(kind, IP, port).close()


@pytest.mark.parametrize("shared", [True, False])
def test_a_udp_port_is_not_shared_through_reuseaddr(shared: bool) -> None:
    port = free_port()
    with stranger(UDP, port, option=socket.SO_REUSEADDR), pytest.raises(OSError, match="in use"):
        listening_socket(UDP, IP, port, shared=shared)
    with listening_socket(UDP, IP, port, shared=shared), pytest.raises(OSError, match="in use"):
        stranger(UDP, port, option=socket.SO_REUSEADDR)


async def test_the_port_of_a_grpc_server_with_default_options_is_not_shared() -> None:
    server = grpc.aio.server()
    port = server.add_insecure_port(f"{IP}:0")
    await server.start()
    with pytest.raises(OSError, match="in use"):
        listening_socket(TCP, IP, port)
    assert not is_served(IP, port)
    await server.stop(None)


def test_a_cluster_ip_is_served_beside_a_program_on_all_addresses() -> None:
    port = free_port()
    with stranger(TCP, port, "0.0.0.0"), listening_socket(TCP, "127.77.0.1", port) as ours:
        assert not why_contested(ours)


@both_protocols
def test_a_later_program_gets_no_client_and_is_reported(kind: socket.SocketKind) -> None:
    port = free_port()
    with listening_socket(kind, IP, port) as first, listening_socket(kind, IP, port) as second:
        assert not why_contested(first)
        with stranger(kind, port) as other:
            assert receivers(port, first, second, other) == {first, second}
            assert f"another program also listens on {IP}:{port}" in why_contested(first)
        second.close()
        assert receivers(port, first) == {first}


def test_a_program_that_opens_the_port_at_the_same_moment_keeps_it(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    with ExitStack() as stack:

        def overtaken(*_: object) -> bool:
            stack.enter_context(stranger(TCP, port))
            return False

        monkeypatch.setattr(shared_ports, "_would_hide_stranger", overtaken)
        with pytest.raises(OSError, match="in use"):
            listening_socket(TCP, IP, port)


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[Callable[..., tuple[Path, int]]]:
    """Starts a process with an agent's command line and a listener. Returns its folder in /proc, and the port."""
    (tmp_path / "node.py").write_text("import sys; print(flush=True); sys.stdin.read()")
    for name, bodies in {"a.crt": "A", "copy.crt": "BA", "b.crt": "B"}.items():
        (tmp_path / name).write_text("".join(f"-----BEGIN CERTIFICATE-----\n{one}\n-----END" for one in bodies))
    with ExitStack() as stack:

        def start(options: str) -> tuple[Path, int]:
            with stranger(TCP, free_port()) as sock:
                process = subprocess.Popen(
                    [sys.executable, "-S", "-m", "node", *options.split()],
                    cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[sock.fileno()], env={},
                )  # fmt: skip
                stack.enter_context(process)
                assert process.stdout is not None
                process.stdout.readline()
                return Path(f"/proc/{process.pid}"), sock.getsockname()[1]

        yield start


@pytest.mark.parametrize(
    ("ours", "theirs", "is_shared"),
    [
        ("--endpoints h:1 --tls-ca a.crt", "--endpoints h:2 --tls-ca=./a.crt", True),
        ("--endpoints h:1,h:2 --tls-ca a.crt", "--endpoints=h:2 --tls-ca copy.crt", True),
        ("--endpoints h:1 --api-listen h:9", "--endpoints h:2 --api-listen h:9", True),
        ("--endpoints h:1 --tls-ca a.crt", "--endpoints h:1 --tls-ca b.crt", False),
        ("--endpoints h:1 --tls-ca a.crt", "--endpoints h:2 --tls-ca copy.crt", False),
        ("--endpoints h:1 --tls-ca a.crt", "--endpoints h:1", False),
        ("--endpoints h:1", "--endpoints h:2", False),
    ],
)
def test_only_an_agent_of_the_same_cluster_shares_a_port(
    agent: Callable[..., tuple[Path, int]], monkeypatch: pytest.MonkeyPatch, ours: str, theirs: str, is_shared: bool
) -> None:
    monkeypatch.setattr(siblings, "_SELF", agent(ours)[0])
    port = agent(theirs)[1]
    assert is_served(IP, port) == is_shared
    if is_shared:
        listening_socket(TCP, IP, port).close()
    else:
        with pytest.raises(OSError, match="in use"):
            listening_socket(TCP, IP, port)


async def test_a_service_gets_events_about_other_programs_and_takes_its_port_once_it_is_free() -> None:
    api, clock, port = FakeApi(), ManualClock(), free_port()
    reasons: list[str] = []

    def report(_service: object, reason: str, message: str) -> None:
        assert f"{IP}:{port}/TCP" in message
        reasons.append(reason)

    async def pass_time_until(condition: Callable[[], object]) -> None:
        async with asyncio.timeout(60):
            while not condition():
                clock.advance(1)
                await asyncio.sleep(0)

    api.put(service(ip=IP, port=port))
    proxy = UserspaceProxy(api, clock=clock, rand=SeededRand(1), report=report)
    with stranger(TCP, port):
        await proxy.start()
        await eventually(lambda: reasons)
    await pass_time_until(lambda: is_served(IP, port))
    with stranger(TCP, port):
        await pass_time_until(lambda: len(reasons) == 2)
    await proxy.stop()
    assert reasons == ["ListenFailed", "PortContested"]


async def test_a_taken_port_for_health_checks_is_reported_once() -> None:
    port = free_port()
    reasons: list[str] = []
    checks = HealthChecks(IP, lambda _key, reason, _message: reasons.append(reason))
    with stranger(TCP, port):
        await checks.update("default/web", port, 1)
        await checks.open_missing()
        assert not checks.are_open
    await checks.open_missing()
    assert checks.are_open
    with stranger(TCP, port):
        checks.review()
    await checks.stop()
    assert reasons == ["ListenFailed", "PortContested"]
