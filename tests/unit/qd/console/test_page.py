"""The page in a real browser, with a fake cluster."""

from __future__ import annotations

import asyncio
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from controlplane.base.errors import Code
from controlplane.client import UnavailableError
from tests.browser import FAINT_TEXTS, Browser, browser
from tests.e2e.support import wait_until
from tests.unit.controllers.objects import node
from tests.unit.qd.console.rig import (
    MARKUP,
    FakeMachine,
    Rig,
    autoscaler,
    console,
    crashing,
    deployment,
    event,
    pod,
    service,
)

pytestmark = [pytest.mark.slow, pytest.mark.needs("chromedriver", "chromium-driver")]


async def test_the_page_shows_the_cluster_and_its_buttons_break_it(tmp_path: Path) -> None:
    machine = FakeMachine()
    async with console(machine) as rig:
        for one in (node("node-1"), node("constructor"), pod("web-1", "node-1"), pod("web-2", "node-1", ready=False)):
            rig.api.put(one)
        for one in (*service("web", "web-1"), event("told", MARKUP), crashing("db-1", "node-1")):
            rig.api.put(one)
        await asyncio.to_thread(_look, rig, machine, tmp_path)


def _look(rig: Rig, machine: FakeMachine, folder: Path) -> None:
    with browser(folder) as window:
        window.open(rig.server.address)
        window.until("return document.querySelector('#serving .figure').textContent === 'Yes'")
        window.until("return document.querySelectorAll('.pods li').length === 3")
        assert window.run("return document.querySelector('#leader .figure').textContent") == "r2"
        assert "leads to web-1" in window.run("return document.querySelector('#services').innerText")

        window.until("return document.querySelector('#forecast-sum').textContent.includes('lasting harm')")
        window.click("#forecast summary")
        forecast = window.until("return document.querySelector('#forecast .effects')?.innerText")
        assert "nothing replaces pods default/db-1 and 2 more" in forecast

        # Only processes on this machine have a button.
        buttons = "return [...document.querySelectorAll('#nodes button.breaker')].map((b) => !b.hidden)"
        assert window.run(buttons) == [False, True]

        # Text from users is shown as text, not as markup.
        assert MARKUP in window.until("return document.querySelector('#events li')?.textContent")
        assert window.run("return [document.title, document.querySelectorAll('main img, main script').length]") == [
            "Quarterdeck", 0,
        ]  # fmt: skip

        _check_problems(window)
        window.run("for (const fold of document.querySelectorAll('details')) fold.open = true")
        for scheme in ("light", "dark"):
            window.prefer(scheme)
            assert window.run(FAINT_TEXTS) == []

        # Two clicks kill only one replica, even if another one leads by the second click.
        window.click("#kill-leader")
        window.run("document.querySelector('#kill-leader').click()")
        window.until("return document.querySelector('#done').textContent === 'r2 was killed.'")
        window.until("return document.querySelector('#replicas [data-key=r2] button').textContent === 'Put r2 back'")
        rig.replicas.answer("r1", "r3", leader="r3", term=8)
        window.until("return document.querySelector('#leader .figure').textContent === 'r3'")
        window.run("document.querySelector('#kill-leader').click()")
        window.until(
            "return document.querySelector('#serving .why').textContent.includes('One more loss stops writes')"
        )
        window.until("return !document.querySelector('#kill-leader').disabled")
        window.click("#restore")
        window.until("return document.querySelector('#done').textContent === 'r2 runs again.'")
        rig.replicas.answer("r1", "r2", "r3", leader="r3", term=8)
        window.click("#nodes [data-key=node-1] button.breaker")
        window.until("return document.querySelector('#done').textContent === 'node-1 was killed.'")
        _check_links(window, machine)
        assert machine.done == ["kill r2", "start r2", "kill node-1", "cut r3 r2", "mend r3 r2", "start node-1"]
        _check_run(window, machine)
        _check_curves(window)
        _check_names(window)
        assert window.complaints() == []

        _check_selection(window)
        _check_pause(window, rig)
        _check_failover(window, rig)
        _check_trouble(window, rig)
        _check_hidden(window, rig)
        _check_phone(window)
        _check_secret(window, rig)


async def test_the_first_screen_shows_the_cluster_and_updates_keep_the_users_place(tmp_path: Path) -> None:
    async with console(FakeMachine()) as rig:
        web, *pods = deployment("web", 8)
        for n, one in enumerate(pods):
            one.spec.nodeName = f"node-{n % 3 + 1}"
        broken = autoscaler("web", ("ScalingActive", "False", "FailedGetResourceMetric"))
        for one in (*(node(f"node-{n}") for n in (3, 1, 2)), web, *pods, *service("web", "web-1"), broken):
            rig.api.put(one)
        for n in range(40):
            rig.api.put(event(f"e{n}", "a `user` wrote this"))
        await asyncio.to_thread(_look_at_sizes, rig, tmp_path)


def _look_at_sizes(rig: Rig, folder: Path) -> None:
    def put(*objects: Any) -> None:
        rig.loop.call_soon_threadsafe(lambda: [rig.api.put(one) for one in objects])

    def bottom(selector: str) -> float:
        return float(window.run(f"return document.querySelector('{selector}').getBoundingClientRect().bottom"))

    with browser(folder) as window:
        window.resize(1366, 640)  # a screen of 1366 x 768 without the browser's bars
        window.open(rig.server.address)
        window.until("return document.querySelector('#applications .figure').textContent === 'Yes'")
        assert window.run("return document.querySelectorAll('.pods li').length") == 8
        assert bottom("#nodes") < 640
        row = window.run("return document.querySelector('#autoscalers').innerText")
        assert "cpu: unknown, target 50 %" in row
        assert MARKUP in row
        assert window.run("return document.querySelectorAll('#folds details[open], main img').length") == 0
        assert "a `user` wrote this" in window.run("return document.querySelector('#events').textContent")

        # The cluster grows to 800 pods while the user reads the Events, with the focus on a pod that will move.
        # An update may move the element between the driver's aim and its click, so a script clicks it.
        window.run("document.querySelector('#recent summary').click()")
        focused = "#nodes [data-key='default/web-7'] button"
        window.run("document.querySelector(arguments[0]).focus(); scrollTo(0, document.body.scrollHeight)", focused)
        before = bottom("#events")
        put(*(node(f"node-{n}") for n in range(4, 10)), crashing("web-7", "node-1"))
        put(*(one for n in range(36) for one in deployment(f"app-{n}", 22, f"node-{n % 9 + 1}")))
        window.until("return document.querySelector('#pods').textContent.startsWith('799 of 800 pods')")
        assert window.run("return document.activeElement.matches(arguments[0])", focused)
        assert window.run("return document.querySelector('#recent').open")
        assert abs(bottom("#events") - before) < 3

        # Pods and healthy workloads are counted, until the user asks for their names.
        assert window.run("return document.querySelectorAll('.pods li').length") == 1
        window.click("#recent summary")
        assert window.run("return document.documentElement.scrollHeight") < 1_800
        window.click("#nodes [data-key=node-2] button.all")
        window.click("#workloads-all")
        counts = "return ['.pods li', '#workloads tr'].map((all) => document.querySelectorAll(all).length)"
        assert window.run(counts) == [60, 37]
        assert window.complaints() == []
        _check_phone(window)


async def test_the_page_follows_a_lost_majority_its_return_and_a_restart_of_the_console(tmp_path: Path) -> None:
    with ExitStack() as stack:
        window = await asyncio.to_thread(stack.enter_context, browser(tmp_path))
        async with console() as rig:
            for one in (node("node-1"), *deployment("web", 1), crashing("db-1", "node-1")):
                rig.api.put(one)
            await asyncio.to_thread(_check_lost_majority, window, rig)
        async with console(port=rig.server.port, seed=2) as restarted:
            await asyncio.to_thread(_check_new_address, window, restarted)


def _check_lost_majority(window: Browser, rig: Rig) -> None:
    """Regression: after a slow forecast during the outage, the page said for minutes that the majority is lost. And a
    pod's details ended in "the console does not answer"."""
    forecast = "document.querySelector('#forecast').textContent"
    window.open(rig.server.address)
    window.until(f"return {forecast}.includes('As of')")
    answered_list = rig.api.list

    async def slow_list(kind: Any, **options: Any) -> Any:
        await asyncio.sleep(0.5)
        return await answered_list(kind, **options)

    with patch.object(rig.api, "list", slow_list):
        for verb in ("patch", "get"):
            rig.api.fail_next(verb, UnavailableError(Code.UNAVAILABLE, "no leader"), times=1_000_000)
        rig.replicas.answer("r1", leader=None)
        window.until(f"return {forecast}.includes('already down') && {forecast}.includes('As of')")
        window.until("return document.querySelector('#nodes').closest('section').hasAttribute('data-old')")
        window.click("#nodes [data-key='default/db-1'] button")
        said = window.until("return document.querySelector('#pod-is').textContent.match(/.*[^…]$/)?.[0]")
        assert said.startswith("CrashLoopBackOff on node-1. As of ")
        assert said.endswith("cannot confirm newer changes.")
        window.click("#pod form button")

    # Writes return before the replicas are asked again.
    rig.api._faults.clear()
    serves = "document.querySelector('#serving .figure').textContent === 'Yes'"
    assert "no majority" not in window.until(f"return {serves} && document.querySelector('main').innerText")
    assert "Outdated" in window.run(f"return {forecast}")
    began_s = time.monotonic()
    rig.replicas.answer("r1", "r2", "r3")
    window.until(f"return !/already down|Outdated|ncomplete/.test({forecast})")
    assert time.monotonic() - began_s < 25


def _check_new_address(window: Browser, rig: Rig) -> None:
    """Regression: the old tab kept the old secret, because only the part after the # had changed."""
    window.until("return document.querySelector('#connection').textContent.includes('the complete address')")
    window.open(rig.server.address)
    wait_until(lambda: rig.live.lookers == 1, 30)
    window.until("return document.querySelector('#connection').textContent === 'Live'")


def _check_problems(window: Browser) -> None:
    """Problems are shown with their reasons, and a click shows the pod and its logs."""
    problems = window.run("return document.querySelector('#problems').innerText")
    assert "Pod db-1 in default: CrashLoopBackOff" in problems
    assert "ended with exit code 3" in problems
    assert " since " in problems
    assert "qd logs db-1 -n default --previous shows why it ended" in problems
    window.until("return document.querySelector('#backups').innerText.includes('qd backup enable LOCATION')")
    assert "data at risk: the last 3 s" in window.run("return document.querySelector('#backups').innerText")
    assert "`" not in window.run("return document.querySelector('main').textContent")
    assert f"{MARKUP} (3 min)" in window.run("return document.querySelector('#timeline li').textContent")
    assert "1 caller are refused" in window.run("return document.querySelector('#busiest').innerText")
    callers = "return [...document.querySelectorAll('#callers td')].map((cell) => cell.textContent)"
    assert window.run(callers) == [MARKUP, "list pods", "9", "5", "7 %"]
    window.click("#problems [data-key='default/db-1']")
    window.until("return document.querySelectorAll('#pod pre').length === 2")
    said = window.run("return document.querySelector('#pod').innerText")
    assert f"app {MARKUP}" in said
    assert f"app before {MARKUP}" in said
    assert window.run("return [document.title, document.querySelectorAll('#pod img, #pod script').length]") == [
        "Quarterdeck", 0,
    ]  # fmt: skip
    assert window.run(FAINT_TEXTS) == []
    window.click("#pod form button")


def _check_selection(window: Browser) -> None:
    """The namespace and the search are part of the URL, which restores them."""
    window.run(
        "const it = document.querySelector('#search'); it.value = 'db'; it.form.dispatchEvent(new Event('input'))"
    )
    window.until("return document.querySelectorAll('.pods li').length === 1")
    assert window.run("return location.search") == "?search=db"
    window.run("location.reload()")
    window.until("return document.querySelectorAll('.pods li').length === 1")
    assert window.run("return document.querySelector('#search').value") == "db"
    window.run("const it = document.querySelector('#search'); it.value = ''; it.form.dispatchEvent(new Event('input'))")
    window.until("return document.querySelectorAll('.pods li').length === 3")


def _check_trouble(window: Browser, rig: Rig) -> None:
    """Each kind of failure has its own message, and outdated data is marked."""
    figure = "document.querySelector('#serving .figure').textContent"
    rig.api.fail_next("patch", UnavailableError(Code.UNAVAILABLE, "no answer"), times=1_000_000)
    rig.replicas.answer(leader=None)
    for kind, headline in (
        ("refused", "Access denied"), ("certificate", "Wrong certificate"), ("unreachable", "Unreachable"),
    ):  # fmt: skip
        rig.replicas.view = {**rig.replicas.view, "trouble": {"kind": kind, "says": f"it is {kind}"}}
        window.until(f"return {figure} === '{headline}'")
        assert window.run("return document.querySelector('#serving .why').textContent") == f"it is {kind}"
    window.until("return document.querySelector('#nodes').closest('section').hasAttribute('data-old')")
    window.until("return document.querySelector('#nodes [data-key=node-1] .status').textContent === 'was Ready'")
    assert window.run("return document.querySelector('#applications .figure').textContent") == "Unknown"
    rig.api._faults["patch"].clear()
    rig.replicas.answer("r1", "r2", "r3")
    window.until(f"return {figure} === 'Yes'")


def _check_pause(window: Browser, rig: Rig) -> None:
    """A console that stalls reports its own pause, and does not show it as a pause of the cluster."""
    began_s = time.monotonic()
    rig.loop.call_soon_threadsafe(time.sleep, 5)
    is_old = "document.querySelector('main').hasAttribute('data-old')"
    texts = "['#connection', '#serving .figure'].map((one) => document.querySelector(one).textContent)"
    said, figure = window.until(f"return {is_old} && {texts}")
    assert said.startswith("As of ")
    assert said.endswith("The console does not answer.")
    assert figure == "Unknown"
    window.until("return document.querySelector('#connection').textContent === 'Live'")
    # The console measures from its last look before the pause to its first one after it, so it may report more.
    pause = r"/this console was suspended for ([5-9]|\d\d) s/"
    pause_s = int(window.until(f"return document.querySelector('#marks').textContent.match({pause})?.[1]"))
    assert pause_s < time.monotonic() - began_s + 1.5
    assert float(window.run("return document.querySelector('#pause .figure').textContent").split()[0]) < 4


def _check_failover(window: Browser, rig: Rig) -> None:
    """Regression: the tile kept an old, long pause, and hid the next one."""
    for pause_s, figure in ((54.0, "54 s"), (0.13, "0.13 s")):
        rig.replicas.view = {**rig.replicas.view, "failover": {"pause_s": pause_s, "ended_ms": 0}}
        window.until(f"return document.querySelector('#pause .figure').textContent === '{figure}'")
    assert window.run("return document.querySelector('#pause dt').textContent") == "Pause at the last fail-over"


def _check_links(window: Browser, machine: FakeMachine) -> None:
    window.run("const one = document.querySelector('#one'); one.focus(); one.value = 'r3'")
    window.click("#links button.danger")
    window.until("return document.querySelector('#done').textContent === 'the link between r3 and r2 is cut.'")
    window.until("return document.querySelector('#links li')?.textContent === 'Mend the link between r3 and r2'")
    window.click("#restore")
    window.until("return document.querySelector('#done').textContent.endsWith('; node-1 runs again.')")
    window.until("return document.querySelector('#links li') === null")
    machine.uncuttable = "none can be cut"
    window.until("return document.querySelector('#no-links').checkVisibility()")
    assert not window.run("return document.querySelector('#links').checkVisibility()")
    machine.uncuttable = ""
    window.until("return document.querySelector('#links').checkVisibility()")


def _check_run(window: Browser, machine: FakeMachine) -> None:
    """A chaos run appears, and its verdict is updated."""
    checks = [{"state": "good", "says": "0 writes lost, of 9"}, {"state": "bad", "says": f"2 failed {MARKUP}"}]
    machine.run = {"trial": "leader-kill", "lost": 0, "checks": checks, "verdict": "", "report": ""}
    window.until("return document.querySelector('#run-title').textContent.endsWith('under way: leader-kill')")
    said = window.run("return [...document.querySelectorAll('#checks li')].map((item) => item.textContent)")
    assert said == ["holds 0 writes lost, of 9", f"not met 2 failed {MARKUP}"]
    # Regression: of several checks that differ only in a number, one was shown twice and another was missing.
    machine.run = {**machine.run, "checks": [{"state": "bad", "says": f"r{n} is away"} for n in (1, 2, 3)]}
    shown = "[...document.querySelectorAll('#checks li')].map((item) => item.textContent).join()"
    window.until(f"return {shown}.includes('r3')")
    machine.run = {**machine.run, "verdict": "FAIL", "report": "report.html"}
    window.until("return document.querySelector('#run .figure').textContent.startsWith('FAIL')")
    assert "report.html" in window.run("return document.querySelector('#report').textContent")
    assert window.run(f"return {shown}") == "not met r1 is away,not met r2 is away,not met r3 is away"


def _check_curves(window: Browser) -> None:
    """Pointing at a moment marks it in all curves, until the pointer leaves."""
    point = """
    const plot = document.querySelector('#curves .plot'), {left, top} = plot.getBoundingClientRect();
    plot.dispatchEvent(new PointerEvent('pointermove', {bubbles: true, clientX: left, clientY: top}));
    return [...document.querySelectorAll('#curves .now')].map((now) => now.textContent);
    """
    assert window.run(point) == ["\N{EN DASH}"] * 3  # there is no data from two minutes ago
    assert window.run("return document.querySelector('#then').textContent").startswith("At ")
    window.run("document.querySelector('#curves').dispatchEvent(new PointerEvent('pointerleave'))")
    window.until("return document.querySelectorAll('#curves .now')[1].textContent !== '\\u2013'")


def _check_names(window: Browser) -> None:
    """Every control can be reached by keyboard and has a unique name."""
    controls = "[...document.querySelectorAll('button, a, input')].filter((b) => b.checkVisibility())"
    names = window.run(f"return {controls}.map((b) => b.tabIndex === 0 && (b.textContent || b.labels[0].textContent))")
    assert all(names)
    assert len(set(names)) == len(names)


def _check_hidden(window: Browser, rig: Rig) -> None:
    """The page sends no requests while its tab is in the background, and resumes in the foreground."""
    shown = window.call("GET", "/window")
    other = window.call("POST", "/window/new", {"type": "tab"})["handle"]
    window.call("POST", "/window", {"handle": other})
    wait_until(lambda: rig.live.lookers == 0, 30)
    window.call("DELETE", "/window")
    window.call("POST", "/window", {"handle": shown})
    wait_until(lambda: rig.live.lookers == 1, 30)


def _check_phone(window: Browser) -> None:
    """Nothing is wider than a narrow screen."""
    metrics = {"width": 360, "height": 740, "deviceScaleFactor": 1, "mobile": True}
    window.call("POST", "/goog/cdp/execute", {"cmd": "Emulation.setDeviceMetricsOverride", "params": metrics})
    assert window.until("return innerWidth === 360 && document.documentElement.scrollWidth") == 360
    cut_off = "[...document.querySelectorAll('.objects .scroll')].filter((one) => one.scrollWidth > one.clientWidth)"
    assert window.run(f"return {cut_off}.map((one) => one.innerText)") == []


def _check_secret(window: Browser, rig: Rig) -> None:
    """Without the secret, the page explains how to open it."""
    window.open("about:blank")
    window.open(rig.at(""))
    window.until("return document.querySelector('#connection').textContent.includes('the complete address')")
    assert window.run("return document.querySelector('main').hidden")
