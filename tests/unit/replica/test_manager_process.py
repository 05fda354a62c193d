"""A replica continues whatever happens to its manager process. ``tests/integration/test_manager_process.py`` uses a
real process."""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import threading
from collections.abc import Callable

import pytest

from controlplane.kube.kinds import KINDS
from controlplane.pb.quarterdeck.internal.v1 import manager_pb2
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.replica import manager_process
from controlplane.replica.manager_link import HUNG_S
from controlplane.replica.manager_process import ManagerProcess
from controlplane.transport.socket_calls import SocketCaller
from tests.unit.api.support import Cluster


class FakeProcess:
    """A process that ends when it is killed, unless it waits for a disk."""

    def __init__(self, *, waits_for_disk: bool = False) -> None:
        self.pid = os.getpid()
        self.socket: socket.socket | None = None
        self.killed = False
        self.ended = threading.Event()
        self._waits_for_disk = waits_for_disk

    def start(self, _command, *, pass_fds, **_options) -> FakeProcess:
        self.socket = socket.socket(fileno=os.dup(pass_fds[0]))
        return self

    def kill(self) -> None:
        self.killed = True
        if not self._waits_for_disk:
            self.ended.set()

    def wait(self) -> int:
        assert self.ended.wait(10)
        return -9


class Site:
    """A replica's API, and the supervisor of its manager process."""

    def __init__(self) -> None:
        cluster = Cluster()
        self.clock = cluster.clock

        async def kinds():
            return KINDS

        self.manager = ManagerProcess(
            [],
            cluster.api,
            kinds,
            cluster.api.running,
            cluster_id=lambda: "c1",
            authorities=lambda: b"",
            read_extension=lambda _path: asyncio.sleep(0, b""),
            clock=self.clock,
        )
        self.running: asyncio.Task[None] | None = None

    def run(self, monkeypatch, start, delay_s: float = 0.0) -> None:
        """Keep the manager running. ``start`` replaces the function that starts a process."""
        monkeypatch.setattr(manager_process.subprocess, "Popen", start)
        self.running = asyncio.create_task(self.manager.run(delay_s=delay_s))

    async def pass_time_until(self, reached: Callable[[], bool], within_s: float = 60.0) -> None:
        for _ in range(round(within_s / 0.1)):
            for _ in range(5):
                await asyncio.sleep(0.001)  # the sockets are real
            if reached():
                return
            self.clock.advance(0.1)
        raise AssertionError("not reached in time")


@pytest.fixture
async def site():
    made = Site()
    yield made
    made.running.cancel()
    await asyncio.wait({made.running}, timeout=0.1)


@pytest.mark.provokes("event=manager_not_started")
async def test_a_replica_goes_on_when_no_manager_can_be_started(site, monkeypatch):
    starts = []

    def start(*_args, **_options):
        starts.append(1)
        raise RuntimeError("can't start new thread")

    site.run(monkeypatch, start)
    await site.pass_time_until(lambda: len(starts) >= 3)
    assert not site.running.done()


@pytest.mark.provokes("event=manager_not_started")
async def test_a_manager_that_has_ended_starts_again_after_the_delay_or_when_it_is_needed(site, monkeypatch):
    starts_s = []

    def start(*_args, **_options):
        starts_s.append(site.clock.monotonic())
        raise RuntimeError("can't start new thread")

    site.manager.start_now()
    site.run(monkeypatch, start, delay_s=3)
    await site.pass_time_until(lambda: len(starts_s) == 2)
    assert starts_s[1] - starts_s[0] >= 3
    site.manager.start_now()
    await site.pass_time_until(lambda: len(starts_s) == 3, within_s=1)


@pytest.mark.provokes("event=manager_not_started")
async def test_a_manager_is_starting_until_it_has_failed_once(site, monkeypatch):
    def state():
        status = StatusResponse()
        site.manager.describe(status)
        return status.manager

    def start(*_args, **_options):
        raise OSError(errno.ENOMEM, "Cannot allocate memory")

    assert state() == "starting"
    site.run(monkeypatch, start)
    await site.pass_time_until(lambda: state() == "down")


@pytest.mark.provokes("event=manager_not_started")
async def test_a_process_that_cannot_be_connected_is_ended(site, monkeypatch):
    """Otherwise the process would work at the same time as the next one."""
    process = FakeProcess()

    async def refuse(*_args, **_options):
        raise OSError(errno.EMFILE, "Too many open files")

    site.run(monkeypatch, process.start)
    monkeypatch.setattr(asyncio.get_running_loop(), "create_connection", refuse)
    await site.pass_time_until(lambda: process.killed)
    assert not site.running.done()
    process.socket.close()


async def test_objects_that_recovered_in_an_earlier_appointment_say_nothing_about_the_next(site, monkeypatch):
    """An old report must not release an object that was quarantined again."""
    process = FakeProcess()
    site.run(monkeypatch, process.start)
    await site.pass_time_until(lambda: process.socket is not None)
    _, caller = await asyncio.get_running_loop().create_connection(SocketCaller, sock=process.socket)

    async def report(appointment: str) -> None:
        said = manager_pb2.ManagerReport(appointment=appointment, recovered=["job|default/a"])
        answer = asyncio.create_task(caller.call("Report", said.SerializeToString()))
        await site.pass_time_until(answer.done)

    site.manager.appoint(manager_pb2.Appointment(id="a1"))
    await report("a1")
    assert site.manager.recovered == ("job|default/a",)
    site.manager.appoint(manager_pb2.Appointment(id="a2"))
    await report("a1")
    assert site.manager.recovered == ()
    caller.close()


async def test_a_hung_manager_that_cannot_be_ended_counts_as_lost(site, monkeypatch):
    """A process that waits for a disk ends only when the disk answers. Another manager must be appointed before
    that."""
    monkeypatch.setattr(manager_process, "_state", lambda _pid: "disk-sleep")
    monkeypatch.setattr(manager_process, "_processor_s", lambda _pid: 0.0)
    process = FakeProcess(waits_for_disk=True)
    site.run(monkeypatch, process.start)
    await site.pass_time_until(lambda: process.socket is not None)
    _, caller = await asyncio.get_running_loop().create_connection(SocketCaller, sock=process.socket)
    report = asyncio.create_task(caller.call("Report", manager_pb2.ManagerReport().SerializeToString()))
    await site.pass_time_until(report.done)
    assert site.manager.healthy
    site.manager.appoint(manager_pb2.Appointment(id="a1"))
    await site.pass_time_until(lambda: not site.manager.healthy, HUNG_S + 1)
    assert not process.killed  # the process may only lack processor time
    await site.pass_time_until(lambda: process.killed, 61)
    await site.pass_time_until(lambda: site.manager.ended_in == "a1", 1)
    assert not process.ended.is_set()
    process.ended.set()
    caller.close()


async def appointed(site: Site, monkeypatch, process: FakeProcess) -> SocketCaller:
    site.run(monkeypatch, process.start)
    await site.pass_time_until(lambda: process.socket is not None)
    _, caller = await asyncio.get_running_loop().create_connection(SocketCaller, sock=process.socket)
    site.manager.appoint(manager_pb2.Appointment(id="a1"))
    await caller.call("Report", manager_pb2.ManagerReport().SerializeToString())
    return caller


def described(site: Site) -> StatusResponse:
    status = StatusResponse(name="r1")
    site.manager.describe(status)
    return status


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "is_needed", "is_killed"),
    [("stopped", True, True), ("sleeping", True, True), ("running", True, False), ("stopped", False, False)],
)
async def test_a_silent_manager_without_a_substitute_is_killed_unless_it_waits_for_a_processor(
    site, monkeypatch, state, is_needed, is_killed
):
    monkeypatch.setattr(manager_process, "_state", lambda _pid: state)
    monkeypatch.setattr(manager_process, "_processor_s", lambda _pid: 0.0)
    process = FakeProcess()
    caller = await appointed(site, monkeypatch, process)
    end_s = site.clock.monotonic() + 6

    def is_over() -> bool:
        if is_needed:
            site.manager.start_now()
        return process.killed or site.clock.monotonic() > end_s

    await site.pass_time_until(is_over)
    assert process.killed == is_killed
    assert described(site).manager == "down"
    caller.close()


def use_processor(site: Site, monkeypatch, cores: float) -> None:
    began_s = site.clock.monotonic()
    monkeypatch.setattr(manager_process, "_state", lambda _pid: "running")
    monkeypatch.setattr(manager_process, "_processor_s", lambda _pid: cores * (site.clock.monotonic() - began_s))


async def pass_seconds(site: Site, seconds: float) -> None:
    for _ in range(round(seconds / 0.05)):
        site.clock.advance(0.05)
        for _ in range(10):
            await asyncio.sleep(0)


@pytest.mark.parametrize(("cores", "lost_s", "killed_s"), [(1.0, 3, 3), (0.5, 3, 3), (0.05, 30, 63)])
async def test_a_silent_manager_that_works_has_more_time_only_on_a_slow_processor(
    site, monkeypatch, cores, lost_s, killed_s
):
    use_processor(site, monkeypatch, cores)
    process = FakeProcess(waits_for_disk=True)  # so that no second process starts
    caller = await appointed(site, monkeypatch, process)
    await pass_seconds(site, lost_s - 0.2)
    assert site.manager.healthy
    await pass_seconds(site, 0.9)
    assert site.manager.lost.is_set()
    assert process.killed == (killed_s == lost_s)
    await pass_seconds(site, killed_s - lost_s)
    assert process.killed
    process.ended.set()
    caller.close()


async def test_a_manager_on_a_slow_processor_may_take_minutes_to_start(site, monkeypatch):
    use_processor(site, monkeypatch, 0.02)
    process = FakeProcess()
    site.run(monkeypatch, process.start)
    await site.pass_time_until(lambda: process.socket is not None)
    await pass_seconds(site, 120)
    assert not process.killed
    process.socket.close()


async def test_a_blocked_start_is_ended_although_a_thread_uses_some_processor_time(site, monkeypatch):
    use_processor(site, monkeypatch, 0.001)
    monkeypatch.setattr(manager_process, "_state", lambda _pid: "sleeping")
    process = FakeProcess(waits_for_disk=True)  # so that no second process starts
    site.run(monkeypatch, process.start)
    await site.pass_time_until(lambda: process.socket is not None)
    await pass_seconds(site, 62)
    process.ended.set()
    process.socket.close()
    assert process.killed


async def test_a_replica_that_was_late_itself_does_not_blame_its_manager(site, monkeypatch):
    monkeypatch.setattr(manager_process, "_state", lambda _pid: "sleeping")
    monkeypatch.setattr(manager_process, "_processor_s", lambda _pid: 0.0)
    caller = await appointed(site, monkeypatch, FakeProcess())
    site.clock.advance(20)
    await pass_seconds(site, 1)
    assert site.manager.healthy
    caller.close()


async def test_late_reports_extend_the_limit_for_a_while(site, monkeypatch):
    monkeypatch.setattr(manager_process, "_state", lambda _pid: "sleeping")
    monkeypatch.setattr(manager_process, "_processor_s", lambda _pid: 0.0)
    caller = await appointed(site, monkeypatch, FakeProcess())
    for silent_s in (2, 4, 8, *[0.5] * 80):
        await pass_seconds(site, silent_s)
        assert site.manager.healthy
        await site.manager.report(manager_pb2.ManagerReport())
    await pass_seconds(site, HUNG_S + 0.5)
    assert not site.manager.healthy
    caller.close()


async def test_a_stalled_manager_is_lost_at_once_and_remains_a_problem_for_two_minutes(site, monkeypatch):
    process = FakeProcess()
    process.wait = lambda: manager_process.EXIT_STALLED
    caller = await appointed(site, monkeypatch, process)
    assert described(site).manager == "starting"
    report = manager_pb2.ManagerReport(appointment="a1", stalled="its workers hung", stalled_on="job|default/a")
    await caller.call("Report", report.SerializeToString())
    assert site.manager.lost.is_set()
    assert described(site).manager == "down"
    caller.close()
    await site.pass_time_until(lambda: not site.manager.pid)
    assert (site.manager.ended_on, site.manager.ended_in) == ("job|default/a", "a1")
    (finding,) = described(site).findings
    assert finding.what == "the manager of r1 did no work and had to be replaced: its workers hung"
    site.running.cancel()
    site.clock.advance(121)
    assert not described(site).findings
