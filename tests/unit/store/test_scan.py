"""A long range that is read in steps shows a single revision, whatever is written, compacted or deleted between the
steps."""

from __future__ import annotations

import random
from collections.abc import Callable, Generator

import pytest

from controlplane.base.errors import StatusError
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command
from controlplane.store.store import Store
from controlplane.store.txn import Scan
from tests.unit.store.support import Driver

KEYS = 1_200
ALL = e.RangeRequest(key=b"k/", range_end=b"k0")


@pytest.fixture(scope="module")
def filled() -> Store:
    driver = Driver()
    for start in range(0, KEYS, 100):
        puts = [
            e.RequestOp(request_put=e.PutRequest(key=b"k/%05d" % n, value=b"v%d" % n))
            for n in range(start, start + 100)
        ]
        driver.txn(e.TxnRequest(success=puts))
    driver.put(b"other")
    return driver.store


def read(scan: Scan) -> e.RangeResponse:
    response = e.RangeResponse(header=e.ResponseHeader(revision=scan.revision))
    for fields in scan.steps():
        response.MergeFromString(fields)
    scan.close()
    return response


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"limit": 1_100},
        {"limit": KEYS},
        {"limit": KEYS + 1},
        {"keys_only": True},
        {"sort_order": e.RangeRequest.ASCEND},
        {"range_end": b"\0"},
        {"key": b"k/00050"},
        {"sort_order": e.RangeRequest.DESCEND},
        {"sort_order": e.RangeRequest.DESCEND, "limit": 7},
        {"sort_target": e.RangeRequest.MOD},
        {"sort_target": e.RangeRequest.MOD, "sort_order": e.RangeRequest.DESCEND, "limit": 700},
        {"sort_target": e.RangeRequest.VALUE, "limit": KEYS, "keys_only": True},
        {"sort_target": e.RangeRequest.VERSION, "sort_order": e.RangeRequest.DESCEND},
        {"sort_target": e.RangeRequest.VALUE, "limit": 1_100},
        {"min_mod_revision": 3},
        {"min_create_revision": 3, "max_mod_revision": 8, "limit": 5},
        {"min_mod_revision": 1_000},
        {"revision": 5},
        {"revision": 5, "limit": 5},
        {"revision": 5, "count_only": True},
        {"revision": 5, "sort_order": e.RangeRequest.DESCEND, "max_mod_revision": 4},
        {"revision": 1},
        {"revision": -1},
    ],
    ids=str,
)
def test_a_scan_in_steps_gives_the_same_answer_as_a_single_range(filled: Store, changes: dict[str, object]) -> None:
    request = e.RangeRequest()
    request.CopyFrom(ALL)
    request.MergeFrom(e.RangeRequest(**changes))  # type: ignore[arg-type]
    scan = filled.scan(request)
    assert scan is not None
    assert read(scan) == filled.range(request)


@pytest.mark.parametrize(
    "changes",
    [
        {"limit": 500},
        {"limit": 500, "sort_target": e.RangeRequest.VALUE},
        {"count_only": True},
        {"range_end": b"k/00900"},
        {"range_end": b"k/00900", "revision": 5, "sort_order": e.RangeRequest.DESCEND},
    ],
    ids=str,
)
def test_a_short_range_is_not_read_in_steps(filled: Store, changes: dict[str, object]) -> None:
    request = e.RangeRequest()
    request.CopyFrom(ALL)
    request.MergeFrom(e.RangeRequest(**changes))  # type: ignore[arg-type]
    assert filled.scan(request) is None


@pytest.mark.parametrize(
    "changes", [{}, {"sort_target": e.RangeRequest.MOD}, {"revision": KEYS}, {"revision": KEYS, "limit": 10}], ids=str
)
def test_writes_deletes_and_compaction_between_two_steps_do_not_affect_a_scan(changes: dict[str, object]) -> None:
    driver = Driver()
    for n in range(KEYS):
        driver.put(b"k/%05d" % n, b"old")
    request = e.RangeRequest(key=ALL.key, range_end=ALL.range_end, **changes)  # type: ignore[arg-type]
    before = driver.store.range(request)
    scan = driver.store.scan(request)
    assert scan is not None
    response = e.RangeResponse(header=e.ResponseHeader(revision=scan.revision))
    for step, fields in enumerate(scan.steps()):
        response.MergeFromString(fields)
        driver.put(b"k/%05d" % (KEYS - 1 - step), b"new")
        driver.put(b"k/%05d+" % (50 * step), b"new")
        driver.delete(b"k/%05d" % (KEYS - 20 - step))
        driver.run(Command(compact=e.CompactionRequest(revision=driver.store.revision)))
        driver.store.sweep(1_000_000)
    scan.close()
    assert response == before


def finish(steps: Generator[None, None, e.TxnResponse], between: Callable[[], object]) -> e.TxnResponse:
    while True:
        try:
            next(steps)
        except StopIteration as done:
            answer: e.TxnResponse = done.value
            return answer
        between()


def test_a_transaction_of_reads_shows_one_revision_in_all_its_steps() -> None:
    driver = Driver()
    for n in range(KEYS):
        driver.put(b"k/%05d" % n, b"old")
    ranges = [
        ALL,
        e.RangeRequest(key=b"k/00007"),
        e.RangeRequest(key=b"k/", range_end=b"k/00200", sort_order=e.RangeRequest.DESCEND),
        e.RangeRequest(key=b"k/", range_end=b"l", revision=100),
        e.RangeRequest(key=b"k/", range_end=b"l", count_only=True),
    ]
    inner = e.TxnRequest(
        compare=[e.Compare(key=b"k/", range_end=b"l", target=e.Compare.VERSION, version=1, result=e.Compare.EQUAL)],
        success=[e.RequestOp(request_range=each) for each in ranges],
    )
    request = e.TxnRequest(
        compare=[e.Compare(key=b"no", target=e.Compare.CREATE, result=e.Compare.GREATER)],
        failure=[e.RequestOp(request_txn=inner), *inner.success],
    )
    at_once = driver.txn(request)  # as a proposal, which runs in one step
    steps = 0

    def write() -> None:
        nonlocal steps
        steps += 1
        driver.put(b"k/%05d" % (7 * steps), b"new")
        driver.delete(b"k/%05d" % (KEYS - steps))

    assert finish(driver.store.read_txn(request), write) == at_once
    assert steps > 10


def test_a_revision_created_during_a_transaction_still_counts_as_a_future_revision() -> None:
    """Regression: a part of the answer was newer than the revision in its header."""
    driver = Driver()
    for n in range(KEYS):
        driver.put(b"k/%05d" % n, b"old")
    future = e.RangeRequest(key=b"k/00007", revision=driver.store.revision + 1)
    request = e.TxnRequest(success=[e.RequestOp(request_range=each) for each in (ALL, future)])
    with pytest.raises(StatusError, match="future revision"):
        finish(driver.store.read_txn(request), lambda: driver.put(b"k/00007", b"new"))


@pytest.mark.parametrize("replicas", [1, 3])
def test_the_work_of_a_page_does_not_grow_with_the_writes_since_the_first_page(replicas: int) -> None:
    """Regression: each page counted its keys from all later revisions, so a list of 150,000 pods took minutes. A client
    that asks the replicas in turn sends only some of the pages to this one."""
    driver, rand = Driver(), random.Random(1)
    for n in range(10 * KEYS):
        driver.put(b"k/%05d" % n)
    request = e.RangeRequest(key=ALL.key, range_end=ALL.range_end, limit=100, revision=driver.store.revision)
    steps = []
    for page in range(20):
        for _ in range(100):
            key = b"k/%05d" % rand.randrange(11 * KEYS)
            driver.put(key) if rand.random() < 0.5 else driver.delete(key)
        scan = driver.store.scan(request)
        assert scan is not None
        fields = list(scan.steps())
        scan.close()
        response = e.RangeResponse.FromString(b"".join(fields))
        assert (response.count, response.more) == (10 * KEYS - 100 * replicas * page, True)
        steps.append(len(fields))
        request.key = b"k/%05d\0" % (100 * replicas * (page + 1) - 1)
    assert max(steps) <= steps[0] + 1


def test_interleaved_lists_at_other_revisions_and_ends_get_their_own_counts() -> None:
    driver, rand = Driver(), random.Random(2)
    for n in range(2 * KEYS):
        driver.put(b"k/%05d" % n)
    lists = [
        e.RangeRequest(key=ALL.key, range_end=end, limit=100, revision=driver.store.revision - earlier)
        for end in (ALL.range_end, b"k/02000", b"\0")
        for earlier in (1, 2)
    ]
    for _ in range(40):
        request = rand.choice(lists)
        scan = driver.store.scan(request)
        assert scan is not None
        response = read(scan)
        assert response == driver.store.range(request)
        request.key = response.kvs[-1].key + b"\0" if rand.random() < 0.8 else request.key
        driver.delete(b"k/%05d" % rand.randrange(2 * KEYS))
