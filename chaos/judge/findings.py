"""The results of rules: how often a rule was checked, and its violations."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

__all__ = ["Finding", "Verdict", "judge", "skipped", "speed_goal", "worst"]

_SHOWN: Final = 5


class Verdict(Enum):
    """The verdict of a rule or a run. PASS requires that the rule was really checked. A check without data is
    INCONCLUSIVE."""

    PASS = "PASS"  # noqa: S105 - a verdict, not a password
    FAIL = "FAIL"
    INCONCLUSIVE = "INCONCLUSIVE"


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one rule. ``violations`` has the first few violations as text, and ``violated`` counts all of
    them. ``is_speed`` is set by :func:`speed_goal`; all other findings concern safety."""

    rule: str
    verdict: Verdict
    checked: int
    violated: int = 0
    violations: tuple[str, ...] = ()
    note: str = ""
    is_speed: bool = False

    @property
    def is_skipped(self) -> bool:
        """Whether the rule did not apply to this run. It then spoils no verdict, but no report shows it as passed."""
        return self.verdict is Verdict.PASS and not self.checked


def judge(rule: str, checked: int, violations: Iterable[str], *, at_least: int = 1, note: str = "") -> Finding:
    """Return FAIL if there is a violation, INCONCLUSIVE if fewer than ``at_least`` items were checked, and PASS
    otherwise."""
    broken = tuple(violations)
    if broken:
        return Finding(rule, Verdict.FAIL, checked, len(broken), broken[:_SHOWN], note)
    if checked < at_least:
        why = f"checked on {checked}, but at least {at_least} are needed"
        return Finding(rule, Verdict.INCONCLUSIVE, checked, note=f"{note}; {why}" if note else why)
    return Finding(rule, Verdict.PASS, checked, note=note)


def skipped(rule: str, note: str) -> Finding:
    """Return the finding of a rule that this run does not judge."""
    return Finding(rule, Verdict.PASS, 0, note=note)


def speed_goal(finding: Finding, *, happened: bool = True) -> Finding:
    """Mark a finding that only limits how long an event took. If the event never ``happened``, the cluster is broken
    and not merely slow, so the finding still concerns safety."""
    return replace(finding, is_speed=happened)


def worst(verdicts: Iterable[Verdict]) -> Verdict:
    """Return the combined verdict: FAIL if any verdict is FAIL, and INCONCLUSIVE if there are no verdicts."""
    found = set(verdicts)
    for verdict in (Verdict.FAIL, Verdict.INCONCLUSIVE, Verdict.PASS):
        if verdict in found:
            return verdict
    return Verdict.INCONCLUSIVE
