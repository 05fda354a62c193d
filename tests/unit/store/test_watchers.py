"""Watchers beyond the scripts: restores, large numbers of watchers, bounded polls."""

from __future__ import annotations

import random
from functools import partial

import pytest

from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.store.errors import CompactedError
from controlplane.store.keyspace import prefix_end
from controlplane.store.store import Store
from controlplane.store.watch import Watcher
from tests.unit.store.support import Driver, calls_of, put_op


def revisions(watcher: Watcher) -> list[int]:
    found: list[int] = []
    while True:
        found += [revision for revision, _ in watcher.poll(100)]
        if watcher.synced:
            return found


def test_a_write_wakes_only_the_watchers_of_its_keys() -> None:
    driver = Driver()
    woken: list[str] = []

    def watch(name: str, key: bytes, range_end: bytes) -> Watcher:
        return driver.store.watches.create(key, range_end, 0, wake=lambda: woken.append(name))

    watchers = [
        watch("key", b"/pods/a", b""),
        watch("other key", b"/pods/b", b""),
        watch("prefix", b"/pods/", prefix_end(b"/pods/")),
        watch("short prefix", b"/", prefix_end(b"/")),
        watch("other prefix", b"/nodes/", prefix_end(b"/nodes/")),
        watch("longer prefix", b"/pods/a/", prefix_end(b"/pods/a/")),
        watch("range", b"/a", b"/z"),
        watch("everything", b"", b"\0"),
        watch("later range", b"/q", b"/z"),
    ]
    driver.put(b"/pods/a")
    assert sorted(woken) == ["everything", "key", "prefix", "range", "short prefix"]
    for watcher in watchers:
        assert revisions(watcher) == ([2] if watcher.keys.low in (b"/pods/a", b"/pods/", b"/", b"/a", b"\0") else [])
    for watcher in watchers:
        watcher.cancel()
        watcher.cancel()
    assert len(driver.store.watches) == 0
    woken.clear()
    driver.put(b"/pods/a")
    assert woken == []
    assert watchers[0].poll(10) == []


@pytest.mark.parametrize("seed", range(10))
def test_a_write_wakes_exactly_the_open_watchers_of_its_prefixes(seed: int) -> None:
    rand, driver = random.Random(seed), Driver()
    prefixes: dict[Watcher, bytes] = {}
    woken: list[bytes] = []

    def word() -> bytes:
        return bytes(rand.choices(b"ab", k=rand.randint(1, 5)))

    for _ in range(100):
        prefix = word()
        watcher = driver.store.watches.create(prefix, prefix_end(prefix), 0, wake=partial(woken.append, prefix))
        prefixes[watcher] = prefix
        if len(prefixes) > 1 + seed:
            ended = rand.choice(list(prefixes))
            ended.cancel()
            del prefixes[ended]
        key = word()
        driver.put(key)
        assert sorted(woken) == sorted(filter(key.startswith, prefixes.values()))
        woken.clear()
        for watcher in prefixes:
            revisions(watcher)


def test_one_poll_reads_a_bounded_part_of_the_history() -> None:
    driver = filled()
    watcher = driver.store.watches.create(b"k", b"l", 45, wake=lambda: None)
    assert watcher.poll(10) == []
    assert not watcher.synced
    assert watcher.progress == 1_999
    assert revisions(watcher) == [4_042, 4_043]


def filled() -> Driver:
    """A store with 2,100 keys between k and l, then 4,000 revisions of another key, and then two revisions of one of
    the first keys."""
    driver = Driver()
    for start in range(0, 2_100, 100):
        driver.txn(e.TxnRequest(success=[put_op(b"k%04d" % n) for n in range(start, start + 100)]))
    for _ in range(4_019):
        driver.put(b"busy")
    driver.put(b"k0007")
    driver.delete(b"k0007")
    return driver


@pytest.mark.parametrize(
    ("key", "range_end"),
    [
        pytest.param(b"k0007", b"", id="one-key"),
        pytest.param(b"k00", b"k01", id="some-keys"),
        pytest.param(b"k", b"l", id="many-keys"),
    ],
)
def test_thousands_of_lagging_watchers_do_not_each_scan_the_whole_history(key: bytes, range_end: bytes) -> None:
    """Regression: 5,000 watches that started 20,000 events in the past kept a replica busy for over a minute."""
    driver = filled()

    def catch_up() -> None:
        watcher = driver.store.watches.create(key, range_end, 30, wake=lambda: None)
        assert revisions(watcher) == [4_042, 4_043]

    catch_up()  # only the first watcher may search the history
    assert calls_of(catch_up) < 1_500


@pytest.mark.parametrize("max_events", [1, 3, 10_000])
def test_a_lagging_watcher_gets_every_revision_of_its_keys(max_events: int) -> None:
    """Regression: for a watcher that reads few events at a time, every poll examined two thousand versions of each key.
    Catching up took minutes."""
    driver = Driver()
    for n in range(5_000):
        if n % 7:
            driver.put(b"k/%d" % (n % 11))
        else:
            driver.delete(b"k/", b"k0") if n % 3 else driver.put(b"other")
    driver.compact(50)
    for key, range_end in ((b"k/1", b""), (b"k/", b"k0"), (b"k/3", b"k/5"), (b"a", b"\0")):
        for since in (50, 51, 2_100):
            watcher = driver.store.watches.create(key, range_end, since, wake=lambda: None)
            seen: list[int] = []
            while not watcher.synced:
                seen += [revision for revision, _ in watcher.poll(max_events)]
            wanted = range(since, driver.store.revision + 1)
            events = driver.store.history().events
            assert seen == [n for n in wanted if any(event.key in watcher.keys for event in events(n))]


def test_after_an_installed_snapshot_a_watcher_misses_nothing_and_sees_nothing_twice() -> None:
    leader, follower = Driver(), Driver()
    for each in (leader, follower):
        each.put(b"a", b"1")
    wakes: list[int] = []
    watcher = follower.store.watches.create(b"a", b"", 2, wake=lambda: wakes.append(1))
    future = follower.store.watches.create(b"a", b"", 5, wake=lambda: None)
    assert revisions(watcher) == [2]
    for value in (b"2", b"3", b"4"):
        leader.put(b"a", value)
    leader.compact(3)
    follower.store.restore([leader.snapshot()])
    assert wakes == [1]
    assert revisions(watcher) == [3, 4, 5]
    assert revisions(future) == [5]
    follower.index = leader.index
    follower.put(b"a", b"5")
    assert revisions(watcher) == [6]


def test_a_watcher_overtaken_by_an_installed_snapshot_is_told_of_the_compaction() -> None:
    leader, follower = Driver(), Driver()
    watcher = follower.store.watches.create(b"a", b"", 0, wake=lambda: None)
    for _ in range(5):
        leader.put(b"a")
    leader.compact(4)
    follower.store.restore([leader.snapshot()])
    with pytest.raises(CompactedError) as caught:
        watcher.poll(10)
    assert caught.value.compact_revision == 4


def test_an_installed_snapshot_of_the_same_revision_leaves_watchers_synced() -> None:
    driver = Driver()
    driver.put(b"a")
    watcher = driver.store.watches.create(b"a", b"", 0, wake=lambda: None)
    driver.store.restore([driver.snapshot()])
    assert watcher.synced


@pytest.mark.interpreted
def test_a_watcher_costs_the_same_however_slow_it_is() -> None:
    store = Store()
    driver = Driver(store)
    slow = store.watches.create(b"a", b"", 0, wake=lambda: None)
    before = [getattr(slow, name) for name in Watcher.__slots__ if name not in ("_from", "_woken")]
    for _ in range(50):
        driver.put(b"a")
    assert [getattr(slow, name) for name in Watcher.__slots__ if name not in ("_from", "_woken")] == before
    assert len(revisions(slow)) == 50
