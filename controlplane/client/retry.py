"""The retry loop that all API clients use.

Only :class:`UnavailableError` causes a retry; any other error is a final answer. Repeating a write is safe, because
every attempt has the same request id and the store applies an id only once. The store eventually forgets old ids. To
distinguish a forgotten id from a new one, a replica must know when the write was first attempted. So replicas return
the index of their log, and each retry contains that index.

The requests of one client share a :class:`RetryBudget`, so that their retries cannot keep a recovering cluster down.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code
from controlplane.base.rand import Rand
from controlplane.base.timing.backoff import Backoff
from controlplane.base.timing.patience import Patience
from controlplane.base.timing.rate import TokenBucket
from controlplane.client.interface import ApiError, UnavailableError

__all__ = ["LOG_INDEX_KEY", "AttemptTimeout", "RetryBudget", "log_index_in", "retry_unavailable"]

#: Metadata key for a log index. A replica sends it before it proposes a write, and a retry
#: of an etcd write contains it.
LOG_INDEX_KEY: Final = "qd-log-index"


_BACKOFF_BASE_S = 0.01
_BACKOFF_CAP_S = 0.25
#: The retries of a request that the budget does not count. They are enough for the fail-over of a leader.
_FREE_RETRIES: Final = 4
_BUDGET_BURST, _BUDGET_PER_S = 1_000, 50.0
#: The longest pause before a retry beyond the budget.
_OVERDRAWN_S: Final = 4.0
#: Slow answers stretch the timeout of an attempt up to this many times.
_TIMES_CONFIGURED: Final = 8


class AttemptTimeout:
    """Decides how long a client waits for one replica before it tries the next one.

    A short timeout soon leaves a dead replica. But if all answers take longer, no request ever succeeds, and the
    retries add to the load. So the timeout doubles after each round over all replicas, and follows the answers that
    needed more than the configured time. Quicker answers do not count, because an election also delays them.
    """

    def __init__(self, configured_s: float, clock: Clock) -> None:
        self._configured_s = configured_s
        self._clock = clock
        self._patience = Patience(longest_s=_TIMES_CONFIGURED * configured_s)

    def seconds(self, rounds: int) -> float:
        """Return the timeout of an attempt after its request has tried every replica ``rounds`` times."""
        return self._patience.limit_s(self._configured_s * (1 << min(rounds, 16)), self._clock.monotonic())

    def answered(self, took_s: float) -> None:
        """Record the duration of a successful attempt."""
        if took_s > self._configured_s:
            self._patience.answered(took_s, self._clock.monotonic())


class RetryBudget:
    """Limits the rate of a client's quick retries. Beyond it, each request waits for seconds between its attempts."""

    def __init__(self, clock: Clock, rand: Rand) -> None:
        self._clock = clock
        self._rand = rand
        self._tokens = TokenBucket(_BUDGET_BURST, _BUDGET_PER_S)

    def pause_s(self, number: int, deadline_s: float) -> float:
        """Count the retry with this number, from 1 on, and return the shortest pause before it. The pause leaves time
        for a last attempt before the request's deadline."""
        if number <= _FREE_RETRIES or self._tokens.take(now_s := self._clock.monotonic()):
            return 0.0
        return min(_OVERDRAWN_S * (0.25 + 0.75 * self._rand.random()), deadline_s - now_s - _BACKOFF_CAP_S)


async def retry_unavailable[T](
    attempt: Callable[[float, int], Awaitable[T]],
    *,
    what: str,
    timeout_s: float,
    clock: Clock,
    rand: Rand,
    budget: RetryBudget | None = None,
) -> T:
    """Call ``attempt(remaining_s, number)`` until it answers or ``timeout_s`` seconds have passed.

    Raises:
        UnavailableError: the timeout has expired. ``unknown_outcome`` is set if any attempt may have had an effect.
        ApiError: any other error of an attempt, which is raised at once. ``unknown_outcome`` is also set if an earlier
            attempt may have had an effect. In that case, a conflict may be caused by our own write.
    """
    deadline = clock.monotonic() + timeout_s
    backoff = Backoff(rand, base_s=_BACKOFF_BASE_S, cap_s=_BACKOFF_CAP_S)
    unknown = False
    number = 0
    while True:
        try:
            return await attempt(deadline - clock.monotonic(), number)
        except UnavailableError as error:
            number += 1
            unknown = unknown or error.unknown_outcome
            pause_s = backoff.next_s(error.retry_after_s)
            if budget is not None:
                pause_s = max(pause_s, budget.pause_s(number, deadline))
            if clock.monotonic() + pause_s < deadline:
                await clock.sleep(pause_s)
                if clock.monotonic() < deadline:  # this process may have been suspended during the sleep
                    continue
            raise UnavailableError(
                Code.UNAVAILABLE,
                f"{what}: no answer within {timeout_s:g} s and {number} attempts; the last error was: {error.message}",
                reason=error.reason or "ServiceUnavailable",
                unknown_outcome=unknown,
            ) from error
        except ApiError as error:
            error.unknown_outcome = error.unknown_outcome or unknown
            raise


def log_index_in(metadata: Iterable[tuple[str, str | bytes]] | None) -> int:
    """The log index that a replica sent before it proposed the write, or 0 if it sent none."""
    told = dict(metadata or ()).get(LOG_INDEX_KEY, "")
    return int(told) if isinstance(told, str) and told.isdecimal() else 0
