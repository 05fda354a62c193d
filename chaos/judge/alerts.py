"""Judges the alerts that Prometheus raised during a trial.

A monitored trial has the detail ``monitoring`` in its ``begin`` mark, and a mark ``monitored`` for each poll of
Prometheus. No trial waits for a long ``for:``. Instead, an alert *fires* here when Prometheus says so, or when it has
been pending for :data:`HOLD_S`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from typing import Any, Final

from chaos.history import Mark
from chaos.judge.findings import Finding, Verdict, judge

__all__ = ["HOLD_S", "MONITORED", "VICTIM", "AlertSpan", "ExpectedAlert", "TrialAlerts", "alert_spans"]

MONITORED: Final = "monitored"
HOLD_S: Final = 5.0
#: An expected label with this value must name a victim of the trial.
VICTIM: Final = "$victim"
#: Labels that all series of a run share, or that repeat another label.
_UNSHOWN: Final = ("alertname", "cluster", "job", "instance")


def _described(name: str, labels: Mapping[str, str]) -> str:
    shown = ", ".join(f"{key}={value}" for key, value in sorted(labels.items()))
    return f"{name}{{{shown}}}" if shown else name


@dataclass(frozen=True, slots=True)
class ExpectedAlert:
    """An alert that must fire with at least these labels. An ``optional`` one only may fire."""

    alert: str
    labels: Mapping[str, str] = field(default_factory=dict)
    optional: bool = False

    def __str__(self) -> str:
        return _described(self.alert, self.labels)


@dataclass(frozen=True, slots=True)
class AlertSpan:
    """An alert from the moment at which it became pending until the last poll that showed it."""

    labels: Mapping[str, str]
    begin_ns: int
    last_ns: int
    for_s: float
    was_firing: bool
    has_ended: bool = True

    @property
    def name(self) -> str:
        return self.labels["alertname"]

    @property
    def is_critical(self) -> bool:
        return self.labels.get("severity") == "critical"

    def fires(self, hold_s: float = HOLD_S) -> bool:
        return self.was_firing or (self.last_ns - self.begin_ns) / 1e9 >= hold_s

    def __str__(self) -> str:
        return _described(self.name, {key: value for key, value in self.labels.items() if key not in _UNSHOWN})


def alert_spans(marks: Iterable[Mark]) -> list[AlertSpan]:
    """Return the alerts that the polls among these marks show, the earliest first."""
    spans: dict[tuple[int, frozenset[tuple[str, str]]], AlertSpan] = {}
    last_ns = 0
    for poll in (mark.detail for mark in marks if mark.name == MONITORED):
        last_ns = poll["asked_ns"]
        for one in poll["alerts"]:
            span = AlertSpan(one["labels"], one["since_ns"], last_ns, one["for_s"], one["is_firing"])
            spans[span.begin_ns, frozenset(span.labels.items())] = span
    found = (replace(span, has_ended=span.last_ns < last_ns) for span in spans.values())
    return sorted(found, key=lambda span: span.begin_ns)


class TrialAlerts:
    """The alerts of a monitored trial, from its marks so far. The first mark is ``begin``."""

    def __init__(self, marks: Sequence[Mark]) -> None:
        monitoring = marks[0].detail["monitoring"]
        faults = [mark for mark in marks if mark.name == "fault"]
        self.slack = float(monitoring["slack"])
        self._marks = marks
        self._rules: Sequence[str] = monitoring["rules"]
        self._expected = [ExpectedAlert(**one) for one in monitoring["alerts"]]
        self._spans = alert_spans(marks)
        self._fault_ns = next((mark.at_ns for mark in faults if not mark.detail.get("prepares")), marks[-1].at_ns)
        self._victims = {victim.removeprefix("pod/") for mark in faults for victim in mark.detail["victims"]}

    def missing(self) -> list[ExpectedAlert]:
        """Return the alerts that must fire, and have not fired since the fault."""
        fired = [span for span in self._spans if span.begin_ns >= self._fault_ns and span.fires()]
        return [one for one in self._expected if not (one.optional or any(self._fits(one, span) for span in fired))]

    def lasting(self) -> list[AlertSpan]:
        """Return the alerts of the last poll, except those that were there before the fault."""
        return [span for span in self._spans if not span.has_ended and span.begin_ns >= self._fault_ns]

    def findings(self) -> list[Finding]:
        """Judge a trial that has ended."""
        polls = [mark for mark in self._marks if mark.name == MONITORED]
        errors = dict.fromkeys(error for poll in polls for error in poll.detail["errors"])
        unexpected = [
            f"{span}, pending {self._when(span)}"
            for span in self._spans
            if span.is_critical and span.fires(self.slack * HOLD_S)
            if not any(self._fits(one, span) for one in self._expected)
        ]
        findings = [
            self._watched(polls),
            judge("Prometheus could evaluate every rule", len(self._rules), errors),
            judge("no unexpected critical alert fired", len(polls), unexpected),
        ]
        if required := sum(not one.optional for one in self._expected):
            findings.append(judge("the expected alerts fired", required, map(self._why_missing, self.missing())))
        if any(mark.name == "recovered" for mark in self._marks):
            older = [str(span) for span in self._spans if not span.has_ended and span.begin_ns < self._fault_ns]
            left = [f"{span}, pending {self._when(span)}" for span in self.lasting()]
            note = f"not judged, because older than the fault: {', '.join(older[:5])}" if older else ""
            findings.append(judge("the alerts ended after the recovery", len(polls), left, note=note))
        return findings

    def figures(self) -> list[dict[str, Any]]:
        """Describe each alert for the report. Times are in seconds since the first fault."""
        return [
            {
                "alert": str(span),
                "labels": dict(span.labels),
                "for_s": span.for_s,
                "fired": span.fires(),
                "pending_s": round((span.begin_ns - self._fault_ns) / 1e9, 1),
                "ended_s": round((span.last_ns - self._fault_ns) / 1e9, 1) if span.has_ended else None,
            }
            for span in self._spans
        ]

    def _fits(self, expected: ExpectedAlert, span: AlertSpan) -> bool:
        return span.name == expected.alert and all(
            span.labels.get(key, "") in (self._victims if value == VICTIM else {value})
            for key, value in expected.labels.items()
        )

    def _when(self, span: AlertSpan) -> str:
        after_s = (span.begin_ns - self._fault_ns) / 1e9
        return f"{abs(after_s):.1f} s {'before' if after_s < 0 else 'after'} the fault"

    def _why_missing(self, expected: ExpectedAlert) -> str:
        if expected.alert not in self._rules:  # only in histories up to 0.10.0
            return f"{expected}: no rule has this name; correct the rules, or `alerts` in the experiment"
        same = [span for span in self._spans if span.name == expected.alert]
        if not same:
            return f"{expected} was never pending"
        span = next((one for one in reversed(same) if self._fits(expected, one)), None)
        if span is None:
            return f"{expected} was pending only with other labels, such as {_described('', same[-1].labels)}"
        if span.begin_ns < self._fault_ns:
            return f"{expected} was already pending {self._when(span)}"
        return f"{expected} was pending for less than {HOLD_S:g} s; the probe alerts_fire keeps a fault until then"

    def _watched(self, polls: Sequence[Mark]) -> Finding:
        """Check that no alert could fire and end between two polls."""
        times_ns = [mark.at_ns for mark in (self._marks[0], *polls, self._marks[-1])]
        blind_s = max(later - earlier for earlier, later in pairwise(times_ns)) / 1e9
        rule = "Prometheus answered throughout"
        if blind_s > self.slack * HOLD_S:
            note = f"no answer for {blind_s:.1f} s; on a busy machine, use --slack"
            return Finding(rule, Verdict.INCONCLUSIVE, len(polls), note=note)
        return judge(rule, len(polls), [])
