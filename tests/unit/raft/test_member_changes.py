"""How a replica that requests a membership change handles the leader's answer."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import cast

import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import Code, StatusError
from controlplane.base.rand import SeededRand
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import MembershipReply, MembershipRequest
from controlplane.raft.core import Core
from controlplane.raft.member_requests import MemberChanges
from controlplane.raft.membership import Membership, Memberships
from controlplane.raft.types import Member, MemberChange, RemoveMember, UpdateMember

#: The leader's core is a fake here.
pytestmark = pytest.mark.interpreted

FOUNDERS = Membership(tuple(Member(n, f"r{n}", f"h:{n}", "") for n in (1, 2, 3, 4)))
ASKER, LEADER = 1, 2


@dataclass
class AppliedEngine:
    """The parts of an engine that a membership change reads. The engine has applied all of its log."""

    memberships: Memberships
    applied_index: int
    leader: int = LEADER
    term: int = 1
    is_leader: bool = False
    voters: frozenset[int] = frozenset((2, 3, 4))


@dataclass
class AppliedCore:
    engine: AppliedEngine
    me: Member = field(default_factory=lambda: FOUNDERS.members[0])

    def change_members(self, change: MemberChange, *, attempt_id: bytes) -> int | None:
        assert attempt_id in self.engine.memberships.active.attempts
        return self.engine.memberships.active_index


@dataclass
class AnsweringReplica:
    """A replica whose leader answers at once that the change is the entry ``index``."""

    made: AppliedCore
    index: int
    #: The last applied entry that is durable.
    durable_index: int = 0

    @property
    def core(self) -> Core:
        return cast(Core, self.made)

    def kick(self) -> None:
        raise AssertionError("this replica does not lead")

    async def call_id(self, member_id: int, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        assert member_id == LEADER
        return MembershipReply(index=self.index).SerializeToString()

    async def transfer_leadership(self, target_id: int | None, *, timeout_ms: int) -> None:
        raise AssertionError("this replica does not lead")

    async def next_step(self, *, deadline: float) -> None:
        raise AssertionError("everything is applied")


async def test_a_change_is_answered_with_the_current_membership_if_a_later_change_overtakes_it() -> None:
    """Regression: a member that published its name meanwhile stopped with StopIteration."""
    named = FOUNDERS.changed(UpdateMember(ASKER, name="r1", client_endpoint="h:9"), attempt_id=b"1", index=5)
    smaller = named.changed(RemoveMember(4), attempt_id=b"2", index=6)
    memberships = Memberships(FOUNDERS, 0)
    memberships.add(5, 1, named)
    memberships.add(6, 1, smaller)
    memberships.committed(6)
    replica = AnsweringReplica(AppliedCore(AppliedEngine(memberships, applied_index=6)), index=5)
    changes = MemberChanges(replica, ManualClock(), SeededRand(1))
    change = UpdateMember(ASKER, name="r1", client_endpoint="h:9")
    assert await changes.change(change, timeout_ms=1_000) == smaller.members


class SyncingReplica(AnsweringReplica):
    """A leader that is syncing the step which wrote and applied the change."""

    def kick(self) -> None:
        """Do nothing, because a step is already running."""

    async def next_step(self, *, deadline: float) -> None:
        self.durable_index = self.made.engine.applied_index


async def test_a_leader_answers_a_membership_change_only_after_syncing_it() -> None:
    """Regression: after the removal of the only other voter, the leader could answer before its disk had the change."""
    alone = Membership(FOUNDERS.members[:2]).changed(RemoveMember(2), attempt_id=b"1", index=5)
    memberships = Memberships(FOUNDERS, 0)
    memberships.add(5, 1, alone)
    memberships.committed(5)
    engine = AppliedEngine(memberships, applied_index=5, leader=ASKER, is_leader=True)
    replica = SyncingReplica(AppliedCore(engine), index=5)
    changes = MemberChanges(replica, ManualClock(), SeededRand(1))
    request = MembershipRequest(attempt_id=b"1", remove=2, timeout_ms=1_000)
    reply = MembershipReply.FromString(await changes.serve("r1", request.SerializeToString()))
    assert reply.index == 5
    assert replica.durable_index == 5, "alone it is a majority, and has committed what its disk does not hold yet"


class ClingingReplica(AnsweringReplica):
    """A leader from which no other replica takes over."""

    async def transfer_leadership(self, target_id: int | None, *, timeout_ms: int) -> None:
        raise StatusError(Code.UNAVAILABLE, "etcdserver: request timed out")


async def test_membership_changes_are_logged_by_the_members_logger(caplog: pytest.LogCaptureFixture) -> None:
    """Regression: a filter for quarterdeck.members found nothing, because the lines came from quarterdeck.raft."""
    engine = AppliedEngine(Memberships(FOUNDERS, 0), applied_index=5, leader=ASKER, is_leader=True)
    changes = MemberChanges(ClingingReplica(AppliedCore(engine), index=5), ManualClock(), SeededRand(1))
    request = MembershipRequest(attempt_id=b"1", remove=ASKER, timeout_ms=1_000)
    assert MembershipReply.FromString(await changes.serve("r1", request.SerializeToString())).not_leader
    assert [record.name for record in caplog.records] == ["quarterdeck.members"]
