"""Finding a peer that has moved: by the address in its hello, or by that in the settings."""

from __future__ import annotations

from collections.abc import Mapping

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import ConfigError
from controlplane.base.rand import SeededRand
from controlplane.transport.peer import PeerAddress, PeerLinks
from tests.unit.raft.replica_support import free_ports
from tests.unit.transport.peer_support import Events


def links(
    me: PeerAddress,
    peer: PeerAddress,
    events: Events,
    *,
    elsewhere: Mapping[str, str] | None = None,
    listen: str | None = None,
) -> PeerLinks:
    clock, rand = SystemClock(), SeededRand(me.id)
    return PeerLinks(
        cluster_id=9, me=me, peers=[peer], events=events, clock=clock, rand=rand, elsewhere=elsewhere, listen=listen
    )


async def test_a_peer_that_moved_is_dialled_where_it_says_that_it_is() -> None:
    left, old, new = free_ports(3)
    one, two = PeerAddress(1, "r1", f"127.0.0.1:{left}"), PeerAddress(2, "r2", f"127.0.0.1:{old}")
    heard = Events()
    first = links(one, two, heard)  # this replica knows only the old address
    second = links(PeerAddress(2, "r2", f"127.0.0.1:{new}"), one, Events())
    await first.start()
    await second.start()
    try:
        await heard.until(lambda: heard.up)
        assert first.unreached() == {}
    finally:
        await first.stop()
        await second.stop()


async def test_peers_that_all_moved_find_each_other_by_their_settings() -> None:
    old_one, old_two, new_one, new_two = (f"127.0.0.1:{port}" for port in free_ports(4))
    heard = Events()
    first = links(
        PeerAddress(1, "r1", new_one), PeerAddress(2, "r2", old_two), heard, elsewhere={"r1": new_one, "r2": new_two}
    )
    second = links(PeerAddress(2, "r2", new_two), PeerAddress(1, "r1", old_one), Events())
    await first.start()
    await second.start()
    try:
        await heard.until(lambda: heard.up)
    finally:
        await first.stop()
        await second.stop()


async def test_an_address_of_another_machine_is_refused_with_the_way_out_and_something_else_may_be_bound() -> None:
    (port,) = free_ports(1)
    away = PeerAddress(1, "r1", f"192.0.2.1:{port}")  # nobody uses this address (RFC 5737)
    other = PeerAddress(2, "r2", "127.0.0.1:1")
    with pytest.raises(ConfigError, match=r"this machine does not have it.*--listen-peer"):
        await links(away, other, Events()).start()
    bound = links(away, other, Events(), listen=f"127.0.0.1:{port}")
    await bound.start()
    await bound.stop()
