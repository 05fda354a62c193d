"""The charts of the load ``demand``: requests, latency, pods and nodes, each with a line at the leader's kill."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from itertools import pairwise
from typing import Final

from chaos.history import History, Mark, Op
from chaos.judge.autoscaling import DEMAND, RATE, SIZE, ObservedSize, latency_s, leader_kills, sizes_of
from chaos.judge.availability import Window
from chaos.report.chart import AxisScale, Chart, Point

__all__ = ["demand_charts"]

_MAIN, _OTHER, _BAD = "var(--accent)", "var(--other)", "var(--bad)"
_STEPS_MAX: Final = 600
_HEIGHT_REM: Final = 6


def demand_charts(history: History, window: Window, whole_s: float) -> list[Chart]:
    """Return the four charts, or nothing if the run had no such load."""
    if not (ops := history.of_part(DEMAND)):
        return []

    def since_s(at_ns: int) -> float:
        return (at_ns - window.begin_ns) / 1e9

    step_s = int(whole_s) // _STEPS_MAX + 1
    grouped: defaultdict[int, list[Op]] = defaultdict(list)
    for op in ops:
        grouped[int(since_s(op.call_ns) // step_s) * step_s].append(op)
    steps = sorted(grouped.items())
    trials: defaultdict[tuple[str, int], list[Mark]] = defaultdict(list)
    for mark in history.marks:
        if mark.name in {RATE, SIZE}:
            trials[mark.act, mark.n].append(mark)
    #: For each trial, its sizes with their times. The last size is repeated at the end of the observation.
    series = [
        [(since_s(at_ns), size) for at_ns, size in (*sizes, (marks[-1].at_ns, sizes[-1][1]))]
        for marks in trials.values()
        if (sizes := sizes_of(marks))
    ]
    kills = [since_s(at_ns) for at_ns in leader_kills(m for m in history.marks if (m.act, m.n) in trials)]
    charts = [_requests(steps, step_s, whole_s), _latency(steps, step_s, whole_s), *_sizes(series, whole_s)]
    for chart, top in charts:
        chart.strokes([(at_s, top) for at_s in kills], _BAD)
    for at_s in kills[:1]:
        charts[0][0].label(at_s, 0.9 * charts[0][1], "the leader is killed")
    return [chart for chart, _ in charts]


def _chart(title: str, name: str, whole_s: float, values: Iterable[float]) -> tuple[Chart, float]:
    """Return an empty chart with room above these values, and the value at its top."""
    top = 1.3 * max(values, default=0) or 1
    return Chart(title, whole_s, AxisScale(0, top), height_rem=_HEIGHT_REM, name=name), top


def _requests(steps: Sequence[tuple[int, list[Op]]], step_s: int, whole_s: float) -> tuple[Chart, float]:
    rates = [(at_s, len(ops) / step_s, sum(op.outcome != "ok" for op in ops) / step_s) for at_s, ops in steps]
    chart, top = _chart("Load: requests to the application, per second", "demand", whole_s, (r[1] for r in rates))
    chart.columns([(at_s, min(at_s + step_s, whole_s), 0, sent) for at_s, sent, _ in rates], _MAIN, 0.45)
    chart.columns([(at_s, min(at_s + step_s, whole_s), 0, failed) for at_s, _, failed in rates if failed], _BAD)
    said = [(at_s, f"{sent:g} per second" + (f", {failed:g} failed" if failed else "")) for at_s, sent, failed in rates]
    chart.say([(0, "none"), *said, (rates[-1][0] + step_s, "none")])
    if any(failed for _, _, failed in rates):
        chart.legend([("▬", _MAIN, "answered"), ("▬", _BAD, "failed")])
    return chart, top


def _latency(steps: Sequence[tuple[int, list[Op]]], step_s: int, whole_s: float) -> tuple[Chart, float]:
    points = [(at_s, latency_s(ops) or 0.0) for at_s, ops in steps]
    chart, top = _chart("Latency: 95th percentile, seconds", "demand-latency", whole_s, (s for _, s in points))
    chart.columns([(at_s, min(at_s + step_s, whole_s), 0, took_s) for at_s, took_s in points], _OTHER, 0.7)
    said = [(at_s, f"{took_s:.2f} s") for at_s, took_s in points]
    chart.say([(0, "no requests"), *said, (points[-1][0] + step_s, "no requests")])
    return chart, top


def _sizes(series: Sequence[Sequence[tuple[float, ObservedSize]]], whole_s: float) -> list[tuple[Chart, float]]:
    every = [entry for sizes in series for entry in sizes]
    pods, pods_top = _chart("Pods of the application", "pods", whole_s, (size.pods for _, size in every))
    nodes, nodes_top = _chart("Nodes", "nodes", whole_s, (len(size.nodes) for _, size in every))
    for sizes in series:
        pods.line(_stairs(sizes, lambda size: size.pods), _OTHER)
        pods.line(_stairs(sizes, lambda size: size.ready), _MAIN)
        nodes.line(_stairs(sizes, lambda size: len(size.nodes)), _MAIN)
    pods.legend([("─", _MAIN, "Ready"), ("─", _OTHER, "all, including waiting and ending ones")])
    pods.say([(at_s, f"{s.ready} of {s.pods} Ready, {s.unschedulable} waiting for a node") for at_s, s in every])
    nodes.say([(at_s, f"{len(s.nodes)} nodes, {len(s.serving)} with pods of the application") for at_s, s in every])
    return [(pods, pods_top), (nodes, nodes_top)]


def _stairs(sizes: Sequence[tuple[float, ObservedSize]], value: Callable[[ObservedSize], int]) -> list[Point]:
    return [(at_s, value(size)) for (begin_s, size), (end_s, _) in pairwise(sizes) for at_s in (begin_s, end_s)]
