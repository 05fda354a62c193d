"""The requests of a machine with a replica to its cluster. They go through that replica, with the administrator's
certificate."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Protocol
from urllib.parse import urlsplit

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.base.processes.options import split_address
from controlplane.base.rand import Rand
from controlplane.base.security.revocations import Revocations
from controlplane.client import NotFoundError, OperatorClient
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS
from controlplane.client.members_client import MembersClient
from controlplane.diagnosis.maintenance import MaintenanceKind
from controlplane.kube import api_service
from controlplane.kube.movable_addresses import MovableAddresses
from controlplane.pb.etcd import rpc_pb2
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.qd.machine.address_watch import AddressWatch
from controlplane.qd.machine.admin import ClusterAdmin
from controlplane.qd.machine.api_address import load_address
from controlplane.qd.machine.lost_machines import forget_loss, note_loss, was_lost
from controlplane.qd.machine.maintenance_lock import LockHeldError, MaintenanceError, read_maintenance
from controlplane.qd.machine.movable.stored import load_addresses
from controlplane.qd.machine.names import PREFIX, claim, release
from controlplane.qd.machine.polled_keys import PolledKeys
from controlplane.qd.machine.revoking import join_tokens, load_revocations, names_of_machine, revoke_names, use_token
from controlplane.qd.machine.tokens import JoinToken, StoredToken
from controlplane.qd.machine.volumes import describe_volumes_on
from controlplane.transport.tls import Reloader

__all__ = [
    "TOO_MANY_LEARNERS",
    "ClusterClient",
    "JoinableCluster",
    "JoinedReplica",
    "has_majority_without",
    "replica_statuses",
]

log = logging.getLogger("quarterdeck.machine")

#: How long to retry a membership change while an earlier one is in progress.
_CHANGE_S: Final = 20.0
_AGAIN_S: Final = 0.5
#: A connection within one machine cannot break silently, so it needs pings only while a call waits.
_CHANNELS: Final = replace(CLIENT_CHANNEL_OPTIONS, keepalive_without_calls=False)
TOO_MANY_LEARNERS: Final = "too many learner members"


@dataclass(frozen=True, slots=True)
class JoinedReplica:
    """A member of the cluster. ``client`` and ``name`` are empty until the replica has been started."""

    name: str
    peer: str
    client: str
    votes: bool = True

    @classmethod
    def of(cls, member: rpc_pb2.Member) -> JoinedReplica:
        """Convert a member of the etcd API."""
        return cls(member.name, _address(member.peerURLs), _address(member.clientURLs), votes=not member.isLearner)


class JoinableCluster(Protocol):
    """The cluster as the join server needs it. Every method raises StatusError if the cluster does not answer."""

    async def known(self, token: JoinToken) -> StoredToken | None:
        """Return the stored record of a token, or None if the token is invalid or has expired."""
        ...

    async def use_token(self, token_id: str, machine: str) -> bool:
        """Reserve a replica's token for the machine with this digest. Return False if another machine has it."""
        ...

    async def replicas(self) -> Sequence[JoinedReplica]:
        """Return all members."""
        ...

    async def node(self, name: str) -> Node | None:
        """Return the node with this name."""
        ...

    async def revocations(self) -> Revocations:
        """Return all acknowledged revocations."""
        ...

    async def remove_machine(self, name: str, token_id: str = "", *, keeps_node: bool = False) -> None:
        """Remove the member and the node with this name, and revoke their certificates. The token may repeat this until
        the successor runs. Raises MaintenanceError too."""
        ...

    async def check_removable(self, name: str) -> None:
        """Raise MaintenanceError if :meth:`remove_machine` would fail once that machine has stopped."""
        ...

    async def is_being_removed(self, name: str) -> bool:
        """Whether the removal of this machine is unfinished, so that its certificates may still be valid."""
        ...

    async def was_lost(self, name: str, token_id: str) -> bool:
        """Whether a machine has been silent since the token was made."""
        ...

    async def forget_loss(self, name: str) -> None:
        """Record that a machine runs."""
        ...

    async def volumes_on(self, name: str) -> list[str]:
        """Describe the volumes of a machine."""
        ...

    async def report_join(self, name: str, token_id: str) -> None:
        """Add a join to the timeline."""
        ...

    async def claim(self, name: str, peer: str) -> bool:
        """Reserve a name for the machine with this peer address. Return False if another machine reserved it in the
        last two minutes."""
        ...

    async def add(self, peer: str, *, votes: bool) -> None:
        """Add a member. With ``votes``, it votes once it has caught up."""
        ...

    async def remove_unstarted(self, peer: str) -> None:
        """Remove the member with this address, unless it has been started."""
        ...

    async def flags(self) -> Sequence[str]:
        """Return the flags with which a new replica gets the same settings as the others."""
        ...

    async def api_address(self) -> str:
        """Return the address of ``qd address api``, or an empty string."""
        ...


class ClusterClient:
    """The implementation of :class:`JoinableCluster`. Close it when done."""

    def __init__(self, endpoint: str, admin: Reloader, *, clock: Clock, rand: Rand) -> None:
        self._endpoint = endpoint
        self._admin = admin
        self._clock = clock
        self._rand = rand
        self._clients = clients = ClusterAdmin(
            [endpoint], admin, log.warning, clock=clock, rand=rand, options=_CHANNELS
        )
        self._etcd, self.api, self._members = clients.store, clients.api, clients.members
        self._polled = PolledKeys(clients.store, clock)
        self.tokens = join_tokens(clients)

    async def known(self, token: JoinToken) -> StoredToken | None:
        return await self.tokens.check(token)

    async def use_token(self, token_id: str, machine: str) -> bool:
        return await use_token(self._etcd, self._admin, token_id, machine)

    async def replicas(self) -> Sequence[JoinedReplica]:
        return [JoinedReplica.of(one) for one in await self._members.members()]

    async def node(self, name: str) -> Node | None:
        try:
            return await self.api.get(Node, name)
        except NotFoundError:
            return None

    async def revocations(self) -> Revocations:
        return await load_revocations(self._etcd, self._admin)

    async def remove_machine(self, name: str, token_id: str = "", *, keeps_node: bool = False) -> None:
        members = [one for one in await self._members.members() if one.name == name]
        command = f"qd member remove {name}" if members else f"qd delete node {name} --ignore-not-found"
        lock = self._clients.lock(MaintenanceKind.REMOVAL, command, name, user=f"token-{token_id}")
        lock.queue_s = _CHANGE_S
        async with lock:
            await lock.step("make room for a machine that joins")
            await note_loss(self._etcd, name, token_id)
            for member in members:
                await lock.first_change(self._members.remove(member.ID))
            await revoke_names(self._etcd, self._admin, names_of_machine(name), self._clock.wall_ms())
            if not keeps_node:
                with suppress(NotFoundError):
                    await self.api.delete(Node, name)

    async def check_removable(self, name: str) -> None:
        holder = (await read_maintenance(self._etcd)).holder
        if holder is not None and holder.kind != MaintenanceKind.REMOVAL:
            raise LockHeldError(holder)
        statuses = await replica_statuses([self._endpoint], self._admin)
        is_on_etcd = any(status.store_members for status in statuses.values() if status is not None)
        if not is_on_etcd and not has_majority_without(name, statuses):
            raise MaintenanceError(
                f"the other replicas have no majority without {name}, so nothing was changed. Start them, or first run "
                f"`qd member remove {name}`"
            )

    async def is_being_removed(self, name: str) -> bool:
        unfinished = (await read_maintenance(self._etcd)).unfinished
        return any(one.kind == MaintenanceKind.REMOVAL and name in one.machines for one in unfinished)

    async def was_lost(self, name: str, token_id: str) -> bool:
        return await was_lost(self._etcd, name, token_id)

    async def forget_loss(self, name: str) -> None:
        await forget_loss(self._etcd, name)

    async def volumes_on(self, name: str) -> list[str]:
        return await describe_volumes_on(self.api, [name])

    async def report_join(self, name: str, token_id: str) -> None:
        await self._clients.report(f"admitted the machine {name}", user=f"token-{token_id}")

    async def claim(self, name: str, peer: str) -> bool:
        return await claim(self._etcd, name, peer, rand=self._rand)

    async def add(self, peer: str, *, votes: bool) -> None:
        deadline_s = self._clock.monotonic() + _CHANGE_S
        while True:
            try:
                await self._members.add(peer, learner=not votes)
            except StatusError as error:
                if TOO_MANY_LEARNERS in error.message:
                    raise
                # Only one member can be changed at a time. The next change must wait until the last added member has
                # started.
                waits = error.code in (Code.FAILED_PRECONDITION, Code.UNAVAILABLE) and not error.unknown_outcome
                if not waits or self._clock.monotonic() >= deadline_s:
                    raise
            else:
                return
            await self._clock.sleep(_AGAIN_S)

    async def remove_unstarted(self, peer: str) -> None:
        for member in await self._members.members():
            if (found := JoinedReplica.of(member)).peer == peer and not found.client:
                await self._members.remove(member.ID)

    async def flags(self) -> Sequence[str]:
        async with OperatorClient(self._endpoint, credentials=self._admin) as replica:
            return list((await replica.status()).join_flags)

    async def release_names(self, members: Collection[str]) -> None:
        """End the reservations of these members' names, and of the names of nodes."""

        async def is_known(name: str) -> bool:
            return name in members or await self.node(name) is not None

        if (await self._polled.get_prefix(PREFIX)).kvs:
            await release(self._etcd, is_known)

    async def api_address(self) -> str:
        """Return the address of ``qd address api``, or an empty string."""
        return await load_address(self._etcd)

    async def polled_api_address(self) -> str:
        """Return :meth:`api_address` from the request that the periodic work shares."""
        return await load_address(self._polled)

    async def movable_addresses(self, api_address: str) -> MovableAddresses:
        """Return the addresses of ``qd address``, with that of the API if it moves."""
        return await load_addresses(self._polled, api_address)

    def address_watch(self, name: str, unheld: Callable[[], Sequence[str]]) -> AddressWatch:
        """Return the check of the addresses for the machine with this name."""
        return AddressWatch(self._polled, name, unheld=unheld)

    async def spread_over(self) -> list[str]:
        """Return ``ip:port`` of all replicas that serve the API now, if a non-voting replica is among them. Raises
        OSError if the name of a learner has no address."""
        learners = [split_address(one.client) for one in await self.replicas() if one.client and not one.votes]
        if not learners:
            return []
        selector = f"kubernetes.io/service-name={api_service.NAME}"
        slices = await self.api.list(EndpointSlice, namespace=api_service.NAMESPACE, label_selector=selector)
        serving = {f"{to.addresses[0]}:{one.ports[0].port}" for one in slices.items for to in one.endpoints}
        for host, port in learners:
            if f"{await asyncio.to_thread(socket.gethostbyname, host)}:{port}" in serving:
                return sorted(serving)
        return []

    async def cluster_id(self) -> str:
        """Return the id by which agents and the settings of backups know this cluster."""
        return f"{(await self._etcd.status()).header.cluster_id:016x}"

    async def close(self) -> None:
        """Close all connections."""
        await self._clients.close()


async def replica_statuses(
    endpoints: Sequence[str], tls: Reloader | None
) -> dict[JoinedReplica, StatusResponse | None]:
    """Return each member with its status, or None if it does not answer. Raises ApiError without a majority."""

    async def status_of(member: JoinedReplica) -> StatusResponse | None:
        with suppress(StatusError):
            async with OperatorClient(member.client, credentials=tls) as replica:
                return await replica.status()
        return None

    async with MembersClient(endpoints, credentials=tls) as client:
        members = [JoinedReplica.of(one) for one in await client.members() if one.clientURLs]
    return dict(zip(members, await asyncio.gather(*map(status_of, members)), strict=True))


def has_majority_without(name: str, statuses: Mapping[JoinedReplica, StatusResponse | None]) -> bool:
    voters = [one for one in statuses if one.votes]
    left = [one for one in voters if one.name != name and (status := statuses[one]) is not None and status.ready]
    return 2 * len(left) > len(voters)


def _address(urls: Sequence[str]) -> str:
    return urlsplit(urls[0]).netloc if urls else ""
