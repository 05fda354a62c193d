"""Compares verdicts with the truth."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from tests.calibration.cases import Case

PASSED, NAMED, UNNAMED = "right PASS", "right FAIL, cause named", "right FAIL, cause not named"
FALSE_PASS, FALSE_FAIL, INCONCLUSIVE = "false PASS", "false FAIL", "inconclusive"
CRASHED, UNSUPPORTED = "crashed or hung", "not in this release"
#: The allowed runs in a hundred.
_LIMITS = {FALSE_PASS: 0, FALSE_FAIL: 2, INCONCLUSIVE: 10, CRASHED: 0}


def score(case: Case, verdict: str, causes: Collection[str]) -> str:
    """Classify the result of a run. ``verdict`` is empty if the command gave none."""
    if verdict == "PASS":
        return FALSE_PASS if case.is_planted else PASSED
    if verdict == "FAIL":
        return FALSE_FAIL if not case.is_planted else NAMED if case.defect in causes else UNNAMED
    return INCONCLUSIVE if verdict == "INCONCLUSIVE" else CRASHED


def summary(results: Iterable[tuple[Case, str]]) -> tuple[str, bool]:
    """Return the figures, and whether they are within the limits. An inconclusive run has not named its cause."""
    results = list(results)
    counts = Counter(one for _, one in results)
    played = [case for case, one in results if one != UNSUPPORTED]
    planted = sum(case.is_planted for case in played)
    busy, on_machines = sum(case.is_busy for case in played), sum(case.on_machines for case in played)
    lines = [
        f"{len(played)} runs: {planted} with a defect, {busy} busy, {on_machines} on machines",
        *(f"{name}: {counts[name]} (at most {most} %)" for name, most in _LIMITS.items()),
        f"planted cause named: {counts[NAMED]} of {planted} (at least 90 %)",
        *([f"{UNSUPPORTED}: {counts[UNSUPPORTED]} more"] if counts[UNSUPPORTED] else []),
    ]
    is_within = all(100 * counts[name] <= most * len(played) for name, most in _LIMITS.items())
    return "\n".join(lines), bool(played) and is_within and 10 * counts[NAMED] >= 9 * planted
