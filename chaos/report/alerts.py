"""The alerts of a monitored run: their chart, and their lines in the short report."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from chaos.history import History
from chaos.judge.alerts import HOLD_S, AlertSpan, alert_spans
from chaos.judge.availability import Window
from chaos.judge.verdict import TrialReport
from chaos.report.chart import AxisScale, Chart

__all__ = ["alert_chart", "alert_facts"]

_CRITICAL, _OTHER = "var(--bad)", "var(--other)"
_ROWS_MAX: Final = 20
_LINES_MAX: Final = 6
_ROW_REM: Final = 1.5


def alert_chart(
    history: History, window: Window, whole_s: float, broken: Iterable[tuple[float, float]]
) -> Chart | None:
    """Draw a row for each alert, in front of the faults. Return None if the run had no alert."""
    rows: dict[str, list[AlertSpan]] = {}
    for span in sorted(alert_spans(history.marks), key=lambda span: not span.is_critical):
        rows.setdefault(str(span), []).append(span)
    if not rows:
        return None

    def since_s(at_ns: int) -> float:
        return max(0.0, (at_ns - window.begin_ns) / 1e9)

    shown = list(rows.items())[:_ROWS_MAX]
    title = "Alerts" + (f", {len(shown)} of {len(rows)}" if len(rows) > len(shown) else "")
    height_rem = _ROW_REM * len(shown) + 0.5
    chart = Chart(title, whole_s, AxisScale(-len(shown), 0), height_rem=height_rem, name="alerts", rows=[])
    chart.shade(broken)
    for row, (text, spans) in enumerate(shown):
        colour = _CRITICAL if spans[0].is_critical else _OTHER
        for span in spans:
            ends = [(since_s(span.begin_ns), since_s(span.last_ns))]
            chart.bars(ends, -row - 0.9, -row - 0.1, colour, 0.4 if span.fires() else 0.15)
        chart.label(since_s(spans[0].begin_ns), -row - 0.5, text)
    every = [span for _, spans in shown for span in spans]
    moments = sorted({window.begin_ns, *(at for span in every for at in (span.begin_ns, span.last_ns + 1))})
    active = ({span.name for span in every if span.begin_ns <= at <= span.last_ns} for at in moments)
    chart.say([(since_s(at), ", ".join(sorted(names)) or "none") for at, names in zip(moments, active, strict=True)])
    chart.legend([("▬", _CRITICAL, "critical"), ("▬", _OTHER, "other"), (" ", "none", f"pale: under {HOLD_S:g} s")])
    return chart


def alert_facts(trials: Sequence[TrialReport]) -> Iterator[tuple[str, str]]:
    """Yield a label and a text for each alert that fired in the first monitored trial."""
    for trial in [one for one in trials if "alerts" in one.observed][:1]:
        fired = [one for one in trial.observed["alerts"] if one["fired"]]
        for one in fired[:_LINES_MAX]:
            when = f"{abs(one['pending_s']):g} s {'before' if one['pending_s'] < 0 else 'after'} the fault"
            ended = "not ended" if one["ended_s"] is None else f"until {one['ended_s']:g} s"
            yield "alert", f"{one['alert']}: pending {when}, {ended}; for: {one['for_s']:g}s"
        if len(fired) > _LINES_MAX:
            yield "alerts", f"{len(fired) - _LINES_MAX} more are in the report"
        if not fired:
            yield "alerts", "none fired"
