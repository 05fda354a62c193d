"""Only a few steps begin in one iteration of the event loop."""

import asyncio

from controlplane.base.loop_share import STEPS_A_PASS, share_loop


async def test_further_steps_wait_for_the_next_iteration():
    steps = [asyncio.create_task(share_loop()) for _ in range(100)]
    await asyncio.sleep(0)
    assert sum(step.done() for step in steps) == STEPS_A_PASS
    await asyncio.gather(*steps)


async def test_cancelled_steps_take_no_turn():
    steps = [asyncio.create_task(share_loop()) for _ in range(1_000)]
    await asyncio.sleep(0)
    for step in steps[:-1]:
        step.cancel()
    for _ in range(3):
        await asyncio.sleep(0)
    assert steps[-1].done()
