"""Writes the result of an application's run as one screen of text, and as JSON."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final

from chaos.causes import AppResult, AppTrial, TrialCause, explain
from chaos.causes.cause import short
from chaos.causes.data import UNREAD_DATA
from chaos.history import History
from chaos.judge.findings import Verdict
from chaos.judge.verdict import Report
from chaos.report.dependencies import graph_lines
from controlplane.base.formats.text import printable
from controlplane.base.formats.wording import some_of
from controlplane.qd.cli_common.tables import table

__all__ = ["HEADINGS", "AppSummary", "app_as_dict", "cause_text", "render_app"]

COLUMNS: Final = 100
LINES: Final = 40
HEADINGS: Final = ("fault", "subject", "downtime", "failed requests", "result")
_SUBJECT_MAX: Final = 36
_NAMED_MAX: Final = 4
_PLURALS: Final = {"kill": "workloads", "rollout": "workloads", "drain": "nodes", "unplug": "nodes"}


@dataclass(frozen=True, slots=True)
class NumberedCause:
    """A cause with all objects that need the same change. ``cause`` is the first of them, and ``seen`` has the
    evidence for each."""

    number: int
    cause: TrialCause
    subjects: Sequence[str]
    seen: Sequence[str]


class AppSummary:
    """The parts of a result that the text and the HTML page share."""

    def __init__(self, result: AppResult) -> None:
        self.result = result
        causes = [cause for trial in result.trials for cause in trial.causes]
        names = [*(trial.subject for trial in result.trials), *(cause.subject for cause in causes)]
        one_namespace = len({name.partition("/")[0] for name in names if name.count("/") >= 2}) < 2
        self._name: Callable[[str], str] = short if one_namespace else str
        # The first trial that shows a cause of an object gives its change.
        first: dict[tuple[str, str], TrialCause] = {}
        for cause in causes:
            first.setdefault(cause.key, cause)
        groups: dict[tuple[str, str], list[TrialCause]] = {}
        for cause in sorted(first.values(), key=lambda cause: cause.id == "unknown"):
            groups.setdefault((cause.id, cause.change), []).append(cause)
        self.causes: list[NumberedCause] = []
        for number, same in enumerate(groups.values(), start=1):
            cause, subjects = same[0], [self._name(one.subject) for one in same if one.subject]
            seen = [f"{self._name(one.subject)}: " * (len(same) > 1) + one.evidence for one in same]
            if earlier := [one for one in self.causes if (one.subjects, one.cause.change) == (subjects, cause.change)]:
                cause = replace(cause, change=f"the same as for cause {earlier[0].number}")
            self.causes.append(NumberedCause(number, cause, subjects, seen))
        self._numbers = {cause.key: n for n, same in enumerate(groups.values(), start=1) for cause in same}

    def rows(self, fold: int = 0) -> list[tuple[str, list[str]]]:
        """Return the result and the cells of each row.

        Args:
            fold: which trials of one fault share a row. 0: none. 1: those that passed. 2: those with the same causes.
                3: those with the same verdict.
        """
        groups: dict[Hashable, list[AppTrial]] = {}
        for n, trial in enumerate(self.result.trials):
            alone = fold == 0 or (fold == 1 and trial.verdict is not Verdict.PASS)
            detail = n if alone else tuple(self._causes_of([trial])) if fold == 2 else None
            groups.setdefault((trial.fault, trial.result, detail), []).append(trial)
        faults = list(dict.fromkeys(trial.fault for trial in self.result.trials))
        ordered = sorted(groups.values(), key=lambda same: faults.index(same[0].fault))
        return [(same[0].result, self._row(same)) for same in ordered]

    def _causes_of(self, trials: Sequence[AppTrial]) -> list[int]:
        return sorted({self._numbers[cause.key] for trial in trials for cause in trial.causes})

    def _row(self, same: Sequence[AppTrial]) -> list[str]:
        first = same[0]
        subject = self._name(first.subject) if len(same) == 1 else f"{len(same)} {_PLURALS.get(first.fault, 'trials')}"
        downtime_s = max(trial.downtime_s for trial in same)
        numbers = [str(number) for number in self._causes_of(same)]
        effect = [
            f"{downtime_s:.1f} s" if downtime_s else "none",
            f"{sum(trial.failed for trial in same)} of {sum(trial.requests for trial in same)}",
        ]
        if first.fault == "restore" or not self.result.urls:
            effect = ["planned" if first.fault == "restore" else "-", "-"]
        return [first.fault, subject, *effect, f"cause {', '.join(numbers)}" if numbers else ""]

    def notes(self) -> list[tuple[str, str]]:
        """Return (label, sentence) for all that limits the result."""
        result = self.result
        is_pass = result.verdict is Verdict.PASS
        doubts: dict[str, list[str]] = {}
        for trial in result.trials:
            if trial.doubt:
                doubts.setdefault(trial.doubt, []).append(f"{trial.fault} {self._name(trial.subject)}")
        return [
            *(("Not tested", item) for item in result.untested if is_pass or not item.startswith(UNREAD_DATA)),
            *(("Warning", warning) for warning in result.warnings),
            *(("Inconclusive", f"{some_of(trials, 2)}: {doubt}") for doubt, trials in doubts.items()),
            *(("Note", item) for item in result.left_out),
            *(("Note", problem) for problem in result.problems),
            *(("On Kubernetes", note) for note in result.kubernetes),
        ]

    def verdict(self) -> str:
        """Return the sentence that follows the verdict."""
        results = Counter(trial.result for trial in self.result.trials)
        void = {"no pod": results.pop("no pod hit", 0), "idle pods": results.pop("idle pod", 0)}
        others = "".join(f"; {count} more hit {what}" for what, count in void.items() if count)
        has_answers = any(not one.url.startswith("tcp:") for one in self.result.urls)
        is_known = has_answers or any(trial.is_checked for trial in self.result.trials)
        claim = "the application survived" if is_known else "by open ports alone, it survived"
        return f"{claim} {results[Verdict.PASS.value]} of {results.total()} faults{others}"

    def judged(self) -> list[str]:
        """Return a phrase for each kind of evidence on which the verdict rests."""
        urls = [one.url for one in self.result.urls]
        kinds = {"http": "the status of GET", "grpc": "gRPC's health check at", "tcp": "only that a port was open at"}
        phrases = [
            f"{words} {some_of(own, _NAMED_MAX)}"
            for scheme, words in kinds.items()
            if (own := [url for url in urls if url.startswith(scheme)])
        ]
        is_checked = any(trial.is_checked for trial in self.result.trials)
        return [*phrases, "your --check" if is_checked else "not the stored data, which needs --check"]


def render_app(report: Report, history: History) -> str:
    """Return the result of an application's run in at most :data:`LINES` lines of :data:`COLUMNS` columns. A long
    result first folds its rows, then leaves out the evidence, and then the last causes and notes. The graph of
    dependencies comes on top."""
    summary = AppSummary(explain(report, history))
    verdict = [line for phrase in summary.judged() for line in _wrapped("Judged: ", phrase, 2)]
    verdict.append(f"verdict: {summary.result.verdict.value}, {summary.verdict()}")
    graph = _cut(graph_lines(summary.result, COLUMNS), 2 * LINES)
    room = LINES - 3 - len(verdict)
    for fold, brief in ((0, False), (1, False), (2, False), (3, False), (3, True)):
        rows, causes, notes = _table(summary, fold), _causes(summary, brief=brief), _notes(summary, brief=brief)
        if len(rows) + len(causes) + len(notes) <= room:
            break
    notes = _cut(notes, max(6, room - len(rows) - len(causes)))
    causes = _cut(causes, room - len(rows) - len(notes))
    return "\n\n".join("\n".join(part) for part in (graph, rows, causes, notes, verdict) if part)


def _table(summary: AppSummary, fold: int) -> list[str]:
    rows = [
        [fault, _ellipsis(printable(subject), _SUBJECT_MAX), downtime, failed, f"{verdict}  {causes}"]
        for verdict, (fault, subject, downtime, failed, causes) in summary.rows(fold)
    ]
    return [_ellipsis(line, COLUMNS) for line in table([h.upper() for h in HEADINGS], rows, gap=2).splitlines()]


def _causes(summary: AppSummary, *, brief: bool) -> list[str]:
    lines = []
    for one in summary.causes:
        cause = one.cause
        subjects = f": {some_of(one.subjects, _NAMED_MAX)}" if one.subjects else ""
        lines += _wrapped(f"{one.number}. ", cause.title + subjects, 2)
        if not brief or cause.id == "unknown":
            lines += [line for seen in one.seen[:_NAMED_MAX] for line in _wrapped("   Seen:   ", seen, 3)]
        lines += _wrapped("   Look:   " if cause.id == "unknown" else "   Change: ", cause.change, 7)
    return lines


def _notes(summary: AppSummary, *, brief: bool) -> list[str]:
    return [line for label, text in summary.notes() for line in _wrapped(f"{label}: ", text, 2 if brief else 3, "  ")]


def _wrapped(label: str, text: str, most: int, indent: str = "") -> list[str]:
    return textwrap.wrap(
        printable(text), COLUMNS, initial_indent=label, subsequent_indent=indent or " " * len(label), max_lines=most,
        placeholder=" …", break_on_hyphens=False,
    )  # fmt: skip


def _cut(lines: list[str], most: int) -> list[str]:
    """Keep at most ``most`` lines, and cut only before a line that is not indented."""
    if len(lines) <= most:
        return lines
    end = max((n for n, line in enumerate(lines[:most]) if not line.startswith(" ")), default=0)
    return [*lines[:end], f"… and {sum(not line.startswith(' ') for line in lines[end:])} more in report.html"]


def _ellipsis(text: str, most: int) -> str:
    return text if len(text) <= most else f"{text[: most - 1]}…"


def cause_text(cause: TrialCause) -> str:
    """Return a cause with its evidence and its change, in three lines."""
    subject = f": {cause.subject}" if cause.subject else ""
    label = "Look" if cause.id == "unknown" else "Change"
    return f"{cause.title}{subject}\nSeen: {cause.evidence}\n{label}: {cause.change}"


def app_as_dict(result: AppResult) -> dict[str, Any]:
    """Return the result as values that JSON can represent."""
    trials = [
        {
            **asdict(t),
            "verdict": t.verdict.value,
            "skipped": t.result != t.verdict.value,
            "causes": [{**asdict(c), "title": c.title} for c in t.causes],
        }
        for t in result.trials
    ]
    return {**asdict(result), "verdict": result.verdict.value, "trials": trials}
