"""A task that skips the delay of a backup loop gets the result of a new attempt."""

from __future__ import annotations

import asyncio

from controlplane.base.clock import ManualClock
from controlplane.recovery.delay import AttemptDelay
from tests.waiting import settle


async def test_an_attempt_that_began_before_the_skip_does_not_count():
    delay = AttemptDelay(ManualClock())
    skipping = asyncio.create_task(delay.skip())
    await settle(10)
    await asyncio.wait_for(delay.sleep(30), 5)  # the earlier attempt has ended
    await settle(10)
    assert not skipping.done()
    await delay.sleep(0)
    await asyncio.wait_for(skipping, 5)


async def test_a_skip_gives_up_on_an_attempt_that_hangs():
    clock = ManualClock()
    skipping = asyncio.create_task(AttemptDelay(clock).skip())
    await settle(10)
    assert not skipping.done()
    clock.advance(120)
    await asyncio.wait_for(skipping, 5)
