"""Tell how old a stored timestamp is, although wall clocks jump and managers change.

Controllers take the timestamps from which limits count from :meth:`ClusterTime.now_s`. That time advances with the
monotonic clock. When the wall clock differs from it, after a jump or on another machine, a new *period* begins. The
clock of each earlier period runs on, and measures the age of the timestamps that were taken in that period.

The manager stores the periods with each renewal of its Lease (``manager.leases``). Its successor adds only the time
that it can prove: the time since it first saw that record, or since its own machine wrote it.

Invariant: the age of a timestamp from ``now_s`` is never overestimated. So a period is stored before it begins, and a
timestamp that fits several periods gets the lowest age. A timestamp that fits no period, such as one in the future, is
unknown: its age counts from the first question about it, or by the clock that is furthest behind.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable
from itertools import pairwise
from typing import Final, NamedTuple

from controlplane.base.clock import Clock
from controlplane.base.formats.json_limits import parse_json
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta

__all__ = ["RECORD_ANNOTATION", "RECORD_EVERY_S", "RECORD_LEASE", "Age", "ClusterTime", "ages_at", "past_grace_s"]

log = logging.getLogger("quarterdeck.controllers")

#: Returns the seconds since a timestamp, which is in seconds since 1970.
type Age = Callable[[float], float]

#: The Lease in ``kube-system`` that has the record, and its annotation.
RECORD_LEASE: Final = "kube-controller-manager"
RECORD_ANNOTATION: Final = "quarterdeck.dev/clock"
RECORD_EVERY_S: Final = 60.0
#: A smaller difference from the wall clock begins no period.
_JUMP_S: Final = 0.25
#: A manager notices a jump within this time. Other processes may have taken timestamps since.
_NOTICED_S: Final = 2
_PERIODS_MAX: Final = 16
_UNKNOWN_MAX: Final = 10_000


def ages_at(now_s: float) -> Age:
    """Measure ages by a clock that shows ``now_s`` and has never jumped."""
    return lambda stamp_s: max(0.0, now_s - stamp_s)


def past_grace_s(meta: ObjectMeta, age_s: Age) -> float:
    """Return the seconds since the grace period of a terminating object has ended. Negative while it lasts."""
    return age_s(meta.deletionTimestamp.seconds - meta.deletionGracePeriodSeconds) - meta.deletionGracePeriodSeconds


class _Period(NamedTuple):
    """The range of the timestamps of a period, and how far its clock is ahead of this process's monotonic clock. The
    current period also reaches to the present."""

    first_s: float
    last_s: float
    offset_s: float


class ClusterTime:
    """The time of the controllers in one process. Without a record, earlier timestamps are taken to be right.

    Args:
        machine: names the monotonic clock, which all processes of a machine share until it boots again. Empty if
            unknown.

    Attributes:
        is_recorded: whether periods begin only with a record. Otherwise this object follows the wall clock by itself.
    """

    def __init__(self, clock: Clock, machine: str = "") -> None:
        self.is_recorded = False
        self._clock = clock
        self._machine = machine
        #: The last one is the current period.
        self._periods = [_Period(0.0, 0.0, self._wall_offset_s())]
        self._adopted = ""
        self._proposed = ""
        #: An unknown timestamp → the monotonic time of the first question about it.
        self._unknown: dict[float, float] = {}

    @property
    def has_jumped(self) -> bool:
        """Whether the wall clock differs from the clock of the current period."""
        return abs(self._wall_offset_s() - self._periods[-1].offset_s) > _JUMP_S

    def now_s(self) -> float:
        """Return a timestamp, in seconds since 1970."""
        if not self.is_recorded:
            self._periods = self._next_periods()
        return round(self._clock.monotonic() + self._periods[-1].offset_s, 3)

    def age_s(self, stamp_s: float) -> float:
        """Return a lower bound for the seconds since a timestamp."""
        now_s = self.now_s()
        monotonic_s = self._clock.monotonic()
        *earlier, current = self._periods
        clocks_s = [monotonic_s + one.offset_s for one in earlier if one.first_s <= stamp_s <= one.last_s]
        if current.first_s <= stamp_s <= now_s:
            clocks_s.append(now_s)
        if clocks_s:
            return max(0.0, round(min(clocks_s) - stamp_s, 3))
        if stamp_s not in self._unknown and len(self._unknown) >= _UNKNOWN_MAX:
            del self._unknown[next(iter(self._unknown))]
        asked_s = self._unknown.setdefault(stamp_s, monotonic_s)
        return monotonic_s - min(asked_s, stamp_s - min(one.offset_s for one in self._periods))

    def record(self) -> str:
        """Encode the periods, with a new one if the wall clock has jumped. Adopt the record when it is stored."""
        monotonic_s = self._clock.monotonic()
        periods = [[one.first_s, one.last_s, round(monotonic_s + one.offset_s, 3)] for one in self._next_periods()]
        values = {"machine": self._machine, "monotonic": round(monotonic_s, 3), "periods": periods}
        self._proposed = json.dumps(values, separators=(",", ":"))
        return self._proposed

    def adopt(self, record: str) -> None:
        """Continue from a stored record. The sooner a process sees a record, the less time is lost."""
        if record in ("", self._adopted):
            return
        self._adopted = record
        try:
            self._periods = self._decode(record)
        except (LookupError, OverflowError, TypeError, ValueError) as error:
            log.warning("event=clock_record_ignored annotation=%s reason=%r", RECORD_ANNOTATION, error)

    def _decode(self, record: str) -> list[_Period]:
        values = parse_json(record)
        written_s = self._clock.monotonic()
        if record == self._proposed or (self._machine and values["machine"] == self._machine):
            written_s = min(written_s, _seconds(values["monotonic"]))
        rows = [tuple(map(_seconds, row)) for row in values["periods"][-_PERIODS_MAX:]]
        *earlier, current = (_Period(first_s, last_s, shown_s - written_s) for first_s, last_s, shown_s in rows)
        if record != self._proposed:  # its writer may have taken timestamps until its next record was due
            current = current._replace(last_s=math.ceil(written_s + current.offset_s + RECORD_EVERY_S) + _NOTICED_S)
        return [*earlier, current]

    def _wall_offset_s(self) -> float:
        return self._clock.wall_ms() / 1000 - self._clock.monotonic()

    def _next_periods(self) -> list[_Period]:
        if not self.has_jumped:
            return self._periods
        *earlier, current = self._periods
        wall_s = self._clock.wall_ms() / 1000
        last_s = max(self._clock.monotonic() + current.offset_s, current.last_s)
        earlier.append(current._replace(last_s=math.ceil(last_s)))
        if len(earlier) >= _PERIODS_MAX:
            earlier = _merge_closest(earlier)
        return [*earlier, _Period(max(0, math.floor(wall_s) - _NOTICED_S), 0.0, self._wall_offset_s())]


def _merge_closest(periods: list[_Period]) -> list[_Period]:
    """Merge the two periods whose clocks differ least. The clock that is behind remains, so ages only shrink."""
    ordered = sorted(periods, key=lambda one: one.offset_s)
    behind, ahead = min(pairwise(ordered), key=lambda pair: pair[1].offset_s - pair[0].offset_s)
    ordered.remove(behind)
    ordered.remove(ahead)
    return [*ordered, _Period(min(behind.first_s, ahead.first_s), max(behind.last_s, ahead.last_s), behind.offset_s)]


def _seconds(value: float) -> float:
    if not 0 <= value < 2**36:
        raise ValueError(f"{value} is not a time")
    return value
