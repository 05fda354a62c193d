"""Linearizable reads, which wait until the leader has proved that it still leads."""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from controlplane.base.errors import Code, StatusError
from controlplane.pb.quarterdeck.internal.v1 import raft_pb2
from controlplane.raft.config import RaftConfig
from controlplane.raft.engine import Engine
from controlplane.raft.proposals import Route

#: Called with the applied index that covers the read, or with the error that ended the read.
ReadDone = Callable[[int | StatusError], None]


class _Waiter:
    def __init__(self, done: ReadDone, *, waits_for_large_entry: bool) -> None:
        # This is no dataclass, because the constructor of a dataclass is not compiled.
        self.done = done
        self.waits_for_large_entry = waits_for_large_entry
        self.over = False


@dataclass(slots=True)
class _Asked:
    """The read index request that a follower has sent, and that is not answered yet."""

    seq: int
    route: Route | None
    at: float
    waiters: list[_Waiter]


class _Request(NamedTuple):
    """A follower's request for a read index."""

    peer_id: int
    term: int
    seq: int


@dataclass(slots=True)
class _Round:
    """The leader's current round of probes. Answers from a majority prove that it still leads."""

    term: int
    seq: int
    index: int
    at: float
    own: list[_Waiter]
    foreign: list[_Request]
    acks: set[int] = field(default_factory=set)


class Reads:
    """All linearizable reads of one replica that have no answer yet. Implements ReadIndex (Ongaro's dissertation, 6.4).

    A read needs an index that covers everything that was committed when the read was asked. The leader takes its commit
    index, which is valid once an entry of its own term is committed, and sends ``Probe``. If a majority answers in the
    leader's term, no later leader had committed anything before the probe was sent. All waiting reads share one round
    of probes. Reads that arrive during a round share the next one.

    A voter's request in the leader's term counts as that voter's answer, because it was sent after its reads had begun.
    So with up to three voters, the reads of followers need no probes.
    """

    def __init__(self, config: RaftConfig, peer_ids: list[int], first_seq: int) -> None:
        """``first_seq`` must differ between two runs of a replica, because an answer to a request of an earlier run
        does not cover the reads of this run."""
        self._voters = frozenset(peer_ids)
        self._usual_resend_s = 2 * config.heartbeat_ms / 1000
        self._resend_s = self._usual_resend_s
        self._seq = itertools.count(first_seq)
        self._order = itertools.count()
        self._waiting: list[_Waiter] = []
        self._deadlines: list[tuple[float, int, _Waiter]] = []
        self._asked: _Asked | None = None
        self._indexed: list[tuple[int, list[_Waiter]]] = []
        self._requests: list[_Request] = []
        self._round: _Round | None = None
        self._results: list[tuple[ReadDone, int | StatusError]] = []

    def set_voters(self, voters: frozenset[int]) -> None:
        """Set the other members whose answers count, also in the current round."""
        self._voters = voters

    def add(self, deadline: float, done: ReadDone, *, waits_for_large_entry: bool = True) -> None:
        """Call ``done`` once this replica has applied everything committed before now, or when ``deadline`` passes."""
        waiter = _Waiter(done, waits_for_large_entry=waits_for_large_entry)
        self._waiting.append(waiter)
        heapq.heappush(self._deadlines, (deadline, next(self._order), waiter))

    # -- messages ----------------------------------------------------------------------------------------------

    def on_request(self, peer_id: int, term: int, request: raft_pb2.ReadIndex) -> None:
        """Queue a follower's request. A follower makes a new request only after it has given up the older one, so the
        new request replaces the older one."""
        self._requests = [r for r in self._requests if r.peer_id != peer_id]
        self._requests.append(_Request(peer_id, term, request.seq))

    def on_reply(self, reply: raft_pb2.ReadIndexReply) -> None:
        if self._asked is not None and reply.seq == self._asked.seq:
            self._indexed.append((reply.index, self._asked.waiters))
            self._asked = None

    def on_probe_ack(self, peer_id: int, term: int, ack: raft_pb2.ProbeAck) -> None:
        current = self._round
        if current is not None and (current.term, current.seq) == (term, ack.seq):
            current.acks.add(peer_id)

    # -- the step ----------------------------------------------------------------------------------------------

    def step(self, engine: Engine, route: Route | None, now: float) -> list[tuple[int, raft_pb2.RaftMessage]]:
        """Advance after the engine's tick, and return the messages to send. ``route`` leads to the leader, if it is
        known."""
        out: list[tuple[int, raft_pb2.RaftMessage]] = []
        if not (self._waiting or self._requests or self._asked or self._round):
            return out
        self._resend_s = self._usual_resend_s * engine.timeouts.factor
        if engine.is_leader:
            self._take_back_question()
            self._lead(engine, now, out)
        else:
            self._stop_leading()
            self._ask(engine.term, route, now, out)
        return out

    def applied(self, index: int, now: float, engine: Engine) -> list[tuple[ReadDone, int | StatusError]]:
        """Return the reads that have ended: reads that are covered by ``index``, the applied index, and reads that
        timed out."""
        if self._indexed:
            self._complete(index)
        if self._deadlines and (self._deadlines[0][2].over or self._deadlines[0][0] <= now):
            self._expire(now, leader_known=engine.leader is not None)
        return self.take_results()

    def pass_large_entry(self, engine: Engine) -> None:
        """End the confirmed reads that need not wait for the large entry that is being applied."""
        for index, waiters in self._indexed:
            for waiter in waiters:
                if not (waiter.over or waiter.waits_for_large_entry) and index <= engine.commit_index:
                    waiter.over = True
                    self._results.append((waiter.done, engine.applied_index))
            waiters[:] = [waiter for waiter in waiters if not waiter.over]
        self._indexed = [(index, waiters) for index, waiters in self._indexed if waiters]

    def take_results(self) -> list[tuple[ReadDone, int | StatusError]]:
        taken, self._results = self._results, []
        return taken

    def next_wake(self) -> float:
        """Return when a read expires or a message must be repeated, or infinity."""
        due = self._deadlines[0][0] if self._deadlines else math.inf
        if self._round is not None:
            due = min(due, self._round.at + self._resend_s)
        if self._asked is not None and self._asked.route is not None:
            due = min(due, self._asked.at + self._resend_s)
        return due

    def abandon(self) -> None:
        """End all waiting reads with an error, because the replica stops."""
        error = StatusError(Code.UNAVAILABLE, "etcdserver: server stopped")
        waiters = [w for _, _, w in self._deadlines if not w.over]
        self._results += [(w.done, error) for w in waiters]
        for waiter in waiters:
            waiter.over = True

    def _lead(self, engine: Engine, now: float, out: list[tuple[int, raft_pb2.RaftMessage]]) -> None:
        if self._round is not None and self._round.term != engine.term:
            self._stop_leading()
        self._finish_round(engine.term, out)
        if self._requests and engine.term_committed and self._is_majority(1):
            confirmed = [one for one in self._requests if one.peer_id in self._voters and one.term == engine.term]
            self._requests = [one for one in self._requests if one not in confirmed]
            out += _replies(confirmed, engine.term, engine.commit_index)
        if self._round is None and (self._waiting or self._requests) and engine.term_committed:
            own, self._waiting = self._waiting, []
            foreign, self._requests = self._requests, []
            self._round = _Round(engine.term, next(self._seq), engine.commit_index, now, own, foreign)
            self._probe(self._round, out)
            self._finish_round(engine.term, out)
        elif self._round is not None and now - self._round.at >= self._resend_s:
            self._round.at = now
            self._probe(self._round, out)

    def _probe(self, current: _Round, out: list[tuple[int, raft_pb2.RaftMessage]]) -> None:
        probe = raft_pb2.RaftMessage(term=current.term, probe=raft_pb2.Probe(seq=current.seq))
        out.extend((peer_id, probe) for peer_id in sorted(self._voters - current.acks))

    def _finish_round(self, term: int, out: list[tuple[int, raft_pb2.RaftMessage]]) -> None:
        current = self._round
        if current is None or not self._is_majority(len(current.acks & self._voters)):
            return
        self._round = None
        if current.own:
            self._indexed.append((current.index, current.own))
        out += _replies(current.foreign, term, current.index)

    def _is_majority(self, others: int) -> bool:
        """Whether this replica and that many other voters are a majority."""
        return 2 * (1 + others) > 1 + len(self._voters)

    def _stop_leading(self) -> None:
        """End the current round. Followers send their requests to the next leader by themselves; this replica's own
        reads wait again."""
        self._requests.clear()
        if self._round is not None:
            self._waiting = self._round.own + self._waiting
            self._round = None

    def _ask(self, term: int, route: Route | None, now: float, out: list[tuple[int, raft_pb2.RaftMessage]]) -> None:
        if route is None:
            if self._asked is not None:
                self._asked.route = None
            return
        if self._asked is None and self._waiting:
            self._asked = _Asked(next(self._seq), route, now, self._waiting)
            self._waiting = []
        elif self._asked is not None and (self._asked.route != route or now - self._asked.at >= self._resend_s):
            # Send the same request again. For either copy, the leader proves its leadership after the request was made,
            # so both answers are valid.
            self._asked.route, self._asked.at = route, now
        else:
            return
        question = raft_pb2.ReadIndex(seq=self._asked.seq)
        out.append((route[0], raft_pb2.RaftMessage(term=term, read_index=question)))

    def _take_back_question(self) -> None:
        if self._asked is not None:
            self._waiting = self._asked.waiters + self._waiting
            self._asked = None

    def _complete(self, applied_index: int) -> None:
        later = []
        for index, waiters in self._indexed:
            if index <= applied_index:
                for waiter in waiters:
                    if not waiter.over:
                        waiter.over = True
                        self._results.append((waiter.done, applied_index))
            else:
                later.append((index, waiters))
        self._indexed = later

    def _expire(self, now: float, *, leader_known: bool) -> None:
        while self._deadlines and (self._deadlines[0][2].over or self._deadlines[0][0] <= now):
            _, _, waiter = heapq.heappop(self._deadlines)
            if not waiter.over:
                waiter.over = True
                text = "etcdserver: request timed out" if leader_known else "etcdserver: no leader"
                self._results.append((waiter.done, StatusError(Code.UNAVAILABLE, text)))
        self._waiting = [w for w in self._waiting if not w.over]


def _replies(requests: list[_Request], term: int, index: int) -> list[tuple[int, raft_pb2.RaftMessage]]:
    return [
        (peer_id, raft_pb2.RaftMessage(term=term, read_index_reply=raft_pb2.ReadIndexReply(seq=seq, index=index)))
        for peer_id, _, seq in requests
    ]
