"""Prepares the logs of the processes for the HTML page of a run. The lines of all processes are sorted by time and
divided into sections, so that readers can find the lines of any moment.

The page must stay small enough for a browser, so it contains only a part of the logs. Sections in which a fault was
injected come first, and among them those of trials that did not pass. The page says how many sections are missing; the
complete logs are in the folder of the run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

from chaos.history import Header
from chaos.judge.availability import Window
from chaos.judge.findings import Verdict
from chaos.report.plots import FaultSpan, whole_s
from controlplane.qd.console.log_text import plain_log

__all__ = ["LogExcerpt", "LogLines", "logged"]

_CHARS_MAX: Final = 1_500_000
_STRETCHES_MAX: Final = 20
_STEPS_S: Final = (1, 2, 5, 10, 20, 30, 60, 120, 300, 600, 1200, 1800, 3600, 7200, 14400)
_LINES_MAX: Final = 400
_LINE_CHARS_MAX: Final = 600
#: Number of last lines that are shown of a log whose times cannot be matched with the run.
_TAIL_LINES: Final = 80
#: Log lines within this time after a fault count as its effects.
_AFTER_S: Final = 3.0
_ORDER: Final = (Verdict.FAIL, Verdict.INCONCLUSIVE, Verdict.PASS, None)


@dataclass(frozen=True, slots=True)
class LogLines:
    """The log lines between two seconds of the run.

    ``clock`` is the wall-clock time at its begin. ``broken`` has the faults that were injected in it. ``lines`` is the
    number of its lines, and ``text`` contains the first of them.
    """

    begin_s: float
    end_s: float
    clock: str
    broken: Sequence[str]
    lines: int
    text: str


@dataclass(frozen=True, slots=True)
class LogExcerpt:
    """The logs for the page. ``note`` describes what is shown and what is missing. ``ends`` maps each process to the
    last lines of its log, if the wall-clock time of the run is unknown."""

    note: str
    stretches: Sequence[LogLines] = ()
    ends: Mapping[str, str] | None = None


def logged(
    header: Header,
    window: Window,
    faults: Sequence[FaultSpan],
    verdicts: Mapping[tuple[str, int], Verdict],
    logs: Mapping[str, str],
    *,
    chars_max: int = _CHARS_MAX,
) -> LogExcerpt | None:
    """Select the log lines for the page. Return None if there are no logs.

    Args:
        verdicts: verdict of each trial, by experiment and number.
        logs: name of a process -> the end of its log.
        chars_max: maximum number of characters. One section is always shown, even if it is longer.
    """
    if not logs:
        return None
    logs = {name: plain_log(text) for name, text in logs.items()}
    began = _began(header, window)
    if began is None:
        note = (
            "The recording has no wall-clock time, so log lines cannot be aligned with the charts. These are the "
            "last lines of each log."
        )
        ends = {
            name: "\n".join(line[:_LINE_CHARS_MAX] for line in text.splitlines()[-_TAIL_LINES:])
            for name, text in logs.items()
            if text.strip()
        }
        return LogExcerpt(note, ends=ends)
    whole = whole_s(window)
    step_s = next((step for step in _STEPS_S if whole / step <= _STRETCHES_MAX), whole / _STRETCHES_MAX)
    found: dict[int, list[tuple[float, str]]] = {}
    for name, text in logs.items():
        for at_s, line in _timed(text, began):
            if 0 <= at_s <= whole:
                found.setdefault(int(at_s / step_s), []).append((at_s, f"{at_s:8.3f}  {name}  {line}"))
    made: dict[int, LogLines] = {}
    room = chars_max
    # The most important sections are added first.
    for n in sorted(found, key=lambda n: (_rank(n * step_s, step_s, faults, verdicts), n)):
        stretch = _stretch(n * step_s, step_s, began, faults, found[n])
        room -= len(stretch.text)
        if room < 0 and made:
            break
        made[n] = stretch
    note = "The logs of all processes, by seconds of the run."
    if not found:
        note = "No process logged a line during the run, or the logs were not kept."
    if left_out := len(found) - len(made):
        note += f" {left_out} of {len(found)} stretches are left out; all that was kept is in logs/ beside this page."
    return LogExcerpt(note, [made[n] for n in sorted(made)])


def _began(header: Header, window: Window) -> datetime | None:
    """Return the wall-clock time at which the run began, or None if the history does not contain a valid one."""
    if not header.anchor_ns:
        return None
    try:
        return datetime.fromtimestamp((header.anchor_wall_ms + (window.begin_ns - header.anchor_ns) / 1e6) / 1e3, UTC)
    except OverflowError, ValueError, OSError:
        return None


def _rank(
    begin_s: float, step_s: float, faults: Sequence[FaultSpan], verdicts: Mapping[tuple[str, int], Verdict]
) -> int:
    """Return the priority of a section: 0 if a fault of a failed trial took effect in it, and the highest number if no
    fault did."""
    near = [
        _ORDER.index(verdicts.get((fault.experiment, fault.n), Verdict.INCONCLUSIVE))
        for fault in faults
        if fault.begin_s < begin_s + step_s and begin_s < fault.begin_s + _AFTER_S
    ]
    return min(near, default=_ORDER.index(None))


def _stretch(
    begin_s: float, step_s: float, began: datetime, faults: Sequence[FaultSpan], lines: list[tuple[float, str]]
) -> LogLines:
    # Sort only by time, so that lines of one process with the same millisecond keep their order.
    lines.sort(key=lambda line: line[0])
    shown = [line[:_LINE_CHARS_MAX] for _, line in lines[:_LINES_MAX]]
    more = [f"… {len(lines) - len(shown)} more lines"] if len(lines) > len(shown) else []
    clock = (began + timedelta(seconds=begin_s)).strftime("%H:%M:%S")
    broken = list(dict.fromkeys(fault.name for fault in faults if begin_s <= fault.begin_s < begin_s + step_s))
    return LogLines(begin_s, begin_s + step_s, clock, broken, len(lines), "\n".join([*shown, *more]))


def _timed(text: str, began: datetime) -> Iterator[tuple[float, str]]:
    """Return each line with its time in seconds since the run began. A line without a time gets that of the previous
    line."""
    at_s = -1.0
    for line in text.splitlines():
        stamp, _, rest = line.partition(" ")
        if len(stamp) == len("2026-01-01T00:00:00.000Z") and stamp[10] == "T" and stamp[-1] == "Z":
            try:
                at_s = (datetime.fromisoformat(f"{stamp[:-1]}+00:00") - began).total_seconds()
            except ValueError:
                rest = line
        else:
            rest = line
        yield at_s, rest
