"""Receiving a snapshot from successive leaders."""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import RaftMessage, SnapshotAck, SnapshotChunk
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Core
from controlplane.raft.log import LogOwner
from controlplane.raft.snapshot_transfer import SnapshotTransfer
from controlplane.raft.snapshots import SnapshotEncoder, SnapshotRef, SnapshotSource
from controlplane.raft.storage import create_storage
from controlplane.raft.types import Member
from tests.sim.disk import SimDisk
from tests.sim.node import at_once, run_now
from tests.unit.raft.fleet import ready_of
from tests.unit.raft.toy import ToyMachine

MEMBERS = [Member(n, f"r{n}", "", "") for n in (1, 2, 3)]
INDEX, TERM = 40, 0


def snapshot_file(created_at_ms: int) -> bytes:
    """A leader's snapshot file. Two leaders' files for the same entry contain the same state, but their bytes may
    differ."""
    machine = ToyMachine()
    for index in range(1, INDEX + 1):
        machine.apply(index, TERM, [])
    header = SnapshotHeader(cluster_id=1, index=INDEX, term=TERM, created_at_ms=created_at_ms)
    encoder = SnapshotEncoder(header)
    return b"".join([encoder.begin(), *(encoder.chunk(c) for c in machine.snapshot()), encoder.finish()])


class Follower:
    """A replica that needs a snapshot. The test delivers the chunks of its peers."""

    def __init__(self) -> None:
        clock = ManualClock()
        storage = create_storage(SimDisk(1), LogOwner(1, 1), clock=clock)
        self.machine = ToyMachine()
        self.core = Core(
            config=RaftConfig(),
            me=MEMBERS[0],
            members=MEMBERS,
            journal=storage.journal,
            state_machine=self.machine,
            clock=clock,
            rand=SeededRand(1),
        )
        self.snapshots = SnapshotTransfer(
            cluster_id=1,
            core=self.core,
            journal=storage.journal,
            store=storage.snapshots,
            state_machine=self.machine,
            newest=None,
            clock=clock,
            io=at_once,
        )

    def offer(self, leader: int, file: bytes, offset: int, size: int) -> SnapshotAck:
        chunk = SnapshotChunk(
            index=INDEX,
            snapshot_term=TERM,
            total_bytes=len(file),
            file_sha256=hashlib.sha256(file).digest(),
            offset=offset,
            data=file[offset : offset + size],
        )
        run_now(self.snapshots.handle(leader, RaftMessage(term=self.core.engine.term, snapshot_chunk=chunk)))
        (answer,) = [m.snapshot_ack for _, m in ready_of(self.core).messages if m.HasField("snapshot_ack")]
        return answer

    def take(self, leader: int, file: bytes, size: int = 100) -> bool:
        """Send the chunks that the follower asks for, as a leader does. Return whether it has installed the snapshot at
        the end."""
        answer = self.offer(leader, file, 0, 0)
        for _ in range(2 * len(file) // size + 10):
            if answer.installed:
                return True
            answer = self.offer(leader, file, answer.offset, size)
        return False


def test_a_snapshot_arrives_in_pieces() -> None:
    follower = Follower()
    assert follower.take(2, snapshot_file(1))
    assert follower.machine.applied_index == INDEX


def test_a_transfer_restarts_if_the_next_leader_has_another_file_for_the_same_snapshot() -> None:
    """Regression: the follower asked for a chunk that never came, until the leader changed again."""
    for longer, shorter in ((2, 3), (3, 2)):
        files = {longer: snapshot_file(1_700_000_000_000), shorter: snapshot_file(1)}
        assert len(files[longer]) > len(files[shorter])
        follower = Follower()
        begun = follower.offer(2, files[2], 0, 100)
        assert begun.offset == 100
        assert follower.offer(3, files[3], 0, 0).offset == 0, "a piece of another leader's file would be joined to it"
        assert follower.take(3, files[3])
        assert follower.machine.applied_index == INDEX


def test_a_broken_link_to_the_same_leader_costs_one_piece() -> None:
    follower = Follower()
    file = snapshot_file(1)
    assert follower.offer(2, file, 0, 100).offset == 100
    assert follower.offer(2, file, 0, 0).offset == 100


class FakeEngine:
    """The parts of a leader's engine that a snapshot transfer uses."""

    def __init__(self, *behind: int) -> None:
        self.is_leader, self.term, self.first_index = True, 7, INDEX
        self.behind = set(behind)
        self.timeouts = SimpleNamespace(factor=1.0)

    def peer_alive(self, peer_id: int) -> None: ...


class Leader:
    """A replica with a snapshot that followers need. The test delivers their answers."""

    def __init__(self, *behind: int, bytes_per_s: int = 1 << 20) -> None:
        self.clock = ManualClock()
        self.sent: list[tuple[int, SnapshotChunk]] = []
        disk = SimDisk(1)
        storage = create_storage(disk, LogOwner(1, 1), clock=self.clock)
        self.file = snapshot_file(1)
        ref = SnapshotRef(INDEX, TERM)
        receiver = storage.snapshots.receive(SnapshotSource(ref, len(self.file), self.file[-32:]))
        receiver.append(0, self.file)
        receiver.commit()
        core: Any
        core = self.core = SimpleNamespace(
            engine=FakeEngine(*behind),
            config=replace(RaftConfig(), snapshot_chunk_bytes=50, catch_up_bytes_per_s=bytes_per_s),
            recovering=False,
            send=lambda peer_id, message: self.sent.append((peer_id, message.snapshot_chunk)),
        )
        self.machine = ToyMachine()
        self.snapshots = SnapshotTransfer(
            cluster_id=1,
            core=core,
            journal=storage.journal,
            store=storage.snapshots,
            state_machine=self.machine,
            newest=ref,
            clock=self.clock,
            io=at_once,
        )

    def hears(self, peer_id: int, offset: int) -> list[SnapshotChunk]:
        """Deliver a follower's request for this offset. Return the chunks that the leader sends."""
        self.sent.clear()
        ack = SnapshotAck(index=INDEX, snapshot_term=TERM, offset=offset)
        run_now(self.snapshots.handle(peer_id, RaftMessage(term=7, snapshot_ack=ack)))
        return [chunk for _, chunk in self.sent]

    def is_asked(self, peer_id: int, offset: int) -> asyncio.Task[None]:
        """Deliver a follower's request. The leader handles it at once, and the returned task ends together with the
        work that it started."""
        ack = SnapshotAck(index=INDEX, snapshot_term=TERM, offset=offset)
        beside = run_now(self.snapshots.handle(peer_id, RaftMessage(term=7, snapshot_ack=ack)))

        async def end() -> None:
            if beside is not None:
                await beside

        return asyncio.create_task(end())


def test_a_slow_follower_has_one_piece_in_flight_however_often_it_asks() -> None:
    """Regression: each answer to a reminder started another stream of the same chunks."""
    leader = Leader(2)
    leader.snapshots.offer()
    assert [c.offset for c in leader.hears(2, 0)] == [0]
    assert leader.hears(2, 0) == [], "the answer to a reminder asked for a piece that was on its way"
    assert [c.offset for c in leader.hears(2, 50)] == [50]
    assert leader.hears(2, 50) == []


def test_a_piece_that_was_lost_is_sent_again_after_a_reminder() -> None:
    """Regression: a reminder counted as sending the chunk, so the chunk was never sent again."""
    leader = Leader(2)
    leader.snapshots.offer()
    leader.hears(2, 0)
    leader.clock.advance(0.6)
    leader.sent.clear()
    leader.snapshots.offer()
    assert [(p, c.data) for p, c in leader.sent] == [(2, b"")]
    leader.clock.advance(0.001)
    assert [c.offset for c in leader.hears(2, 0)] == [0]


def test_every_lagging_follower_gets_its_own_stream() -> None:
    leader = Leader(2, 3)
    leader.snapshots.offer()
    assert sorted(p for p, _ in leader.sent) == [2, 3]
    assert [c.offset for c in leader.hears(3, 0)] == [0]
    assert [c.offset for c in leader.hears(3, 50)] == [50]
    assert [c.offset for c in leader.hears(2, 0)] == [0], "a silent follower keeps nobody waiting"


async def test_followers_share_the_bandwidth_limit_in_the_order_of_their_requests() -> None:
    leader = Leader(2, 3, bytes_per_s=100)
    leader.snapshots.offer()
    leader.sent.clear()

    first, second = leader.is_asked(2, 0), leader.is_asked(3, 0)
    await asyncio.sleep(0)
    assert leader.sent == []
    leader.clock.advance(0.45)  # time for fifty bytes, minus the burst that may be sent at once
    await first
    assert [(p, c.offset, len(c.data)) for p, c in leader.sent] == [(2, 0, 50)]
    leader.clock.advance(0.4)
    await asyncio.sleep(0)
    assert len(leader.sent) == 1
    leader.clock.advance(0.1)
    await second
    assert [(p, c.offset, len(c.data)) for p, c in leader.sent[1:]] == [(3, 0, 50)]


async def test_a_throttled_piece_delays_no_other_message() -> None:
    """At ten bytes a second the chunk waits for five seconds. Meanwhile, answers to reminders show that the follower is
    alive."""
    leader = Leader(2, 3, bytes_per_s=10)
    leader.snapshots.offer()
    leader.sent.clear()
    piece = leader.is_asked(2, 0)
    installed = SnapshotAck(index=INDEX, snapshot_term=TERM, installed=True)
    leader.core.engine.peer_installed = lambda peer_id, index: leader.core.engine.behind.discard(peer_id)
    assert run_now(leader.snapshots.handle(3, RaftMessage(term=7, snapshot_ack=installed))) is None
    assert leader.core.engine.behind == {2}, "another follower is heard at once"
    for _ in range(9):
        await asyncio.sleep(0)
        leader.clock.advance(0.5)
        leader.snapshots.offer()
        assert leader.is_asked(2, 0).done() is False
    assert not any(chunk.data for _, chunk in leader.sent), "it is asked for again and again, and sent once"
    leader.clock.advance(0.5)
    await piece
    assert [(p, c.offset, len(c.data)) for p, c in leader.sent if c.data] == [(2, 0, 50)]


async def test_a_throttled_piece_is_not_sent_after_a_change_of_leader() -> None:
    leader = Leader(2, bytes_per_s=10)
    leader.snapshots.offer()
    piece = leader.is_asked(2, 0)
    await asyncio.sleep(0)
    leader.core.engine.is_leader = False
    leader.snapshots.offer()
    leader.sent.clear()
    leader.clock.advance(6.0)
    await piece
    assert leader.sent == []


def test_a_larger_state_waits_for_more_log_before_its_next_snapshot() -> None:
    # A snapshot is due when the log has a quarter of the state's size. The minimum is the limit for small states, and
    # the maximum is eight times that.
    for state_bytes, log_bytes in ((10, 100), (2_000, 500), (10_000, 800)):
        assert not _is_due(state_bytes, log_bytes - 1)
        assert _is_due(state_bytes, log_bytes + 1)


def test_a_large_state_gets_its_snapshot_early_when_writes_are_rare() -> None:
    """Regression: after a load, a restarted replica had to replay up to half a gigabyte of log."""
    leader = _with(10_000, 300)
    for _ in range(4):
        leader.clock.advance(2.0)
        leader.core.bytes_since_snapshot += 2 << 20
        leader.core.config = replace(leader.core.config, snapshot_log_bytes=leader.core.bytes_since_snapshot // 3)
        leader.machine.log[0] = bytes(40 * leader.core.config.snapshot_log_bytes)
        assert not leader.snapshots.due, "they write"
    leader.clock.advance(5.0)
    leader.snapshots.due  # noqa: B018 - reading the property has an effect
    leader.clock.advance(5.0)
    assert leader.snapshots.due


def _is_due(state_bytes: int, log_bytes: int) -> bool:
    return _with(state_bytes, log_bytes).snapshots.due


def _with(state_bytes: int, log_bytes: int) -> Leader:
    leader = Leader()
    leader.machine.log.append(bytes(state_bytes))
    leader.core.engine.applied_index = INDEX + 1
    leader.core.config = replace(leader.core.config, snapshot_log_bytes=100)
    leader.core.bytes_since_snapshot = log_bytes
    return leader


def test_the_log_on_disk_is_kept_back_to_the_oldest_kept_snapshot() -> None:
    """If the newest snapshot is damaged, a start needs the entries after the one before it."""
    leader = Leader()
    leader.snapshots._journal = SimpleNamespace(first_index=INDEX + 100)
    run_now(leader.snapshots._prune())
    assert leader.snapshots.compact_to == INDEX
