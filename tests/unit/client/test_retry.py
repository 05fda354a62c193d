"""Retries of calls while replicas are unavailable."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client.interface import UnavailableError
from controlplane.client.retry import AttemptTimeout, RetryBudget, retry_unavailable
from tests.unit.node.virtual import VirtualClock


class StandsStill(ManualClock):
    """A clock whose sleeps last ten seconds longer than requested."""

    async def sleep(self, seconds: float) -> None:
        self.advance(seconds + 10)


async def test_no_attempt_begins_when_the_time_is_up() -> None:
    """Regression: a process that had been stalled made one more attempt, with a negative timeout, and the outcome of
    the call was unknown."""
    left: list[float] = []

    async def attempt(remaining_s: float, _number: int) -> None:
        left.append(remaining_s)
        raise UnavailableError(Code.UNAVAILABLE, "no replica answers", unknown_outcome=remaining_s <= 0)

    with pytest.raises(UnavailableError, match="no answer within 5 s and 1 attempts") as caught:
        await retry_unavailable(attempt, what="put", timeout_s=5, clock=StandsStill(), rand=SeededRand(1))
    assert left == [5]
    assert not caught.value.unknown_outcome


async def test_a_client_waits_as_long_as_an_overloaded_replica_asks() -> None:
    class Skips(ManualClock):
        async def sleep(self, seconds: float) -> None:
            self.advance(seconds)

    left: list[float] = []

    async def attempt(remaining_s: float, number: int) -> None:
        left.append(remaining_s)
        if number == 0:
            raise UnavailableError(Code.UNAVAILABLE, "too many requests", retry_after_s=2)

    await retry_unavailable(attempt, what="put", timeout_s=10, clock=Skips(), rand=SeededRand(1))
    assert 2 <= left[0] - left[1] <= 4


@pytest.mark.parametrize(("requests", "fewest", "most"), [(5, 45, 70), (400, 8, 16)])
async def test_only_a_client_with_many_failing_requests_slows_its_retries_down(
    requests: int, fewest: int, most: int
) -> None:
    clock, rand, attempts = VirtualClock(), SeededRand(1), []
    budget = RetryBudget(clock, rand)

    async def attempt(_remaining_s: float, number: int) -> None:
        attempts.append(number)
        raise UnavailableError(Code.UNAVAILABLE, "no leader")

    calls = [
        retry_unavailable(attempt, what="put", timeout_s=10, clock=clock, rand=rand, budget=budget)
        for _ in range(requests)
    ]
    ended = asyncio.gather(*calls, return_exceptions=True)
    while not ended.done():
        await clock.settle()
        clock.advance(0.02)
    assert fewest <= len(attempts) / requests <= most


@pytest.mark.parametrize(
    ("last_answer_s", "rounds", "timeout_s"),
    [(0.01, 0, 1), (0.9, 0, 1), (1.5, 0, 6), (0.01, 1, 2), (9, 0, 8), (9, 4, 16)],
)
def test_the_timeout_of_an_attempt_grows_with_slow_answers_and_with_rounds(last_answer_s, rounds, timeout_s) -> None:
    """Regression: when a slow disk made every write take just over a second, no write of a client succeeded."""
    timeout = AttemptTimeout(1.0, ManualClock())
    timeout.answered(last_answer_s)
    assert timeout.seconds(rounds) == timeout_s


def test_a_stretched_timeout_outlasts_a_quick_answer_and_then_shrinks() -> None:
    clock = ManualClock()
    timeout = AttemptTimeout(1.0, clock)
    timeout.answered(2.0)
    timeout.answered(0.001)
    assert timeout.seconds(0) == 8.0
    clock.advance(30)
    assert timeout.seconds(0) == 1.0
