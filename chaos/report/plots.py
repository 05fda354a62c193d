"""The charts of a report, one below the other on the same time axis: the leader, the faults, and the quality of
service."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final
from xml.etree.ElementTree import Element

from chaos.causes import is_app_run
from chaos.history import KEYED, History, Mark, Op
from chaos.judge.availability import AvailabilitySecond, Window, per_second
from chaos.judge.plain import PLAIN, PlainResults
from chaos.report.autoscaling import demand_charts
from chaos.report.chart import AxisScale, Chart, Point

__all__ = ["FaultSpan", "charts", "fault_spans", "whole_s"]

_LEADER, _FOLLOWER, _FAULT = "var(--accent)", "var(--calm)", "var(--bad)"
_WRITE, _READ, _REQUEST = "var(--accent)", "var(--good)", "var(--other)"
_NO_ROLE: Final = frozenset({"silent", "", "unknown"})
_POINTS_MAX: Final = 1_200
_BARS_MAX: Final = 240
_LABEL_CHARS_MAX: Final = 48
#: Up to this number, each fault has its own row and a visible name. More faults share rows, and their names are only
#: shown when the user points at a moment.
_ROWS_MAX: Final = 12
#: Maximum number of faults that are named for one moment.
_SAID_MAX: Final = 4
_ROW_REM: Final = 1.5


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
        spans.append(FaultSpan(said, begin_s, end_s, mark.act, mark.n, bool(mark.detail.get("prepares"))))
    return spans


def whole_s(window: Window) -> float:
    """Return the length of the time axis."""
    return max(1.0, window.seconds)


def charts(history: History, window: Window) -> list[Element]:
    """Return all charts, from top to bottom."""
    spans = fault_spans(history, window.begin_ns)
    broken = [(span.begin_s, span.end_s) for span in spans if not span.prepares]
    step_s = int(window.seconds) // _BARS_MAX + 1
    seconds = per_second(history.ops, window, step_s=step_s)
    if is_app_run(history):  # no client writes, and the leader says nothing about the application
        served = (_answered(seconds, step_s, window, broken), _latency(history, window, broken)) if history.ops else ()
        return [chart.figure() for chart in (*served, _faults(spans, window))]
    drawn = [
        *demand_charts(history, window, whole_s(window)),
        _leaders(history, window, broken),
        _faults(spans, window),
        _writes(seconds, step_s, window, broken),
        _answered(seconds, step_s, window, broken),
        _latency(history, window, broken),
        _freshness(history, window, broken),
    ]
    return [chart.figure() for chart in drawn if chart is not None]


def _leaders(history: History, window: Window, broken: Iterable[tuple[float, float]]) -> Chart | None:
    """Draw a row for each replica: thick while it led, thin while it followed, and empty while it did not answer."""
    seen = [mark for mark in history.marks if mark.name == "seen"]
    names = sorted({name for mark in seen for name in mark.detail.get("roles", {})})
    if not names:
        return None
    rows = [(len(names) - n - 0.5, _label(name)) for n, name in enumerate(names)]
    height_rem = _ROW_REM * len(names) + 0.5
    chart = Chart("Who led", whole_s(window), AxisScale(0, len(names)), height_rem=height_rem, name="led", rows=rows)
    chart.shade(broken)
    for name, (row, _) in zip(names, rows, strict=True):
        led, followed = _roles(seen, window, name)
        chart.bars(followed, row - 0.08, row + 0.08, _FOLLOWER)
        chart.bars(led, row - 0.32, row + 0.32, _LEADER)
    said: list[tuple[float, str]] = []
    for mark in seen:
        leader = mark.detail.get("leader")
        text = f"{_label(str(leader))} led, elected in term {mark.detail.get('term')}" if leader else "nobody led"
        if not said or said[-1][1] != text:
            said.append((_since(window, mark.at_ns), text))
    chart.say(said)
    chart.legend([("▬", _LEADER, "leads"), ("─", _FOLLOWER, "follows"), (" ", "none", "gap: no answer")])
    return chart


def _roles(
    seen: Sequence[Mark], window: Window, name: str
) -> tuple[list[tuple[float, float]], list[tuple[float, float]]]:
    """Return the periods in which a replica led, and those in which it followed. Each observation is valid until the
    next one."""
    led: list[tuple[float, float]] = []
    followed: list[tuple[float, float]] = []
    ends = [*(mark.at_ns for mark in seen[1:]), window.end_ns]
    for mark, end_ns in zip(seen, ends, strict=True):
        if str(mark.detail.get("roles", {}).get(name, "silent")) in _NO_ROLE:
            continue
        stretches = led if name == mark.detail.get("leader") else followed
        begin_s, end_s = max(0.0, _since(window, mark.at_ns)), _since(window, min(end_ns, window.end_ns))
        if stretches and stretches[-1][1] >= begin_s - 0.001:
            stretches[-1] = stretches[-1][0], end_s
        elif end_s > begin_s:
            stretches.append((begin_s, end_s))
    return led, followed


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
        names = list(now.values())
        more = [f"{len(names) - _SAID_MAX} more"] if len(names) > _SAID_MAX else []
        said.append((at_s, "; ".join([*names[:_SAID_MAX], *more]) or "nothing"))
    return said


def _writes(
    seconds: Sequence[AvailabilitySecond], step_s: int, window: Window, broken: Iterable[tuple[float, float]]
) -> Chart:
    """Draw the number of acknowledged writes for each second."""
    whole = whole_s(window)
    most = max((second.writes_acknowledged / step_s for second in seconds), default=0)
    chart = Chart("Writes acknowledged, per second", whole, AxisScale(0, 1.05 * most or 1), height_rem=7, name="writes")
    chart.shade(broken)
    shapes = [
        (second.at_s + 0.05 * step_s, min(second.at_s + 0.95 * step_s, whole), 0.0, second.writes_acknowledged / step_s)
        for second in seconds
        if second.writes_acknowledged and second.at_s + 0.05 * step_s < whole
    ]
    chart.columns(shapes, _WRITE)
    chart.say([(second.at_s, f"{second.writes_acknowledged / step_s:g} per second") for second in seconds])
    return chart


def _answered(
    seconds: Sequence[AvailabilitySecond], step_s: int, window: Window, broken: Iterable[tuple[float, float]]
) -> Chart:
    """Draw the share of operations that were answered."""
    chart = Chart(
        "Answered requests of all clients, %", whole_s(window), AxisScale(0, 105), height_rem=4.5, name="answered"
    )
    chart.shade(broken)
    known = [(second.at_s, 100 * part) for second in seconds if (part := second.availability) is not None]
    whole = whole_s(window)
    chart.line([(min(s, whole), part) for at_s, part in known for s in (at_s, at_s + step_s)], _READ)
    chart.say([(at_s, f"{part:.4g} %") for at_s, part in known])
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
        parts = [f"at most {slowest[at]:.3g} ms"] if at in slowest else []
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


def _label(text: str) -> str:
    """Shorten a text and replace characters that cannot be displayed."""
    printable = "".join(char if char.isprintable() else "\N{REPLACEMENT CHARACTER}" for char in text)
    return printable if len(printable) <= _LABEL_CHARS_MAX else printable[: _LABEL_CHARS_MAX - 1] + "…"
