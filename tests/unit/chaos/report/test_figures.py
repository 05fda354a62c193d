"""A figure has the same value in the tiles, the tables, the charts and the short report."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import pytest

from chaos.history import History, Mark
from chaos.judge.availability import Window
from chaos.judge.verdict import judge_history
from chaos.report.figures import decimal, percent
from chaos.report.leaders import leaderships
from chaos.report.page import numbers, page
from chaos.report.text import render_brief
from tests.unit.chaos.judge.verdict_support import UNTOUCHED
from tests.unit.chaos.report.parsed import parsed
from tests.unit.chaos.stories import SECOND, Story


def run(idle_s: int = 0) -> History:
    """A run whose trial begins after 0.6 s of load. Some writes fail or stay unknown, and one takes 2.09 s."""
    story = Story()
    story.steady(20)
    story.mark("begin", "isolate", budgets={}, workload=["kv", "watch", "http"])
    story.steady(43)
    story.mark("fault", "isolate", id="f1", fault="partition", victims=["r1"], says="cut r1 off")
    for outcome in ("fail",) * 20 + ("info",) * 3:
        story.put(outcome=outcome, applied=False)
    slow = story.put()
    story.ops[-1] = replace(slow, return_ns=slow.call_ns + 2_090_000_000)
    story.mark("recovered", "isolate")
    story.steady(100)
    story.now_ns += idle_s * SECOND
    story.mark("observed", "isolate", **UNTOUCHED)
    return story.history()


def tooltips(html: str, chart: str) -> list[str]:
    (said,) = [attributes["data-said"] for _, attributes, _ in parsed(html) if attributes.get("id") == chart]
    return [text for _, text in json.loads(said or "")]


@pytest.mark.parametrize("idle_s", [0, 1_000])
def test_tiles_charts_and_the_short_report_agree_with_the_table(idle_s: int) -> None:
    """Regression: the tile counted 729 writes and the table 705, and their worst seconds differed."""
    history = run(idle_s)
    report = judge_history(history)
    html, brief = page(history, report), render_brief(report)
    table = {row.name: row.value for row in numbers(report.trials[0])}
    assert table["writes acknowledged"] == "144"
    assert "144 were acknowledged during the trial." in html
    assert "144 acknowledged" in brief
    worst = min(float(text.removesuffix(" %")) for text in tooltips(html, "answered"))
    assert worst == float(table["answered in the worst second, %"]) < 100
    assert (table["operations failed"], table["operations of unknown outcome"]) == ("20", "3")
    assert "20 operations failed, 3 of unknown outcome" in " ".join(brief.split())


def test_numbers_have_no_exponent() -> None:
    history = run()
    html = page(history, judge_history(history))
    assert any(text.startswith("at most 2,090 ms") for text in tooltips(html, "latency"))
    assert not re.search(r"\de\+\d", html)
    assert [decimal(value) for value in (0, 100, 1_234_567, 88.4615)] == ["0", "100", "1,234,567", "88.46"]


def test_only_the_whole_is_100_percent() -> None:
    assert (percent(0.999999), percent(1)) == (99.99, 100)


def test_a_leader_that_a_fault_has_hit_does_not_lead_while_it_is_silent() -> None:
    """A restored cluster may elect the same replica with the same term."""
    states = [(0, "r1", "leader"), (3, None, "silent"), (6, "r1", "leader")]
    seen = [Mark("a", 1, "seen", s * SECOND, {"leader": led, "term": 2, "roles": {"r1": r}}) for s, led, r in states]
    assert len(leaderships(seen, "r1", 9 * SECOND, [])) == 1
    found = leaderships(seen, "r1", 9 * SECOND, [Window(2 * SECOND, 5 * SECOND)])
    assert [one.period.seconds for one in found] == [2.2, 3]
