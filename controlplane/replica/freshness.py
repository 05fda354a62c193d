"""Notices when a replica may lack acknowledged writes: it has lost the majority or its etcd, or is far behind.

The replica proves once a second that it has every acknowledged write, as a linearizable read would. A proof may take
as long as an election. If it takes longer, the replica is stale until the next proof.

A stale replica ends its watches, and their clients list again, which makes a slow cluster slower. So the limit grows
while proofs are slow. A proof does not wait for a large entry, because all replicas apply it at the same time.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from controlplane.base.clock import Clock, next_tick
from controlplane.base.errors import StatusError
from controlplane.base.host.capacity import slow_step_s
from controlplane.base.timing.patience import Patience, Stopwatch

__all__ = ["PATIENCE_S", "follow_freshness"]

log = logging.getLogger("quarterdeck.app")

#: With the period and the time for ending the watches, clients learn of a fault within 5 s.
PATIENCE_S: Final = 3.0
_PERIOD_S: Final = 1.0
_RETRY_S: Final = 0.05
_PATIENCE_S_MAX: Final = 30.0
#: A proof waits for this many steps of event loops: the follower's, the leader's, and the follower's again.
_STEPS: Final = 3


async def follow_freshness(
    catch_up: Callable[[int], Awaitable[object]],
    report: Callable[[str], Awaitable[None]],
    clock: Clock,
    patience_s: float = PATIENCE_S,
) -> None:
    """Run until cancelled.

    Args:
        catch_up: returns when the replica has every write that was acknowledged before the call. It takes a time limit
            in milliseconds, and raises StatusError.
        report: gets the result of each proof: why the replica is stale, or an empty string.
        patience_s: the usual time limit of a proof.
    """
    was_stale = False
    last_s = 0.0
    patience = Patience(longest_s=_PATIENCE_S_MAX)
    while True:
        began_s = clock.monotonic()
        patience.answered(_STEPS * slow_step_s(began_s), began_s)
        why = await _prove(catch_up, clock, patience.limit_s(patience_s, began_s))
        took_s = 0.0 if why else clock.monotonic() - began_s
        # One slow proof has waited for an election, or for the end of a fault.
        patience.answered(min(took_s, last_s), clock.monotonic())
        last_s = took_s
        if why and not was_stale:
            log.warning("event=replica_stale reason=%r", why)
        elif was_stale and not why:
            log.info("event=replica_up_to_date")
        was_stale = bool(why)
        await report(why)
        if not why:
            await next_tick(clock, _PERIOD_S)


async def _prove(catch_up: Callable[[int], Awaitable[object]], clock: Clock, patience_s: float) -> str:
    why = f"no read was confirmed within {patience_s:.2g} s"
    # If this process was paused, it has had no chance to read its messages, and has time for another attempt.
    attempt_s = 2 / 3 * patience_s
    stopwatch = Stopwatch(clock.monotonic(), step_s=attempt_s)
    while (left_s := min(patience_s - stopwatch.read(clock.monotonic()), attempt_s)) > 0:
        try:
            async with asyncio.timeout(left_s + _RETRY_S):  # a hung disk also stops the store's timers
                await catch_up(int(1000 * left_s) + 1)
        except TimeoutError:
            continue
        except StatusError as error:
            why = f"no read was confirmed within {patience_s:.2g} s: {error.message}"
            await clock.sleep(_RETRY_S)
        else:
            return ""
    return why
