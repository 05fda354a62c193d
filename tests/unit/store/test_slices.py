"""An entry that is applied in slices has the same result as in one piece, and nobody sees half of a write."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.errors import StoppedError
from controlplane.base.event_loop.cooperative import SlicedCall
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import Event
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, Proposal
from controlplane.store.store import Store
from controlplane.store.watch import LargeRevision, Watcher
from tests.unit.store.slices_support import shrink_slices
from tests.unit.store.support import Driver, calls_of, delete_op, put_op, range_op

_KEYS = [b"k%02d" % number for number in range(30)]
_RANGES = [(b"k", b"l"), (b"k07", b""), (b"k1", b"k2"), (b"k15", b"\0")]
_READS = [
    e.RangeRequest(key=key, range_end=end, **options)
    for key, end in _RANGES
    for options in ({}, {"count_only": True}, {"limit": 2}, {"sort_target": "MOD", "sort_order": "DESCEND"})
]


def _pauses(work: Callable[[], None]) -> Iterator[SlicedCall]:
    """Run the work, and yield at each place where it can pause."""
    call = SlicedCall(work, SystemClock())
    call.run_until(0.0)
    while call.is_paused:
        yield call
        call.run_until(0.0)


def _command(rand: random.Random) -> Command:
    low, high = sorted(rand.sample(_KEYS, 2))
    lease = rand.randint(1, 2)
    puts = [put_op(key, rand.randbytes(3), rand.choice((0, lease, lease))) for key in rand.sample(_KEYS, 12)]
    return rand.choice(
        [
            Command(lease_grant=e.LeaseGrantRequest(ID=1, TTL=9)),
            Command(lease_grant=e.LeaseGrantRequest(ID=2, TTL=9)),
            Command(lease_revoke=e.LeaseRevokeRequest(ID=lease)),
            Command(delete_range=e.DeleteRangeRequest(key=low, range_end=high, prev_kv=rand.random() < 0.5)),
            Command(txn=e.TxnRequest(success=puts)),
            Command(txn=e.TxnRequest(success=puts[:5])),
            Command(txn=e.TxnRequest(success=[*puts[:3], delete_op(low, b"\0"), *puts[3:], range_op(b"k", b"l")])),
        ]
    )


def _seen(store: Store) -> list[object]:
    """The answers to every kind of read."""
    seen: list[object] = [[lease.id for lease in store.leases]]
    for request in _READS:
        scan = store.scan(request)
        answer = store.range(request) if scan is None else e.RangeResponse.FromString(b"".join(scan.steps()))
        seen.append((list(answer.kvs), answer.count, answer.more))
    return seen


def _watchers(store: Store) -> list[Watcher]:
    filters = ((), (), ("NODELETE",), ("NOPUT",))
    return [
        store.watches.create(
            key, end, 0, filters=e.WatchCreateRequest(filters=chosen).filters, prev_kv=True, wake=lambda: None
        )
        for (key, end), chosen in zip(_RANGES, filters, strict=True)
    ]


def _poll(watcher: Watcher) -> list[Event]:
    events: list[Event] = []
    while not watcher.synced:
        batch = watcher.poll(1_000)
        if isinstance(batch, LargeRevision):
            events += e.WatchResponse.FromString(b"".join(batch.pieces())).events
        else:
            events += [event for _, found in batch for event in found]
    return events


@pytest.mark.parametrize("seed", range(6))
def test_readers_see_only_whole_writes_and_the_result_is_unchanged(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    rand, batch_format = random.Random(seed), 1 + seed % 2
    entries = [[Proposal(payload=_command(rand).SerializeToString()) for _ in range(3)] for _ in range(10)]
    whole, single = Store(), Driver()
    watchers = _watchers(whole)
    replies = [whole.apply(index, 1, entry, batch_format) for index, entry in enumerate(entries, start=1)]
    events, snapshot = [_poll(watcher) for watcher in watchers], b"".join(whole.snapshot())
    states = [(1, _seen(single.store))]
    for proposal in (proposal for entry in entries for proposal in entry):
        single.propose(proposal)
        states.append((single.store.revision, _seen(single.store)))

    shrink_slices(monkeypatch, items=2)
    monkeypatch.setattr("controlplane.store.txn._KEYS_MIN", 12)
    store, sliced_replies = Store(), list[list[bytes]]()
    watchers, polled = _watchers(store), [list[Event]() for _ in _RANGES]

    def apply_all() -> None:
        for index, entry in enumerate(entries, start=1):
            sliced_replies.append(store.apply(index, 1, entry, batch_format))

    pauses = 0
    for _ in _pauses(apply_all):
        pauses += 1
        assert (store.revision, _seen(store)) in states
        assert store.state_hash() == whole.state_hash(store.hashed_revision)
        for watcher, found, expected in zip(watchers, polled, events, strict=True):
            found += _poll(watcher)
            assert found == [event for event in expected if event.kv.mod_revision <= store.revision]
    assert pauses > 50
    assert sliced_replies == replies
    assert b"".join(store.snapshot()) == snapshot
    loaded = Store()
    watchers = _watchers(loaded)
    loaded.restore([snapshot])
    assert [_poll(watcher) for watcher in watchers] == events
    assert [lease.keys for lease in loaded.leases] == [lease.keys for lease in whole.leases]


def _filled(count: int) -> Driver:
    driver = Driver()
    driver.grant(1)
    keys = [b"k%06d" % number for number in random.Random(1).sample(range(count), count)]
    for at in range(0, count, 100):
        driver.txn(e.TxnRequest(success=[put_op(key, b"v", 1) for key in keys[at : at + 100]]))
    return driver


def test_no_snapshot_is_cut_from_half_an_entry_and_a_snapshot_can_replace_it() -> None:
    driver, other = _filled(300), _filled(300)
    other.revoke(1)
    call = next(_pauses(lambda: driver.revoke(1) and None))
    call.abandon()
    with pytest.raises(StoppedError, match="not fully applied"):
        driver.snapshot()
    driver.store.restore([other.snapshot()])
    assert driver.snapshot() == other.snapshot()


@pytest.mark.parametrize(
    "command",
    [
        Command(delete_range=e.DeleteRangeRequest(key=b"k", range_end=b"l", prev_kv=True)),
        Command(lease_revoke=e.LeaseRevokeRequest(ID=1)),
        Command(txn=e.TxnRequest(success=[range_op(b"k", b"l"), delete_op(b"k", b"l")])),
    ],
    ids=["delete", "revoke", "transaction"],
)
def test_the_work_between_two_pauses_does_not_grow_with_the_keys(command: Command) -> None:
    def longest_slice(count: int) -> int:
        driver = _filled(count)
        watcher = driver.store.watches.create(b"k", b"l", 0, wake=lambda: None)
        slices = _pauses(lambda: driver.apply(command) and None)
        longest = 0
        while not longest or driver.store.is_mid_entry:
            longest = max(longest, calls_of(lambda: next(slices, None)))
        return max(longest, calls_of(lambda: watcher.poll(1_000)))

    assert longest_slice(4_000) < 1.5 * longest_slice(1_000)
