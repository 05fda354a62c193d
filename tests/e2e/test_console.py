"""The console on a real cluster: its buttons kill every replica once, and the page keeps working."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.browser import browser
from tests.e2e.console import console
from tests.e2e.support import Qd

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400), pytest.mark.needs("chromedriver", "chromium-driver")]

#: JavaScript for the page: the current leader, and whether writes succeed.
LEADS = "const leads = document.querySelector('#leader .figure').textContent;"
SERVES = "document.querySelector('#serving .figure').textContent === 'Yes'"


def state(name: str) -> str:
    return f"document.querySelector('#replicas [data-key={name}] td').textContent"


@pytest.mark.long
def test_the_page_outlives_every_replica(qd: Qd, tmp_path: Path) -> None:
    with console(qd, nodes=2) as address, browser(tmp_path / "profile") as window:
        window.open(address)
        window.until("return document.querySelectorAll('#replicas tr').length === 3")
        window.until("return document.querySelectorAll('#nodes .pods [data-state=good]').length === 6")
        window.until(f"{LEADS} return {SERVES} && /^r/.test(leads)")

        window.click("#kill-leader")
        first = window.until("return document.querySelector('#done').textContent.match(/^(r.) was killed/)?.[1]")
        second = window.until(f"{LEADS} return {SERVES} && /^r/.test(leads) && leads !== '{first}' && leads")

        # Every replica dies once, including the one that the console was connected to.
        (third,) = {"r1", "r2", "r3"} - {first, second}
        for back, victim in ((first, second), (second, third)):
            # Until the page shows the replica as stopped, its button still kills.
            window.until(f"return {state(back)} === 'stopped'")
            window.click(f"#replicas [data-key={back}] button")
            window.until(f"return ['follower', 'leader'].includes({state(back)})")
            window.click(f"#replicas [data-key={victim}] button")
            window.until(
                f"{LEADS} return {state(victim)} === 'stopped' && {SERVES} && /^r/.test(leads) && leads !== '{victim}'"
            )

        # The page can also cut a link, and the chaos commands know about that cut.
        window.click("#restore")
        window.until(f"return ['follower', 'leader'].includes({state(third)})")
        window.click("#links button.danger")
        cut = window.until(
            "return document.querySelector('#done').textContent.match(/the link between (.+) is cut/)?.[1]"
        )
        window.until(f"return document.querySelector('#broken').innerText.includes('the link between {cut} is cut')")
        refused = qd.run("chaos", "run", "leader-kill")
        assert (refused.returncode, "Undo them first" in refused.stderr) == (2, True)
        assert "undid 1 fault;" in qd.ok("chaos", "heal").stdout
        window.until("return document.querySelector('#broken').hidden")

        qd.ok("scale", "deployment/web", "--replicas", "3")
        window.until("return document.querySelectorAll('#nodes .pods li').length === 3")
        assert window.complaints() == []
