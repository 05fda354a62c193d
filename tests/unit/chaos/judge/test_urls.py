"""The measures and rules for the URLs of an application."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from chaos.history import Header, History, Mark, Op, Stalled
from chaos.judge.availability import Window
from chaos.judge.budgets import with_slack
from chaos.judge.findings import Verdict
from chaos.judge.urls import NEW, SLOW, url_results
from chaos.judge.verdict import Report, judge_history

URL = "http://shop.example/cart?token=secret"


def ns(seconds: float) -> int:
    return round(seconds * 1e9)


def request(at_s: float, took_s: float = 0.001, error: str = "", part: str = NEW) -> Op:
    return Op(1, "p", "http", "e", URL, ns(at_s), ns(at_s + took_s), "fail" if error else "ok", error=error, part=part)


def requests(fails: Callable[[int], bool] = lambda _: False, failure_s: float = 0.001) -> list[Op]:
    """Ten requests a second for 10 s. ``fails`` gets the number of a request."""
    return [request(n / 10, failure_s, "refused") if fails(n) else request(n / 10) for n in range(100)]


def judged(ops: list[Op], stalls: Sequence[Stalled] = (), urls: Sequence[str] = (URL,), **budgets: Any) -> Report:
    """Judge a trial with one steady second before its fault and one after its recovery."""
    marks = [
        Mark("kill", 1, "begin", 0, {"workload": ["urls"], "budgets": budgets, "urls": list(urls)}),
        Mark("kill", 1, "fault", ns(1), {"id": 1, "fault": "kill"}),
        Mark("kill", 1, "recovered", ns(9), {}),
        Mark("kill", 1, "observed", ns(10), {}),
        Mark("run", 1, "run-ended", ns(10), {}),
    ]
    return judge_history(History(Header("run", "/chaos/", "", []), ops=ops, marks=marks, stalls=list(stalls)))


@pytest.mark.parametrize("failure_s", [0.001, 2.0])
def test_downtime_is_the_same_for_refused_and_unanswered_requests(failure_s: float) -> None:
    result = url_results(requests(lambda n: 20 <= n < 50, failure_s), Window(0, ns(10)))[URL]
    assert (result.requests, result.failed, result.downtime_s, result.failing_s) == (100, 30, 3.0, 2.9)
    assert (result.failed_by_part, result.errors) == ({NEW: 30}, {"refused": 30})


def test_partial_failure_is_no_downtime() -> None:
    result = url_results(requests(lambda n: 20 <= n < 50 and n % 3 > 0), Window(0, ns(10)))[URL]
    assert (result.failed, result.downtime_s, result.failing_s) == (20, 0.0, 2.9)


def test_slow_requests_neither_hide_nor_lengthen_an_outage() -> None:
    slow = [request(n / 4, 2, part=SLOW) for n in range(8)] + [request(0.5, 1.5, "closed", SLOW)]
    result = url_results(requests(lambda n: 20 <= n < 50) + slow, Window(0, ns(10)))[URL]
    assert (result.failed, result.downtime_s, result.failing_s) == (31, 3.0, 2.9)


def test_a_trial_that_only_requests_urls_can_pass() -> None:
    assert judged(requests(), urls_failed=0).verdict is Verdict.PASS


def test_a_request_in_progress_at_the_fault_counts_for_the_fault() -> None:
    ops = [*requests(), request(0.5, 1, "closed", SLOW)]
    assert judged(ops, urls_failed=0).verdict is Verdict.FAIL
    assert judged(ops, urls_failing_s=1).verdict is Verdict.PASS


def test_requests_that_began_before_the_trial_or_ended_after_it_do_not_count() -> None:
    ops = [*requests(), request(-0.5, 2, "closed", SLOW), request(9.5, 2, "closed", SLOW)]
    assert judged(ops, urls_failed=0).verdict is Verdict.PASS


def test_failures_before_the_fault_are_inconclusive_and_those_after_the_recovery_fail() -> None:
    assert judged(requests(lambda n: n == 3), urls_failed=0).verdict is Verdict.INCONCLUSIVE
    assert judged(requests(lambda n: n == 95), urls_failed=5).verdict is Verdict.FAIL


def test_a_url_that_was_never_requested_is_inconclusive() -> None:
    assert judged(requests(), urls=(URL, "http://other/"), urls_failed=0).verdict is Verdict.INCONCLUSIVE


def test_without_a_budget_for_urls_only_an_outage_fails() -> None:
    assert judged(requests(lambda n: n == 30)).verdict is Verdict.PASS
    assert judged(requests(lambda n: 20 <= n < 50)).verdict is Verdict.FAIL
    assert judged(requests(lambda n: 20 <= n < 50), downtime=True).verdict is Verdict.PASS


def test_slack_lengthens_the_time_for_failures() -> None:
    ops = requests(lambda n: 20 <= n < 50)
    report = judged(ops, urls_failing_s=2)
    assert report.verdict is Verdict.FAIL
    assert "secret" not in repr(report.trials[0].findings)
    assert judged(ops, **with_slack({"urls_failing_s": 2}, 2)).verdict is Verdict.PASS


def test_a_failure_during_a_stall_of_the_load_is_inconclusive() -> None:
    ops = requests(lambda n: n == 30, failure_s=2)
    assert judged(ops, [Stalled(ns(3), ns(5))], urls_failed=0).verdict is Verdict.INCONCLUSIVE


@pytest.mark.quick
def test_an_outage_that_never_ends_is_downtime() -> None:
    (result,) = url_results(requests(lambda number: number >= 50), Window(0, ns(10))).values()
    assert result.downtime_s == pytest.approx(5, abs=0.2)
