"""Watches are woken a few at a time."""

from __future__ import annotations

import asyncio
from functools import partial

from controlplane.etcd.wake_queue import WakeQueue


async def test_thousands_of_watches_delay_neither_the_loop_nor_the_watch_of_another_group() -> None:
    queue, woken, all_woken = WakeQueue(), [], asyncio.Event()
    for number in range(2_000):
        queue.add("noisy", partial(woken.append, number), 100)
    queue.add("noisy", all_woken.set, 100)
    queue.add("quiet", partial(woken.append, "quiet"), 100)
    await asyncio.sleep(0)
    assert woken[:3] == [0, "quiet", 1]
    assert len(woken) == 40
    await all_woken.wait()
    assert woken[2:] == list(range(1, 2_000))
