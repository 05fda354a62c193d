"""A new kind needs only its declaration. The test adds a kind in a separate process, and uses it there."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from controlplane.api import groups
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand

MERGE = "application/merge-patch+json"
TOYS = "/apis/toys.example.com/v1/namespaces/default/toys"


@pytest.mark.slow
def test_a_kind_is_served_as_soon_as_it_is_declared() -> None:
    done = subprocess.run([sys.executable, "-m", __name__], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stdout) == (0, "served\n"), done.stderr


async def _use() -> None:
    # imported here because the import creates the table of kinds
    from controlplane.api.access.default_roles import DEFAULTS
    from controlplane.api.registry import built_in
    from controlplane.client.inprocess import InProcessClient
    from controlplane.kube.kinds import KindInfo
    from tests.unit.rest.server_support import TABLE, Site

    async with Site() as site:
        _, found = await site.ask("GET", "/apis/toys.example.com/v1")
        names = {one["name"]: one.get("shortNames") for one in found["resources"]}
        assert names == {"toys": ["ty"], "toys/status": None}

        status, refused = await site.ask("POST", TOYS, {"metadata": {"name": "ball"}, "colour": "pink"})
        assert (status, refused["details"]["causes"][0]["field"]) == (422, "colour")
        for body in ({"metadata": {"name": "ball"}}, {"metadata": {"name": "kite"}, "colour": "green"}):
            assert (await site.ask("POST", TOYS, body))[0] == 201

        _, listed = await site.ask("GET", f"{TOYS}?fieldSelector=colour%3Dred")
        assert [(one["metadata"]["name"], one["colour"]) for one in listed["items"]] == [("ball", "red")]
        _, table = await site.ask("GET", f"{TOYS}/kite", accept=TABLE)
        assert [one["name"] for one in table["columnDefinitions"]] == ["Name", "Colour", "Age"]
        assert table["rows"][0]["cells"][:2] == ["kite", "green"]
        _, changed = await site.ask(
            "PATCH", f"{TOYS}/kite/status", {"status": {"a": 1}}, "application/merge-patch+json"
        )
        assert changed["status"] == {"a": 1}

        kind = built_in("toys.example.com/v1", "Toy")
        assert kind is not None
        client = InProcessClient(site.cluster.api, clock=SystemClock(), rand=SystemRand())
        ball = await client.get(KindInfo.of(kind).as_type, "ball", namespace="default")
        assert (ball.kind, ball.metadata.name) == ("Toy", "ball")
    view = next(role for role in DEFAULTS if role["metadata"]["name"] == "view")
    assert any(rule.get("apiGroups") == ["toys.example.com"] for rule in view["rules"])


if __name__ == "__main__":
    groups.__path__.append(str(Path(__file__).with_name("declared")))
    asyncio.run(_use())
    sys.stdout.write("served\n")
