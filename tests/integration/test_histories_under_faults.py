"""Checks the observations of clients while real processes are killed, stopped, isolated or out of disk space.

Three replicas on hosts of their own go through every fault, in any order. During each fault, the workload of chaos runs
(a writer and a reader for each replica, and a watch) records a history over gRPC, and a few clients share one register.
Every rule of ``chaos.judge.checks`` checks the history. A search for a valid order, which does not rely on revisions,
checks the register.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from chaos.history import Header, Recorder, load
from chaos.judge.availability import Window, served
from chaos.judge.checks import check_all
from chaos.judge.checks.search import RegisterOp, SearchResult, linearizable
from chaos.judge.findings import Verdict
from chaos.workload.load import Load, Rates
from controlplane.base.clock import SystemClock
from controlplane.base.rand import SystemRand
from controlplane.client import ApiError, EtcdClient
from controlplane.client.etcd_client import Acknowledged, Failed
from controlplane.pb.etcd.rpc_pb2 import Compare, PutRequest, RequestOp, TxnRequest
from tests.integration.hosted_fleet import Fleet, Replica, fleet_on_hosts

# `make test-native` runs these tests too, on the compiled modules.
pytestmark = [pytest.mark.hosts, pytest.mark.long]

_NETWORK = 20
_STEADY_S = 0.7
_STEADY_ACKS = 15
#: A limit that only detects hangs, because the machine may be busy.
_PATIENCE_S = 60.0
#: Slightly more than two of the longest elections.
_FAULT_S = 2.2
#: The maximum number of operations on the register. With more, the search would take too long.
_REGISTER_OPS_MAX = 160
#: On links that lose packets, every write waits for TCP retransmissions. A few writes show that the cluster still
#: works.
_FAULT_ACKS = 3


@pytest.fixture(scope="module")
def standing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    folder = tmp_path_factory.mktemp("fleet")
    with fleet_on_hosts(folder, ("r1", "r2", "r3"), network=_NETWORK, small_disk="r2") as fleet:
        yield fleet


@pytest.fixture
async def fleet(standing: Fleet) -> AsyncIterator[Fleet]:
    await standing.whole()
    try:
        yield standing
    finally:
        standing.mend()


@pytest.fixture(autouse=True)
def watches_have_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow more time before a missing watch event counts as a violation, because the machine may be busy."""
    monkeypatch.setattr("chaos.workload.load._CATCH_UP_TIMEOUT_S", _PATIENCE_S)
    monkeypatch.setattr("chaos.workload.load._WATCHES_CATCH_UP_S", _PATIENCE_S)


# -- workload ------------------------------------------------------------------------------------------------------


class Register:
    """Clients that write, read and compare-and-swap one key, each through another replica."""

    def __init__(self, fleet: Fleet, key: bytes) -> None:
        self._fleet = fleet
        self._key = key
        self._clock = SystemClock()
        self.ops: list[RegisterOp] = []

    @asynccontextmanager
    async def used(self) -> AsyncIterator[None]:
        # After all replicas were killed, a busy machine may need more than the default 10 s to recover the cluster.
        clients = [EtcdClient(self._fleet.endpoints, first=first, timeout_ms=60_000) for first in self._fleet.endpoints]
        tasks = [asyncio.create_task(self._use(n, client)) for n, client in enumerate(clients)]
        try:
            yield
            for task in tasks:
                if task.done():
                    task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            for client in clients:
                await client.close()

    async def _use(self, number: int, client: EtcdClient) -> None:
        believed: str | None = None
        turn = 0
        while len(self.ops) < _REGISTER_OPS_MAX:
            turn += 1
            value = f"{number}-{turn}"
            if turn % 3 == 0:
                await self._put(client, value)
            elif turn % 3 == 1 or believed is None:
                believed = await self._get(client)
            else:
                await self._swap(client, believed, value)
            await asyncio.sleep(0.05)

    async def _put(self, client: EtcdClient, value: str) -> None:
        # Record the operation before its outcome is known. If the client is stopped meanwhile, the outcome stays
        # unknown.
        called = self._clock.monotonic()
        at = self._begun(RegisterOp("write", value, called))
        outcome = await client.put(self._key, value.encode())
        if isinstance(outcome, Acknowledged):
            self.ops[at] = RegisterOp("write", value, called, self._clock.monotonic())
        assert not isinstance(outcome, Failed), outcome

    async def _get(self, client: EtcdClient) -> str | None:
        called = self._clock.monotonic()
        try:
            kv = await client.get(self._key)
        except ApiError:
            return None
        value = None if kv is None else kv.value.decode()
        self.ops.append(RegisterOp("read", value, called, self._clock.monotonic()))
        return value

    async def _swap(self, client: EtcdClient, expected: str, value: str) -> None:
        compare = Compare(key=self._key, target=Compare.VALUE, result=Compare.EQUAL, value=expected.encode())
        put = RequestOp(request_put=PutRequest(key=self._key, value=value.encode()))
        called = self._clock.monotonic()
        at = self._begun(RegisterOp("swap", value, called, expected=expected))
        outcome = await client.txn(TxnRequest(compare=[compare], success=[put]))
        if isinstance(outcome, Acknowledged):
            ok = outcome.response.succeeded
            self.ops[at] = RegisterOp("swap", value, called, self._clock.monotonic(), expected=expected, ok=ok)
        assert not isinstance(outcome, Failed), outcome

    def _begun(self, op: RegisterOp) -> int:
        self.ops.append(op)
        return len(self.ops) - 1


@asynccontextmanager
async def _service() -> AsyncIterator[tuple[str, int]]:
    """The Service that the workload calls. In this test, it only needs to answer."""

    async def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok")
        writer.close()

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()


async def _suffer(
    fleet: Fleet, folder: Path, fault: Callable[[Fleet, Replica], Awaitable[None]], *, writes_go_on: bool = True
) -> None:
    """Run the workload before, during and after a fault, which gets the leader as its argument. Then check the
    history."""
    run = f"{fault.__name__.strip('_')}-{SystemRand().token(4).hex()}"
    header = Header(run, f"/chaos/{run}/", datetime.now(UTC).isoformat(), list(fleet.endpoints))
    clock = SystemClock()
    register = Register(fleet, f"/register/{run}".encode())
    with Recorder(folder / "history.jsonl", header, clock) as recorder:
        async with (
            _service() as service,
            Load(
                fleet.endpoints, service, prefix=header.prefix, recorder=recorder, clock=clock, rand=SystemRand(),
                rates=Rates(writes=25, reads=25, requests=2, http_clients=1),
                parts=("kv", "watch", "http", "txn", "lease", "lock"),
            ) as traffic,
            register.used(),
        ):  # fmt: skip
            await _steady(traffic)
            before = recorder.mark(run, 1, "fault")
            enough = traffic.board.acknowledged_total + _FAULT_ACKS if writes_go_on else 0
            await fault(fleet, await fleet.leader())
            await _acknowledged(traffic, enough)
            during = recorder.mark(run, 1, "healed")
            fleet.mend()
            await fleet.whole()
            after = recorder.mark(run, 1, "recovered")
            await _steady(traffic)
            end = recorder.mark(run, 1, "end")
            await traffic.finish()
    history = load(folder / "history.jsonl")
    for finding in check_all(history):
        # In such a short time few leases begin and end, and possibly none.
        told_nothing = finding.verdict is Verdict.INCONCLUSIVE and finding.rule.startswith(("leases:", "locks:"))
        assert finding.verdict is Verdict.PASS or told_nothing, f"{finding.rule}: {finding.violations} {finding.note}"
    assert linearizable(register.ops) is SearchResult.YES, (
        "no order of the register's operations explains what they saw"
    )
    # A verdict is only meaningful if there were enough operations.
    moments = {"before": (0, before), "during": (before.at_ns, during), "after": (after.at_ns, end)}
    for when, (begin_ns, till) in moments.items():
        acked = served(history.ops, Window(begin_ns, till.at_ns)).writes_acknowledged
        wanted = 10 if when != "during" else _FAULT_ACKS if writes_go_on else 0
        assert acked >= wanted, f"{acked} writes acknowledged {when} the fault"
    assert len(register.ops) >= 20


async def _steady(traffic: Load) -> None:
    """Run the workload for a while, or longer on a busy machine, until there are enough operations."""
    wanted = traffic.board.acknowledged_total + _STEADY_ACKS
    await asyncio.sleep(_STEADY_S)
    await _acknowledged(traffic, wanted)


async def _acknowledged(traffic: Load, wanted: int) -> None:
    async with asyncio.timeout(_PATIENCE_S):
        while traffic.board.acknowledged_total < wanted:  # noqa: ASYNC110 - polls the progress of other tasks
            await asyncio.sleep(0.02)


# -- faults --------------------------------------------------------------------------------------------------------


async def _a_killed_leader(fleet: Fleet, leader: Replica) -> None:
    leader.kill()
    await asyncio.sleep(1.0)


async def _a_killed_follower(fleet: Fleet, leader: Replica) -> None:
    fleet.others(leader)[0].kill()
    await asyncio.sleep(1.0)


async def _all_killed(fleet: Fleet, leader: Replica) -> None:
    for replica in fleet.replicas:
        replica.kill()


async def _a_stopped_leader(fleet: Fleet, leader: Replica) -> None:
    leader.signal(signal.SIGSTOP)
    await asyncio.sleep(_FAULT_S)


async def _an_isolated_leader(fleet: Fleet, leader: Replica) -> None:
    fleet.hosts.isolate(leader.name)
    await asyncio.sleep(_FAULT_S)
    _bit(fleet, leader)


async def _a_leader_that_is_not_heard(fleet: Fleet, leader: Replica) -> None:
    for other in fleet.others(leader):
        fleet.hosts.cut(leader.name, other.name)
    await asyncio.sleep(_FAULT_S)
    _bit(fleet, leader)


async def _a_leader_that_does_not_hear(fleet: Fleet, leader: Replica) -> None:
    for other in fleet.others(leader):
        fleet.hosts.cut(other.name, leader.name)
    await asyncio.sleep(_FAULT_S)
    _bit(fleet, *fleet.others(leader))


async def _a_chain(fleet: Fleet, leader: Replica) -> None:
    """The leader and one follower cannot reach each other. The third replica reaches both."""
    fleet.hosts.part([leader.name], [fleet.others(leader)[0].name])
    await asyncio.sleep(_FAULT_S)
    _bit(fleet, leader)


async def _nobody_reaches_anybody(fleet: Fleet, leader: Replica) -> None:
    for replica in fleet.replicas:
        fleet.hosts.isolate(replica.name)
    await asyncio.sleep(1.5)
    _bit(fleet, *fleet.replicas)


async def _packets_lost(fleet: Fleet, leader: Replica) -> None:
    for replica in fleet.replicas:
        fleet.hosts.lossy(replica.name, 20)
    await asyncio.sleep(_FAULT_S)
    _bit(fleet, *fleet.replicas)


async def _a_full_disk(fleet: Fleet, leader: Replica) -> None:
    full = next(replica for replica in fleet.replicas if replica.data_dir.is_mount())
    hog = full.data_dir / "hog"
    try:
        with hog.open("wb", buffering=0) as file:
            while True:
                try:
                    file.write(bytes(1 << 16))
                except OSError:
                    break
        text = ""
        for _ in range(1_200):
            _, text = await asyncio.to_thread(full.ready)
            if "the disk is full" in text:
                break
            await asyncio.sleep(0.05)
        assert "the disk is full" in text, text
        await asyncio.sleep(0.5)
    finally:
        hog.unlink()


def _bit(fleet: Fleet, *cut: Replica) -> None:
    """Check that packets were dropped: a cut without effect would prove nothing."""
    for replica in cut:
        assert fleet.hosts.dropped(replica.name) > 0, f"nothing of {replica.name} was dropped"


@pytest.mark.parametrize(
    "fault",
    [
        _a_killed_leader,
        _a_killed_follower,
        _a_stopped_leader,
        _an_isolated_leader,
        _a_leader_that_is_not_heard,
        _a_leader_that_does_not_hear,
        _a_chain,
        _packets_lost,
        _a_full_disk,
    ],
    ids=lambda fault: fault.__name__.strip("_"),
)
async def test_clients_see_one_store_that_loses_nothing_and_goes_on_while(
    fault: Any, fleet: Fleet, tmp_path: Path
) -> None:
    await _suffer(fleet, tmp_path, fault)


@pytest.mark.parametrize("fault", [_all_killed, _nobody_reaches_anybody], ids=lambda fault: fault.__name__.strip("_"))
async def test_clients_see_one_store_that_loses_nothing_after(fault: Any, fleet: Fleet, tmp_path: Path) -> None:
    await _suffer(fleet, tmp_path, fault, writes_go_on=False)
