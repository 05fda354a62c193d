"""Measures the delay of timers in a replica's event loop, from the replica's metrics."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, Self

from prometheus_client.parser import text_string_to_metric_families

__all__ = ["LoopLag"]

_HISTOGRAM: Final = "quarterdeck_loop_lag_seconds"
_LONGEST: Final = "quarterdeck_loop_lag_longest_seconds"


@dataclass(frozen=True, slots=True)
class LoopLag:
    """The delays of a replica's timers. ``longest_s`` is the longest one since the replica started. ``counts`` maps the
    upper bound of each histogram bucket to the number of timers that were at most this late."""

    longest_s: float
    counts: dict[float, float]

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read the delays from the text of a metrics port. Raises ValueError if the metrics are missing."""
        longest, counts = math.nan, {}
        for family in text_string_to_metric_families(text):
            if family.name == _LONGEST:
                longest = family.samples[0].value
            elif family.name == _HISTOGRAM:
                counts = {float(s.labels["le"]): s.value for s in family.samples if s.name.endswith("_bucket")}
        if not counts or math.isnan(longest):
            raise ValueError("the metrics do not contain the loop's lag")
        return cls(longest, counts)

    def longest_since(self, before: LoopLag) -> float:
        """Return the longest delay since the previous measurement, in seconds. It is exact if it is the longest since
        the replica started. Otherwise it is the upper bound of its bucket."""
        if self.longest_s > before.longest_s:
            return self.longest_s
        bounds = sorted(self.counts)
        below, longest = 0.0, 0.0
        for bound in bounds:
            here = self.counts[bound] - before.counts.get(bound, 0.0)
            if here > below:
                longest = min(bound, self.longest_s)
            below = max(below, here)
        return longest
