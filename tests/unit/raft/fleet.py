"""Several Raft cores in virtual time. Links can be cut in one direction, and members can join, leave and die."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from controlplane.base.clock import ManualClock
from controlplane.base.formats.encoding import BATCH_FORMAT_VERSION
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Proposal
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import RaftMessage
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Core, Ready
from controlplane.raft.storage import RaftJournal
from controlplane.raft.types import Applied, Member, MemberChange, Outcome
from tests.unit.raft.memory import memory_journal
from tests.unit.raft.toy import ToyMachine


def member(n: int, *, learner: bool = False) -> Member:
    return Member(n, f"r{n}", f"h:{n}", "", learner=learner)


def ready_of(core: Core) -> Ready:
    """Run a complete step of a core whose disk takes no time."""
    ready = core.step()
    core.apply(ready)
    return ready


class BusyMachine(ToyMachine):
    """A state machine that needs time to apply some payloads."""

    def __init__(self, clock: ManualClock) -> None:
        super().__init__()
        self.takes_s: dict[bytes, float] = {}
        self._clock = clock
        self.busy_until_s = 0.0

    def apply(
        self, index: int, term: int, proposals: Sequence[Proposal], batch_format: int = BATCH_FORMAT_VERSION
    ) -> list[bytes]:
        needed_s = sum(self.takes_s.get(proposal.payload, 0.0) for proposal in proposals)
        if needed_s:
            self.busy_until_s = self._clock.monotonic() + needed_s
        return super().apply(index, term, proposals, batch_format)


class OwnClock(ManualClock):
    """The clock of one replica. While the replica applies an entry, its clock is ahead of the others' clocks."""

    def __init__(self, common: ManualClock, machine: BusyMachine) -> None:
        super().__init__()
        self._common = common
        self._machine = machine

    def monotonic(self) -> float:
        return max(self._common.monotonic(), self._machine.busy_until_s)


class Fleet:
    """Raft cores by member ID. A step of time is 10 ms, and messages arrive at once."""

    def __init__(self, size: int, *, seed: int = 1) -> None:
        self.clock = ManualClock()
        self.seed = seed
        self.cores: dict[int, Core] = {}
        self.machines: dict[int, BusyMachine] = {}
        self.journals: dict[int, RaftJournal] = {}
        self.cut: set[tuple[int, int]] = set()
        self.wires: dict[tuple[int, int], deque[RaftMessage]] = {}
        self.led: list[tuple[int, int]] = []
        self.attempts = 0
        founders = [member(n) for n in range(1, size + 1)]
        for founder in founders:
            self.join(founder, founders)

    # -- members -----------------------------------------------------------------------------------------------

    def join(self, me: Member, members: list[Member], *, restoring_to: int | None = None) -> Core:
        """Start a new replica with links to and from all others. If the member has a journal, the replica reads it
        again."""
        self.machines[me.id] = BusyMachine(self.clock)
        self.journals.setdefault(me.id, memory_journal())
        core = Core(
            config=RaftConfig(),
            me=me,
            members=members,
            journal=self.journals[me.id],
            state_machine=self.machines[me.id],
            clock=OwnClock(self.clock, self.machines[me.id]),
            rand=SeededRand(100 * self.seed + me.id),
            restoring_to=restoring_to,
        )
        for other_id, other in self.cores.items():
            self.wires[me.id, other_id], self.wires[other_id, me.id] = deque(), deque()
            core.link_up(other_id)
            other.link_up(me.id)
        self.cores[me.id] = core
        return core

    def kill(self, n: int) -> None:
        """Kill the replica, as with kill -9: its links break, and its address refuses connections."""
        del self.cores[n]
        self.wires = {pair: wire for pair, wire in self.wires.items() if n not in pair}
        for core in self.cores.values():
            core.link_down(n)
            core.peer_died(n)

    def taking(self, payload: bytes, seconds: float) -> None:
        """Set the time that every replica needs to apply this payload."""
        for machine in self.machines.values():
            machine.takes_s[payload] = seconds

    def change(self, change: MemberChange, attempt: bytes | None = None) -> int | None:
        self.attempts += 1
        leader = self.cores[self.leader()]
        return leader.change_members(change, attempt_id=attempt or self.attempts.to_bytes(16, "big"))

    # -- time --------------------------------------------------------------------------------------------------

    def deliver(self) -> None:
        """Deliver the messages on the links. The cores do not process them yet."""
        for (a, b), wire in self.wires.items():
            while wire:
                message = wire.popleft()
                if (a, b) not in self.cut:
                    self.cores[b].receive(a, message)

    def settle(self, rounds: int = 4) -> None:
        for _ in range(rounds):
            self.deliver()
            for n in sorted(self.cores):
                if self.machines[n].busy_until_s <= self.clock.monotonic():
                    self.step(n)

    def step(self, n: int) -> None:
        core = self.cores[n]
        ready = ready_of(core)
        for peer, message in (*ready.messages_before_sync, *ready.messages):
            if (n, peer) in self.wires:
                self.wires[n, peer].append(message)
        for done, outcome in ready.outcomes:
            done(outcome)
        for read_done, result in ready.reads:
            read_done(result)
        for moved, error in ready.transfers:
            moved(error)
        if core.engine.is_leader and (n, core.engine.term) not in self.led:
            self.led.append((n, core.engine.term))

    def pass_time(self, seconds: float) -> None:
        end = self.clock.monotonic() + seconds
        while self.clock.monotonic() < end:
            self.clock.advance(0.01)
            self.settle()

    # -- faults ------------------------------------------------------------------------------------------------

    def cut_both(self, a: int, b: int) -> None:
        self.cut |= {(a, b), (b, a)}

    def isolate(self, n: int) -> None:
        self.cut |= {pair for pair in self.wires if n in pair}

    # -- observations ------------------------------------------------------------------------------------------

    def leader(self) -> int:
        """The leader with the highest term."""
        return max((c.engine.term, n) for n, c in self.cores.items() if c.engine.is_leader)[1]

    def elect(self) -> int:
        self.pass_time(1.5)
        return self.leader()

    def put(self, n: int, payload: bytes, timeout_s: float = 10.0) -> list[Outcome]:
        told: list[Outcome] = []
        deadline = self.clock.monotonic() + timeout_s
        self.cores[n].propose(payload, request_id=payload.ljust(16), deadline=deadline, done=told.append)
        return told

    def acknowledged(self, n: int, payload: bytes) -> None:
        """Write a payload, and fail unless it is applied within two virtual seconds."""
        told = self.put(n, payload)
        self.pass_time(2.0 if not told else 0)
        assert told, payload
        assert isinstance(told[0], Applied), told
