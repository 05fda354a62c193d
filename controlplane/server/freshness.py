"""Notices when a replica may lack acknowledged writes: it has lost the majority or its etcd, or is far behind.

The replica proves once a second that it has every acknowledged write, as a linearizable read would. A proof may take
as long as an election. If it takes longer, the replica is stale until the next proof.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final

from controlplane.base.clock import Clock, next_tick
from controlplane.base.errors import StatusError

__all__ = ["PATIENCE_S", "follow_freshness"]

log = logging.getLogger("quarterdeck.app")

#: With the period and the time for ending the watches, clients learn of a fault within 5 s.
PATIENCE_S: Final = 3.0
_PERIOD_S: Final = 1.0
_RETRY_S: Final = 0.05
#: A timer that is later than this means that the process itself did not run.
_LATE_S: Final = 0.5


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
    """
    was_stale = False
    while True:
        began_s = clock.monotonic()
        why = await _prove(catch_up, clock, patience_s)
        if why and clock.monotonic() - began_s > patience_s + _LATE_S:
            why = await _prove(catch_up, clock, _PERIOD_S)  # the replica has had no chance to read its messages
        if why and not was_stale:
            log.warning("event=replica_stale reason=%r", why)
        elif was_stale and not why:
            log.info("event=replica_up_to_date")
        was_stale = bool(why)
        await report(why)
        if not why:
            await next_tick(clock, _PERIOD_S)


async def _prove(catch_up: Callable[[int], Awaitable[object]], clock: Clock, patience_s: float) -> str:
    deadline_s, why = clock.monotonic() + patience_s, f"no read was confirmed within {patience_s:g} s"
    while (left_s := deadline_s - clock.monotonic()) > 0:
        try:
            async with asyncio.timeout(left_s + _RETRY_S):  # a hung disk also stops the store's timers
                await catch_up(int(1000 * left_s) + 1)
        except TimeoutError:
            break
        except StatusError as error:
            why = f"no read was confirmed within {patience_s:g} s: {error.message}"
            await clock.sleep(_RETRY_S)
        else:
            return ""
    return why
