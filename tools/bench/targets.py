"""The target of each figure, and whether it was met. The keys are the names under which the cases record their
figures."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

__all__ = ["ELSEWHERE", "TARGETS", "FigureTarget"]


@dataclass(frozen=True, slots=True)
class FigureTarget:
    """The target of one figure. ``text`` is shown in the table. ``holds`` judges our values, one for each round or
    trial, and their ratio to those of the peer."""

    text: str
    holds: Callable[[Sequence[float], float | None], bool | None]

    def met(self, ours: Sequence[float], ratio: float | None) -> bool | None:
        """Report whether the target was met, or None if the necessary values were not measured."""
        return self.holds(ours, ratio) if ours else None


def _gap(median_s: float | None, worst_s: float) -> FigureTarget:
    text = f"worst <= {worst_s:g} s" if median_s is None else f"median <= {median_s:g} s, worst <= {worst_s:g} s"

    def holds(ours: Sequence[float], _ratio: float | None) -> bool:
        return max(ours) <= worst_s and (median_s is None or statistics.median(ours) <= median_s)

    return FigureTarget(text, holds)


def _ratio(text: str, holds: Callable[[float], bool]) -> FigureTarget:
    return FigureTarget(text, lambda _ours, ratio: None if ratio is None else holds(ratio))


#: Name of a figure -> its target.
TARGETS: Final[Mapping[str, FigureTarget]] = {
    "writes, 500 clients: throughput": _ratio(">= 1.5 x etcd", lambda ratio: ratio >= 1.5),
    "writes, 500 clients: p99": _ratio("lower than etcd", lambda ratio: ratio < 1),
    "etcdctl check perf, load l: writes": _ratio(">= 1.5 x etcd", lambda ratio: ratio >= 1.5),
    "etcdctl check perf, load l: slowest": _ratio("lower than etcd", lambda ratio: ratio < 1),
    "longest write gap, kill -9 of the leader": _gap(0.1, 0.3),
    "longest write gap, SIGSTOP of the leader": _gap(None, 1.2),
    "longest write gap, SIGTERM of the leader": _gap(None, 0.03),
    "20,000 keys of 1 KB: disks lost, restored, first write": _gap(None, 1.4),
    **{
        f"Kubernetes' API, {load}: throughput": _ratio(">= kube-apiserver", lambda ratio: ratio >= 1)
        for load in (
            "creates by 10 clients", "gets by 10 clients", "merge patches by 10 clients", "deletes by 10 clients",
            "one create after another", "lists of 2,000 pods as JSON", "lists of 2,000 pods as a Table",
        )
    },
    "Kubernetes' API, 1,000 watches: processor time of the members per event": _ratio(
        "<= kube-apiserver", lambda ratio: ratio <= 1
    ),
}  # fmt: skip

#: Targets without a row in the table, because etcd has no comparable function. Each text also names the command that
#: measures the target.
ELSEWHERE: Final = (
    "node killed, pods Ready elsewhere: `make chaos`",
    "installation finished, cluster serving: the output of `make cluster`",
)
