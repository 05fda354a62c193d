"""Entries that are applied in many slices, while Raft goes on and faults happen."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from greenlet import greenlet

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.store.store import Store
from tests.sim.checks import CheckedStore
from tests.sim.node import SimNode
from tests.sim.options import Options
from tests.sim.stage import Stage
from tests.sim.world import World
from tests.unit.store.slices_support import shrink_slices

_KEYS = 120
_ALL = {"key": b"big", "range_end": b"bih"}


def _teach_the_model_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients may read a write before the end of its entry. So the model learns each entry from a copy of the store
    that applies it without a pause. The checks then compare the replies of both ways."""
    apply, known = CheckedStore.apply, set[int]()

    def twice(self: Any, index: int, term: int, proposals: Any, batch_format: int) -> list[bytes]:
        if proposals and index not in known:
            known.add(index)
            copy = Store(cluster_id=1)
            copy.restore(greenlet(list).switch(self.store.snapshot()))  # nothing pauses in another greenlet
            replies = greenlet(copy.apply).switch(index, term, proposals, batch_format)
            self._checks.applied(self._name, index, term, proposals, replies, self._now())
        return apply(self, index, term, proposals, batch_format)

    monkeypatch.setattr(CheckedStore, "apply", twice)


@pytest.mark.parametrize("seed", [1, 2])
def test_all_invariants_hold_under_random_faults_with_tiny_slices(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    shrink_slices(monkeypatch, large_events=1)
    _teach_the_model_first(monkeypatch)
    monkeypatch.setattr("tests.sim.loop._ROUND_S", 0.0002)
    faults = frozenset({"crash", "power", "cut", "compact"})
    options = Options(faults=faults, readers=2, lease_clients=2, compared=True, snapshot_entries=20, faults_s=3.0)
    assert World(seed, options=options).run().acked > 0


def _begin_revoke(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> SimNode:
    """Begin to revoke lease 1, which takes several seconds on every replica. Return the leader."""
    leader = stage.leader()
    stage.ask(leader, lambda kv: kv.lease_grant(e.LeaseGrantRequest(ID=1, TTL=600)))
    for number in range(_KEYS):
        request = e.PutRequest(key=b"big%d" % number, value=b"v", lease=1)
        stage.start(leader, lambda kv, request=request: kv.put(request))  # type: ignore[misc]
    stage.until(lambda: all(node.machine.store.key_count == _KEYS for node in stage.nodes))
    shrink_slices(monkeypatch)
    monkeypatch.setattr("tests.sim.loop._ROUND_S", 0.01)
    stage.start(leader, lambda kv: kv.lease_revoke(e.LeaseRevokeRequest(ID=1)))
    stage.until(lambda: all(node.machine.store.is_mid_entry for node in stage.nodes))
    return leader


def _patiently(node: SimNode, call: Callable[[], Awaitable[Any]]) -> list[Any]:
    """Make a call inside the replica, without a client's time limit. The returned list gets the answer."""
    told: list[Any] = []

    async def run() -> None:
        told.append(await call())

    node.loop.spawn(run)
    return told


def _count(stage: Stage, node: SimNode) -> int:
    count: int = stage.ask(node, lambda kv: kv.range(e.RangeRequest(**_ALL, serializable=True))).count
    return count


def test_raft_reads_and_renewals_go_on_during_a_long_revocation(monkeypatch: pytest.MonkeyPatch) -> None:
    def renew(kv: Any) -> Any:
        return kv.lease_keep_alive(e.LeaseKeepAliveRequest(ID=2), timeout_ms=900)

    with Stage() as stage:
        stage.ask(stage.leader(), lambda kv: kv.lease_grant(e.LeaseGrantRequest(ID=2, TTL=2)))
        leader = _begin_revoke(stage, monkeypatch)
        term, began_s, follower = leader.core.engine.term, stage.now, stage.others(leader)[0]
        doomed = _patiently(leader, lambda: leader.kv.lease_keep_alive(e.LeaseKeepAliveRequest(ID=1), timeout_ms=9000))
        fresh = _patiently(follower, lambda: follower.replica.confirm_commits(timeout_ms=900))
        read = _patiently(follower, lambda: follower.kv.range(e.RangeRequest(**_ALL), timeout_ms=9000))
        while leader.machine.store.is_mid_entry:
            assert stage.ask(follower, renew).TTL == 2
            assert _count(stage, follower) in (0, _KEYS)
        assert stage.now - began_s > 3
        stage.run(1)
        assert [node.core.engine.term for node in stage.nodes] == [term] * 3
        assert 2 in leader.machine.store.leases
        assert (doomed[0].TTL, fresh, read[0].count) == (0, [None], 0)


def test_a_renewal_sees_a_revocation_that_waits_behind_a_long_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    """A faster replica may have acknowledged the revocation, and another client may then hold the lease's lock."""
    with Stage() as stage:
        stage.ask(stage.leader(), lambda kv: kv.lease_grant(e.LeaseGrantRequest(ID=2, TTL=600)))
        leader = _begin_revoke(stage, monkeypatch)
        stage.start(leader, lambda kv: kv.lease_revoke(e.LeaseRevokeRequest(ID=2)))
        stage.until(lambda: leader.core.engine.commit_index > leader.core.engine.applied_index + 1)
        renewed = _patiently(leader, lambda: leader.kv.lessor.keep_alive(2, timeout_ms=20_000))
        stage.until(lambda: bool(renewed))
        assert renewed == [0]


def test_a_lease_whose_client_waits_for_a_long_entry_does_not_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    with Stage() as stage:
        stage.ask(stage.leader(), lambda kv: kv.lease_grant(e.LeaseGrantRequest(ID=2, TTL=2)))
        leader = _begin_revoke(stage, monkeypatch)
        stage.until(lambda: not leader.machine.store.is_mid_entry)
        stage.run(1)
        assert 2 in leader.machine.store.leases
        stage.until(lambda: 2 not in leader.machine.store.leases)


def test_a_snapshot_waits_for_the_end_of_a_long_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    with Stage() as stage:
        leader = _begin_revoke(stage, monkeypatch)
        cut = _patiently(leader, leader.replica.cut_snapshot)
        stage.until(lambda: bool(cut))
        assert cut[0].revision == _KEYS + 2


def test_a_leader_that_dies_within_a_long_entry_is_replaced_before_its_end(monkeypatch: pytest.MonkeyPatch) -> None:
    with Stage() as stage:
        leader = _begin_revoke(stage, monkeypatch)
        stage.run(0.5)
        leader.crash(power=True)
        assert stage.leader(but=leader).machine.store.is_mid_entry
        monkeypatch.setattr("tests.sim.loop._ROUND_S", 0.0001)
        leader.start()
        stage.converge()
        assert [_count(stage, node) for node in stage.nodes] == [0, 0, 0]


def test_a_snapshot_from_the_leader_replaces_a_half_applied_entry(monkeypatch: pytest.MonkeyPatch) -> None:
    def pause_forever() -> None:
        while True:
            let_others_run()

    with Stage(snapshot_entries=5, catch_up_entries=1) as stage:
        leader = _begin_revoke(stage, monkeypatch)
        slow = stage.others(leader)[0]
        monkeypatch.setattr("tests.sim.loop._ROUND_S", 0.001)
        stage.split([slow], stage.others(slow))
        slow.loop.pause(stage.now + 3)
        stage.until(lambda: not leader.machine.store.is_mid_entry)
        stage.fill(20, leader)
        monkeypatch.setattr("controlplane.store.store.let_others_run", pause_forever)
        for pair in stage.net.pairs:
            if slow.name in pair:
                stage.net.break_link(*pair)  # the entries that wait in the network are lost
        stage.heal()
        installs = stage.checks.installs
        assert slow.machine.store.is_mid_entry
        stage.until(lambda: stage.checks.installs > installs)
        stage.put(leader)
        stage.converge()
