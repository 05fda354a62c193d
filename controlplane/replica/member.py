"""Finds out which member of its cluster a replica is, and publishes its name and addresses.

If a replica has run before, its data directory determines its identity, whatever its settings say. A new replica founds
the cluster together with the other replicas in its settings, or joins a running cluster if its settings say so. Before
it can join, it must be added as a member (``qd member add``). It then asks a running replica for the members, finds
itself among them by its peer address, and starts with an empty log.

If a replica's machine gets a new address, the replica listens on the address in its settings. It tells its peers the
new address when it connects to them, and updates the list of members as soon as there is a quorum. So all machines of a
cluster may get new addresses at once.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, Protocol
from urllib.parse import urlsplit

import grpc

from controlplane.base.clock import Clock
from controlplane.base.errors import ConfigError, StatusError
from controlplane.base.files.presence import is_dir
from controlplane.base.processes.options import split_address
from controlplane.pb.etcd import rpc_pb2, rpc_pb2_grpc
from controlplane.raft.config import MemberConfig
from controlplane.raft.membership import Founding, Membership, peek_founding
from controlplane.raft.types import Member, MemberChange, RaftStatus, UpdateMember
from controlplane.replica.config import ReplicaConfig
from controlplane.replica.refounding import flags_id, refusal, signs_of_service
from controlplane.transport.channel import Credentials, new_channel

_log = logging.getLogger("quarterdeck.joining")

_ASK_TIMEOUT_S: Final = 5.0
_RETRY_S: Final = 1.0
#: The time for other replicas, which may start at the same moment, to load their data and elect a leader.
_LEADER_WAIT_S: Final = 15.0
_PUBLISH_TIMEOUT_MS: Final = 5_000


async def find_founding(
    config: ReplicaConfig, *, clock: Clock, credentials: Credentials | None = None
) -> Founding | None:
    """Find out which member of the cluster this replica is. Return None if it founds the cluster according to its
    settings.

    Repeats the request until a replica answers, because the other replicas may start at the same time.

    Raises:
        ConfigError: the data directory belongs to another member, the cluster does not have this member, or the
            replica would found an empty cluster over an earlier one.
        StorageError, CorruptStateError: the data directory cannot be read.
    """
    if config.store is not None:
        return None
    known = peek_founding(config.data_dir)
    if known is not None:
        me = known.membership.get(known.member_id)
        if me is not None and me.name not in ("", config.name):
            raise ConfigError(
                f"data directory {config.data_dir} belongs to member {me.name}, but this replica is named "
                f"{config.name}; check --data-dir and --name"
            )
        return known
    if is_dir(config.data_dir / "wal"):
        return None  # the data was restored or is from version 0.1, and its log contains the rest
    if config.initial_cluster_state == "new":
        await _refuse_refounding(config, clock, credentials)
        return None
    endpoints = config.join or tuple(m.client for m in config.initial_cluster if m.name != config.name)
    if not endpoints:
        raise ConfigError(
            "--initial-cluster-state existing: give the address of a running replica with --join HOST:PORT"
        )
    while True:
        for endpoint in endpoints:
            try:
                answer = await _ask(endpoint, credentials)
            except grpc.aio.AioRpcError as error:
                _log.warning("cannot read the members endpoint=%s error=%r", endpoint, error.details())
            else:
                return _founding_of(answer, config.me, endpoint)
        await clock.sleep(_RETRY_S)


async def _refuse_refounding(config: ReplicaConfig, clock: Clock, credentials: Credentials | None) -> None:
    """Return if the cluster has never served, or has a leader. Its members then tell a replica that has lost its data
    from a founder that starts late. Otherwise raise ConfigError."""
    if not (signs := await asyncio.to_thread(signs_of_service, config, flags_id(config))):
        return
    endpoints = [one.client for one in config.initial_cluster if one.name != config.name]
    deadline_s = clock.monotonic() + _LEADER_WAIT_S
    while endpoints and clock.monotonic() < deadline_s:
        for endpoint in endpoints:
            try:
                await _ask(endpoint, credentials)
            except grpc.aio.AioRpcError as error:
                _log.info("event=founding_waits endpoint=%s error=%r", endpoint, error.details())
            else:
                return
        await clock.sleep(_RETRY_S)
    raise refusal(config, signs[0])


async def _ask(endpoint: str, credentials: Credentials | None) -> rpc_pb2.MemberListResponse:
    channel = new_channel(endpoint, credentials=credentials)
    try:
        # Use a linearizable request: a replica that is behind may not know this member yet.
        request = rpc_pb2.MemberListRequest(linearizable=True)
        answer: rpc_pb2.MemberListResponse = await rpc_pb2_grpc.ClusterStub(channel).MemberList(
            request, timeout=_ASK_TIMEOUT_S
        )
        return answer
    finally:
        await channel.close()


def _founding_of(answer: rpc_pb2.MemberListResponse, me: MemberConfig, endpoint: str) -> Founding:
    members = [
        Member(m.ID, m.name, _address(m.peerURLs), _address(m.clientURLs), learner=m.isLearner) for m in answer.members
    ]
    ours = next((m for m in members if m.peer_address == me.peer), None)
    if ours is None:
        raise ConfigError(
            f"the cluster at {endpoint} has no member with the peer address {me.peer} "
            f"(it has {', '.join(f'{m.name} at {m.peer_address}' for m in members)}); "
            f"add it first: qd member add {me.name} --peer {me.peer}"
        )
    if ours.name not in ("", me.name):
        raise ConfigError(
            f"the member at {me.peer} is named {ours.name}, but this replica is named {me.name}; check --name"
        )
    if ours.name and ours.client_endpoint:
        raise ConfigError(
            f"member {ours.name} ({ours.id:x}) has started before, but this data directory is empty. A member that "
            "lost its log must not return under its old identity: remove the member and add a new one"
        )
    others = [m for m in members if m.id != ours.id]
    named = replace(ours, name=me.name)
    return Founding(answer.header.cluster_id, ours.id, Membership(tuple(sorted([*others, named], key=lambda m: m.id))))


def _address(urls: Sequence[str]) -> str:
    return urlsplit(urls[0]).netloc if urls else ""


class _Publisher(Protocol):
    """The methods of a replica's Raft handle that publishing needs."""

    def status(self) -> RaftStatus: ...
    async def read_barrier(self, *, timeout_ms: int) -> int: ...
    async def change_members(self, change: MemberChange, *, timeout_ms: int) -> tuple[Member, ...]: ...


def is_here(address: str) -> bool:
    """Whether an address can be bound on this machine. If not, the list of members may contain the right address,
    because an operator may have changed it there and not in the settings."""
    host, port = split_address(address)
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # otherwise closed connections would block it
            probe.bind(place)
    except OSError as error:
        # Other errors are reported better when the address is actually bound.
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EADDRINUSE)
    return True


async def keep_published(raft: _Publisher, me: MemberConfig, clock: Clock, *, moves: bool = False) -> None:
    """Publish this member's name and endpoints if the list of members contains other ones. With ``moves``, also publish
    the peer address from the settings. Return when the list is correct."""
    while True:
        try:
            await raft.read_barrier(timeout_ms=_PUBLISH_TIMEOUT_MS)
            status = raft.status()
            known = next((m for m in status.members if m.id == status.member_id), None)
            if known is None:
                return  # this member was removed, and its peers will tell it
            peer = me.peer if moves else known.peer_address
            said = (known.name, known.peer_address, known.client_endpoint, known.metrics_endpoint)
            if said == (me.name, peer, me.client, me.metrics):
                return
            change = UpdateMember(
                known.id, name=me.name, client_endpoint=me.client, metrics_endpoint=me.metrics,
                peer_address=None if peer == known.peer_address else peer,
            )  # fmt: skip
            await raft.change_members(change, timeout_ms=_PUBLISH_TIMEOUT_MS)
        except StatusError as error:
            _log.info("member name and endpoints not published yet name=%s error=%r", me.name, error.message)
            await clock.sleep(_RETRY_S)
