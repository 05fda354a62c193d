"""The figures that several parts of a report show. Each is computed and formatted only here."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from chaos.judge.availability import AvailabilitySecond
from chaos.judge.findings import Verdict
from chaos.judge.verdict import Report, TrialReport

__all__ = ["checks_by_verdict", "decimal", "failed_requests", "percent", "worst_availability", "writes_acknowledged"]


def decimal(value: float, digits: int = 2) -> str:
    """Format a number with at most this many decimal places (at least one), and without an exponent."""
    return f"{value:,.{digits}f}".rstrip("0").rstrip(".")


def percent(share: float) -> float:
    """Convert a share to percent. Only the whole is rounded to 100."""
    return 100.0 if share == 1 else min(99.99, round(100 * share, 2))


def checks_by_verdict(report: Report) -> Counter[Verdict]:
    """Count the checks of a run. A check without data has neither passed nor failed."""
    findings = [*report.findings, *(finding for trial in report.trials for finding in trial.findings)]
    return Counter(finding.verdict for finding in findings if not finding.is_skipped)


def writes_acknowledged(trials: Iterable[TrialReport]) -> int:
    """Count the writes that were acknowledged during these trials."""
    return sum(trial.served.writes_acknowledged for trial in trials)


def failed_requests(trials: Iterable[TrialReport]) -> tuple[int, int]:
    """Count the failed requests to the application, and all of them."""
    served = [trial.served for trial in trials]
    return sum(one.http_requests_failed for one in served), sum(one.http_requests for one in served)


def worst_availability(seconds: Iterable[AvailabilitySecond]) -> float | None:
    """Return the lowest availability of these seconds in percent, or None if they had no operations."""
    known = [share for second in seconds if (share := second.availability) is not None]
    return percent(min(known)) if known else None
