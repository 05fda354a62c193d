"""Decisions about thousands of objects yield to other tasks of the event loop."""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar

import pytest

from controlplane.api.rules.apps import default_daemon_set
from controlplane.base.clock import ManualClock
from controlplane.base.event_loop import cooperative
from controlplane.base.event_loop.cooperative import Parts, call_cooperatively, let_others_run, run_cooperatively
from controlplane.controllers.cluster_time import ages_at
from controlplane.controllers.network import endpointslice_decide
from controlplane.controllers.workloads import daemonset_decide, replicaset_decide
from controlplane.pb.k8s.apps_v1_pb2 import DaemonSet
from tests.unit.controllers.objects import node, pod, replica_set, service

MANY = 300


async def turns_of_others(parts: Parts[object], part_s: float) -> int:
    """Count how often another task runs during work whose parts each take ``part_s``."""
    clock, turns = ManualClock(), 0

    def timed() -> Parts[object]:
        while True:
            clock.advance(part_s)
            try:
                yield next(parts)
            except StopIteration as done:
                return done.value

    async def other() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    running = asyncio.create_task(other())
    await asyncio.sleep(0)
    await run_cooperatively(timed(), clock)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    return turns


def of_daemon_set() -> Parts[object]:
    made = DaemonSet()
    default_daemon_set(made)
    nodes = [node(f"n{i}") for i in range(MANY)]
    return daemonset_decide.decide(
        made, "r1", nodes, [], node_is_up=lambda _name: True, ready_for_s=lambda _pod: 9.0, age_s=ages_at(1)
    )


def of_slices() -> Parts[object]:
    pods = [pod(f"p{i}") for i in range(MANY)]
    return endpointslice_decide.decide(service(), pods, lambda _name: node("n1"), lambda _node: True, [])


def of_replica_set() -> Parts[object]:
    return replicaset_decide.decide_scale(replica_set(1), [pod(f"p{i}") for i in range(MANY)], lambda _name: True)


@pytest.mark.parametrize("parts", [of_daemon_set, of_slices, of_replica_set])
async def test_others_have_their_turns_during_a_decision_about_many_objects(parts: type[Parts[object]]) -> None:
    """Regression: one DaemonSet on 2,000 nodes blocked the event loop for 90 ms at a time."""
    assert await turns_of_others(parts(), 0.001) >= MANY // 10


async def test_a_small_cluster_waits_for_nobody() -> None:
    assert await turns_of_others(of_daemon_set(), 0.000_003) == 0


async def test_others_wait_no_longer_when_many_decide_at_the_same_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: sixteen ReplicaSets were decided at once, and blocked the event loop for 80 ms in a row."""
    monkeypatch.setattr(cooperative, "_BUSY_SHARE", 0)  # or a pause of the machine would count as a busy loop
    clock, waits = ManualClock(), [0.0]

    def parts() -> Parts[None]:
        for _ in range(MANY):
            clock.advance(0.000_1)
            yield

    async def other() -> None:
        while True:
            since_s = clock.monotonic()
            await asyncio.sleep(0)
            waits.append(clock.monotonic() - since_s)

    running = asyncio.create_task(other())
    await asyncio.gather(*(run_cooperatively(parts(), clock) for _ in range(16)))
    running.cancel()
    assert max(waits) < 0.02
    assert sorted(waits)[len(waits) // 2] < 0.01


LARGE = 1 << 20


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    """The clock that decides when long calls yield."""
    made = ManualClock()
    monkeypatch.setattr(cooperative, "_MACHINE", made)
    return made


async def test_others_have_their_turns_during_a_call_about_a_large_object(clock: ManualClock) -> None:
    """Regression: a definition of one megabyte blocked the event loop for a second, and the leader lost its
    leadership."""
    seen = 0

    def work() -> tuple[int, bool]:
        for _ in range(MANY):
            clock.advance(0.001)
            let_others_run()
        return seen, cooperative.is_cooperative()

    async def other() -> None:
        nonlocal seen
        while True:
            await asyncio.sleep(0)
            seen += 1

    running = asyncio.create_task(other())
    during, may_pause = await call_cooperatively(LARGE, work)
    assert during >= MANY // 10
    assert may_pause
    assert await call_cooperatively(100, work) == (seen, False)  # small objects are handled in one step
    running.cancel()


async def test_a_long_call_returns_raises_and_sees_what_a_plain_one_would(clock: ManualClock) -> None:
    caller = ContextVar[str]("caller")
    caller.set("me")
    assert await call_cooperatively(LARGE, lambda: caller.get()) == "me"
    assert await call_cooperatively(LARGE, int, "ff", base=16) == 255
    with pytest.raises(ValueError, match="invalid literal"):
        await call_cooperatively(LARGE, int, "none")


async def test_a_long_call_ends_with_its_caller(clock: ManualClock) -> None:
    parts, ended = 0, threading.Event()

    def work() -> None:
        nonlocal parts
        try:
            while True:
                clock.advance(1)
                parts += 1
                let_others_run()
        finally:
            ended.set()

    calling = asyncio.create_task(call_cooperatively(LARGE, work))
    for _ in range(15):
        await asyncio.sleep(0)
    calling.cancel()
    with pytest.raises(asyncio.CancelledError):
        await calling
    assert ended.is_set()
    assert 1 < parts < 10


async def test_one_large_object_is_worked_on_at_a_time(clock: ManualClock) -> None:
    """Each call needs ten times the object's size in memory."""
    at_work, most = 0, 0

    def work() -> None:
        nonlocal at_work, most
        at_work += 1
        most = max(most, at_work)
        clock.advance(1)
        let_others_run()
        at_work -= 1

    await asyncio.gather(*(call_cooperatively(LARGE, work) for _ in range(5)))
    assert most == 1
