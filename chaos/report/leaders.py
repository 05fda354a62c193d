"""Works out from the marks ``seen`` when each replica answered, and when it led."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from chaos.history import Mark
from chaos.judge.availability import Window

__all__ = ["Leadership", "answering", "leaderships"]

_NO_ROLE: Final = frozenset({"silent", "", "unknown"})
#: The observer of a run records a replica's last role for this long after its last answer.
_SILENT_AFTER_NS: Final = 800_000_000


@dataclass(frozen=True, slots=True)
class Leadership:
    """A period in which a replica certainly led."""

    name: str
    term: int
    period: Window


def answering(seen: Sequence[Mark], name: str, end_ns: int) -> list[Window]:
    """Return the periods from a replica's first answer to its last one before a silence."""
    periods = []
    begin_ns = None
    for mark in seen:
        is_silent = str(mark.detail.get("roles", {}).get(name, "")) in _NO_ROLE
        if begin_ns is None and not is_silent:
            begin_ns = mark.at_ns
        elif begin_ns is not None and is_silent:
            periods.append(Window(begin_ns, max(begin_ns, mark.at_ns - _SILENT_AFTER_NS)))
            begin_ns = None
    return periods if begin_ns is None else [*periods, Window(begin_ns, end_ns)]


def leaderships(seen: Sequence[Mark], name: str, end_ns: int, hit: Sequence[Window]) -> list[Leadership]:
    """Return the periods in which a replica answered and a majority named it as the leader.

    A replica cannot lose and regain the lead in one term. So late answers in between do not interrupt its period,
    unless a fault had hit the replica then. ``hit`` has the periods of these faults.
    """
    found: list[Leadership] = []
    answered = answering(seen, name, end_ns)
    for mark, (from_ns, until_ns) in zip(seen, pairwise([*(mark.at_ns for mark in seen), end_ns]), strict=True):
        if mark.detail.get("leader") != name:
            continue
        term = int(mark.detail.get("term", 0))
        for one in answered:
            period = Window(max(from_ns, one.begin_ns), min(until_ns, one.end_ns))
            if period.seconds <= 0:
                continue
            if found and found[-1].term == term and not _is_hit(found[-1].period.end_ns, period.begin_ns, hit):
                found[-1] = replace(found[-1], period=Window(found[-1].period.begin_ns, period.end_ns))
            else:
                found.append(Leadership(name, term, period))
    return found


def _is_hit(begin_ns: int, end_ns: int, faults: Sequence[Window]) -> bool:
    return begin_ns < end_ns and any(fault.begin_ns < end_ns and begin_ns < fault.end_ns for fault in faults)
