"""Wake watches a few at a time, because one write may concern so many that serving them would delay heartbeats."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Hashable
from typing import Final

from controlplane.base.clock import SystemClock
from controlplane.base.gaps import Gap

__all__ = ["WakeQueue"]

#: The estimated work, in microseconds, of the watches that are woken together.
_SLICE_US: Final = 4_000
_GAP_S: Final = 0.005
_MACHINE: Final = SystemClock()


class WakeQueue:
    """The watches that have events. Groups of watches take turns, so that a large group does not delay the others."""

    def __init__(self) -> None:
        self._groups: dict[Hashable, deque[tuple[Callable[[], object], int]]] = {}
        self._gap = Gap(_GAP_S)

    def add(self, group: Hashable, wake: Callable[[], object], work_us: int) -> None:
        """Call ``wake`` in a later iteration of the loop. ``work_us`` estimates the work that it causes."""
        if not self._groups:
            asyncio.get_running_loop().call_soon(self._wake_some)
        self._groups.setdefault(group, deque()).append((wake, work_us))

    def _wake_some(self) -> None:
        groups, now_s = self._groups, _MACHINE.monotonic()
        if not self._gap.lasts(now_s):
            left_us = _SLICE_US
            while groups and left_us > 0:
                group = next(iter(groups))
                waiting = groups.pop(group)
                wake, work_us = waiting.popleft()
                if waiting:
                    groups[group] = waiting
                left_us -= work_us
                wake()
            if groups:
                self._gap.begin(now_s + _SLICE_US / 1e6)
        if groups:
            asyncio.get_running_loop().call_soon(self._wake_some)
