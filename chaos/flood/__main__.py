"""``python -m chaos.flood FOLDER NAME``: the process of one load generator. ``generators`` starts it."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import uvloop

from chaos.flood.clients import BEHAVIOURS, Crowd
from chaos.flood.generators import GeneratorFiles
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.processes.process import raise_open_files_limit

__all__ = ["generate"]

_REPORT_S: Final = 0.1
_JOIN_S: Final = 0.01
#: Steady clients are not a flood, so only this number of them connects for the first time at once.
_JOINING: Final = 16
#: On a busy processor, a process with this nice value gets a third of the time of any other.
_NICE: Final = 5


async def generate(files: GeneratorFiles) -> None:
    """Run the clients of an order, and write the tally, until the time is up or the order is deleted."""
    order = files.order()
    if order is None:
        return
    crowd, ends_s = Crowd(order), time.monotonic() + order.limit_s
    behave = BEHAVIOURS[order.behaviour]
    running: dict[int, asyncio.Task[None]] = {}

    async def join() -> None:
        for number in range(crowd.order.clients):
            while crowd.order.is_steady and number - crowd.tally.connected >= _JOINING:
                await asyncio.sleep(_JOIN_S)
            running[number] = tasks.create_task(behave(crowd, number))

    async with TaskGroup() as tasks:
        joining = tasks.create_task(join())
        while (order := files.order()) is not None and time.monotonic() < ends_s:
            if joining.done():
                for number in range(crowd.tally.away, order.away):
                    running.pop(number).cancel()
                for number in range(order.away, crowd.tally.away):
                    running[number] = tasks.create_task(behave(crowd, number))
                crowd.tally.away = order.away
            await asyncio.sleep(_REPORT_S)
            crowd.tally.at_s = time.monotonic()
            files.write(crowd.tally)
        for task in (joining, *running.values()):
            task.cancel()


def _lower_priority() -> None:
    """Leave the processors to the cluster, as a program on another machine does."""
    os.nice(_NICE)
    if os.getsid(0) == os.getpid():  # Linux may share the time among sessions first, by a nice value of their own
        with suppress(OSError):  # this kernel does not
            Path("/proc/self/autogroup").write_text(str(_NICE))


def _main(files: GeneratorFiles) -> None:
    raise_open_files_limit()
    if (order := files.order()) is not None and not order.is_steady:  # the delays of steady clients are judged
        _lower_priority()
    uvloop.run(generate(files))
    sys.exit("its time is up, or its order was deleted")


if __name__ == "__main__":
    _main(GeneratorFiles(Path(sys.argv[1]), sys.argv[2]))
