"""Compares the failed requests of trials with those of the control, which is the same load without a fault.

The marks ``control-began`` and ``control-ended`` enclose each period of the control. The last one before the faults
gives the usual rate of each error. The other periods may contain a warm-up or lasting damage, so they count only for
rare errors, and excuse nothing.

Invariant: a failure is excused only if it is an answer of the application, at its usual rate, and outside an outage.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from chaos.history import History, Op, Outcome
from chaos.judge.availability import Window
from chaos.judge.urls import OUTAGE_REQUESTS_MIN, SLOW, URL_PARTS, is_answer

__all__ = ["BackgroundError", "against_control", "background_errors"]

_RARE_SHARE: Final = 0.05
#: If a larger share of the requests fails anyway, the effect of a fault could hide among them.
_EXCUSED_SHARE: Final = 0.2
#: Failures are counted in these spans around each failure, to find bursts and lasting increases.
_SPANS_S: Final = (0.2, 1.0, 10.0)
#: A count is suspect or significant if the usual rate reaches it with less than these probabilities.
_SUSPECT, _SIGNIFICANT = 1e-2, 1e-5


@dataclass(frozen=True, slots=True)
class BackgroundError:
    """The ``failures`` of one kind among a URL's ``requests`` in a period of the control."""

    failures: Sequence[Op]
    requests: int
    seconds: float
    is_excusable: bool


def background_errors(history: History) -> list[BackgroundError]:
    """Return each kind of failure that the control has seen."""
    began, ended, faults = (
        [mark.at_ns for mark in history.marks if mark.name == name]
        for name in ("control-began", "control-ended", "fault")
    )
    periods = [Window(*times) for times in zip(began, ended, strict=False) if times[0] < times[1]]
    main = [one for one in periods if not faults or one.end_ns <= faults[0]][-1:]
    found = {}
    for period in (*periods[:1], *periods[-1:], *main):
        ops = [op for op in history.ops if op.part in URL_PARTS and period.holds(op.return_ns)]
        requests = Counter(op.key for op in ops)
        for (url, error, is_slow), own in _failures_by_kind(ops).items():
            if (share := len(own) / requests[url]) <= _RARE_SHARE or period in main:
                is_excusable = period in main and share <= _EXCUSED_SHARE and is_answer(error)
                found[url, error, is_slow] = BackgroundError(own, requests[url], period.seconds, is_excusable)
    return list(found.values())


def against_control(history: History) -> list[Op]:
    """Return the operations as the trials are judged. An excused failure has the outcome ``ok``. A failure that may or
    may not be due to a fault has the outcome ``info``, which makes a broken limit INCONCLUSIVE."""
    failures = _failures_by_kind(history.ops)
    stalls = list(_node_stalls(history)) if any(mark.name == "control-began" for mark in history.marks) else []
    timeouts = (op for own in failures.values() for op in own if op.error.startswith("no answer"))
    outcomes: dict[int, Outcome] = {op.id: "info" for op in timeouts if any(one.touches(op) for one in stalls)}
    background = {_kind(usual.failures[0]): usual for usual in background_errors(history)}
    for kind, usual in background.items():
        slow = (*kind[:2], True)  # an error of the other clients can also hit the slow one
        alike = failures[kind] + ([] if slow in background else failures.get(slow, []))
        outcomes.update(_outcomes(alike, usual, _in_outages(history.ops, alike[0].key)))
    return [replace(op, outcome=outcomes[op.id]) if op.id in outcomes else op for op in history.ops]


def _node_stalls(history: History) -> Iterator[Window]:
    """Yield the periods in which an agent did not answer, although no fault had hit it. The agents of a local cluster
    relay the requests, so a timeout in such a period may be due to the host."""
    faults = [(mark.at_ns, mark.detail.get("victims") or ()) for mark in history.marks if mark.name == "fault"]
    since_ns: dict[str, int] = {}
    for seen in history.nodes:
        if not seen.heard:
            since_ns.setdefault(seen.node, seen.since_ns)
        elif seen.node in since_ns:
            period = Window(since_ns.pop(seen.node), seen.at_ns)
            if not any(period.begin_ns - 10**9 <= at_ns <= period.end_ns and seen.node in hit for at_ns, hit in faults):
                yield period


def _outcomes(alike: Sequence[Op], usual: BackgroundError, in_outages: set[int]) -> Iterator[tuple[int, Outcome]]:
    """The control is short, so its rate gets a margin of one standard deviation. Its failures may also come in bursts,
    so a significant count must be more than twice its highest one."""
    rate_per_s = (len(usual.failures) + math.sqrt(len(usual.failures))) / usual.seconds
    peaks = [max(_counts(usual.failures, span_s)) for span_s in _SPANS_S]
    for op, *counts in zip(alike, *(_counts(alike, span_s) for span_s in _SPANS_S), strict=True):
        chances = [_chance(count - 1, rate_per_s * span_s) for count, span_s in zip(counts, _SPANS_S, strict=True)]
        if usual.is_excusable and min(chances) > _SUSPECT and op.id not in in_outages:
            yield op.id, "ok"
        elif chances[1] > _SIGNIFICANT or all(count <= 2 * peak for count, peak in zip(counts, peaks, strict=True)):
            yield op.id, "info"


def _counts(failures: Sequence[Op], span_s: float) -> list[int]:
    times_ns, half_ns = sorted(op.return_ns for op in failures), span_s * 1e9 / 2
    return [
        bisect_right(times_ns, op.return_ns + half_ns) - bisect_left(times_ns, op.return_ns - half_ns)
        for op in failures
    ]


def _chance(count: int, mean: float) -> float:
    """Return the probability of at least ``count`` events in a Poisson distribution."""
    return 1 - sum(math.exp(n * math.log(mean) - mean - math.lgamma(n + 1)) for n in range(count))


def _in_outages(ops: Iterable[Op], url: str) -> set[int]:
    quick = [op for op in ops if op.key == url and op.part != SLOW]
    answers_ns = sorted(op.return_ns for op in quick if op.outcome == "ok")
    gaps = {op.id: bisect_right(answers_ns, op.call_ns) for op in quick if op.outcome != "ok"}
    sizes = Counter(gaps.values())
    return {op_id for op_id, gap in gaps.items() if sizes[gap] >= OUTAGE_REQUESTS_MIN}


def _failures_by_kind(ops: Iterable[Op]) -> dict[tuple[str, str, bool], list[Op]]:
    found: dict[tuple[str, str, bool], list[Op]] = {}
    for op in ops:
        if op.outcome != "ok" and op.part in URL_PARTS:
            found.setdefault(_kind(op), []).append(op)
    return found


def _kind(op: Op) -> tuple[str, str, bool]:
    """A server that drops slow requests gives no reason to doubt the failures of other clients."""
    return op.key, op.error, op.part == SLOW and not is_answer(op.error)
