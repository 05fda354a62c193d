"""The limits and the text of `make scale`: its live figures and its verdict."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

from tools.bench.figures import percentile
from tools.bench.kwok import LATE_S
from tools.bench.prober import CHANGES_PER_S, ProbeTiming, TimedKind

__all__ = ["HEADER", "STALL_S", "ScaleOutcome", "control_limit_s", "figures_line", "judge", "times_and_limits"]

HEADER: Final = "  time   nodes  pods ready                pods/s   GET p50   slowest     memory"
#: The limit for the write gap at a kill.
STALL_S: Final = 0.3
#: Pairs of a number of pods, and the time after a kill in which controllers and scheduler must work again.
_CONTROL_S: Final = ((0, 0.4), (10_000, 1.0), (100_000, 3.0))
#: Kubernetes' objectives for the 99th percentile.
_REQUEST_S, _LIST_S, _POD_START_S = 1.0, 30.0, 5.0
_REQUESTS: Final = (TimedKind.GET, TimedKind.WRITE, TimedKind.CREATE, TimedKind.DELETE)
#: A stall counts as the effect of a kill if it reaches into this time after the kill.
_AFTER_KILL_S: Final = 2.0
#: A request that is unanswered for this time at the end of a run shows an outage, not a slow cluster.
_HUNG_S: Final = 10.0
#: The same for a pod that gets no traffic.
_ROUTE_S: Final = 30.0
_BAR: Final = 12
_NAMES_SHOWN: Final = 3


class _Check(NamedTuple):
    """``is_speed``: the check only limits the time of an event that has happened. All other checks concern safety."""

    holds: bool
    text: str
    is_speed: bool = False


@dataclass(frozen=True, slots=True)
class ScaleOutcome:
    """The requested size of a run, and its observations. Moments are those of the monotonic clock.

    Attributes:
        lost_nodes, lost_pods: those that were ready, and later were not ready or were deleted.
        surplus_pods: the pods that were created for a Deployment that had enough pods.
        timings: everything that the prober has timed.
        stored: the names of the prober's ConfigMaps that exist at the end.
        kills_s: the moments at which the leader was killed.
        changes_began_s: the moment from which the prober created and deleted pods; None if the run ended earlier.
        lists_s: the duration of each list of all pods since that moment.
        heartbeat_s: the age of the oldest Lease of a node at the end; None for agents, which have no Leases.
        agent_delays_s: the length of each delay of a process that simulates agents.
    """

    nodes: int
    ready_nodes: int
    lost_nodes: Collection[str]
    pods: int
    ready_pods: int
    lost_pods: Collection[str]
    surplus_pods: Collection[str]
    timings: Sequence[ProbeTiming]
    stored: Collection[str]
    began_s: float
    kills_s: Sequence[float]
    changes_began_s: float | None
    lists_s: Sequence[float]
    heartbeat_s: float | None
    agent_delays_s: Sequence[float] = ()

    def timed(self, kind: TimedKind, since_s: float = -math.inf) -> list[ProbeTiming]:
        """Return the timings of one kind that began at this moment or later."""
        return [timing for timing in self.timings if timing.kind == kind and timing.began_s >= since_s]


def figures_line(
    at_s: float, nodes: int, pods: tuple[int, int], pods_per_s: float, gets_s: Sequence[float], memory_bytes: int
) -> str:
    """Return a line below :data:`HEADER`. ``pods`` are the ready and the requested pods."""
    ready, wanted = pods
    bar = ("#" * (_BAR * ready // wanted)).ljust(_BAR, ".")
    median, slowest = (f"{percentile(gets_s, share) * 1000:,.0f} ms" if gets_s else "-" for share in (0.5, 1.0))
    return (
        f"{at_s:4.0f} s {nodes:7,} {ready:11,} [{bar}] {pods_per_s:6,.0f} {median:>9} {slowest:>9} "
        f"{memory_bytes / 1e6:7,.0f} MB"
    )


def control_limit_s(pods: int) -> float:
    """Return the time after a kill in which controllers and scheduler must work again. The limit grows linearly between
    the sizes for which it is defined, and beyond the last one."""
    segments = list(pairwise(_CONTROL_S))
    (fewer, low_s), (more, high_s) = next((pair for pair in segments if pods <= pair[1][0]), segments[-1])
    return low_s + (high_s - low_s) * (pods - fewer) / (more - fewer)


def judge(outcome: ScaleOutcome, *, stall_s: float = STALL_S, slack: float = 1.0) -> tuple[bool, list[str]]:
    """Return whether the run has passed, and the lines of the verdict.

    Args:
        stall_s: the limit for the write gap at a kill.
        slack: the factor for all time limits.
    """
    checks = [*_losses(outcome), *_stalls(outcome, stall_s * slack), *_objectives(outcome, slack), _routes(outcome)]
    if outcome.heartbeat_s is not None:
        # A node without heartbeats stays Ready for longer than a run may last.
        late_s = (LATE_S + stall_s) * slack
        text = f"oldest heartbeat of a node: {outcome.heartbeat_s:.1f} s (limit {late_s:g} s)"
        checks.append(_Check(outcome.heartbeat_s <= late_s, text))
    passed = all(check.holds for check in checks)
    lines = [f"  {'ok  ' if check.holds else 'FAIL'}  {check.text}" for check in checks]
    own_s = _longest_s(outcome.timed(TimedKind.OWN_DELAY))
    if math.inf > own_s > stall_s * slack / 3:
        lines.append(f"  note  the prober itself waited up to {own_s:.2f} s for a processor; --slack raises the limits")
    if late := outcome.agent_delays_s:
        lines.append(
            f"  note  the simulated agents were late together {len(late):,} times, by up to {max(late):.1f} s; "
            "this can cause lost nodes and slow starts, and it can hide load"
        )
    with_slack = f" (time limits multiplied by {slack:g})" if slack != 1 else ""
    safety, speed = (_verdict([one for one in checks if one.is_speed == is_speed]) for is_speed in (False, True))
    return passed, [*lines, f"safety {safety}, speed {speed}", f"verdict: {_verdict(checks)}{with_slack}"]


def _verdict(checks: Sequence[_Check]) -> str:
    if not checks:
        return "not judged"
    return "PASS" if all(check.holds for check in checks) else "FAIL"


def _losses(outcome: ScaleOutcome) -> Iterator[_Check]:
    yield _Check(outcome.ready_pods == outcome.pods, f"pods ready: {outcome.ready_pods:,} of {outcome.pods:,}")
    yield _Check(outcome.ready_nodes == outcome.nodes, f"nodes ready: {outcome.ready_nodes:,} of {outcome.nodes:,}")
    for what, names in (
        ("surplus pods", outcome.surplus_pods),
        ("lost pods", outcome.lost_pods),
        ("lost nodes", outcome.lost_nodes),
    ):
        yield _Check(not names, f"{what}: {len(names):,}{_some(names)}")
    timings = [one for kind in (TimedKind.POD_START, TimedKind.DELETE) for one in outcome.timed(kind)]
    if stuck := {one.name for one in timings if not one.finished and one.seconds >= _HUNG_S}:
        yield _Check(False, f"operations on pods that never ended: {len(stuck):,}{_some(stuck)}")
    acknowledged = {write.name for write in outcome.timed(TimedKind.WRITE) if write.finished}
    lost = acknowledged - set(outcome.stored)
    text = f"acknowledged writes lost: {len(lost):,} of {len(acknowledged):,}{_some(lost)}"
    yield _Check(bool(acknowledged) and not lost, text)


def times_and_limits(outcome: ScaleOutcome) -> dict[str, tuple[float, float]]:
    """Return the main times of a run with kills, each with its limit, in seconds. A missing time is infinite."""
    starts = [one.seconds for one in outcome.timed(TimedKind.POD_START, outcome.changes_began_s or math.inf)]
    return {
        "write gap at a kill": (max(_gaps_at_kills_s(outcome), default=math.inf), STALL_S),
        "list of all pods: p99": (_p99(outcome.lists_s), _LIST_S),
        "controllers and scheduler work again": (_control_s(outcome), control_limit_s(outcome.pods)),
        "start of a pod: p99": (_p99(starts), _POD_START_S),
    }


def _control_s(outcome: ScaleOutcome) -> float:
    kill_s = outcome.kills_s[-1] if outcome.kills_s else math.inf
    return next((one.ended_s - kill_s for one in outcome.timed(TimedKind.CONTROL, kill_s) if one.finished), math.inf)


def _write_gaps(outcome: ScaleOutcome) -> list[ProbeTiming]:
    # The writer sends one write at a time, so a gap lasts from the end of a write to the end of the next one.
    writes = outcome.timed(TimedKind.WRITE)
    return [*writes[:1], *(later._replace(began_s=earlier.ended_s) for earlier, later in pairwise(writes))]


def _gaps_at_kills_s(outcome: ScaleOutcome) -> list[float]:
    gaps = _write_gaps(outcome)
    return [
        _longest_s(gap for gap in gaps if gap.ended_s >= kill_s and gap.began_s <= kill_s + _AFTER_KILL_S)
        for kill_s in outcome.kills_s
    ]


def _stalls(outcome: ScaleOutcome, limit_s: float) -> Iterator[_Check]:
    """Away from a kill, a gap on full processors measures their run queue, so it is only reported."""
    for what, stalls in (("longest write gap", _write_gaps(outcome)), ("slowest GET", outcome.timed(TimedKind.GET))):
        if not stalls:
            yield _Check(False, f"{what}: the prober has measured nothing")
            continue
        worst = max(stalls, key=lambda stall: stall.seconds)
        hangs = any(not one.finished and one.seconds >= _HUNG_S for one in stalls)
        text = f"{what}: {worst.seconds:.2f} s, at {worst.began_s - outcome.began_s:.1f} s"
        yield _Check(not hangs, f"{text}; the last request got no answer" if hangs else text)
    for kill_s, gap_s in zip(outcome.kills_s, _gaps_at_kills_s(outcome), strict=True):
        text = f"write gap at the kill at {kill_s - outcome.began_s:.1f} s: {gap_s:.2f} s (limit {limit_s:g} s)"
        yield _Check(gap_s <= limit_s, text, is_speed=gap_s < math.inf)


def _routes(outcome: ScaleOutcome) -> _Check:
    what, routes = "a real agent routes to a ready pod", outcome.timed(TimedKind.ROUTE)
    if not any(one.finished for one in routes) or any(not one.finished and one.seconds >= _ROUTE_S for one in routes):
        return _Check(False, f"{what}: not until the end of the run")
    seconds = [one.seconds for one in routes]
    return _Check(
        True, f"{what}: median {percentile(seconds, 0.5):.2f} s, at most {max(seconds):.2f} s, of {len(routes):,}"
    )


def _objectives(outcome: ScaleOutcome, slack: float) -> Iterator[_Check]:
    """Judge the part of the run in which the cluster had its full size."""
    if (since_s := outcome.changes_began_s) is None:
        yield _Check(False, "the cluster did not reach its size, so nothing was measured at that size")
        return
    if outcome.kills_s:
        what, limit_s = "controllers and scheduler work again after the last kill", control_limit_s(outcome.pods)
        took_s = _control_s(outcome)
        took = f"{took_s:.2f} s" if took_s < math.inf else "not until the end of the run"
        text = f"{what}: {took} (limit {limit_s * slack:.2f} s at this size)"
        yield _Check(took_s <= limit_s * slack, text, is_speed=took_s < math.inf)

    def seconds(kind: TimedKind) -> list[float]:
        return [timing.seconds for timing in outcome.timed(kind, since_s)]

    slowest = max(_REQUESTS, key=lambda kind: _p99(seconds(kind)))
    for what, values, objective_s in (
        (f"the slowest kind of request ({slowest})", seconds(slowest), _REQUEST_S),
        ("lists of all pods", outcome.lists_s, _LIST_S),
        ("starts of pods", seconds(TimedKind.POD_START), _POD_START_S),
    ):
        figure = f"{_p99(values):.2f} s of {len(values):,} (limit {objective_s * slack:g} s)"
        text = f"p99 at {CHANGES_PER_S} changes/s, {what}: {figure}"
        yield _Check(_p99(values) <= objective_s * slack, text, is_speed=bool(values))


def _p99(values: Sequence[float]) -> float:
    return percentile(values, 0.99) if values else math.inf


def _longest_s(timings: Iterable[ProbeTiming]) -> float:
    return max((timing.seconds for timing in timings), default=math.inf)


def _some(names: Collection[str]) -> str:
    return f", such as {', '.join(sorted(names)[:_NAMES_SHOWN])}" if names else ""
