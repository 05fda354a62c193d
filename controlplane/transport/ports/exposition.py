"""Builds the response of ``/metrics``, without blocking the event loop.

A large cluster has tens of thousands of series. Formatting them takes half a second, so other tasks must be able to run
in between.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from itertools import islice
from typing import Final

from prometheus_client import CollectorRegistry, Metric, generate_latest

from controlplane.base.clock import SystemClock
from controlplane.base.event_loop.cancellation import shielded
from controlplane.base.event_loop.cooperative import CooperativeLoop

__all__ = ["SharedRendering", "merged", "metrics_text"]

#: Number of series that are formatted before other tasks can run. This takes less than a millisecond.
_SERIES_PER_TURN: Final = 50
_OF_A_PROCESS: Final = (b"process_", b"python_")
#: After a rendering, the next one waits for this many times its duration, but not longer than the second number.
_REST_FACTOR, _REST_S_MAX = 4, 1.0
#: A rendering also waits, for a core or for the manager. The rest for that time ends this long after the rendering
#: began. Otherwise scrapes with an interval and a timeout of one second would fail on a busy computer.
_PERIOD_S_MAX: Final = 0.8
#: A scrape that cannot wait longer gets the latest rendering, if that began at most this long ago.
_AGE_S_MAX: Final = 5.0


class SharedRendering:
    """Lets concurrent scrapes share one rendering, so that any number of them takes a small share of the time.

    A scrape gets the next rendering that begins, so it sees no values from before its request if it can wait.
    """

    def __init__(self, render: Callable[[], Awaitable[bytes]]) -> None:
        self._render = render
        self._next: asyncio.Task[bytes] | None = None
        self._tasks: set[asyncio.Task[bytes]] = set()
        self._one_at_a_time = asyncio.Lock()
        self._rested_s = float("-inf")
        self._latest, self._latest_s = b"", float("-inf")

    async def next(self, patience_s: float | None = None) -> bytes:
        """Return the result of the next rendering, or raise its exception. After ``patience_s``, take a recent one."""
        if self._next is None:
            self._next = asyncio.get_running_loop().create_task(self._run())
            self._tasks.add(self._next)
            self._next.add_done_callback(self._tasks.discard)
        done, _ = await asyncio.wait({task := self._next}, timeout=patience_s)
        if not done and task.get_loop().time() - self._latest_s <= _AGE_S_MAX:
            return self._latest
        return await shielded(task)

    async def stop(self) -> None:
        """Cancel the renderings that have not ended."""
        self._next = None
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _run(self) -> bytes:
        now_s = asyncio.get_running_loop().time
        async with self._one_at_a_time:
            await asyncio.sleep(max(0.0, self._rested_s - now_s()))
            self._next, began_s, worked_s = None, now_s(), time.thread_time()
            try:
                self._latest, self._latest_s = await self._render(), began_s
                return self._latest
            finally:
                took_s, worked_s = now_s() - began_s, time.thread_time() - worked_s
                rest_s = max(_REST_FACTOR * worked_s, min(_REST_FACTOR * took_s, _PERIOD_S_MAX - took_s))
                self._rested_s = now_s() + min(_REST_S_MAX, rest_s)


class _Part:
    """A registry that contains only one metric."""

    def __init__(self, metric: Metric) -> None:
        self._metric = metric

    def collect(self) -> Iterator[Metric]:
        yield self._metric


async def metrics_text(registry: CollectorRegistry) -> bytes:
    """Return all metrics of a registry in the text format."""
    texts: list[bytes] = []
    turns = CooperativeLoop(SystemClock())
    for metric in registry.collect():
        series = iter(metric.samples)
        # Times of creation become a metric of their own, whose head each part would repeat.
        is_whole = metric.type != "gauge" and any(one.name.endswith("_created") for one in metric.samples)
        size = None if is_whole else _SERIES_PER_TURN
        head = True
        while (some := list(islice(series, size))) or head:
            part = Metric(metric.name, metric.documentation, metric.type)
            part.samples = some
            text = generate_latest(_Part(part))
            texts.append(text if head else text.split(b"\n", 2)[2])  # without the HELP and TYPE lines
            head = False
            await turns.give()
    return b"".join(texts)


def merged(own: bytes, other: bytes) -> bytes:
    """Combine the metrics of two processes. The values of series that both processes have are added.

    Args:
        own: result of :func:`metrics_text`. Its metrics about the process itself (``process_*``, ``python_*``) are kept
            unchanged.
        other: the metrics of the other process. Its metrics about the process itself are ignored.
    """
    families = dict(_families(own))
    for name, text in _families(other):
        if name.startswith(_OF_A_PROCESS):
            continue
        known = families.get(name)
        families[name] = text if known is None else _added(known, text)
    return b"".join(b"# HELP %s\n" % text for text in families.values())


def _families(text: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the name and the text of each metric, without ``# HELP`` and the last line break. The text is not split
    into lines, because that would block the event loop for long."""
    for family in (b"\n" + text.removesuffix(b"\n")).split(b"\n# HELP ")[1:]:
        yield family[: family.index(b" ")], family


def _added(some: bytes, more: bytes) -> bytes:
    if some.count(b"\n") < 2:  # only HELP and TYPE
        return more
    if more.count(b"\n") < 2:
        return some
    lines = some.split(b"\n")
    values: dict[bytes, float] = {}
    for line in (*lines[2:], *more.split(b"\n")[2:]):
        series, _, value = line.rpartition(b" ")
        values[series] = values.get(series, 0.0) + float(value)
    return b"\n".join([*lines[:2], *(b"%s %s" % (series, repr(value).encode()) for series, value in values.items())])
