"""Three replicas in one process, over real loopback sockets and real files."""

from __future__ import annotations

import asyncio
import dataclasses
import errno
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from controlplane.base.errors import ConfigError, CorruptStateError, StatusError, StorageError
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch
from controlplane.raft import disk
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Ready
from controlplane.raft.log import Flush, Wal
from controlplane.raft.snapshots import SnapshotRef, SnapshotStore, SnapshotWriter, read_snapshot_file
from controlplane.raft.types import Applied, NeverSent, UnknownOutcome
from tests.unit.raft.replica_support import CONFIG, Cluster
from tests.unit.raft.toy import ToyMachine


@pytest.fixture
def synced_in_a_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Sync in a thread of the process, as on kernels that cannot sync in the background."""
    monkeypatch.setattr(disk._RealFile, "syncs_beside", False)


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    made = Cluster(tmp_path, 3)
    await asyncio.gather(*(made.start(name) for name in made.names))
    try:
        await made.whole()
        yield made
    finally:
        await made.stop_all()


async def test_three_replicas_elect_a_leader_replicate_and_serve_reads(cluster: Cluster) -> None:
    await cluster.until(lambda: all(r.status().ready for r in cluster.replicas.values()))
    for turn, name in enumerate(cluster.names * 5):
        await cluster.put(name, f"write {turn}".encode())
        for other in cluster.names:
            await cluster.replicas[other].read_barrier(timeout_ms=60_000)
            assert cluster.machines[other].log[-1] == f"write {turn}".encode()
    assert len({m.state_hash for m in cluster.machines.values()}) == 1


async def test_concurrent_writes_share_entries_and_none_is_lost_or_doubled(cluster: Cluster) -> None:
    await cluster.until(cluster.leader)
    payloads = [f"w{n}".encode() for n in range(300)]
    await asyncio.gather(*(cluster.put(cluster.names[n % 3], p) for n, p in enumerate(payloads)))
    machine = cluster.machines["r1"]
    await cluster.replicas["r1"].read_barrier(timeout_ms=60_000)
    assert sorted(machine.log) == sorted(payloads)
    assert machine.applied_index < 150


@pytest.mark.interpreted
async def test_reads_that_begin_together_share_one_question(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    await cluster.until(lambda: all(r.status().ready for r in cluster.replicas.values()))
    follower = next(replica for replica in cluster.replicas.values() if not replica.core.engine.is_leader)
    receive, answered = follower.core.receive_read_message, set()

    def note(peer_id: int, message: Any) -> Ready | None:
        if message.HasField("read_index_reply"):
            answered.add(message.read_index_reply.seq)
        return receive(peer_id, message)

    monkeypatch.setattr(follower.core, "receive_read_message", note)
    await asyncio.gather(*(follower.read_barrier(timeout_ms=60_000) for _ in range(10)))
    assert len(answered) <= 1  # none if an election has made this replica the leader


async def test_a_write_in_flight_survives_the_stop_of_the_leader(cluster: Cluster) -> None:
    await cluster.until(lambda: all(r.status().ready for r in cluster.replicas.values()))
    leader = cluster.leader()
    assert leader is not None
    follower = next(name for name in cluster.names if name != leader)
    writes = [asyncio.create_task(cluster.put(follower, f"x{n}".encode())) for n in range(20)]
    await cluster.stop(leader)
    await asyncio.gather(*writes)
    assert cluster.leader() not in (None, leader)


async def test_a_restarted_replica_recovers_its_log_and_catches_up(cluster: Cluster) -> None:
    await cluster.until(cluster.leader)
    await cluster.put("r1", b"before")
    await cluster.stop("r3")
    await cluster.put("r1", b"while away")
    await cluster.start("r3")
    await cluster.replicas["r3"].read_barrier(timeout_ms=60_000)
    assert cluster.machines["r3"].log == [b"before", b"while away"]


async def test_replicas_that_restart_together_elect_a_leader_before_the_election_timeout(cluster: Cluster) -> None:
    await cluster.until(cluster.leader)
    await cluster.put("r1", b"before")
    await cluster.stop_all()
    cluster.config = RaftConfig(election_min_ms=300_000, election_max_ms=600_000, step_down_ms=200_000)
    await asyncio.gather(*(cluster.start(name) for name in cluster.names))
    await cluster.until(cluster.leader)
    await cluster.put("r1", b"after")
    assert cluster.machines["r1"].log == [b"before", b"after"]


async def test_quick_restarts_of_a_follower_do_not_change_the_leader_or_the_term(cluster: Cluster) -> None:
    await cluster.until(lambda: all(r.status().ready for r in cluster.replicas.values()))
    leader = cluster.leader()
    assert leader is not None
    term = cluster.replicas[leader].status().term
    other = next(name for name in cluster.names if name != leader)
    for _ in range(3):
        await cluster.stop(other)
        await cluster.start(other)
        await cluster.until(lambda: cluster.replicas[other].status().ready)
    assert (cluster.leader(), cluster.replicas[other].status().term) == (leader, term)


async def test_a_follower_behind_the_compacted_log_gets_a_snapshot(cluster: Cluster) -> None:
    await cluster.stop_all()
    cluster.config = dataclasses.replace(CONFIG, snapshot_entries=20, catch_up_entries=2, snapshot_chunk_bytes=512)
    for name in ("r1", "r2"):
        await cluster.start(name)
    await cluster.until(cluster.leader)
    for n in range(60):
        await cluster.put("r1", f"s{n}".encode())
    await cluster.until(lambda: cluster.replicas["r1"].status().snapshot_index > 40)
    await cluster.until(lambda: cluster.replicas["r2"].status().snapshot_index > 40)
    await cluster.start("r3")
    await cluster.replicas["r3"].read_barrier(timeout_ms=60_000)
    assert cluster.replicas["r3"].status().snapshot_index > 40
    assert cluster.machines["r3"].state_hash == cluster.machines["r1"].state_hash
    # From here on, the replica handles its log like the others, also after a restart.
    await cluster.put("r3", b"after")
    await cluster.stop("r3")
    await cluster.start("r3")
    await cluster.replicas["r3"].read_barrier(timeout_ms=60_000)
    assert cluster.machines["r3"].log[-1] == b"after"


async def test_a_replica_takes_part_in_raft_while_its_state_is_still_loading(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: a replica with a large state did not count for seconds, and a second failure in that time stopped all
    writes."""
    await cluster.until(lambda: all(r.status().ready for r in cluster.replicas.values()))
    for n in range(5):
        await cluster.put("r1", f"s{n}".encode())
    leader = cluster.leader()
    assert leader is not None
    back, gone = (name for name in cluster.names if name != leader)
    await cluster.replicas[back].cut_snapshot()
    await cluster.stop(back)
    reading, gate = threading.Event(), threading.Event()
    chunks = SnapshotStore.chunks

    def held(store: SnapshotStore, ref: SnapshotRef) -> Iterator[bytes]:
        reading.set()
        gate.wait(60)
        yield from chunks(store, ref)

    monkeypatch.setattr(SnapshotStore, "chunks", held)
    starting = asyncio.create_task(cluster.start(back))
    try:
        await cluster.until(reading.is_set)
        await cluster.stop(gone)
        await cluster.put(leader, b"with the one that reads")
        assert not starting.done()
    finally:
        gate.set()
        await starting
    await cluster.replicas[back].read_barrier(timeout_ms=60_000)
    assert cluster.machines[back].state_hash == cluster.machines[leader].state_hash


async def test_a_snapshot_that_cannot_be_loaded_fails_the_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone = Cluster(tmp_path, 1)
    await alone.start("r1")
    await alone.put("r1", b"w")
    await alone.replicas["r1"].cut_snapshot()
    await alone.stop("r1")

    def damaged(store: SnapshotStore, ref: SnapshotRef) -> Iterator[bytes]:
        raise CorruptStateError(f"{ref.name} is damaged")
        yield b""

    with monkeypatch.context() as patched:
        patched.setattr(SnapshotStore, "chunks", damaged)
        with pytest.raises(CorruptStateError, match="is damaged"):
            await alone.start("r1")
    await alone.start("r1")
    assert alone.machines["r1"].log == [b"w"], "its directory and address are free again"
    await alone.stop("r1")


async def test_a_snapshot_on_demand_compacts_the_log_so_an_absent_follower_gets_the_snapshot(
    cluster: Cluster,
) -> None:
    await cluster.until(cluster.leader)
    await cluster.put("r1", b"before")
    await cluster.until(lambda: len(cluster.machines["r3"].log) == 1)
    await cluster.stop("r3")
    for n in range(5):
        await cluster.put("r1", f"s{n}".encode())
    for name in ("r1", "r2"):
        cut = await cluster.replicas[name].cut_snapshot()
        assert cut.index == cluster.replicas[name].status().snapshot_index > 0
        assert cut.log_first_index >= cut.index, "a tail is kept of snapshots that come by themselves only"
        assert cut.size_bytes > 0
        again = await cluster.replicas[name].cut_snapshot()
        assert again.index >= cut.index
    await cluster.start("r3")
    await cluster.replicas["r3"].read_barrier(timeout_ms=60_000)
    assert cluster.replicas["r3"].status().snapshot_index > 0
    assert cluster.machines["r3"].state_hash == cluster.machines["r1"].state_hash


async def test_a_snapshot_on_demand_fails_on_a_failing_disk_and_the_log_is_kept(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.until(cluster.leader)
    await cluster.put("r1", b"before")

    def refuse(*_: object) -> None:
        raise StorageError("no space", errno=errno.ENOSPC)

    with monkeypatch.context() as patched:
        patched.setattr(SnapshotStore, "begin", refuse)
        with pytest.raises(StorageError, match="no space"):
            await cluster.replicas["r1"].cut_snapshot()
    assert cluster.replicas["r1"].status().snapshot_index == 0
    await cluster.put("r1", b"after")
    assert (await cluster.replicas["r1"].cut_snapshot()).index > 0, "asked again, it is tried at once"


async def test_a_snapshot_file_of_a_running_replica_verifies_and_restores(cluster: Cluster, tmp_path: Path) -> None:
    await cluster.until(cluster.leader)
    for n in range(20):
        await cluster.put("r2", f"s{n}".encode())
    path = tmp_path / "backup.snap"
    path.write_bytes(b"".join([piece async for piece in cluster.replicas["r2"].snapshot_file()]))
    info, chunks = read_snapshot_file(path)
    restored = ToyMachine()
    restored.restore(chunks)
    assert restored.log == cluster.machines["r2"].log
    assert info.header.index == restored.applied_index


@pytest.mark.usefixtures("synced_in_a_thread")
@pytest.mark.interpreted
async def test_a_failing_disk_stops_the_replica_but_not_the_cluster(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.until(lambda: all(r.status().ready for r in cluster.replicas.values()))
    leader = cluster.leader()
    assert leader is not None
    storage = cluster.replicas[leader]._storage
    assert storage is not None

    def refuse(_flush: object) -> None:
        raise StorageError("cannot sync: No space left on device")

    monkeypatch.setattr(storage.wal, "write_and_sync", refuse)
    outcome = await cluster.replicas[leader].propose(b"x", request_id=b"1" * 16, timeout_ms=60_000)
    assert isinstance(outcome, UnknownOutcome | NeverSent)
    assert isinstance(await cluster.replicas[leader].failed, StorageError)
    await cluster.put(next(name for name in cluster.names if name != leader), b"y")


@pytest.mark.usefixtures("synced_in_a_thread")
@pytest.mark.interpreted
@pytest.mark.parametrize(("settled", "told"), [(True, Applied), (False, UnknownOutcome)])
async def test_writes_get_their_true_outcome_at_once_when_a_sync_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settled: bool, told: type[Applied | UnknownOutcome]
) -> None:
    """Regression: the answers were never sent, so clients waited until the process was gone."""
    alone = Cluster(tmp_path, 1)
    replica = await alone.start("r1")
    await alone.put("r1", b"before")
    core, storage = replica._core, replica._storage
    assert core is not None
    assert storage is not None
    step, take_dirty = core.step, storage.journal.take_dirty
    answering = False

    def stepping() -> Ready:
        nonlocal answering
        ready = step()
        # The test's entry is committed, and this step will apply it.
        answering = core.engine.applied_index < core.engine.commit_index
        ready.answers_before_sync = ready.answers_before_sync and settled
        return ready

    def take() -> Flush | None:
        return Flush(b"", None, 0, storage.wal.hard_state) if answering else take_dirty()

    def write_and_sync(flush: Flush) -> None:
        if answering:
            raise StorageError("cannot sync: Input/output error")
        storage.wal.__class__.write_and_sync(storage.wal, flush)

    monkeypatch.setattr(core, "step", stepping)
    monkeypatch.setattr(storage.journal, "take_dirty", take)
    monkeypatch.setattr(storage.wal, "write_and_sync", write_and_sync)
    async with asyncio.timeout(30):
        outcome = await replica.propose(b"x", request_id=b"1" * 16, timeout_ms=60_000)
    # An entry that an earlier step made durable is applied, even if this step fails.
    assert isinstance(outcome, told)
    assert isinstance(await replica.failed, StorageError)
    await alone.stop("r1")


async def test_peers_answer_calls_on_their_channels(cluster: Cluster) -> None:
    async def shout(peer: str, payload: bytes) -> bytes:
        return f"{peer}:{payload.decode().upper()}".encode()

    cluster.replicas["r2"].serve("shout", shout)
    assert await cluster.replicas["r1"].call("r2", "shout", b"ahoy", timeout_ms=60_000) == b"r1:AHOY"
    assert await cluster.replicas["r2"].call("r2", "shout", b"ahoy", timeout_ms=60_000) == b"r2:AHOY"


async def test_a_single_replica_is_its_own_majority(tmp_path: Path) -> None:
    alone = Cluster(tmp_path, 1)
    await alone.start("r1")
    try:
        await alone.put("r1", b"hello")
        assert await alone.replicas["r1"].read_barrier(timeout_ms=60_000) >= 2
    finally:
        await alone.stop("r1")


async def test_a_peer_address_in_use_is_a_config_error_that_names_it(tmp_path: Path) -> None:
    alone = Cluster(tmp_path, 1)
    address = alone.members[0].peer_address
    host, _, port = address.partition(":")
    with socket.create_server((host, int(port))), pytest.raises(ConfigError, match=address):
        await alone.start("r1")


async def test_the_log_after_a_given_entry_is_read_as_it_was_written(cluster: Cluster) -> None:
    await cluster.until(cluster.leader)
    leader = cluster.leader()
    assert leader is not None
    replica = cluster.replicas[leader]
    await cluster.until(lambda: replica.leads)
    indexes = [(await cluster.put(leader, b"w%d" % n)).log_index for n in range(3)]
    await cluster.until(lambda: replica.durable_index >= indexes[-1])
    tail = replica.tail(indexes[0] - 1, entries_max=100, bytes_max=1 << 20)
    assert tail is not None
    written = [Batch.FromString(batch).proposals[0].payload for _, _, batch in tail.entries if batch is not None]
    assert written == [b"w0", b"w1", b"w2"]
    assert [index for index, _, _ in tail.entries] == list(range(indexes[0], replica.durable_index + 1))
    before = replica.tail(indexes[0], entries_max=1, bytes_max=0)
    assert before is not None
    assert (before.previous_term, len(before.entries)) == (tail.entries[0][1], 1)  # the answer has at least one entry
    assert replica.tail(indexes[-1] + 100, entries_max=1, bytes_max=1) is None  # these entries are not in the log
    assert not any(other.leads for name, other in cluster.replicas.items() if name != leader)


@pytest.mark.usefixtures("synced_in_a_thread")
@pytest.mark.interpreted
async def test_unsynced_entries_are_not_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A single replica commits by its own sync alone. A crash before the end of the sync would lose the write."""
    alone = Cluster(tmp_path, 1)
    replica = await alone.start("r1")
    syncing, gate = threading.Event(), threading.Event()
    sync = Wal.write_and_sync

    def held(wal: Wal, flush: Flush) -> None:
        syncing.set()
        gate.wait(60)
        sync(wal, flush)

    try:
        await alone.until(lambda: replica.leads)
        first = (await alone.put("r1", b"first")).log_index
        await alone.until(lambda: replica.durable_index >= first)
        monkeypatch.setattr(Wal, "write_and_sync", held)
        writing = asyncio.create_task(alone.put("r1", b"second"))
        await alone.until(syncing.is_set)
        tail = replica.tail(first, entries_max=10, bytes_max=1 << 20)
        assert tail is not None
        assert tail.entries == ()
        gate.set()
        second = (await writing).log_index
        await alone.until(lambda: replica.durable_index >= second)
    finally:
        gate.set()
        await alone.stop("r1")


async def test_a_replica_with_data_campaigns_before_founders_with_empty_disks(tmp_path: Path) -> None:
    """Regression: a cluster that was restarted with two of three disks empty could start without its data, if the third
    replica was a tenth of a second late."""
    alone = Cluster(tmp_path, 3)
    alone.all_are_new = False
    founder = await alone.start("r1")
    assert not founder._the_core().engine._elections.eager
    await alone.stop("r1")
    again = await alone.start("r1")
    assert again._the_core().engine._elections.eager
    await alone.stop("r1")


@pytest.mark.interpreted
async def test_two_steps_in_a_row_begin_only_one_snapshot(tmp_path: Path) -> None:
    """Regression: both snapshots were written to the same temporary file."""
    alone = Cluster(tmp_path, 1)
    replica = await alone.start("r1")
    await alone.put("r1", b"w")
    tasks: Any = replica._snapshot_tasks
    running, asked = len(tasks._tasks), tasks._snapshots.ask()
    tasks.attend(Ready())
    tasks.attend(Ready())
    begun = len(tasks._tasks) - running
    await asked
    await alone.stop("r1")
    assert begun == 1


async def test_a_replica_that_stops_while_it_saves_a_snapshot_closes_the_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    alone = Cluster(tmp_path, 1)
    replica = await alone.start("r1")
    await alone.put("r1", b"w")
    loop, writing, gate = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

    def held(_writer: SnapshotWriter, _chunk: bytes) -> None:
        loop.call_soon_threadsafe(writing.set)
        gate.wait(60)

    monkeypatch.setattr(SnapshotWriter, "add", held)
    cutting = asyncio.create_task(replica.cut_snapshot())
    cutting.add_done_callback(lambda _: gate.set())
    await writing.wait()
    await alone.stop("r1")
    await asyncio.gather(cutting, return_exceptions=True)
    assert not [one.path for one in psutil.Process().open_files() if one.path.startswith(f"{tmp_path}/")]


@pytest.mark.interpreted
@pytest.mark.parametrize("part", ["advance_reads", "receive_read_message"])
@pytest.mark.provokes("KeyError: 'a defect'")
async def test_a_defect_outside_a_step_stops_the_replica(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, part: str
) -> None:
    """Regression: the error only reached one reader or closed one link, and the replica went on with half a change."""
    await cluster.until(lambda: all(r.status().ready for r in cluster.replicas.values()))
    replica = cluster.replicas[cluster.names[0]]

    def fail(*_: object) -> None:
        raise KeyError("a defect")

    monkeypatch.setattr(replica.core, part, fail)
    with pytest.raises(StatusError, match="server stopped"):
        await replica.read_barrier(timeout_ms=20_000)
    assert isinstance(await replica.failed, KeyError)


@pytest.mark.interpreted
@pytest.mark.parametrize("method", ["propose", "link_up", "link_down", "peer_died"])
@pytest.mark.provokes("RuntimeError: a bug")
async def test_an_exception_in_the_core_outside_a_step_stops_the_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    def broken(*_args: Any, **_options: Any) -> None:
        raise RuntimeError("a bug")

    alone = Cluster(tmp_path, 1)
    replica = await alone.start("r1")
    monkeypatch.setattr(replica.core, method, broken)
    if method == "propose":
        assert isinstance(await replica.propose(b"w", request_id=b"1", timeout_ms=1000), UnknownOutcome)
    else:
        getattr(replica, method)(7)
    assert str(await replica.failed) == "a bug"
    await alone.stop("r1")
