"""Measures and judges how the URLs of an application answered."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Final

from chaos.history import Op, Stalled
from chaos.judge.availability import Window
from chaos.judge.budgets import TrialBudgets
from chaos.judge.findings import Finding, Verdict, judge
from chaos.judge.stalls import doubted, spoiled_by_stall

__all__ = [
    "KEPT",
    "NEW",
    "OUTAGE_REQUESTS_MIN",
    "SLOW",
    "URL_PARTS",
    "UrlResult",
    "described_failures",
    "is_answer",
    "only_client",
    "only_requests_urls",
    "shown_url",
    "shown_urls",
    "steady_urls",
    "url_findings",
    "url_results",
]  # fmt: skip

#: The parts of requests: on a new connection, on a kept connection, and sent slowly on a new connection.
NEW, KEPT, SLOW = "url-new", "url-kept", "url-slow"
URL_PARTS: Final = (NEW, KEPT, SLOW)
#: An outage has at least this many failed requests without a good answer between them. Shorter series are common while
#: only one of several pods fails.
OUTAGE_REQUESTS_MIN: Final = 5


@dataclass(frozen=True, slots=True)
class UrlResult:
    """How one URL answered in a window. The times leave out slow requests, because these span several seconds.

    Attributes:
        downtime_s: the sum of the outages. An outage lasts from one good answer to the next, less the usual time
            between two requests, if at least five requests were sent in vain between these answers.
        failing_s: from the sending of the first failed request to that of the last.
        errors: error -> number of requests, the most frequent first.
    """

    url: str
    requests: int
    failed: int
    failed_by_part: Mapping[str, int]
    downtime_s: float
    failing_s: float
    errors: Mapping[str, int]


def only_requests_urls(workload: Collection[str]) -> bool:
    """Report whether a load requests URLs or only records objects, and uses no keys. The rules for keys do not apply
    to such a load."""
    return ("urls" in workload or set(workload) == {"objects"}) and not {"kv", "watch", "txn", "lease", "lock"} & set(
        workload
    )


def shown_url(url: str) -> str:
    """Return a URL for messages. Its query is left out, because it may contain a token. A result of
    :func:`shown_urls` keeps its number."""
    base, _, query = url.partition("?")
    return url if re.fullmatch("…[0-9]{1,2}", query) else f"{base}?…" if query else base


def shown_urls(urls: Iterable[str]) -> dict[str, str]:
    """Return the name of each URL for messages. The position of a URL replaces its query."""
    return {url: f"{shown_url(url)}{n}" if url.partition("?")[2] else url for n, url in enumerate(urls, 1)}


def described_failures(urls: Iterable[str], errors: Mapping[str, str]) -> str:
    """Join the errors of some of these URLs into one line."""
    return "; ".join(f"{shown}: {errors[url]}" for url, shown in shown_urls(urls).items() if url in errors)


def is_answer(error: str) -> bool:
    """Report whether the error of a request is a server's answer, as opposed to a lost or silent connection."""
    return error.startswith(("status ", "gRPC status "))


def only_client(parts: Iterable[str]) -> str:
    """Return words that name the client if only the slow or only the kept one had failures, or an empty string."""
    names = {SLOW: ", only for the slow client", KEPT: ", only on kept connections"}
    return names.get("".join(set(parts)), "")


def url_results(ops: Iterable[Op], window: Window) -> dict[str, UrlResult]:
    """Return URL -> result, for the requests that began and ended in the window. Pass the window of a whole trial, so
    that the requests in progress at its fault count, and those that another trial broke do not."""
    by_url: dict[str, list[Op]] = {}
    for op in ops:
        if op.part in URL_PARTS and window.holds(op.call_ns) and window.holds(op.return_ns):
            by_url.setdefault(op.key, []).append(op)
    return {url: _result(url, own, window) for url, own in sorted(by_url.items())}


def _result(url: str, ops: Sequence[Op], window: Window) -> UrlResult:
    failed = [op for op in ops if op.outcome != "ok"]
    quick = [op for op in ops if op.part != SLOW]
    failed_ns = sorted(op.call_ns for op in quick if op.outcome != "ok")
    answers_ns = sorted(op.return_ns for op in quick if op.outcome == "ok")
    calls_ns = [op.call_ns for op in quick]
    spacing_s = (max(calls_ns, default=0) - min(calls_ns, default=0)) / 1e9 / max(1, len(quick) - 1)
    outages_s = [
        max(0.0, (end_ns - begin_ns) / 1e9 - spacing_s)
        for begin_ns, end_ns in pairwise([window.begin_ns, *answers_ns, window.end_ns])
        if bisect_left(failed_ns, end_ns) - bisect_left(failed_ns, begin_ns) >= OUTAGE_REQUESTS_MIN
    ]
    return UrlResult(
        url,
        requests=len(ops),
        failed=len(failed),
        failed_by_part=dict(Counter(op.part for op in failed)),
        downtime_s=round(sum(outages_s, 0.0), 3),
        failing_s=round((failed_ns[-1] - failed_ns[0]) / 1e9, 3) if failed_ns else 0.0,
        errors=dict(Counter(op.error for op in failed).most_common()),
    )


def url_findings(ops: Sequence[Op], window: Window, budgets: TrialBudgets, stalls: Sequence[Stalled]) -> list[Finding]:
    """Check the budgets for URLs in the window of a trial. The worst URL decides."""
    results = url_results(ops, window).values()
    requests = sum(result.requests for result in results)
    note = "; ".join(_described(result) for result in results if result.failed)
    findings = []
    for measure, most, strict, lenient in (
        ("failed", budgets.urls_failed, "no request to a URL failed", "at most {:g} requests to each URL failed"),
        ("failing_s", budgets.urls_failing_s, "", "requests to each URL failed for at most {:g} s"),
        ("downtime_s", budgets.urls_downtime_s, "no URL was down", "each URL was down for at most {:g} s"),
    ):
        if most is None:
            continue
        broken = [_described(result) for result in results if getattr(result, measure) > most]
        rule = strict if strict and not most else lenient.format(most)
        finding = judge(rule, requests, broken, note="" if broken else note)
        findings.append(_unless_doubtful(finding, ops, stalls, partial(_is_within, window, measure, most)))
    return findings or [judge("the URLs were requested", requests, [], note=note)]


def _is_within(window: Window, measure: str, most: float, ops: Iterable[Op]) -> bool:
    return all(getattr(result, measure) <= most for result in url_results(ops, window).values())


def _unless_doubtful(
    finding: Finding, ops: Sequence[Op], stalls: Sequence[Stalled], holds: Callable[[Iterable[Op]], bool]
) -> Finding:
    """Make a finding INCONCLUSIVE if its rule holds without the failures that stalls or the control may explain."""
    unspoiled = [replace(op, outcome="ok") if spoiled_by_stall(op, stalls) else op for op in ops]
    finding = doubted(finding, holds(unspoiled))
    certain = (replace(op, outcome="ok") if op.outcome == "info" else op for op in unspoiled)
    if finding.verdict is Verdict.FAIL and holds(certain):
        note = f"{'; '.join(finding.violations)}, but such requests also fail without a fault, or a node stalled"
        return Finding(finding.rule, Verdict.INCONCLUSIVE, finding.checked, note=note)
    return finding


def steady_urls(
    when: str, ops: Sequence[Op], window: Window, urls: Iterable[str], stalls: Sequence[Stalled]
) -> Finding:
    """Check that every URL answered in the steady period ``before`` the faults or ``after`` them.

    A failure counts only if the whole request was in the period, because the fault may hit a request in progress. A
    failure before the faults says nothing about them, so it is INCONCLUSIVE.
    """
    rule = f"every URL answered {when} the faults"
    own = [op for op in ops if op.part in URL_PARTS and window.touches(op)]
    failed = [op for op in own if op.outcome != "ok" and window.holds(op.call_ns) and window.holds(op.return_ns)]
    broken = [
        f"{shown_url(url)}: {result.failed} requests failed ({next(iter(result.errors))})"
        for url, result in url_results(failed, window).items()
    ]
    if broken and when == "after":
        return _unless_doubtful(judge(rule, len(own), broken), failed, stalls, partial(_is_within, window, "failed", 0))
    silent = sorted(set(urls) - {op.key for op in own if op.outcome == "ok"})
    if doubts := broken or [f"{shown_url(url)}: no answer in {window.seconds:.1f} s" for url in silent]:
        return Finding(rule, Verdict.INCONCLUSIVE, len(own), note="; ".join(doubts))
    return judge(rule, len(own), [], note=f"{len(own)} requests in {window.seconds:.1f} s")


def _described(result: UrlResult) -> str:
    during = f" within {result.failing_s:.1f} s" if result.failing_s else ""
    down = f", down for {result.downtime_s:.1f} s" if result.downtime_s else ""
    return (
        f"{shown_url(result.url)}: {result.failed} of {result.requests} failed{during}{down} "
        f"({next(iter(result.errors))}){only_client(result.failed_by_part)}"
    )
