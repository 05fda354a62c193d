"""Helpers that ``test_engine`` shares with other test files."""

from __future__ import annotations

from controlplane.base.clock import ManualClock
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.raft.config import RaftConfig
from controlplane.raft.engine import Engine
from controlplane.raft.storage import RaftJournal
from controlplane.raft.types import RaftRole
from tests.unit.raft.memory import memory_journal


class Bench:
    """One engine in a cluster of five, and the entries that it applied."""

    def __init__(self, members: int = 5, clock: ManualClock | None = None) -> None:
        self.clock = clock or ManualClock()
        self.applied: list[tuple[int, int, bytes | None]] = []
        self.journal: RaftJournal = memory_journal()
        self.engine = Engine(
            config=RaftConfig(),
            member_id=1,
            peer_ids=range(2, members + 1),
            journal=self.journal,
            clock=self.clock,
            rand=SeededRand(7),
            apply=lambda index, term, data: self.applied.append((index, term, data)),
            applied_index=0,
        )
        for peer in range(2, members + 1):
            self.engine.connected(peer)

    def append(
        self,
        leader: int,
        term: int,
        prev: tuple[int, int],
        entries: list[tuple[int, bytes]],
        commit: int = 1,
        seq: int = 1,
        news: bool = False,
    ) -> raft_pb2.NextIndex | None:
        """Send AppendEntries with (term, data) entries after ``prev``. Return the answer, if any."""
        message = raft_pb2.AppendEntries(
            commit_index=commit,
            prev_index=prev[0],
            prev_term=prev[1],
            seq=seq,
            news=news,
            entries=[
                raft_pb2.Entry(index=prev[0] + 1 + n, term=entry_term, data=data)
                for n, (entry_term, data) in enumerate(entries)
            ],
        )
        self.engine.receive(leader, raft_pb2.RaftMessage(term=term, append_entries=message))
        answers = [m.next_index for _, m in self.engine.take_messages() if m.HasField("next_index")]
        return answers[0] if answers else None

    def tick(self) -> None:
        """Handle timeouts and apply committed entries, as each step of the core does."""
        self.engine.tick()
        self.engine.apply()

    def stand(self) -> int:
        """Make the engine a candidate, and return the term."""
        self.clock.advance(1.1)
        self.tick()
        for peer, message in self.engine.take_messages():
            reply = raft_pb2.PreVoteReply(seq=message.pre_vote.seq, granted=True)
            self.engine.receive(peer, raft_pb2.RaftMessage(term=self.engine.term, pre_vote_reply=reply))
        self.tick()
        assert self.engine.role is RaftRole.CANDIDATE
        self.engine.take_messages()
        return self.engine.term

    def vote(self, peer: int, term: int) -> None:
        self.engine.receive(peer, raft_pb2.RaftMessage(term=term, vote=raft_pb2.Vote()))

    def lead(self) -> int:
        term = self.stand()
        for peer in (2, 3):
            self.vote(peer, term)
        assert self.engine.is_leader
        return term

    def ack(self, peer: int, term: int, index: int, seq: int = 1_000) -> None:
        answer = raft_pb2.NextIndex(next_index=index + 1, success=True, seq=seq)
        self.engine.receive(peer, raft_pb2.RaftMessage(term=term, next_index=answer))

    def data(self) -> list[bytes]:
        return [command[1:] for command, _, _ in self.engine.entries(2, self.engine.last_index + 1)]
