"""The report of a run in a real browser: the features of its script, and the complete content without the script."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from chaos.history import Header, History
from chaos.judge.verdict import judge_history
from chaos.report.page import page
from tests.browser import FAINT_TEXTS, Browser, browser
from tests.unit.chaos.judge.verdict_support import OBSERVED, UNTOUCHED
from tests.unit.chaos.report.observed import leader_kill
from tests.unit.chaos.stories import SECOND, Story

pytestmark = [pytest.mark.slow, pytest.mark.needs("chromedriver", "chromium-driver")]

EVIL = "<img src=x onerror=\"document.title='taken'\"><script>document.title='taken'</script>"


def twenty_seconds() -> History:
    """A run of twenty seconds. From 5 to 10 s r1 is dead and r2 leads; in the first of these seconds nothing is
    served."""
    story = Story()
    story.mark("begin", title="The leader dies")
    for second in range(20):
        story.now_ns = (second + 1) * SECOND + 1
        if second == 5:
            story.mark("fault", id=1, fault="kill", victims=["r1"], says=f"kill -9 r1 {EVIL}")
        if second == 10:
            story.mark("healed", id=1)
            story.mark("recovered")
        if second in (0, 6):
            leader, roles = ("r1", {"r1": "leader", "r2": "follower"}) if not second else ("r2", {"r2": "leader"})
            story.mark("seen", leader=leader, term=second, roles=roles)
        if second != 5:
            story.steady(25)
    story.mark("observed", **UNTOUCHED, **OBSERVED["leader-kill"])
    return story.history()


@pytest.fixture(scope="module")
def report(tmp_path_factory: pytest.TempPathFactory) -> Path:
    history = twenty_seconds()
    header = Header("run", history.header.prefix, "now", ["e1"], anchor_ns=SECOND, anchor_wall_ms=1_700_000_000_000)
    lines = [f"2023-11-14T22:13:{20 + second}.000Z I raft: line of {second} {EVIL}" for second in range(20)]
    history = replace(history, header=header)
    path = tmp_path_factory.mktemp("report") / "report.html"
    path.write_text(page(history, judge_history(history), logs={"r1": "\n".join(lines)}))
    return path


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browser(tmp_path_factory.mktemp("profile")) as made:
        yield made


@pytest.fixture
def window(report: Path, opened: Browser) -> Browser:
    """A browser window that has just loaded the page."""
    opened.call("POST", "/goog/cdp/execute", {"cmd": "Emulation.clearDeviceMetricsOverride", "params": {}})
    opened.open(report.as_uri())
    return opened


#: The visible part of the run in seconds, and the text of each chart at the marked moment.
SHOWN = """
const axis = document.querySelector('#charts').style;
return ['--from', '--span'].map((name) => Math.round(Number(axis.getPropertyValue(name)) * 10) / 10);
"""
SAID = "return [...document.querySelectorAll('#charts .now')].map((now) => now.textContent)"


def drag(window: Browser, chart: str, *parts: float, kind: str = "mouse") -> None:
    """Press at the first of these fractions of the chart's width, move over the others, and release."""
    box = window.run(
        "const plot = document.querySelector(arguments[0] + ' .plot'); plot.scrollIntoView({block: 'center'});"
        "const {left, top, width, height} = plot.getBoundingClientRect(); return [left, top + height / 2, width]",
        chart,
    )
    moves = [{"type": "pointerMove", "x": round(box[0] + part * box[2]), "y": round(box[1])} for part in parts]
    actions = [moves[0], {"type": "pointerDown", "button": 0}, *moves[1:], {"type": "pointerUp", "button": 0}]
    pointer = {"type": "pointer", "id": kind, "parameters": {"pointerType": kind}, "actions": actions}
    window.call("POST", "/actions", {"actions": [pointer]})


def test_a_moment_is_marked_in_every_chart_and_a_click_shows_its_logs(window: Browser) -> None:
    drag(window, "#latency", 0.33)
    led, broken, writes, answered, latency = window.run(SAID)
    assert (led, broken, writes) == ("r2 led, elected in term 6", "kill r1", "25 per second")
    assert (answered, latency[:7]) == ("100 %", "at most")
    marked = "getComputedStyle(plot, '::after').left"
    assert len(set(window.run(f"return [...document.querySelectorAll('.plot')].map((plot) => {marked})"))) == 1
    assert f"line of 6 {EVIL}" in window.run("return document.querySelector('.log[open] mark').textContent")

    # The keyboard does the same, also for users of screen readers.
    window.run("document.querySelector('#moment').focus()")
    end = [{"type": kind, "value": "\ue011"} for kind in ("keyDown", "keyUp")]  # the Home key
    window.call("POST", "/actions", {"actions": [{"type": "key", "id": "keys", "actions": end}]})
    assert window.run(SAID)[:2] == ["r1 led, elected in term 0", "nothing"]
    assert "Who led: r1" in window.run("return document.querySelector('#moment').getAttribute('aria-valuetext')")
    assert window.run("return document.title") == "FAIL \N{EN DASH} The leader dies"
    assert window.complaints() == []


def test_a_span_is_zoomed_in_all_charts_and_one_button_goes_back(window: Browser) -> None:
    whole = window.run(SHOWN)
    drag(window, "#writes", 0.25, 0.4, 0.5)
    begin, span = window.run(SHOWN)
    assert (begin, span) == (pytest.approx(whole[1] / 4, abs=0.1), pytest.approx(whole[1] / 4, abs=0.1))
    ticks = (
        "return [...new Set([...document.querySelectorAll('.ticks')].map((t) => t.innerText.replace(/\\s+/g, ' ')))]"
    )
    assert window.run(ticks) == ["5 s 5.5 s 6 s 6.5 s 7 s 7.5 s 8 s 8.5 s 9 s 9.5 s"]
    window.click("#wider")
    assert window.run(SHOWN)[1] == pytest.approx(3 * span, abs=0.2)
    window.click("#all")
    assert window.run(SHOWN) == whole
    window.click("#closer")
    assert window.run(SHOWN)[1] == pytest.approx(whole[1] / 3, abs=0.1)
    assert window.complaints() == []


#: Marks a moment. Returns the leader's text, and the number of bars that are drawn there in each row of its chart.
LED_AT = """
const slider = document.querySelector('#moment'), paths = [...document.querySelectorAll('#led path')].slice(1);
slider.value = arguments[0];
slider.dispatchEvent(new Event('input'));
const bars = [1, 3, 5].map((n) => paths.filter((path) => path.isPointInFill({x: arguments[0], y: 100 * n / 6})).length);
return [document.querySelector('#led .now').textContent, bars];
"""


async def test_a_killed_leader_ends_at_its_kill_and_a_late_answer_deposes_nobody(
    window: Browser, tmp_path: Path
) -> None:
    """Regression: the killed replica followed for 0.9 s, and one late answer was drawn as "nobody led"."""
    history = await leader_kill()
    path = tmp_path / "report.html"
    path.write_text(page(history, judge_history(history)))
    window.open(path.as_uri())
    drag(window, "#led", 0.2, 0.5, 0.7)
    assert window.run(LED_AT, 1.9) == ["r1 led, elected in term 1", [2, 1, 1]]
    assert window.run(LED_AT, 2.1) == ["no leader was known", [0, 1, 1]]
    assert window.run(LED_AT, 2.5) == ["r2 led, elected in term 2", [0, 2, 1]]
    assert window.run(LED_AT, 5.0) == ["r2 led, elected in term 2", [0, 2, 0]]


def test_it_can_be_read_on_a_phone_and_by_people_who_see_little(window: Browser) -> None:
    window.run("for (const details of document.querySelectorAll('details')) details.open = true")
    for scheme in ("light", "dark"):
        window.prefer(scheme)
        assert window.run(FAINT_TEXTS) == []
    metrics = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": True}
    window.call("POST", "/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": metrics})
    assert window.until("return innerWidth === 360 && document.documentElement.scrollWidth") == 360
    drag(window, "#writes", 0.35, kind="touch")
    assert window.run(SAID)[1] == "kill r1"
    # touching the chart does not count as a click
    assert window.run("return document.querySelector('.log mark')") is None


def test_without_scripts_everything_is_there_but_what_needs_them(window: Browser, report: Path) -> None:
    window.call("POST", "/goog/cdp/execute", {"cmd": "Emulation.setScriptExecutionDisabled", "params": {"value": True}})
    window.open(report.as_uri())
    window.call(
        "POST", "/goog/cdp/execute", {"cmd": "Emulation.setScriptExecutionDisabled", "params": {"value": False}}
    )
    seen = window.run("return document.body.innerText")
    for text in ("Longest pause", "Who led", "kill -9 r1", "no acknowledged write lost", "22:13:25 UTC"):
        assert text in seen, text
    assert "Zoom in" not in seen
    sizes = window.run(
        "return [...document.querySelectorAll('#charts path')].map((p) => p.getBoundingClientRect().width)"
    )
    assert len(sizes) > 10
    assert max(sizes) > 800
