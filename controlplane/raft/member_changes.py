"""The checks that a leader makes before it appends a change of members. ``member_requests`` takes the change to it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.base.errors import Code, StatusError
from controlplane.raft.config import RaftConfig
from controlplane.raft.engine import Engine
from controlplane.raft.membership import Membership
from controlplane.raft.types import AddMember, Member, MemberChange, PromoteMember, RemoveMember

#: A learner is in sync when it holds this percentage of the leader's log, as in etcd, and is at most this many entries
#: behind.
_READY_PERCENT: Final = 90
_READY_ENTRIES: Final = 100


def check_change(
    change: MemberChange, before: Membership, after: Membership, *, me: int, engine: Engine, config: RaftConfig
) -> None:
    """Refuse a change that would leave the cluster without a quorum of living voters. ``me`` is the leader, which
    checks the change.

    Raises:
        StatusError: FailedPrecondition or Unavailable, with etcd's texts.
    """
    if isinstance(change, PromoteMember):
        _check_in_sync(change.member_id, engine, config)
    if isinstance(change, AddMember) and change.learner:
        return  # a learner does not count towards a quorum
    if isinstance(change, RemoveMember):
        if (member := before.get(change.member_id)) is None or member.learner:
            return
    elif not isinstance(change, (AddMember, PromoteMember)):
        return
    # A member that is added as a voter starts as a learner and votes later. It counts as a voter in this check, as in
    # etcd, so that the change is refused now and not after the member was started.
    voters = [m for m in after.members if not m.learner or (isinstance(change, AddMember) and m.id in after.joining)]
    _check_started(voters, growing=not isinstance(change, RemoveMember))
    _check_alive(change, voters, me=me, engine=engine, config=config)


def _check_in_sync(learner_id: int, engine: Engine, config: RaftConfig) -> None:
    match, last = engine.match_index(learner_id), engine.last_index
    near = match * 100 >= last * _READY_PERCENT and last - match <= _READY_ENTRIES
    if not near or not engine.heard_within(learner_id, config.election_min_ms / 1000):
        text = "etcdserver: can only promote a learner member which is in sync with leader"
        raise StatusError(Code.FAILED_PRECONDITION, text)


def _check_started(voters: Iterable[Member], *, growing: bool) -> None:
    """Check that a majority of the voters has been started. A member without a name has never run, so a quorum must not
    depend on it."""
    voters = list(voters)
    started = sum(1 for m in voters if m.name)
    if growing and started == 1 and len(voters) == 2:
        return  # a single member may add a second one, which cannot start before it is a member
    if started < len(voters) // 2 + 1:
        text = "etcdserver: re-configuration failed due to not enough started members"
        raise StatusError(Code.FAILED_PRECONDITION, text)


def _check_alive(change: MemberChange, voters: list[Member], *, me: int, engine: Engine, config: RaftConfig) -> None:
    """Check that a majority of the voters after the change answers now. A new member that has not run yet does not
    answer."""
    within_s = config.election_min_ms / 1000
    alive = sum(1 for m in voters if m.id == me or engine.heard_within(m.id, within_s))
    # The new member may never start, so all other voters must answer. This is etcd's rule.
    healthy = alive == len(voters) - 1 if isinstance(change, AddMember) else 2 * alive > len(voters)
    if not healthy:
        raise StatusError(Code.UNAVAILABLE, "etcdserver: unhealthy cluster")
