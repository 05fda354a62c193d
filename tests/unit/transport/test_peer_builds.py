"""Links to a peer that states an old build, or none. ``tests/integration/test_old_releases.py`` has the real ones."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from controlplane.base.releases import RELEASES, WAY_FORWARD
from tests.unit.transport.peer_support import Pair
from tests.waiting import eventually


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    made = Pair()
    yield made
    for n in list(made.links):
        await made.stop(n)


@pytest.mark.parametrize("build", [f"{RELEASES[-2].number}+0123456789", ""], ids=["old", "none"])
async def test_a_peer_without_a_recent_build_is_refused_and_told_why(pair: Pair, monkeypatch, build: str) -> None:
    monkeypatch.setattr("controlplane.transport.peer.version", lambda: build)
    await pair.start(2)
    await pair.start(1)
    await eventually(lambda: WAY_FORWARD in pair.links[1].unreached().get(2, ""))
    await eventually(lambda: WAY_FORWARD in pair.links[2].unreached().get(1, ""))
    assert (pair.events[1].up, pair.events[1].received) == ([], [])
