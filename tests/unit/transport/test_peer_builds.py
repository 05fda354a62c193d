"""Links to a peer that states an old build, or none. ``tests/integration/test_old_releases.py`` has the real ones."""

from __future__ import annotations

from collections.abc import AsyncIterator
from unittest.mock import Mock

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.base.releases import RELEASES, WAY_FORWARD
from controlplane.pb.quarterdeck.internal.v1.restore_pb2 import RestoreReadiness
from controlplane.transport.peer import PeerLinks
from tests.unit.transport.peer_support import Pair, forward
from tests.waiting import eventually


@pytest.fixture
async def pair() -> AsyncIterator[Pair]:
    made = Pair()
    yield made
    for n in list(made.links):
        await made.stop(n)


async def earlier_release(pair: Pair, monkeypatch: pytest.MonkeyPatch, build: str = "") -> PeerLinks:
    """Start replica 2, which states this build, and does not check its peer."""
    monkeypatch.setattr("controlplane.transport.peer.version", lambda: build)
    links = await pair.start(2)
    monkeypatch.setattr(links._builds, "why_too_old", Mock(return_value=""))
    return links


async def refused(pair: Pair) -> None:
    await eventually(lambda: WAY_FORWARD in pair.links[1].unreached().get(2, ""))
    await eventually(lambda: WAY_FORWARD in pair.links[2].unreached().get(1, ""))
    assert (pair.events[1].up, pair.events[1].received) == ([], [])


async def test_a_peer_that_states_an_old_build_is_refused_and_told_why(pair: Pair, monkeypatch) -> None:
    await earlier_release(pair, monkeypatch, f"{RELEASES[-2].number}+0123456789")
    await pair.start(1)
    await refused(pair)


@pytest.mark.parametrize("has_channel", [True, False])
async def test_a_peer_that_ignores_the_sample_is_refused_and_told_why(pair: Pair, monkeypatch, has_channel) -> None:
    async def ignore(_peer: str, _query: bytes) -> bytes:
        old.send(1, forward(1))
        return b""

    old = await earlier_release(pair, monkeypatch)
    if has_channel:
        old.serve("restore", ignore)
    await pair.start(1)
    await refused(pair)


async def test_nothing_passes_until_a_peer_of_the_last_release_has_loaded_its_state(pair: Pair, monkeypatch) -> None:
    questions = []

    async def answer(_peer: str, query: bytes) -> bytes:
        questions.append(query)
        previous.send(1, forward(1, term=7))
        assert not pair.links[1].send(2, forward(1))
        if len(questions) < 3:
            raise StatusError(Code.UNAVAILABLE, "r2 is still loading its state")
        return RestoreReadiness(obstacle="a sample of the snapshot is not a valid KeyValue").SerializeToString()

    previous = await earlier_release(pair, monkeypatch)
    previous.serve("restore", answer)
    await pair.start(1)
    events = pair.events[1]
    await events.until(lambda: events.up)
    assert events.received == []
    previous.send(1, forward(1, term=8))
    await events.until(lambda: [one for _, one in events.received if one.term == 8])
