"""The order and the number of turns in an iteration of the loop, in virtual time."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator

import pytest

from controlplane.base.event_loop.gaps import GAP_ITERATIONS
from controlplane.transport.ports.pacing import Lane, PortCaller, TurnScheduler

REQUEST = contextvars.ContextVar("request", default="")


class Rig:
    """A scheduler that records the names of the sockets served in each iteration."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.iterations: list[list[str]] = []
        self.served: list[str] = []
        self.scheduler = TurnScheduler(self._end_iteration, lambda: self.now_s)

    def _end_iteration(self, now_s: float) -> None:
        self.iterations.append(self.served)
        self.served = []

    def queue(self, name: str, lane: Lane, count: int = 1, *, takes_s: float = 0.00035, starts_s: float = 0.0) -> None:
        caller = PortCaller(name, lane, is_known=True)
        for number in range(count):
            self.scheduler.ask(caller, Socket(self, f"{name}{number}", takes_s, starts_s))

    async def iterate(self) -> list[str]:
        await asyncio.sleep(0)
        return self.iterations[-1]


class Socket:
    def __init__(self, rig: Rig, name: str, takes_s: float, starts_s: float) -> None:
        self.rig, self.name, self.takes_s, self.starts_s = rig, name, takes_s, starts_s

    def take_turn(self) -> float:
        self.rig.now_s += self.takes_s
        self.rig.served.append(self.name + REQUEST.get())
        return self.starts_s


@pytest.fixture
async def rig() -> AsyncIterator[Rig]:
    rig = Rig()
    yield rig
    rig.scheduler.close()


async def test_connections_beyond_the_budget_wait_for_later_iterations(rig: Rig) -> None:
    rig.queue("a", Lane.CLIENTS, 5)
    assert await rig.iterate() == ["a0", "a1", "a2"]
    rig.queue("node", Lane.CLUSTER)
    gap = [await rig.iterate() for _ in range(GAP_ITERATIONS - 1)]
    assert (gap[0], any(gap[1:])) == (["node0"], False)
    assert await rig.iterate() == ["a3", "a4"]


async def test_the_scheduler_reports_how_long_agents_have_waited(rig: Rig) -> None:
    assert rig.scheduler.cluster_wait_s() == 0
    for name in "abc":
        rig.queue(name, Lane.CLUSTER, takes_s=1.0)
    await rig.iterate()
    assert rig.scheduler.cluster_wait_s() == 1


async def test_the_tasks_that_a_turn_starts_count_against_the_budget(rig: Rig) -> None:
    rig.queue("a", Lane.CLIENTS, 800, takes_s=0.0, starts_s=0.00035)
    assert len(await rig.iterate()) == 3


async def test_a_quiet_caller_waits_for_one_turn_of_a_noisy_caller(rig: Rig) -> None:
    rig.queue("noisy", Lane.CLIENTS, 2_500)
    rig.queue("quiet", Lane.CLIENTS)
    assert await rig.iterate() == ["noisy0", "quiet0", "noisy1"]


async def test_nodes_go_first_but_cannot_starve_other_lanes(rig: Rig) -> None:
    for name, lane in (("new", Lane.HANDSHAKES), ("user", Lane.CLIENTS), ("admin", Lane.ADMINISTRATORS)):
        rig.queue(name, lane)
    rig.queue("node", Lane.CLUSTER, 100, takes_s=1.0)
    assert await rig.iterate() == ["node0", "admin0", "user0", "new0"]


async def test_handshakes_alternate_between_the_newest_and_the_oldest(rig: Rig) -> None:
    rig.queue("new", Lane.HANDSHAKES, 100)
    assert await rig.iterate() == ["new99", "new0", "new98", "new1", "new97", "new2"]


async def test_budgets_grow_with_long_iterations_up_to_a_limit(rig: Rig) -> None:
    rig.queue("a", Lane.CLIENTS, 100)
    rig.now_s += 60.0
    assert len(await rig.iterate()) == 12


async def test_turns_do_not_see_the_context_of_the_request_that_asked(rig: Rig) -> None:
    REQUEST.set("secret")
    rig.queue("a", Lane.CLIENTS)
    assert await rig.iterate() == ["a0"]


@pytest.mark.parametrize(("until_s", "served"), [(0.0, 2), (1.0, 14)])
async def test_favoured_handshakes_get_more_time_and_other_lanes_keep_theirs(rig: Rig, until_s, served) -> None:
    rig.scheduler.favours_handshakes_until_s = until_s
    rig.queue("h", Lane.HANDSHAKES, 100, takes_s=0.0015)
    rig.queue("a", Lane.CLIENTS, 100)
    assert "".join(name[0] for name in await rig.iterate()) == "aaa" + "h" * served
