"""The recent recommendations and changes of one HorizontalPodAutoscaler, and their record for the next leader.

Invariant: an inherited history never allows more scaling than the original would.

The clocks of two machines may differ by any amount, so a record has no timestamps. It has the age of each entry, which
the writer measured on its monotonic clock. The reader continues from these ages, and the time between the last write
and the election does not count. So an inherited entry may look younger than it is, but never older.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Self

from controlplane.base.formats.json_limits import parse_json

__all__ = ["Recommendation", "ReplicaChange", "ScaleHistory"]

#: A record has this many entries of each list. Older entries are merged, which can only delay scaling.
_RECORDED_MAX: Final = 100


class Recommendation(NamedTuple):
    """The number of replicas that the metrics asked for, and the last time at which they did."""

    at_s: float
    replicas: int


class ReplicaChange(NamedTuple):
    """The number of replicas that were added, or removed if it is negative. Unless ``is_exact``, the change may have
    happened before ``at_s``."""

    at_s: float
    by: int
    is_exact: bool = True


@dataclass(slots=True)
class ScaleHistory:
    """All times are those of this process's monotonic clock.

    Attributes:
        latest: the last recommendation.
        higher, lower: the recommendations that are higher, or lower, than all later ones. The oldest comes first.
        scaling: the replicas before and after a write to the target whose outcome is not known yet.
    """

    latest: Recommendation | None = None
    higher: list[Recommendation] = field(default_factory=list)
    lower: list[Recommendation] = field(default_factory=list)
    changes: list[ReplicaChange] = field(default_factory=list)
    scaling: tuple[int, int] | None = None

    def recommend(self, now_s: float, replicas: int) -> None:
        if self.latest is not None:
            self.higher = [one for one in (*self.higher, self.latest) if one.replicas > replicas]
            self.lower = [one for one in (*self.lower, self.latest) if one.replicas < replicas]
        self.latest = Recommendation(now_s, replicas)

    def add_change(self, change: ReplicaChange, period_s: float) -> None:
        """As in Kubernetes, a change replaces one in the same direction that is older than ``period_s``, the longest
        period of that direction's policies. The policies of the other direction then no longer count it."""
        for index, one in reversed(list(enumerate(self.changes))):
            if one.by * change.by > 0 and one.at_s + period_s <= change.at_s:
                self.changes[index] = change
                return
        self.changes.append(change)

    def replicas_before(self, current: int, now_s: float, period_s: float, *, sign: int) -> int:
        """Return the replicas at the start of a period, for a limit upwards (``sign`` 1) or downwards (-1). A change in
        the other direction widens the limit, so it counts only if it surely is within the period."""
        recent = (one for one in self.changes if one.at_s + period_s > now_s)
        return current - sum(one.by for one in recent if one.is_exact or one.by * sign > 0)

    def forget(self, now_s: float, up_s: float, down_s: float, policies_s: float) -> None:
        """Remove the entries that have left the two stabilization windows and the longest period of the policies."""
        self.lower = [one for one in self.lower if one.at_s + up_s > now_s]
        self.higher = [one for one in self.higher if one.at_s + down_s > now_s]
        self.changes = [one for one in self.changes if one.at_s + policies_s > now_s]

    @property
    def is_aging(self) -> bool:
        """Whether the record changes with time. The latest recommendation has no age in a record, because the writer
        may have repeated it since."""
        return bool(self.higher or self.lower or self.changes)

    def content(self) -> tuple[object, ...]:
        """Return a value that changes whenever an earlier record becomes wrong or unnecessary, but not with time."""
        latest = self.latest and self.latest.replicas
        return latest, tuple(self.higher), tuple(self.lower), tuple(self.changes), self.scaling

    def record(self, now_s: float, status: str) -> str:
        """Encode the history as JSON. ``status`` identifies the status of the autoscaler that is stored with it."""
        changes = sorted(self.changes)
        older, changes = changes[:-_RECORDED_MAX], changes[-_RECORDED_MAX:]
        totals = sum(one.by for one in older if one.by > 0), sum(one.by for one in older if one.by < 0)
        lists: dict[str, Sequence[Recommendation | ReplicaChange]] = {
            "higher": _shortened(self.higher),
            "lower": _shortened(self.lower),
            "changes": [*(ReplicaChange(older[-1].at_s, total) for total in totals if total), *changes],
        }
        values: dict[str, Any] = {"status": status, "latest": self.latest and self.latest.replicas}
        for name, entries in lists.items():
            if entries:
                values[name] = [[math.floor((now_s - one[0]) * 100) / 100, one[1]] for one in entries]
        if self.scaling:
            values["scaling"] = self.scaling
        return json.dumps(values, separators=(",", ":"))

    @classmethod
    def inherit(cls, record: str, now_s: float, status: str) -> Self:
        """Decode a record. If the status is not the one that was stored with it, then a controller that keeps no
        record has worked since. Its recommendations are unknown, so the stabilization windows begin again.

        Raises:
            ValueError: the record is malformed.
        """
        try:
            values = parse_json(record)
            higher, lower, changes = (
                [(now_s - _age_s(age), _count(count)) for age, count in values.get(name, ())[: _RECORDED_MAX + 2]]
                for name in ("higher", "lower", "changes")
            )
            made = cls(changes=[ReplicaChange(*one, is_exact=False) for one in changes])
            if "scaling" in values:
                before, after = map(_count, values["scaling"])
                made.scaling = before, after
            if values["status"] == status and values["latest"] is not None:
                made.latest = Recommendation(now_s, _count(values["latest"]))
                made.higher, made.lower = ([Recommendation(*one) for one in entries] for entries in (higher, lower))
        except (AttributeError, LookupError, OverflowError, TypeError) as error:
            raise ValueError(repr(error)) from error
        return made


def _shortened(entries: list[Recommendation]) -> list[Recommendation]:
    """Replace the oldest entries with one that has the most extreme number of replicas and the latest time."""
    older, newer = entries[:-_RECORDED_MAX], entries[-_RECORDED_MAX:]
    return [Recommendation(older[-1].at_s, older[0].replicas), *newer] if older else newer


def _age_s(value: Any) -> float:
    if not 0 <= value < math.inf:
        raise ValueError(f"{value} is not an age")
    return float(value)


def _count(value: Any) -> int:
    if type(value) is not int or abs(value) >= 2**63:
        raise ValueError(f"{str(value)[:40]} is not a number of replicas")
    return value
