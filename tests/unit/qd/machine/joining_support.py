"""Helpers that ``test_joining`` shares with other test files."""

from __future__ import annotations

import os
from collections.abc import Sequence

from controlplane.base.security.revocations import Revocations
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.qd.machine.cluster import JoinedReplica
from controlplane.qd.machine.maintenance_lock import MaintenanceError
from controlplane.qd.machine.revoking import names_of_machine
from controlplane.qd.machine.settings import PORT
from controlplane.qd.machine.tokens import REPLICA, JoinToken, StoredToken

#: Loopback addresses that no other test process uses.
_OURS = f"{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
FIRST, SECOND, THIRD = f"127.71.{_OURS}", f"127.72.{_OURS}", f"127.73.{_OURS}"


class Cluster:
    """A cluster with members, nodes and one join token."""

    def __init__(self) -> None:
        self.members = [JoinedReplica("m1", f"{FIRST}:{PORT + 3}", f"{FIRST}:{PORT + 1}")]
        self.nodes = {"m1"}
        self.allows: tuple[str, ...] | None = (REPLICA,)
        self.added: list[str] = []
        self.added_without_vote: list[str] = []
        self.claimed: dict[str, str] = {}
        self.shown: list[JoinToken] = []
        self.address = ""
        self.node_status = {}
        self.revoked = Revocations()
        self.token_generation = 0
        self.is_locked = False
        self.lost = set()
        self.half_removed = set()
        self.used_by: dict[str, str | None] = {}

    async def api_address(self) -> str:
        return self.address

    async def known(self, token: JoinToken) -> StoredToken | None:
        self.shown.append(token)
        if self.allows is None:
            return None
        return StoredToken(token.id, "", self.allows, 0, self.token_generation, used_by=self.used_by.get(token.id, ""))

    async def use_token(self, token_id: str, machine: str) -> bool:
        return self.used_by.setdefault(token_id, machine) == machine

    async def replicas(self) -> Sequence[JoinedReplica]:
        return self.members

    async def node(self, name: str) -> Node | None:
        return Node(status=self.node_status) if name in self.nodes else None

    async def revocations(self) -> Revocations:
        return self.revoked

    async def remove_machine(self, name, token_id="", *, keeps_node=False):
        self.lost.add(name)
        self.members = [one for one in self.members if one.name != name]
        if not keeps_node:
            self.nodes.discard(name)
        self.revoked = self.revoked.revoking(names_of_machine(name), 1)

    async def check_removable(self, name):
        if self.is_locked:
            raise MaintenanceError("an upgrade holds the lock")

    async def is_being_removed(self, name):
        return name in self.half_removed

    async def was_lost(self, name, token_id):
        return name in self.lost

    async def forget_loss(self, name):
        self.lost.discard(name)

    async def volumes_on(self, name):
        return [f"{name} keeps the volume of the claim default/rows"]

    async def report_join(self, name, token_id):
        pass

    async def claim(self, name: str, peer: str) -> bool:
        return self.claimed.setdefault(name, peer) == peer

    async def add(self, peer: str, *, votes: bool) -> None:
        (self.added if votes else self.added_without_vote).append(peer)
        self.members.append(JoinedReplica("", peer, "", votes=False))

    async def remove_unstarted(self, peer: str) -> None:
        self.members = [one for one in self.members if one.client or one.peer != peer]

    async def flags(self) -> Sequence[str]:
        return ["--heartbeat-ms", "50"]
