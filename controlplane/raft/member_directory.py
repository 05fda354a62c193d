"""Follows the current members for one running replica."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path

from controlplane.base.errors import RemovedError
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import HelloAck
from controlplane.raft.engine import Engine
from controlplane.raft.types import Member
from controlplane.transport.peer import PeerAddress, PeerLinks

_log = logging.getLogger("quarterdeck.raft")


class MemberDirectory:
    """The current members, as one running replica sees them: their names, the links that the replica keeps to them, and
    differences from the settings.

    Args:
        me: this replica, with the name that it uses for itself.
    """

    def __init__(self, engine: Engine, me: Member) -> None:
        self._engine = engine
        self._me = me
        #: The engine's ``members_version`` when the links were last updated.
        self.version = -1
        #: Whether this replica is a learner, which receives the log and does not count towards a majority.
        self.is_learner = False

    def name_of(self, member_id: int) -> str:
        """Return the member's name, or its id while it has no name."""
        members = self._engine.memberships.all
        found = next((m for membership in reversed(members) for m in membership.members if m.id == member_id), None)
        return found.name if found is not None and found.name else f"{member_id:x}"

    def follow(self, links: PeerLinks) -> None:
        """Keep links to the peers that the engine communicates with, and tell removed members of their removal."""
        engine = self._engine
        self.version = engine.members_version
        active = engine.memberships.active
        self.is_learner = self._me.id in active.learners
        spoken_to = [address_of(m) for m in engine.links_wanted]
        removed = {r.id: r.index for r in engine.memberships.all[0].removed}
        links.set_peers(spoken_to, removed, keep=engine.leaving)
        _log.info(
            "members of the cluster name=%s members=%s",
            self._me.name,
            ",".join(m.name or f"{m.id:x}" for m in active.members),
        )

    def compare_settings(self, settings: Sequence[Member]) -> None:
        """Log where the settings differ from the replicated membership. The settings do not change the membership."""
        active = {m.name: m for m in self._engine.memberships.active.members}
        for member in settings:
            known = active.get(member.name)
            if known is None:
                _log.warning("initial cluster setting ignored: %s is not a member", member.name)
            elif member.peer_address != known.peer_address:
                text = (
                    "member %s has the peer address %s in the cluster and %s in the settings; both addresses are tried"
                )
                _log.info(text, known.name, known.peer_address, member.peer_address)
        for name in sorted(active.keys() - {m.name for m in settings} - {""}):
            _log.info("the settings do not list the member %s at %s", name, active[name].peer_address)

    def refused(self, peer: PeerAddress, ack: HelloAck, data_dir: Path) -> RemovedError:
        """The error for a peer's refusal to accept this replica as a member."""
        if ack.removed_at_index:
            return self.removed(ack.removed_at_index, data_dir)
        return RemovedError(
            f"member {self._me.name} ({self._me.id:x}) has lived before, as {peer.name} reports, and its data "
            "directory is new. A member that lost its log must not return under its old identity: remove the member "
            "and add a new one"
        )

    def removed(self, index: int, data_dir: Path) -> RemovedError:
        """The error for the removal of this member by the entry at ``index``."""
        return RemovedError(
            f"member {self._me.name} ({self._me.id:x}) was removed from the cluster at index {index}; its data are "
            f"obsolete. To use this machine again, move {data_dir} aside, and add a new member"
        )


def address_of(member: Member) -> PeerAddress:
    return PeerAddress(member.id, member.name, member.peer_address)
