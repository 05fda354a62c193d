"""A replica begins only a few writes in one iteration of its event loop, and sorts of writes take turns."""

from __future__ import annotations

import asyncio

from controlplane.base.loop_share import WRITES_A_PASS, admit_write


async def test_a_write_of_another_sort_does_not_wait_behind_a_flood() -> None:
    begun: list[str] = []

    async def write(lane: str) -> None:
        await admit_write(lane)
        begun.append(lane)

    await asyncio.gather(*(write("pods") for _ in range(1_000)), write("leases"))
    assert begun.index("leases") == WRITES_A_PASS + 1


async def test_cancelled_writes_take_no_turn() -> None:
    writes = [asyncio.create_task(admit_write("pods")) for _ in range(100)]
    await asyncio.sleep(0)
    for write in writes[:-1]:
        write.cancel()
    for _ in range(3):
        await asyncio.sleep(0)
    assert writes[-1].done()
