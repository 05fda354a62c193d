"""What flow control shows to operators: the noisiest callers, and the tables of Kubernetes' debug paths."""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.api.flow.control import FlowControl
from controlplane.base.clock import Clock
from controlplane.kube.encoding.jsonpb import time_text

__all__ = ["DUMPS", "DUMP_PREFIX", "CallerLoad", "CallerLoads", "dump"]

DUMP_PREFIX: Final = "/debug/api_priority_and_fairness/"
#: The loads of callers are summed over this many periods.
_PERIOD_S, _PERIODS = 5.0, 6
_CLASSES_MAX: Final = 200


@dataclass(slots=True)
class CallerLoad:
    """The requests of one caller with one operation, in a second. ``load`` is their estimated share of a processor."""

    caller: str
    operation: str
    flow_schema: str
    priority_level: str
    started: float = 0.0
    refused: float = 0.0
    load: float = 0.0


class CallerLoads:
    """Measures the load of each caller over the last half minute."""

    def __init__(self, control: FlowControl, clock: Clock) -> None:
        self._control = control
        self._clock = clock
        #: The start of each period, and what was counted in it.
        self._periods: deque[tuple[float, list[CallerLoad]]] = deque(maxlen=_PERIODS)
        self._began_s = clock.monotonic()

    async def run(self) -> None:
        """Begin a new period from time to time, until cancelled."""
        while True:
            await self._clock.sleep(_PERIOD_S)
            self._periods.append((self._began_s, self._counted()))
            self._began_s = self._clock.monotonic()
            for one in self._control.classes():
                one.started = one.refused = 0

    def noisiest(self, count: int) -> list[CallerLoad]:
        """Return the callers with the most refusals, and after them those with the highest load."""
        seconds = max(1.0, self._clock.monotonic() - (self._periods[0][0] if self._periods else self._began_s))
        sums: dict[tuple[str, str, str, str], CallerLoad] = {}
        for part in (*(part for _, parts in self._periods for part in parts), *self._counted()):
            key = part.caller, part.operation, part.flow_schema, part.priority_level
            total = sums.setdefault(key, CallerLoad(*key))
            total.started += part.started / seconds
            total.refused += part.refused / seconds
            total.load += part.load / seconds
        return sorted(sums.values(), key=lambda one: (-one.refused, -one.load))[:count]

    def _counted(self) -> list[CallerLoad]:
        """Return the noisiest classes of the present period. Thousands of nodes each have several quiet ones."""
        active = [one for one in self._control.classes() if one.started or one.refused]
        return [
            CallerLoad(
                one.caller, one.operation, one.flow.schema, one.flow.level.name, one.started, one.refused,
                one.started * one.cost_s,
            )
            for one in heapq.nlargest(_CLASSES_MAX, active, key=lambda one: (one.refused, one.started * one.cost_s))
        ]  # fmt: skip


_Rows = Iterator[Sequence[object]]


def _levels(control: FlowControl, _clock: Clock) -> _Rows:
    yield (
        "PriorityLevelName", "ActiveQueues", "IsIdle", "IsQuiescing", "WaitingRequests", "ExecutingRequests",
        "DispatchedRequests", "RejectedRequests", "TimedoutRequests", "CancelledRequests",
    )  # fmt: skip
    for name, level in sorted(control.levels.items()):
        active = [flow for flow in level.flows.values() if flow.waiting or flow.executing]
        executing, rejected = sum(flow.executing for flow in active), level.rejected
        counts = level.dispatched, rejected.total(), rejected["time-out"], rejected["cancelled"]
        yield name, len(active), str(not active).lower(), "false", level.waiting, executing, *counts


def _queues(control: FlowControl, _clock: Clock) -> _Rows:
    yield "PriorityLevelName", "Index", "PendingRequests", "ExecutingRequests", "SeatsInUse", "FlowSchemaName", "Flow"
    for name, level in sorted(control.levels.items()):
        for index, flow in enumerate(level.flows.values()):
            if flow.waiting or flow.executing:
                yield name, index, flow.waiting, flow.executing, f"{flow.seats:g}", flow.schema, flow.distinguisher


def _requests(control: FlowControl, clock: Clock) -> _Rows:
    yield (
        "PriorityLevelName", "FlowSchemaName", "QueueIndex", "RequestIndexInQueue",
        "FlowDistingsher",  # Kubernetes' spelling
        "ArriveTime", "UserName", "Operation",
    )  # fmt: skip
    offset_s = clock.wall_ms() / 1000 - clock.monotonic()
    for name, level in sorted(control.levels.items()):
        for index, flow in enumerate(level.flows.values()):
            for place, ticket in enumerate(flow.waiting_tickets()):
                arrived, of = time_text(int(ticket.arrived_s + offset_s)), ticket.request_class
                yield name, flow.schema, index, place, flow.distinguisher, arrived, of.caller, of.operation


#: The tables by the last part of their paths.
DUMPS: Final[dict[str, Callable[[FlowControl, Clock], _Rows]]] = {
    "dump_priority_levels": _levels,
    "dump_queues": _queues,
    "dump_requests": _requests,
}


def dump(rows: Iterable[Sequence[object]]) -> str:
    """Format a table as Kubernetes does: cells end with a comma, and are padded to the width of their column."""
    cells = [[" ".join(str(cell).split()) for cell in row] for row in rows]
    widths = [max(map(len, column)) + 2 for column in zip(*cells, strict=True)]
    lines = ("".join(f"{cell},".ljust(width) for cell, width in zip(row, widths, strict=True)) for row in cells)
    return "".join(f"{line.rstrip().removesuffix(',')}\n" for line in lines)
