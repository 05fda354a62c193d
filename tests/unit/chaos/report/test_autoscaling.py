"""The HTML report of the experiment ``autoscaling``."""

from __future__ import annotations

from chaos.history import History
from chaos.judge.verdict import judge_history
from chaos.report.page import page
from tests.unit.chaos.judge.autoscaling_support import RATES, surge
from tests.unit.chaos.judge.verdict_support import played
from tests.unit.chaos.report.parsed import parsed

CHARTS = ["demand", "demand-latency", "pods", "nodes"]


def html(history: History) -> str:
    return page(history, judge_history(history))


def charts(text: str) -> list[str | None]:
    return [attributes["id"] for tag, attributes, _ in parsed(text) if tag == "figure"]


def test_load_latency_pods_and_nodes_share_one_time_axis_with_a_line_at_the_kill() -> None:
    text = html(surge())
    assert charts(text)[:4] == CHARTS
    assert len({attributes["viewbox"] for tag, attributes, _ in parsed(text) if tag == "svg"}) == 1
    assert [attributes.get("d") for _, attributes, _ in parsed(text)].count("M13.000,0.00V100") == 4
    assert "the leader is killed" in text
    assert "3→10→3" in text


def test_a_run_that_was_cut_short_has_a_report() -> None:
    assert charts(html(surge(rates=RATES[:2], sizes={})))[:4] == CHARTS


def test_other_experiments_do_not_get_these_charts() -> None:
    assert not set(charts(html(played().history()))) & set(CHARTS)
