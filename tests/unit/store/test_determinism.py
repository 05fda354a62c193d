"""Equal logs produce equal states: in one process, and in two processes with different hash seeds."""

from __future__ import annotations

import os
import subprocess
import sys
from hashlib import sha256
from random import Random

import pytest

from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.store.store import Store
from tests.unit.store.support import Driver, delete_op, put_op, range_op


def busy_store(seed: int, steps: int = 400) -> Driver:
    """A store after applying a random log with this seed."""
    random = Random(seed)
    driver = Driver()
    for _ in range(steps):
        key = b"k%d" % random.randrange(30)
        match random.randrange(9):
            case 0:
                driver.grant(random.randrange(1, 6), 60)
            case 1:
                driver.revoke(random.randrange(1, 6))
            case 2:
                driver.delete(key, b"k2")
            case 3:
                driver.txn(e.TxnRequest(success=[put_op(b"x" + key), delete_op(b"k1", b"k12")]))
            case 4 if driver.store.revision > driver.store.compact_revision + 20:
                driver.compact(driver.store.revision - 10)
            case _:
                lease = random.randrange(1, 6)
                driver.put(key, b"%d" % random.randrange(99), lease if lease in driver.store.leases else 0)
    return driver


def fingerprint(driver: Driver) -> str:
    return f"{driver.store.revision} {driver.store.state_hash()} {sha256(driver.snapshot()).hexdigest()}"


def test_the_same_log_gives_the_same_state() -> None:
    assert fingerprint(busy_store(1)) == fingerprint(busy_store(1))
    assert fingerprint(busy_store(1)) != fingerprint(busy_store(2))


def test_batching_changes_no_key_and_in_format_1_also_not_the_hash() -> None:
    proposals = busy_store(3).proposals
    single, batched, newer = Store(), Store(), Store()
    for index, proposal in enumerate(proposals, start=1):
        single.apply(index, 1, [proposal], 1)
    for first in range(0, len(proposals), 50):
        batched.apply(first + 1, 1, proposals[first : first + 50], 1)
        newer.apply(first + 1, 1, proposals[first : first + 50], 2)
    everything = e.RangeRequest(key=b"k", range_end=b"\0")
    assert batched.range(everything) == newer.range(everything) == single.range(everything)
    assert batched.state_hash() == single.state_hash() != newer.state_hash()


def test_the_hash_of_entries_of_format_1_is_that_of_the_first_release() -> None:
    store = Store()
    for index, proposal in enumerate(busy_store(3).proposals, start=1):
        store.apply(index, 1, [proposal], 1)
    assert store.state_hash() == "8ddf83ed8c69160ec25c27cfa317540c"


def test_a_range_below_revision_1_reads_the_current_one_as_in_every_version() -> None:
    """The replies of transactions are part of the state hash. Regression: during a rolling upgrade, replicas considered
    each other corrupt."""
    answers = []
    for revision in (0, -1):
        driver = Driver()
        driver.put(b"a", b"old")
        answers.append(driver.txn(e.TxnRequest(success=[put_op(b"a", b"new"), range_op(b"a", b"b", revision)])))
    assert answers[0] == answers[1]
    assert answers[1].responses[1].response_range.kvs[0].value == b"new"


@pytest.mark.slow
def test_state_does_not_depend_on_the_hash_seed() -> None:
    code = "from tests.unit.store.test_determinism import *; print(fingerprint(busy_store(7)))"
    shown = [
        subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            check=True,
            timeout=60,
        ).stdout
        for seed in ("1", "2")
    ]
    assert shown[0] == shown[1] == fingerprint(busy_store(7)) + "\n"
