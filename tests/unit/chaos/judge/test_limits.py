"""Damaged or crafted histories are refused with the reason, before they use a processor for hours."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.history import Listing, Mark
from chaos.judge.checks.search import RegisterOp, SearchResult, search
from chaos.judge.verdict import judge_history
from controlplane.base.errors import ConfigError
from tests.unit.chaos.judge.verdict_support import played
from tests.unit.chaos.stories import SECOND


def test_a_mark_far_in_the_future_is_told_by_its_trial() -> None:
    history = played().history()
    history.marks[-2] = replace(history.marks[-2], at_ns=SECOND * 10**9)
    with pytest.raises(ConfigError, match=r"leader-kill #1 lasts [0-9,]{11} s according to its marks"):
        judge_history(history)


def test_an_operation_far_in_the_future_is_judged_like_any_other() -> None:
    history = played().history()
    history.ops[0] = replace(history.ops[0], return_ns=SECOND * 10**9)
    assert judge_history(history).trials


def test_trials_that_all_go_on_at_once_are_no_run() -> None:
    history = played().history()
    begin, end = history.marks[0], history.marks[-2]
    for n in range(2, 103):
        history.marks += [replace(begin, n=n), replace(end, n=n)]
    with pytest.raises(ConfigError, match="more than 100 trials run at the same time"):
        judge_history(history)


def test_more_restores_or_listings_than_can_be_judged_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("chaos.judge.limits._WORK_MAX", 100_000)
    detail = {"snapshot_revision": 1, "revision": 2, "snapshot_began_ns": 1}
    history = played().history()
    history.marks += [Mark("disaster", 1, "restored", 1, detail)] * 1_000
    with pytest.raises(ConfigError, match="1,000 restores"):
        judge_history(history)
    history = played().history()
    history.listings += [Listing("relist", 1, 1, 1, [])] * 1_000
    with pytest.raises(ConfigError, match="1,002 listings"):
        judge_history(history)


def test_one_operation_that_takes_for_ever_does_not_slow_the_search_of_all_others() -> None:
    """Regression: each step examined everything since the slow operation began, which took quadratic time."""
    count = 20_000
    ops = [RegisterOp("write", "slow", 0, 10 * count)]
    ops += [RegisterOp("read" if n % 2 else "write", n // 2, 10 * n + 1, 10 * n + 5) for n in range(count)]
    assert search(ops) == (SearchResult.YES, 2 * count + 1)


@pytest.mark.parametrize(
    ("mark", "detail", "complaint"),
    [
        ("restored", {"revision": 7}, "snapshot_revision is None"),
        ("begin", {"budgets": 7}, "budgets is 7"),
        ("observed", {"leader_s": "soon"}, "leader_s is 'soon'"),
        ("healed", {"proof": [True]}, r"proof is \[True\]"),
    ],
)
def test_a_damaged_mark_is_named(mark: str, detail: dict[str, object], complaint: str) -> None:
    history = played().history()
    history.marks.append(Mark("leader-kill", 1, mark, history.marks[-1].at_ns, detail))
    with pytest.raises(ConfigError, match=f"the mark '{mark}' of leader-kill #1 is damaged: {complaint}"):
        judge_history(history)


def test_each_part_of_the_load_has_details_of_its_own() -> None:
    history = played().history()
    history.marks.append(Mark("stateful", 0, "wanted", SECOND, {"workload": "count", "pods": 3}))
    assert judge_history(history).trials
    history.marks.append(Mark("deploy", 0, "wanted", SECOND, {"workload": "web", "replicas": 3}))
    with pytest.raises(ConfigError, match="the mark 'wanted' of deploy #0 is damaged: surge is None"):
        judge_history(history)
