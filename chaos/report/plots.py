"""The charts of a report, one below the other on the same time axis: the leader, the faults, and the quality of
service."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final
from xml.etree.ElementTree import Element

from chaos.causes import is_app_run
from chaos.history import KEYED, History, Op
from chaos.judge.availability import AvailabilitySecond, Timeline, Window, per_second
from chaos.judge.plain import PLAIN, PlainResults
from chaos.judge.verdict import TrialReport
from chaos.report.alerts import alert_chart
from chaos.report.autoscaling import demand_charts
from chaos.report.chart import AxisScale, Chart, Point
from chaos.report.figures import decimal, worst_availability
from chaos.report.leaders import Leadership, answering, leaderships
from controlplane.base.formats.wording import some_of

__all__ = ["FaultSpan", "charts", "fault_spans", "whole_s"]

_LEADER, _FOLLOWER, _FAULT = "var(--accent)", "var(--calm)", "var(--bad)"
_WRITE, _READ, _REQUEST = "var(--accent)", "var(--good)", "var(--other)"
_POINTS_MAX: Final = 1_200
_BARS_MAX: Final = 240
_LABEL_CHARS_MAX: Final = 48
#: Up to this number, each fault has its own row and a visible name. More faults share rows, and their names are only
#: shown when the user points at a moment.
_ROWS_MAX: Final = 12
#: Maximum number of faults that are named for one moment.
_SAID_MAX: Final = 4
_ROW_REM: Final = 1.5
#: The few writes of a shorter step say nothing about the rate.
_RATE_S_MIN: Final = 0.25


@dataclass(frozen=True, slots=True)
class FaultSpan:
    """A fault from its injection until it was undone or the trial ended, in seconds of the run."""

    name: str
    begin_s: float
    end_s: float
    #: The trial in which the fault was injected.
    experiment: str = ""
    n: int = 1
    #: The fault only sets the scene.
    prepares: bool = False
    victims: Sequence[str] = ()


@dataclass(frozen=True, slots=True)
class _Step:
    """The seconds that one bar of a chart shows."""

    begin_s: float
    end_s: float
    seconds: Sequence[AvailabilitySecond]


def fault_spans(history: History, begin_ns: int) -> list[FaultSpan]:
    """Return all faults of the run."""
    #: (experiment, trial, fault id, or None for all faults) -> the times at which it was undone. ``ends`` has the last
    #: moment of each trial.
    undone: defaultdict[tuple[str, int, str | None], list[int]] = defaultdict(list)
    ends: dict[tuple[str, int], int] = {}
    for mark in history.marks:
        ends[mark.act, mark.n] = max(mark.at_ns, ends.get((mark.act, mark.n), 0))
        if mark.name in {"healed", "recovered"}:
            of = str(mark.detail.get("id")) if mark.name == "healed" else None
            undone[mark.act, mark.n, of].append(mark.at_ns)
    spans = []
    for mark in history.marks:
        if mark.name != "fault":
            continue
        later = [
            at_ns
            for of in (str(mark.detail.get("id")), None)
            for at_ns in undone[mark.act, mark.n, of]
            if at_ns >= mark.at_ns
        ]
        end_ns = later[0] if later else ends[mark.act, mark.n]
        victims = mark.detail.get("victims") or [
            mark.detail[key] for key in ("replica", "member", "node") if key in mark.detail
        ]
        name = str(mark.detail.get("fault", mark.act))
        said = _label(f"{name} {', '.join(map(str, victims))}".strip())
        begin_s, end_s = (mark.at_ns - begin_ns) / 1e9, (end_ns - begin_ns) / 1e9
        spans.append(FaultSpan(said, begin_s, end_s, mark.act, mark.n, bool(mark.detail.get("prepares")), victims))
    return spans


def whole_s(window: Window) -> float:
    """Return the length of the time axis."""
    return max(1.0, window.seconds)


def charts(history: History, trials: Sequence[TrialReport], window: Window) -> list[Element]:
    """Return all charts, from top to bottom."""
    spans = fault_spans(history, window.begin_ns)
    broken = [(span.begin_s, span.end_s) for span in spans if not span.prepares]
    steps = _steps(history, trials, window)
    if is_app_run(history):  # no client writes, and the leader says nothing about the application
        served = (_answered(steps, window, broken), _latency(history, window, broken)) if history.ops else ()
        return [chart.figure() for chart in (*served, _faults(spans, window))]
    drawn = [
        *demand_charts(history, window, whole_s(window)),
        _leaders(history, window, spans, broken),
        _faults(spans, window),
        alert_chart(history, window, whole_s(window), broken),
        _writes(steps, window, broken),
        _answered(steps, window, broken),
        _latency(history, window, broken),
        _freshness(history, window, broken),
    ]
    return [chart.figure() for chart in drawn if chart is not None]


def _leaders(
    history: History, window: Window, faults: Sequence[FaultSpan], broken: Iterable[tuple[float, float]]
) -> Chart | None:
    """Draw a row for each replica: thick while it led, thin while it only answered, and otherwise empty."""
    seen = [mark for mark in history.marks if mark.name == "seen"]
    names = sorted({name for mark in seen for name in mark.detail.get("roles", {})})
    if not names:
        return None
    rows = [(len(names) - n - 0.5, _label(name)) for n, name in enumerate(names)]
    height_rem = _ROW_REM * len(names) + 0.5
    chart = Chart("Who led", whole_s(window), AxisScale(0, len(names)), height_rem=height_rem, name="led", rows=rows)
    chart.shade(broken)
    led: list[Leadership] = []
    for name, (row, _) in zip(names, rows, strict=True):
        hit = [_period(window, fault) for fault in faults if name in fault.victims]
        own = leaderships(seen, name, window.end_ns, hit)
        answered = answering(seen, name, window.end_ns)
        chart.bars([_span(window, one) for one in answered], row - 0.08, row + 0.08, _FOLLOWER)
        chart.bars([_span(window, one.period) for one in own], row - 0.32, row + 0.32, _LEADER)
        led += own
    said = [(0.0, "no leader was known")]
    for one in sorted(led, key=lambda one: one.period.begin_ns):
        begin_s, end_s = _span(window, one.period)
        said.append((begin_s, f"{_label(one.name)} led, elected in term {one.term}"))
        if one.period.end_ns < window.end_ns:
            said.append((end_s, "no leader was known"))
    chart.say(said)
    chart.legend([("▬", _LEADER, "leads"), ("─", _FOLLOWER, "answers"), (" ", "none", "gap: no answer")])
    return chart


def _faults(spans: Sequence[FaultSpan], window: Window) -> Chart:
    """Draw the injected faults."""
    lanes = list(range(len(spans))) if len(spans) <= _ROWS_MAX else _lanes(spans)
    count = max(lanes, default=0) + 1
    height_rem = _ROW_REM * count + 0.5
    chart = Chart("Active faults", whole_s(window), AxisScale(-count, 0), height_rem=height_rem, name="broken", rows=[])
    for lane in range(count):
        chart.bars(
            [(span.begin_s, span.end_s) for span, at in zip(spans, lanes, strict=True) if at == lane],
            -lane - 0.9, -lane - 0.1, _FAULT, 0.35,
        )  # fmt: skip
    if len(spans) <= _ROWS_MAX:
        for lane, span in enumerate(spans):
            chart.label(span.begin_s, -lane - 0.5, span.name)
    chart.say(_in_force(spans))
    return chart


def _lanes(spans: Sequence[FaultSpan]) -> list[int]:
    """Assign a row to each fault, so that simultaneous faults do not overlap."""
    ends: list[float] = []
    lanes = []
    for span in spans:
        lane = next((n for n, end_s in enumerate(ends) if end_s <= span.begin_s), len(ends))
        ends[lane : lane + 1] = [span.end_s]
        lanes.append(lane)
    return lanes


def _in_force(spans: Sequence[FaultSpan]) -> list[tuple[float, str]]:
    """Return the names of the active faults for each time at which they changed."""
    changes = sorted(
        [(span.end_s, False, n) for n, span in enumerate(spans)]
        + [(span.begin_s, True, n) for n, span in enumerate(spans)]
    )
    now: dict[int, str] = {}
    said = [(0.0, "nothing")]
    for at_s, begins, n in changes:
        if begins:
            now[n] = spans[n].name
        else:
            now.pop(n, None)
        said.append((at_s, some_of(now.values(), _SAID_MAX, "; ") or "nothing"))
    return said


def _steps(history: History, trials: Sequence[TrialReport], window: Window) -> list[_Step]:
    """Divide the run into steps. A trial keeps the seconds that were judged, so that the charts agree with its table.
    Only the time outside the trials is counted here."""
    parts = [(trial.window, trial.seconds) for trial in trials]
    timeline = Timeline(history.ops)
    begins_ns = [window.begin_ns, *sorted(trial.window.end_ns for trial in trials)]
    ends_ns = [*sorted(trial.window.begin_ns for trial in trials), window.end_ns]
    outside = [period for period in map(Window, begins_ns, ends_ns, strict=False) if period.seconds > 0]
    parts += [(period, per_second(timeline.touching(period), period)) for period in outside]
    size = int(window.seconds) // _BARS_MAX + 1
    steps = []
    for period, seconds in parts:
        begin_s, end_s = _span(window, period)
        steps += [
            _Step(begin_s + first, min(begin_s + first + size, end_s), seconds[first : first + size])
            for first in range(0, len(seconds), size)
        ]
    return sorted(steps, key=lambda step: step.begin_s)


def _writes(steps: Sequence[_Step], window: Window, broken: Iterable[tuple[float, float]]) -> Chart:
    """Draw the number of acknowledged writes for each second."""
    shapes, said = [], []
    for step in steps:
        if (length_s := step.end_s - step.begin_s) >= _RATE_S_MIN:
            rate = sum(second.writes_acknowledged for second in step.seconds) / length_s
            shapes.append((step.begin_s + 0.05 * length_s, step.end_s - 0.05 * length_s, 0.0, rate))
            said.append((step.begin_s, f"{decimal(rate, 1)} per second"))
    scale = AxisScale(0, 1.05 * max((rate for *_, rate in shapes), default=0) or 1)
    chart = Chart("Writes acknowledged, per second", whole_s(window), scale, height_rem=7, name="writes")
    chart.shade(broken)
    chart.columns(shapes, _WRITE)
    chart.say(said)
    return chart


def _answered(steps: Sequence[_Step], window: Window, broken: Iterable[tuple[float, float]]) -> Chart:
    """Draw the share of operations that were answered. A step of several seconds shows its worst second."""
    worst = ", in the worst second" * any(len(step.seconds) > 1 for step in steps)
    title = f"Answered requests of all clients{worst}, %"
    chart = Chart(title, whole_s(window), AxisScale(0, 105), height_rem=4.5, name="answered")
    chart.shade(broken)
    known = [(step, part) for step in steps if (part := worst_availability(step.seconds)) is not None]
    chart.line([(at_s, part) for step, part in known for at_s in (step.begin_s, step.end_s)], _READ)
    chart.say([(step.begin_s, f"{decimal(part)} %") for step, part in known])
    return chart


def _latency(history: History, window: Window, broken: Iterable[tuple[float, float]]) -> Chart:
    """Draw the duration of each operation at the time of its call, and highlight failures. The slowest operations and
    the failed ones are always drawn, up to a limit. Of the others, only a sample is drawn."""
    answered = [
        (name, colour, _points(_sample([op for op in history.ops if op.kind in kinds and op.outcome == "ok"]), window))
        for name, colour, kinds in (
            ("requests of the Service", _REQUEST, {"http"}),
            ("reads", _READ, {"get"}),
            ("writes", _WRITE, {"put", "delete", "txn"}),
        )
    ]
    # Lease operations are not included: the refusal to renew an expired lease is a correct answer, which no user would
    # notice.
    asked = [op for op in history.ops if op.kind in KEYED or op.kind == "http"]
    bad = [
        (name, colour, _points([op for op in asked if op.outcome == outcome][:_POINTS_MAX], window))
        for name, colour, outcome in (("failed", "var(--bad)", "fail"), ("outcome unknown", "var(--unknown)", "info"))
    ]
    took_ms = [ms for _, _, points in (*answered, *bad) for _, ms in points]
    chart = Chart(
        "Response time, milliseconds",
        whole_s(window),
        AxisScale.decades(took_ms),
        height_rem=11,
        name="latency",
    )
    chart.shade(broken)
    for _, colour, points in answered:
        chart.dots(points, colour)
    for _, colour, points in bad:
        chart.strokes(points, colour)
    chart.say(_slowest(asked, window))
    signs = [("●", colour, name) for name, colour, points in answered if points]
    chart.legend(signs + [("❘", colour, name) for name, colour, points in bad if points])
    return chart


def _freshness(history: History, window: Window, broken: Iterable[tuple[float, float]]) -> Chart | None:
    """Draw for how long the stalest open watch of a plain client had lacked a write, and the failed plain calls."""
    if not history.caches:
        return None
    whole = whole_s(window)
    step_s = max(0.1, whole / _BARS_MAX)
    worst = [(0.0, "")] * (int(whole / step_s) + 1)
    for one in PlainResults(history).staleness:
        begin_s, end_s = _since(window, one.window.begin_ns), _since(window, one.window.end_ns)
        for at in range(max(0, int(begin_s / step_s)), min(len(worst), int(end_s / step_s) + 1)):
            worst[at] = max(worst[at], (min(end_s, (at + 1) * step_s) - begin_s, one.cache))
    top_s = 1.05 * max(1.0, max(worst)[0])
    chart = Chart(
        "Plain clients: seconds that a watch was behind", whole, AxisScale(0, top_s), height_rem=7, name="freshness"
    )
    chart.shade(broken)
    chart.line([(at * step_s, stale_s) for at, (stale_s, _) in enumerate(worst)], _WRITE)
    failed = [op for op in history.of_part(PLAIN) if op.outcome != "ok"][:_POINTS_MAX]
    chart.strokes([(_since(window, op.call_ns), top_s / 4) for op in failed], _FAULT)
    chart.say(
        [(at * step_s, f"{s:.2f} s, at {_label(name)}" if name else "up to date") for at, (s, name) in enumerate(worst)]
    )
    chart.legend([("─", _WRITE, "the stalest cache"), *([("❘", _FAULT, "a call failed")] if failed else [])])
    return chart


def _slowest(ops: Iterable[Op], window: Window) -> list[tuple[float, str]]:
    """Return a text for each short section of the run: the slowest answer to an operation that was called in it, and
    the number of failures."""
    step_s = max(0.1, whole_s(window) / _BARS_MAX)
    slowest: dict[int, float] = {}
    wrong: dict[int, list[int]] = {}
    for op in ops:
        at = int(_since(window, op.call_ns) / step_s)
        if op.outcome == "ok":
            slowest[at] = max(slowest.get(at, 0.0), (op.return_ns - op.call_ns) / 1e6)
        counts = wrong.setdefault(at, [0, 0, 0])
        counts[0] += op.outcome == "fail"
        counts[1] += op.outcome == "info"
        counts[2] += op.outcome == "ok" and op.attempts_failed > 0
    said = []
    for at in range(int(whole_s(window) / step_s) + 1):
        parts = [f"at most {decimal(slowest[at], 1)} ms"] if at in slowest else []
        counts = wrong.get(at, [0, 0, 0])
        named = zip(counts, ("failed", "unknown", "answered at the second attempt"), strict=True)
        parts += [f"{count} {what}" for count, what in named if count]
        said.append((at * step_s, ", ".join(parts) or "no requests"))
    return said


def _sample(ops: Sequence[Op]) -> Sequence[Op]:
    if len(ops) <= _POINTS_MAX:
        return ops
    slowest = sorted(ops, key=lambda op: op.call_ns - op.return_ns)[: _POINTS_MAX // 4]
    every = len(ops) // (_POINTS_MAX * 3 // 4) + 1
    return [*slowest, *ops[::every]]


def _points(ops: Sequence[Op], window: Window) -> list[Point]:
    """Return (time of the call in seconds, duration in milliseconds) for each operation."""
    return [(_since(window, op.call_ns), max(op.return_ns - op.call_ns, 1_000) / 1e6) for op in ops]


def _since(window: Window, at_ns: int) -> float:
    return (at_ns - window.begin_ns) / 1e9


def _span(window: Window, period: Window) -> tuple[float, float]:
    return _since(window, period.begin_ns), _since(window, period.end_ns)


def _period(window: Window, fault: FaultSpan) -> Window:
    return Window(window.begin_ns + round(fault.begin_s * 1e9), window.begin_ns + round(fault.end_s * 1e9))


def _label(text: str) -> str:
    """Shorten a text and replace characters that cannot be displayed."""
    printable = "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)
    return printable if len(printable) <= _LABEL_CHARS_MAX else printable[: _LABEL_CHARS_MAX - 1] + "…"
