"""Thresholds and timing of probes in virtual time, and the three kinds of probe over real connections."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator

import grpc
import pytest
from aiohttp import web
from grpc_health.v1 import health, health_pb2, health_pb2_grpc

from controlplane.base.clock import Clock
from controlplane.pb.k8s.core_v1_pb2 import Container, Probe
from node.kubelet.probes import (
    ProbeKind,
    ProbeOutcome,
    Prober,
    ProbeResult,
    ProbeTarget,
    ProbeTracker,
    RealProber,
    run_probe,
)
from node.runtime.process import ProcessRuntime
from tests.unit.node.virtual import VirtualClock

TARGET = ProbeTarget(ip="127.0.0.1", container=Container(name="main"), container_id="c")


class ScriptedProber:
    """A prober whose result depends on the time."""

    def __init__(self, clock: Clock, *, ok_from_s: float = 0, ok_until_s: float = 1e9) -> None:
        self._clock = clock
        self._start_s = clock.monotonic()
        self._from_s, self._until_s = ok_from_s, ok_until_s
        self.asked_s: list[float] = []

    async def check(self, probe: Probe, target: ProbeTarget) -> ProbeResult:
        at_s = self._clock.monotonic() - self._start_s
        self.asked_s.append(round(at_s, 3))
        return ProbeResult(self._from_s <= at_s < self._until_s, "scripted")


async def observe(
    kind: ProbeKind, probe: Probe, prober: Prober, clock: VirtualClock, for_s: float
) -> tuple[list[tuple[float, ProbeOutcome]], list[float]]:
    outcomes: list[tuple[float, ProbeOutcome]] = []
    failures: list[float] = []
    began_s = clock.monotonic()

    def at() -> float:
        return round(clock.monotonic() - began_s, 3)

    task = asyncio.ensure_future(
        run_probe(
            kind,
            probe,
            TARGET,
            prober,
            clock,
            on_outcome=lambda _k, outcome: outcomes.append((at(), outcome)),
            on_result=lambda _k, result: None if result.ok else failures.append(at()),
        )
    )
    await clock.run_for(for_s)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
    return outcomes, failures


def test_thresholds_count_runs_of_the_same_result() -> None:
    tracker = ProbeTracker(Probe(successThreshold=2, failureThreshold=3))
    assert [tracker.add(ok=ok) for ok in (True, False, True, True)][-1] is ProbeOutcome.SUCCESS
    assert [tracker.add(ok=False) for _ in range(3)] == [
        ProbeOutcome.SUCCESS,
        ProbeOutcome.SUCCESS,
        ProbeOutcome.FAILURE,
    ]


async def test_readiness_is_asked_at_once_and_often_until_the_first_success() -> None:
    clock = VirtualClock()
    prober = ScriptedProber(clock, ok_from_s=0.3)
    outcomes, failures = await observe(ProbeKind.READINESS, Probe(periodSeconds=10), prober, clock, 15)
    assert prober.asked_s[0] == 0
    assert outcomes[0][0] < 1
    assert outcomes[0][1] is ProbeOutcome.SUCCESS
    assert failures == []
    after = [at for at in prober.asked_s if at > outcomes[0][0]]
    assert after == [outcomes[0][0] + 10]


async def test_quick_tries_do_not_count_as_failures() -> None:
    clock = VirtualClock()
    prober = ScriptedProber(clock, ok_from_s=1e6)
    probe = Probe(periodSeconds=2, failureThreshold=3)
    outcomes, failures = await observe(ProbeKind.STARTUP, probe, prober, clock, 20)
    assert [outcome for _, outcome in outcomes] == [ProbeOutcome.FAILURE]
    assert outcomes[0][0] >= 6  # three periods, regardless of the number of calls
    assert len(failures) == 3


async def test_liveness_keeps_its_period_and_initial_delay() -> None:
    clock = VirtualClock()
    prober = ScriptedProber(clock, ok_until_s=12)
    probe = Probe(initialDelaySeconds=3, periodSeconds=5, failureThreshold=2)
    outcomes, failures = await observe(ProbeKind.LIVENESS, probe, prober, clock, 20)
    assert prober.asked_s[:4] == [3, 8, 13, 18]
    assert failures == [13, 18]
    assert outcomes == [(3, ProbeOutcome.SUCCESS), (18, ProbeOutcome.FAILURE)]


async def test_a_program_that_takes_a_moment_to_serve_has_not_failed_its_liveness_probe() -> None:
    """Regression: each pod began with a warning. With a failureThreshold of 1 the pod was ended before it could
    serve."""
    clock = VirtualClock()
    prober = ScriptedProber(clock, ok_from_s=0.3)
    probe = Probe(periodSeconds=10, failureThreshold=1)
    outcomes, failures = await observe(ProbeKind.LIVENESS, probe, prober, clock, 35)
    assert (outcomes, failures) == ([(10, ProbeOutcome.SUCCESS)], [])
    dead = ScriptedProber(clock, ok_from_s=1e6)
    outcomes, failures = await observe(ProbeKind.LIVENESS, probe, dead, clock, 15)
    assert (outcomes, failures) == ([(10, ProbeOutcome.FAILURE)], [10])


@pytest.fixture
async def prober(process_runtime: ProcessRuntime) -> AsyncIterator[RealProber]:
    made = RealProber(process_runtime)
    yield made
    await made.close()


async def test_http_probe_takes_200_to_399(prober: RealProber) -> None:
    async def answer(request: web.Request) -> web.Response:
        return web.Response(status=int(request.match_info["code"]))

    app = web.Application()
    app.router.add_get("/{code}", answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    port = runner.addresses[0][1]
    target = ProbeTarget(ip="127.0.0.1", container=Container(name="main"), container_id="c")
    target.container.ports.add(name="http", containerPort=port)
    tcp = Probe(timeoutSeconds=60)
    tcp.handler.tcpSocket.port.intVal = port
    try:
        # This check comes first. It ends as soon as the connection is made, and only the next answer shows that the
        # server has accepted that connection too.
        assert (await prober.check(tcp, target)).ok
        for code, ok in ((200, True), (302, True), (404, False), (503, False)):
            probe = Probe(timeoutSeconds=60)
            probe.handler.httpGet.path = f"/{code}"
            probe.handler.httpGet.port.type = 1
            probe.handler.httpGet.port.strVal = "http"
            result = await prober.check(probe, target)
            assert result.ok is ok, code
            assert ok or str(code) in result.message
    finally:
        await runner.cleanup()
        await prober.close()
    with socket.socket() as deaf:  # reserves the port, so that no other program listens there
        deaf.bind(("127.0.0.1", 0))
        port = deaf.getsockname()[1]
        refused = f"dial tcp 127.0.0.1:{port}: connect: connection refused"
        tcp.handler.tcpSocket.port.intVal = port
        assert await prober.check(tcp, target) == ProbeResult(ok=False, message=refused)
        http = Probe(timeoutSeconds=60)
        http.handler.httpGet.port.intVal = port
        assert await prober.check(http, target) == ProbeResult(False, f'Get "http://127.0.0.1:{port}/": {refused}')
        await prober.close()


async def test_a_broken_answer_is_told_in_a_kubelets_words(prober: RealProber, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: events contained the error messages of Python's libraries."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        said = await reader.read(4)
        if not closes and said == b"GET ":
            writer.write(b"+PONG\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(answer, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]

    async def said(scheme: str = "HTTP", host: str = "") -> str:
        probe = Probe(timeoutSeconds=60)
        probe.handler.httpGet.scheme, probe.handler.httpGet.host = scheme, host
        probe.handler.httpGet.port.intVal = port
        result = await prober.check(probe, TARGET)
        assert not result.ok
        return result.message.partition('": ')[2]

    closes = True
    assert await said() == "EOF"
    assert await said("HTTPS") == "EOF"
    closes = False
    assert await said() == "malformed HTTP response"
    server.close()

    with socket.socket() as deaf:  # reserves the port, so that no other program listens there
        deaf.bind(("", 0))
        port = deaf.getsockname()[1]
        # One name with two addresses, like ``localhost`` with its IPv4 and IPv6 addresses.
        both = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (f"127.0.0.{last}", port)) for last in (1, 2)]
        monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: both)
        tcp = Probe(timeoutSeconds=60)
        tcp.handler.tcpSocket.host, tcp.handler.tcpSocket.port.intVal = "both.example", port
        refused = f"dial tcp both.example:{port}: connect: connection refused"
        assert await prober.check(tcp, TARGET) == ProbeResult(ok=False, message=refused)
        assert await said(host="both.example") == refused


async def test_an_http_probe_is_redirected_on_its_host_only(prober: RealProber) -> None:
    """Regression: a redirect to a failing page counted as a success."""

    async def answer(request: web.Request) -> web.Response:
        where = {"/out": "http://example.invalid/", "/loop": "/loop", "/bad": "/worse", "/good": "better"}
        if request.path in where:
            return web.Response(status=302, headers={"Location": where[request.path]})
        return web.Response(status=200 if request.path == "/better" else 500)

    app = web.Application()
    app.router.add_get("/{page}", answer)
    runner = web.AppRunner(app, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    probe = Probe(timeoutSeconds=60)
    probe.handler.httpGet.port.intVal = runner.addresses[0][1]
    found = {}
    for page in ("out", "good", "bad", "loop"):
        probe.handler.httpGet.path = f"/{page}"
        result = await prober.check(probe, TARGET)
        found[page] = (result.ok, result.message.rpartition(": ")[2])
    await runner.cleanup()
    assert found == {
        "out": (True, ""), "good": (True, ""), "bad": (False, "500"), "loop": (False, "stopped after 10 redirects"),
    }  # fmt: skip


async def test_a_grpc_probe_asks_for_the_health_of_a_service(prober: RealProber) -> None:
    """Regression: the probe always failed, and the container was killed every 20 seconds."""
    server = grpc.aio.server()
    port = server.add_insecure_port("127.0.0.1:0")
    service = health.aio.HealthServicer()
    health_pb2_grpc.add_HealthServicer_to_server(service, server)
    await server.start()
    await service.set("db", health_pb2.HealthCheckResponse.NOT_SERVING)
    probe = Probe(timeoutSeconds=60)
    probe.handler.grpc.port = port
    assert (await prober.check(probe, TARGET)).ok
    for name, said in (("db", "NOT_SERVING"), ("cache", "NOT_FOUND")):
        probe.handler.grpc.service = name
        result = await prober.check(probe, TARGET)
        assert (result.ok, said in result.message) == (False, True)
    await server.stop(None)
    assert "UNAVAILABLE" in (await prober.check(probe, TARGET)).message


async def test_a_port_name_that_does_not_exist_is_said(prober: RealProber) -> None:
    probe = Probe()
    probe.handler.tcpSocket.port.type = 1
    probe.handler.tcpSocket.port.strVal = "nope"
    result = await prober.check(probe, TARGET)
    assert (result.is_unknown, "nope" in result.message) == (True, True)


@pytest.mark.parametrize("kind", ["tcpSocket", "httpGet"])
async def test_a_try_that_is_cancelled_ends_cancelled_whatever_it_waits_for(prober: RealProber, kind: str) -> None:
    """A probe that outlives its cancellation would prevent its pod from being stopped, for ever."""

    async def serve(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    probe = Probe()
    getattr(probe.handler, kind).port.intVal = port
    for turns in range(1, 60):
        task = asyncio.ensure_future(prober.check(probe, TARGET))
        for _ in range(turns):
            await asyncio.sleep(0)
        if not task.cancel():
            break  # the probe ended before it could be cancelled
        await asyncio.wait({task})
        assert task.cancelled(), f"cancelled after {turns} turns of the loop, it answered all the same"
    # A probe may end before the server has accepted its connection. The server accepts connections in order. Once it
    # has answered and closed one more connection, no earlier one is left open when the loop ends.
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    assert await reader.read(-1)
    writer.close()
    await writer.wait_closed()
    server.close()
    await server.wait_closed()
