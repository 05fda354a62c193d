"""Patient writes share log entries, slow down no other write, and are as durable as any write."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count, cycle

import pytest

from controlplane.base.errors import StatusError
from controlplane.etcd.kv import LocalKV
from controlplane.pb.etcd.rpc_pb2 import PutRequest, RequestOp, TxnRequest, TxnResponse
from controlplane.store.kv import PatientCaller
from tests.sim.node import SimNode
from tests.sim.stage import Stage

_NUMBERS = count()


def _stage(seed: int) -> Stage:
    return Stage(seed=seed, size=3, delay_max_s=0.0005, sync_max_s=0.001)


@pytest.fixture
def stage() -> Iterator[Stage]:
    with _stage(1) as started:
        yield started


def _patient(caller: str, key: bytes = b"") -> Callable[[LocalKV], Awaitable[TxnResponse]]:
    request_id = b"patient %8d" % next(_NUMBERS)
    request = TxnRequest(success=[RequestOp(request_put=PutRequest(key=key or b"lease", value=request_id))])
    patient = PatientCaller((caller,), lambda: None)
    return lambda kv: kv.txn(request, request_id=request_id, timeout_ms=3_000, patient=patient)


def _renew(stage: Stage, writes: int, *, user: str = "") -> list[list[object]]:
    """Start 100 writes a second at random times and replicas. Each has its own caller, unless ``user`` is given."""
    rand, answers = stage.world.scheduler.rand, []
    for number in range(writes):
        node = stage.nodes[rand.randint(0, 2)]
        answers.append(stage.start(node, _patient(user or f"node {number}", b"lease %d" % number)))
        stage.run(0.02 * rand.random())
    return answers


@pytest.mark.parametrize("user", ["", "simulator"])
def test_renewals_at_all_replicas_share_one_entry_for_each_heartbeat(user: str) -> None:
    """With one user, a seed gives one to two entries for each heartbeat. So the limit is for many seeds together."""
    entries, heartbeats = 0, 0.0
    for seed in range(1, 49):
        with _stage(seed) as stage:
            engine = stage.leader().core.engine
            first, began = engine.last_index, stage.now
            answers = _renew(stage, 300, user=user)
            stage.run(0.06)
            assert all(isinstance(answer, TxnResponse) for (answer,) in answers)
            entries += engine.last_index - first
            heartbeats += (stage.now - began) / 0.05
    assert entries <= 1.25 * heartbeats


def test_an_ordinary_write_takes_waiting_writes_along_at_once(stage: Stage) -> None:
    leader = stage.leader()
    _renew(stage, 20)
    stage.run(0.06)
    stage.put(leader)  # the next heartbeat is due in 40 ms or later
    first = leader.core.engine.last_index
    answers = [stage.start(node, _patient(node.name)) for node in stage.nodes]
    stage.run(0.01)
    assert not any(answers)
    answers.append(stage.start(stage.others(leader)[0], stage.putting()))
    stage.run(0.01)
    assert all(answers)
    assert leader.core.engine.last_index == first + 1


@pytest.mark.parametrize(("workers", "replicas", "pause_s"), [(1, 1, 0.0), (4, 1, 0.005), (1, 3, 0.002)])
def test_workers_that_wait_for_each_answer_are_not_throttled(
    stage: Stage, workers: int, replicas: int, pause_s: float
) -> None:
    acked: list[float] = []

    async def work(nodes: list[SimNode]) -> None:
        for node in cycle(nodes):
            await stage.world.rpc.call(node, _patient("worker"))
            acked.append(stage.now)
            await asyncio.sleep(pause_s)

    _renew(stage, 20)
    began = stage.now
    for _ in range(workers):
        stage.world.rpc.start(partial(work, stage.nodes[:replicas]))
    _renew(stage, 100)
    assert len(acked) > 4 * workers * (stage.now - began) / 0.05


def test_a_waiting_write_survives_the_crash_of_the_leader_that_held_it(stage: Stage) -> None:
    leader = stage.leader()
    _renew(stage, 20)
    stage.run(0.06)
    stage.put(leader)
    held = stage.start(stage.others(leader)[0], _patient("node", b"held"))
    lost = stage.start(leader, _patient("node", b"lost"))
    stage.run(0.01)
    assert not held
    leader.crash(power=False)
    stage.until(lambda: bool(held and lost))
    assert isinstance(held[0], TxnResponse)
    assert isinstance(lost[0], StatusError)
    assert stage.get(stage.leader(but=leader), b"held")
