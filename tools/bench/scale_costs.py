"""The processor time, memory and disk of each process in a run of `make scale`."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from tools.bench.usage import UsageRecord

__all__ = ["ScaleCosts"]


@dataclass(slots=True)
class ScaleCosts:
    """The figures by the name of the process. A part of the run that has not happened has none.

    Attributes:
        at_rest, changing: the share of a core at full size, without any client and under the prober's changes.
        per_pod_s: the processor time while the pods started, divided by their number.
    """

    usage: UsageRecord = field(default_factory=UsageRecord)
    at_rest: Mapping[str, float] = field(default_factory=dict)
    changing: Mapping[str, float] = field(default_factory=dict)
    per_pod_s: Mapping[str, float] = field(default_factory=dict)

    def table(self, replicas: Collection[str], disk_bytes: Mapping[str, int]) -> list[str]:
        """Return a line for each process, and the sums of the replicas and of their managers."""
        rows: dict[str, Collection[str]] = {name: [name] for name in sorted(self.usage.cpu_s)}
        rows["all replicas"] = replicas
        rows["all managers"] = [f"manager of {name}" for name in replicas]
        lines = [_line("process", "in all", "at rest", "20 changes/s", "for each pod", "peak memory", "disk")]
        for title, names in rows.items():
            cells = (
                _cell(self.usage.cpu_s, names, "{:,.0f} s"),
                _cell(self.at_rest, names, "{:.3f} cores"),
                _cell(self.changing, names, "{:.3f} cores"),
                _cell(self.per_pod_s, names, "{:,.1f} ms", unit=1e-3),
                _cell(self.usage.peak_bytes, names, "{:,.0f} MB", unit=1e6),
                _cell(disk_bytes, names, "{:,.0f} MB", unit=1e6),
            )
            lines.append(_line(title, *cells))
        return lines


def _cell(figures: Mapping[str, float], names: Collection[str], form: str, unit: float = 1.0) -> str:
    known = [figures[name] for name in names if name in figures]
    return form.format(math.fsum(known) / unit) if known else "-"


def _line(title: str, *cells: str) -> str:
    return f"  {title:20}" + "".join(f"{cell:>14}" for cell in cells)
