"""The rules for the load ``demand``: the cluster grows with the requests, serves all of them, and shrinks again.

The rules read the requests, the marks ``rate`` and ``size``, and the leader's kill. The *high load* is the first period
with the highest rate. A latency is the 95th percentile of the requests that started in a period. A failed request
counts with the time until its failure, and as too slow.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields
from typing import Any, Final

from chaos.history import Mark, Op, Stalled
from chaos.judge.availability import Window, percentile
from chaos.judge.budgets import TrialBudgets
from chaos.judge.findings import Finding, Verdict, judge, speed_goal
from chaos.judge.stalls import doubted, spoiled_by_stall
from controlplane.base.errors import ConfigError

__all__ = [
    "DEMAND", "HOLD_S", "LATENCY_S", "RATE", "SIZE", "ObservedSize", "Surge", "latency_s", "leader_kills", "sizes_of",
]  # fmt: skip

#: The part of the load.
DEMAND: Final = "demand"
#: The mark of a new rate, with the detail ``per_s``.
RATE: Final = "rate"
#: The mark of a new size, whose details are the fields of :class:`ObservedSize`.
SIZE: Final = "size"
#: The latency must be good in this many last seconds of the high load.
HOLD_S: Final = 5.0
#: The default of the budget ``demand_latency_s``.
LATENCY_S: Final = 1.0
#: The high load must reach this share of its rate. The short periods that only give samples of the latency need less,
#: because one stall of the load at their edge moves many of their requests.
_SENT_SHARE_MIN, _SAMPLE_SHARE_MIN = 0.9, 0.5
_SECOND_NS: Final = 1_000_000_000


@dataclass(frozen=True, slots=True)
class ObservedSize:
    """The application's pods and the cluster's nodes, according to the API.

    Attributes:
        pods: all pods, including those that wait or are being deleted.
        unschedulable: the pods that fit on no node.
        serving: the nodes that have a Ready pod.
    """

    pods: int
    ready: int
    unschedulable: int
    nodes: list[str]
    serving: list[str]

    def is_like(self, first: ObservedSize) -> bool:
        """Whether the cluster has the same nodes and the same number of pods, all of which are Ready."""
        return self.pods == self.ready == first.pods and self.nodes == first.nodes


def sizes_of(marks: Iterable[Mark]) -> list[tuple[int, ObservedSize]]:
    """Return each recorded size with its time. Raises ConfigError if a mark is damaged."""
    names = [field.name for field in fields(ObservedSize)]
    found = []
    for mark in (mark for mark in marks if mark.name == SIZE):
        values: list[Any] = [mark.detail.get(name) for name in names]
        counts, lists = values[:3], values[3:]
        if not (
            all(isinstance(count, int) and 0 <= count < 2**31 for count in counts)
            and all(isinstance(nodes, list) and all(isinstance(node, str) for node in nodes) for nodes in lists)
        ):
            raise ConfigError(f"the mark {SIZE!r} of {mark.act} #{mark.n} is damaged: {dict(mark.detail)!r:.100}")
        found.append((mark.at_ns, ObservedSize(*values)))
    return found


def leader_kills(marks: Iterable[Mark]) -> list[int]:
    """Return the times at which a replica was killed as the leader."""
    return [
        mark.at_ns
        for mark in marks
        if mark.name == "fault"
        and mark.detail.get("fault") == "kill"
        and isinstance(params := mark.detail.get("params"), dict)
        and params.get("target") == "leader"
    ]


def latency_s(ops: Iterable[Op]) -> float | None:
    """Return the 95th percentile of the durations, or None without requests."""
    return percentile([_took_s(op, ()) for op in ops], 0.95)


def _by_second(ops: Iterable[Op], begin_ns: int) -> dict[int, list[Op]]:
    """Group requests by the second since ``begin_ns`` in which they started."""
    found: defaultdict[int, list[Op]] = defaultdict(list)
    for op in ops:
        found[(op.call_ns - begin_ns) // _SECOND_NS].append(op)
    return dict(sorted(found.items()))


def _took_s(op: Op, without: Sequence[Stalled]) -> float:
    window = Window(op.call_ns, op.return_ns)
    return window.seconds - window.stalled_s(without)


class Surge:
    """The rise and fall of the requests in one trial. ``happened`` is false if the rate never rose, or if no size was
    recorded; there are no figures then.

    Raises:
        ConfigError: a mark is damaged.
    """

    def __init__(self, ops: Iterable[Op], marks: Sequence[Mark], budgets: TrialBudgets) -> None:
        self._ops = [op for op in ops if op.part == DEMAND]
        self._limit_s = LATENCY_S if budgets.demand_latency_s is None else budgets.demand_latency_s
        self._within_s = math.inf if budgets.demand_recovered_s is None else budgets.demand_recovered_s
        self._sizes = sizes_of(marks)
        self._kills = leader_kills(marks)
        rates = [(mark.at_ns, mark.detail.get("per_s", 0)) for mark in marks if mark.name == RATE]
        peak = max(range(len(rates)), key=lambda n: rates[n][1], default=0)
        self.happened = peak > 0 and bool(self._sizes)
        if self.happened:
            edges = [*(at_ns for at_ns, _ in rates), max(mark.at_ns for mark in marks)]
            self._low, self._high = Window(edges[0], edges[peak]), Window(edges[peak], edges[peak + 1])
            self._hold = Window(self._high.end_ns - int(HOLD_S * _SECOND_NS), self._high.end_ns)
            self._rate_first, self._rate_peak = rates[0][1], rates[peak][1]
            #: Whether the experiment has reached its last step, so that a missing change is the cluster's failure.
            self._ended = rates[-1][1] == 0 and len(rates) > peak + 2
            self._first, self._last = self._sizes[0][1], self._sizes[-1][1]
            self._grown = [self._size_at(self._high.begin_ns)]
            self._grown += [size for at_ns, size in self._sizes if self._high.holds(at_ns)]

    def figures(self) -> dict[str, Any]:
        """Return the numbers for the report. Times count from the rise, but ``shrunk_s`` counts from the fall."""
        latencies = [latency_s(ops) or 0.0 for ops in _by_second(self._ops, self._high.begin_ns).values()]
        figures = {
            "pods_first": self._first.ready,
            "pods_peak": max(size.ready for size in self._grown),
            "pods_last": self._last.pods,
            "nodes_first": len(self._first.nodes),
            "nodes_peak": max(len(size.nodes) for size in self._grown),
            "nodes_last": len(self._last.nodes),
            "rate_first": self._rate_first,
            "rate_peak": self._rate_peak,
            "latency_before_s": latency_s(self._started_in(self._low)),
            "latency_worst_s": max(latencies, default=None),
            "latency_after_s": latency_s(self._started_in(self._hold)),
            "recovered_s": self._recovered_s(),
            "shrunk_s": self._shrunk_s(),
            "leader_killed_s": (self._kills[0] - self._high.begin_ns) / 1e9 if self._kills else None,
            "requests": len(self._ops),
            "requests_failed": sum(op.outcome != "ok" for op in self._ops),
        }
        return {name: round(value, 3) if isinstance(value, float) else value for name, value in figures.items()}

    def findings(self, stalls: Sequence[Stalled]) -> list[Finding]:
        """Judge the trial. If it was cut short, only failed requests count against the cluster."""
        if not (self.happened and self._ended):
            unfinished = Finding("the requests rose and fell again", Verdict.INCONCLUSIVE, 0, note="they did not")
            return [unfinished, *([self._failures(stalls)] if self._ops else [])]
        recovery = self._recovery()
        return [
            self._sent(),
            self._failures(stalls),
            doubted(recovery, recovery.verdict is Verdict.FAIL and self._recovery(stalls).verdict is Verdict.PASS),
            self._pods_added(),
            self._nodes_added(),
            self._killed_during_growth(),
            self._shrinking(),
        ]

    def _started_in(self, window: Window) -> list[Op]:
        return [op for op in self._ops if window.begin_ns <= op.call_ns < window.end_ns]

    def _size_at(self, at_ns: int) -> ObservedSize:
        return next((size for seen_ns, size in reversed(self._sizes) if seen_ns <= at_ns), self._first)

    def _sent(self) -> Finding:
        rule = f"the requests rose from {self._rate_first:g} to {self._rate_peak:g} per second"
        periods = (
            (self._low, _SAMPLE_SHARE_MIN * self._rate_first),
            (self._high, _SENT_SHARE_MIN * self._rate_peak),
            (self._hold, _SAMPLE_SHARE_MIN * self._rate_peak),
        )
        sent = [(len(self._started_in(window)) / max(window.seconds, 1e-9), least) for window, least in periods]
        if any(per_s < least for per_s, least in sent):
            note = "the load sent only {:.1f}, then {:.1f}, and at last {:.1f}".format(*(per_s for per_s, _ in sent))
            return Finding(rule, Verdict.INCONCLUSIVE, len(self._ops), note=note)
        return judge(rule, len(self._ops), [])

    def _failures(self, stalls: Sequence[Stalled]) -> Finding:
        failed = [op for op in self._ops if op.outcome != "ok"]
        errors = "; ".join(f"{error} ({count})" for error, count in Counter(op.error for op in failed).most_common(3))
        broken = [f"{len(failed)} of {len(self._ops)} requests: {errors}"] if failed else []
        finding = judge("no request to the autoscaled application failed", len(self._ops), broken)
        return doubted(finding, all(spoiled_by_stall(op, stalls) for op in failed))

    def _is_quick(self, ops: Iterable[Op], without: Sequence[Stalled]) -> bool:
        found_s = percentile([_took_s(op, without) if op.outcome == "ok" else math.inf for op in ops], 0.95)
        return found_s is not None and found_s <= self._limit_s

    def _recovered_s(self, without: Sequence[Stalled] = ()) -> float | None:
        """Return the end of the last slow second before the final period, or None if that period is slow too."""
        if not self._is_quick(self._started_in(self._hold), without):
            return None
        earlier = _by_second(self._started_in(Window(self._high.begin_ns, self._hold.begin_ns)), self._high.begin_ns)
        return float(
            max((second + 1 for second, ops in earlier.items() if not self._is_quick(ops, without)), default=0)
        )

    def _recovery(self, without: Sequence[Stalled] = ()) -> Finding:
        limit_s, within_s = self._limit_s, self._within_s
        held, took_s = self._started_in(self._hold), self._recovered_s(without)
        after = f"{latency_s(held) or 0:.2f} s in the last {HOLD_S:g} s of the high load"
        rule = f"the latency recovered under the high load: 95 % of the answers within {limit_s:g} s"
        if took_s is None:
            return judge(rule, len(held), [f"it was {after}"] if held else [])
        late = [f"only after {took_s:g} s, but {within_s:g} s are allowed"] if took_s > within_s else []
        return speed_goal(judge(rule, len(held), late, note=f"after {took_s:g} s; {after}"))

    def _pods_added(self) -> Finding:
        before, most = self._grown[0].ready, max(size.ready for size in self._grown)
        if most <= before:
            return judge("pods were added", 1, [f"at most {most} pods were Ready, as before the rise"])
        return judge("pods were added", 1, [], note=f"from {before} to {most} Ready pods")

    def _nodes_added(self) -> Finding:
        rule = "nodes were added, and ran pods"
        added = sorted({node for size in self._grown for node in size.serving} - set(self._grown[0].nodes))
        return judge(rule, 1, [] if added else ["no Ready pod was on a new node"], note=", ".join(added))

    def _killed_during_growth(self) -> Finding:
        """Growth is under way if pods were added since the rise, and more pods become Ready later."""
        rule, most = "proven: the leader was killed while the cluster grew", max(size.ready for size in self._grown)
        for at_ns in filter(self._high.holds, self._kills):
            then = self._size_at(at_ns)
            earlier = [size.ready for seen_ns, size in self._sizes if self._high.begin_ns <= seen_ns <= at_ns]
            if then.pods > self._grown[0].pods and max(earlier, default=0) < most:
                note = f"{then.ready} of {then.pods} pods were Ready, and {then.unschedulable} waited for a node"
                return Finding(rule, Verdict.PASS, 1, note=note)
        note = "the cluster was not growing at the kill" if self._kills else "the leader was not killed"
        return Finding(rule, Verdict.INCONCLUSIVE, 0, note=note)

    def _shrunk_s(self) -> float | None:
        since_ns = None
        for at_ns, size in reversed(self._sizes):
            if not size.is_like(self._first):
                break
            since_ns = at_ns
        return None if since_ns is None else max(0, since_ns - self._high.end_ns) / 1e9

    def _shrinking(self) -> Finding:
        rule, first, last = "the cluster returned to its first size", self._first, self._last
        if (took_s := self._shrunk_s()) is not None:
            return judge(rule, 1, [], note=f"{last.pods} pods and {len(last.nodes)} nodes, after {took_s:.0f} s")
        broken = (
            f"it began with {first.pods} pods and {', '.join(first.nodes)}, but ended with {last.pods} pods "
            f"({last.ready} Ready) and {', '.join(last.nodes)}"
        )
        return judge(rule, 1, [broken])
