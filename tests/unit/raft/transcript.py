"""Plays the commands of a transcript, and writes down what the replicas do.

Each replica is the real core, ready loop, log and snapshot transfer, on a simulated disk and in virtual time. Only the
links are replaced. A replica with a lower number has the shorter election timeout, so the stories need no seeds.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial
from typing import Any

from controlplane.base.errors import StatusError
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Proposal
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import Entry, RaftMessage
from controlplane.raft.config import RaftConfig
from controlplane.raft.core import Core
from controlplane.raft.log import LogOwner
from controlplane.raft.proposals import decode_batch
from controlplane.raft.ready_loop import ReadyLoop
from controlplane.raft.snapshot_tasks import SnapshotTasks
from controlplane.raft.snapshot_transfer import SnapshotTransfer
from controlplane.raft.storage import create_storage
from controlplane.raft.types import AddMember, Member, MemberChange, Outcome, PromoteMember, RemoveMember
from tests.sim.disk import SimDisk
from tests.sim.loop import SimLoop
from tests.sim.node import at_once
from tests.sim.scheduler import NodeClock, Scheduler
from tests.unit.raft.fleet import member
from tests.unit.raft.toy import ToyMachine

SHORTCUTS = (
    "receive_without_step", "commit_during_sync", "advance_waiting_writes", "advance_reads", "receive_read_message",
)  # fmt: skip
_LINK_S, _SYNC_S = 0.0001, 0.0005
#: Each command is followed by this time, in which all messages that it causes arrive.
_COMMAND_S = 0.005
_REQUEST_S = 3.0


class _FixedTimeout(SeededRand):
    def __init__(self, number: int) -> None:
        super().__init__(number)
        self._share = (number - 1) / 5

    def random(self) -> float:
        return self._share


class _Machine(ToyMachine):
    def __init__(self, say: Callable[[str], None]) -> None:
        super().__init__()
        self._say = say

    def apply(self, index: int, term: int, proposals: Any, batch_format: int = 0) -> list[bytes]:
        self._say(f"applies {index}{''.join(f' {one.payload.decode()}' for one in proposals)}")
        return super().apply(index, term, proposals)

    def restore(self, chunks: Any) -> None:
        super().restore(chunks)
        self._say(f"installs the snapshot of entry {self.applied_index}")


class _Replica:
    """One member. While ``held`` is a list, it collects the syncs that wait for a command."""

    def __init__(self, story: Story, number: int, me: Member, members: list[Member]) -> None:
        self.number, self.id, self._story = number, me.id, story
        self.held: list[Callable[[], None]] | None = None
        self._role = "follower in term 0"
        self.clock = clock = NodeClock(story.scheduler, 0, 1)
        self.process = SimLoop(story.scheduler, clock, str(number))
        self.machine = _Machine(self.say)
        self._storage = storage = create_storage(SimDisk(number), LogOwner(1, me.id), clock=clock)
        config = RaftConfig()
        self.core = core = Core(
            config=config, me=me, members=members, journal=storage.journal, state_machine=self.machine, clock=clock,
            rand=_FixedTimeout(number),
        )  # fmt: skip
        self.snapshots = SnapshotTransfer(
            cluster_id=1, core=core, journal=storage.journal, store=storage.snapshots, state_machine=self.machine,
            newest=None, clock=clock, io=at_once,
        )  # fmt: skip
        tasks = SnapshotTasks(
            self.snapshots, storage, clock=clock, sync_thread=Executor(), kick=lambda: self.loop.kick(),
            fail=story.scheduler.fail,
        )  # fmt: skip
        self.loop = ReadyLoop(
            core=core, storage=storage, config=config, clock=clock, sync_thread=Executor(),
            send=partial(story.send, self), released=lambda ready: None, attend=tasks.attend,
        )  # fmt: skip
        self._watch(core, storage.wal)
        self.process.post(tasks.start)
        self.process.spawn(self._run)

    async def _run(self) -> None:
        try:
            await self.loop.run(lambda: False)
        except Exception as error:  # noqa: BLE001 - the test fails with it
            self._story.scheduler.fail(error)

    def say(self, text: str) -> None:
        self._story.lines.append(f"{self.number} {text}")

    def _watch(self, core: Any, wal: Any) -> None:
        """Replace methods with ones that also report."""

        def step(real: Callable[[], Any] = core.step) -> Any:
            ready = real()
            if (role := f"{core.engine.role.value} in term {core.engine.term}") != self._role:
                self._role = role
                self.say(f"becomes {role}")
            return ready

        def shortcut(name: str, real: Callable[..., Any], *arguments: Any) -> Any:
            result = real(*arguments)
            if result is not None and self._story.shows_shortcuts:
                self.say(f"takes the shortcut {name}")
            return result

        core.step, wal.save = step, self._save
        for name in SHORTCUTS:
            setattr(core, name, partial(shortcut, name, getattr(core, name)))

    def _save(self, flush: Any, thread: Executor) -> asyncio.Future[None]:
        saved, engine = self.process.create_future(), self.core.engine
        what = f"term {engine.term} and the log up to {engine.last_index}"

        def finish() -> None:
            self._storage.wal.write_and_sync(flush)
            self.say(f"has synced {what}")
            saved.set_result(None)

        if self.held is None:
            self.process.call_later(_SYNC_S, finish)
        else:
            self.say(f"begins to sync {what}")
            self.held.append(finish)
        return saved


class Story:
    """A cluster that takes the commands of :data:`COMMANDS`."""

    def __init__(self) -> None:
        self.scheduler = Scheduler(1)
        self.lines: list[str] = []
        self.shows_shortcuts = False
        self._replicas: dict[int, _Replica] = {}
        self._cuts: set[frozenset[int]] = set()
        self._last_sent: dict[tuple[int, int, str], str] = {}
        self._changes = 0

    def play(self, command: str) -> list[str]:
        """Run a command, and return what happened. After ``quietly``, return only what clients and roles show."""
        bare = command.removeprefix("quietly ")
        found = [(match, act) for pattern, act in COMMANDS.items() if (match := re.fullmatch(pattern, bare))]
        if not found:
            raise ValueError(f"there is no command {bare!r}; see COMMANDS in {__file__}")
        match, act = found[0]
        act(self, *(int(word) if word and word.isdigit() else word for word in match.groups()))
        self.scheduler.run_until(self.scheduler.now + _COMMAND_S)
        lines, self.lines = self.lines, []
        return [line for line in lines if bare == command or re.match(r"\d+ (becomes|answers)", line)]

    def close(self) -> None:
        for replica in self._replicas.values():
            replica.process.kill()
        self.scheduler.close()

    def send(self, sender: _Replica, peer_id: int, message: RaftMessage) -> bool:
        """Carry a message. A heartbeat or its answer is left out of the story if it repeats the previous one."""
        receiver = next((one for one in self._replicas.values() if one.id == peer_id), None)
        if receiver is None:
            return False
        is_lost = frozenset((sender.number, receiver.number)) in self._cuts
        text = f"-> {receiver.number} {_described(message)} (term {message.term}{', lost' * is_lost})"
        key = sender.number, receiver.number, message.WhichOneof("body") or ""
        is_repeated = key[2] in ("append_entries", "next_index") and self._last_sent.get(key) == text
        self._last_sent[key] = text
        if self.shows_shortcuts or not is_repeated:
            sender.say(text)
        if not is_lost:
            self.scheduler.after(_LINK_S, lambda: receiver.process.post(receiver.loop.receive, sender.id, message, 0))
        return True

    # -- commands ----------------------------------------------------------------------------------------------

    def start(self, size: int) -> None:
        founders = [member(number) for number in range(1, size + 1)]
        for founder in founders:
            self._join(founder.id, founder, founders)

    def start_added(self, number: int) -> None:
        members = max((one.core.members for one in self._replicas.values()), key=len)
        self._join(number, next(one for one in members if one.name == f"r{number}"), list(members))

    def _join(self, number: int, me: Member, members: list[Member]) -> None:
        new = _Replica(self, number, me, members)
        for other in self._replicas.values():
            new.core.link_up(other.id)
            other.core.link_up(new.id)
            other.process.post(other.loop.kick)
        self._replicas[number] = new

    def wait(self, time_ms: int) -> None:
        self.scheduler.run_until(self.scheduler.now + time_ms / 1000)

    def cut(self, number: int, others: str | int) -> None:
        self._cuts |= {frozenset((number, int(other))) for other in re.findall(r"\d+", str(others))}

    def heal(self) -> None:
        self._cuts.clear()

    def freeze(self, number: int, time_ms: int) -> None:
        self._replicas[number].process.pause(self.scheduler.now + time_ms / 1000)

    def hold(self, number: int) -> None:
        self._replicas[number].held = []

    def finish(self, number: int) -> None:
        replica = self._replicas[number]
        assert replica.held, f"no sync of {number} waits"
        replica.process.post(replica.held.pop())

    def release(self, number: int) -> None:
        replica = self._replicas[number]
        for finish in replica.held or ():
            replica.process.post(finish)
        replica.held = None

    def write(self, value: str, number: int, patiently: str | None) -> None:
        replica, waits = self._replicas[number], bool(patiently)

        def done(outcome: Outcome) -> None:
            replica.say(f"answers the write of {value}: {type(outcome).__name__}")

        def propose() -> None:  # as Replica.propose does
            core, deadline = replica.core, self.scheduler.now + _REQUEST_S
            core.propose(value.encode(), request_id=value.encode().ljust(16), deadline=deadline, done=done, waits=waits)
            if core.waits_until or core.has_slow_disk:
                replica.loop.advance_waiting_writes()
            else:
                replica.loop.kick()

        replica.process.post(propose)

    def read(self, number: int) -> None:
        replica = self._replicas[number]

        def done(result: int | StatusError) -> None:
            state = b" ".join(replica.machine.log).decode()
            replica.say(f"answers the read: {result.message if isinstance(result, StatusError) else f'[{state}]'}")

        def ask() -> None:
            replica.core.read(deadline=self.scheduler.now + _REQUEST_S, done=done)
            replica.loop.advance_reads()

        replica.process.post(ask)

    def change(self, leader: int, verb: str, number: int) -> None:
        replica = self._replicas[leader]
        change: MemberChange = AddMember(f"h:{number}", learner=True, name=f"r{number}")
        if verb != "add":
            member_id = next(one.id for one in replica.core.members if one.name == f"r{number}")
            change = PromoteMember(member_id) if verb == "promote" else RemoveMember(member_id)
        self._changes += 1
        try:
            index = replica.core.change_members(change, attempt_id=self._changes.to_bytes(16, "big"))
            replica.say("answers: wait for the previous change" if index is None else f"appends the change as {index}")
        except StatusError as error:
            replica.say(f"answers: {error.message}")
        replica.process.post(replica.loop.kick)

    def snapshot(self, number: int) -> None:
        replica = self._replicas[number]
        replica.process.post(replica.snapshots.ask)
        replica.process.post(replica.loop.kick)

    def show_logs(self) -> None:
        for replica in self._replicas.values():
            engine = replica.core.engine
            entries = engine.entries(engine.first_index, engine.last_index + 1)
            log = " ".join(_entry(index, term, data[1:] if data[:1] == b"\0" else b"") for data, index, term in entries)
            replica.say(f"has {log}, committed up to {engine.commit_index}")

    def show_members(self) -> None:
        for replica in self._replicas.values():
            names = (one.name[1:] + " (learner)" * one.learner for one in replica.core.members)
            replica.say(f"counts the members {', '.join(names)}")

    def show_shortcuts(self, verb: str) -> None:
        self.shows_shortcuts = verb == "show"


COMMANDS: dict[str, Callable[..., None]] = {
    r"start (\d) replicas": Story.start,
    r"start replica (\d)": Story.start_added,
    r"wait (\d+) ms": Story.wait,
    r"cut (\d) from (\d(?: and \d)*)": Story.cut,
    r"heal the links": Story.heal,
    r"freeze (\d) for (\d+) ms": Story.freeze,
    r"hold the syncs of (\d)": Story.hold,
    r"finish the sync of (\d)": Story.finish,
    r"release the syncs of (\d)": Story.release,
    r"write ([a-z]+) at (\d)(, patiently)?": Story.write,
    r"read at (\d)": Story.read,
    r"ask (\d) to (add|promote|remove) (\d)": Story.change,
    r"take a snapshot at (\d)": Story.snapshot,
    r"show the logs": Story.show_logs,
    r"show the members": Story.show_members,
    r"(show|hide) shortcuts and heartbeats": Story.show_shortcuts,
}


def _entry(index: int, term: int, batch: bytes = b"") -> str:
    writes = "+".join(one.payload.decode() for one in decode_batch(batch).proposals)
    return f"{index}/{term}{f'={writes}' * bool(writes)}"


def _described(message: RaftMessage) -> str:
    match message.WhichOneof("body"):
        case "append_entries":
            body = message.append_entries
            entries = " ".join(
                _entry(one.index, one.term, one.data if one.kind == Entry.COMMAND else b"") for one in body.entries
            )
            return f"AppendEntries [{entries}] after {body.prev_index}/{body.prev_term}, commit {body.commit_index}"
        case "next_index":
            answer = message.next_index
            if not (answer.success or answer.reset):
                return "NextIndex, only a sign of life"
            return f"NextIndex {answer.next_index}, {'accepted' if answer.success else 'refused'}"
        case "pre_vote":
            return f"PreVote, my log ends with {_entry(message.pre_vote.last_index, message.pre_vote.last_term)}"
        case "pre_vote_reply":
            return f"PreVoteReply, {'granted' if message.pre_vote_reply.granted else 'refused'}"
        case "request_vote":
            ballot = message.request_vote
            return f"RequestVote, my log ends with {_entry(ballot.last_index, ballot.last_term)}"
        case "forward":
            return f"Forward {' '.join(Proposal.FromString(one).payload.decode() for one in message.forward.proposals)}"
        case "read_index_reply":
            return f"ReadIndexReply {message.read_index_reply.index}"
        case "snapshot_chunk":
            chunk = message.snapshot_chunk
            return f"SnapshotChunk of {_entry(chunk.index, chunk.snapshot_term)}, {'data' if chunk.data else 'offer'}"
        case "snapshot_ack":
            ack = message.snapshot_ack
            return f"SnapshotAck, {'installed' if ack.installed else f'send from byte {ack.offset}'}"
        case kind:
            return str(kind).title().replace("_", "")
