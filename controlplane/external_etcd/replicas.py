"""The other control-plane processes that share an etcd cluster: which exist, which one leads, and how to call them.

:class:`ReplicaList` watches the leader key, a key for each running process, and a lasting key for each member. The
list may be out of date. Where an outdated list could do harm, comparisons in the store's transactions prevent this.

:class:`ReplicaCalls` sends calls on named channels, like Raft's connections between replicas. A caller proves that it
belongs to the control plane with the token of the called process. The token is in that process's key, which only
clients with read access to the store can read.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
from dataclasses import dataclass
from typing import Any, Final

import grpc
from google.protobuf.message import DecodeError

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS
from controlplane.client.fenced import LEADER_KEY
from controlplane.external_etcd.keys import MEMBERS_PREFIX, REPLICAS_PREFIX
from controlplane.external_etcd.old_replicas import OldReplicas
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.pb.quarterdeck.internal.v1 import peers_pb2, peers_pb2_grpc
from controlplane.raft.types import PeerHandler
from controlplane.store.kv import KVStore
from controlplane.transport.channel import ChannelCache, Credentials

#: One range covers the leader key and all processes. Other keys in between are ignored.
_END: Final = REPLICAS_PREFIX[:-1] + b"0"
_RETRY_S: Final = 0.2
SERVICE_NAME = "quarterdeck.internal.v1.Peers"
_log = logging.getLogger("quarterdeck.store")


@dataclass(frozen=True, slots=True)
class Leader:
    """The holder of the leader key. ``mod_revision`` is the fence that all of the leader's writes compare."""

    name: str
    term: int
    mod_revision: int
    lease: int


def leader_value(name: str, term: int) -> bytes:
    """Return the value of the leader key."""
    return f"{name} {term}".encode()


def leader_of_key(kv: kv_pb2.KeyValue) -> Leader:
    """Parse a stored leader key."""
    name, _, term = kv.value.decode(errors="replace").rpartition(" ")
    return Leader(name, int(term) if term.isdecimal() else 0, kv.mod_revision, kv.lease)


class ReplicaList:
    """The list of processes and their leader, read from the store. Keep :meth:`run` running."""

    def __init__(self, kv: KVStore, clock: Clock) -> None:
        self._kv = kv
        self._clock = clock
        self._running: dict[str, peers_pb2.RosterEntry] = {}
        self._changed = asyncio.Event()
        #: Every replica that has run, including stopped and removed ones.
        self.registered: dict[str, peers_pb2.RosterEntry] = {}
        self.old = OldReplicas()
        #: The current leader, or None.
        self.leader: Leader | None = None
        #: The term of the last leader.
        self.term = 0
        #: The revision of the store that this list shows. 0 before the first listing.
        self.revision = 0

    @property
    def running(self) -> dict[str, peers_pb2.RosterEntry]:
        """The processes whose leases are valid, by name."""
        return dict(sorted(self._running.items()))

    @property
    def members(self) -> list[peers_pb2.RosterEntry]:
        """The members of the cluster, whether they run or not."""
        return [entry for _, entry in sorted(self.registered.items()) if not entry.is_removed]

    def member(self, name: str) -> peers_pb2.RosterEntry | None:
        """Return the entry of a process, or None if it is not listed."""
        return self._running.get(name)

    async def change(self) -> None:
        """Wait for the next change of the list."""
        await self._changed.wait()

    async def run(self) -> None:
        """List and watch the keys forever."""
        while True:
            try:
                await self._list_and_watch()
            except StatusError as error:
                _log.warning("event=roster-failed reason=%s", error.message)
                await self._clock.sleep(_RETRY_S)

    async def _list_and_watch(self) -> None:
        listed = await self._kv.range(rpc_pb2.RangeRequest(key=LEADER_KEY, range_end=_END))
        self.leader = None
        self._running.clear()
        self.registered.clear()
        for kv in listed.kvs:
            self._put(kv)
        self._notify(listed.header.revision)
        async with self._kv.watch(
            rpc_pb2.WatchCreateRequest(key=LEADER_KEY, range_end=_END, start_revision=self.revision + 1)
        ) as responses:
            async for response in responses:
                if response.canceled:
                    return  # the revision has been compacted: list again
                for event in response.events:
                    if event.type == kv_pb2.Event.DELETE:
                        self._delete(event.kv.key)
                    else:
                        self._put(event.kv)
                self._notify(response.header.revision)

    def _put(self, kv: kv_pb2.KeyValue) -> None:
        if kv.key == LEADER_KEY:
            self.leader = leader_of_key(kv)
            self.term = self.leader.term
        elif kv.key.startswith((REPLICAS_PREFIX, MEMBERS_PREFIX)):
            try:
                self._table_of(kv.key)[_name(kv.key)] = peers_pb2.RosterEntry.FromString(kv.value)
            except DecodeError as error:  # not written by a control-plane process
                self._delete(kv.key)
                _log.warning("event=unreadable_value key=%r reason=%s", kv.key, error)

    def _delete(self, key: bytes) -> None:
        if key == LEADER_KEY:
            self.leader = None
        elif key.startswith((REPLICAS_PREFIX, MEMBERS_PREFIX)):
            self._table_of(key).pop(_name(key), None)

    def _table_of(self, key: bytes) -> dict[str, peers_pb2.RosterEntry]:
        return self._running if key.startswith(REPLICAS_PREFIX) else self.registered

    def _notify(self, revision: int) -> None:
        self.revision = revision
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


def _name(key: bytes) -> str:
    return key.rpartition(b"/")[2].decode(errors="replace")


class ReplicaCalls(peers_pb2_grpc.PeersServicer):
    """The server and the client of calls between processes. Register it on the gRPC server, and use :meth:`call` to
    call other processes. Close it when done."""

    def __init__(
        self, replicas: ReplicaList, *, name: str, token: bytes, credentials: Credentials | None = None
    ) -> None:
        self._replicas = replicas
        self._name = name
        self._token = token
        self._handlers: dict[str, PeerHandler] = {}
        self._channels = ChannelCache(CLIENT_CHANNEL_OPTIONS, credentials)

    def serve(self, channel: str, handler: PeerHandler) -> None:
        """Register the handler for requests on a channel."""
        self._handlers[channel] = handler

    async def call(self, peer: str, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        """Call a process by name, which may be this process. Raises StatusError (Unavailable) if it cannot be
        reached.
        """
        if peer == self._name:
            return await self._handle(peer, channel, payload)
        entry = self._replicas.member(peer)
        if entry is None:
            raise StatusError(
                Code.UNAVAILABLE, f"{peer!r} is not a known replica: it has not started, or it has stopped"
            )
        request = peers_pb2.PeerCall(caller=self._name, channel=channel, payload=payload, token=entry.token)
        stub: Any = peers_pb2_grpc.PeersStub(self._channels.to(entry.client_endpoint))
        try:
            answer: peers_pb2.PeerAnswer = await stub.Call(request, timeout=timeout_ms / 1000)
        except grpc.aio.AioRpcError as error:
            code = Code(error.code().value[0])
            raise StatusError(code, f"{peer} at {entry.client_endpoint}: {error.details()}") from error
        return answer.payload

    async def Call(  # noqa: N802 - grpc's name; its types want both styles at once
        self, request: peers_pb2.PeerCall, context: grpc.aio.ServicerContext[Any, Any]
    ) -> peers_pb2.PeerAnswer:
        """Handle a call of another process."""
        if not hmac.compare_digest(request.token, self._token):
            raise StatusError(
                Code.PERMISSION_DENIED, "wrong token: only processes of the control plane may use this service"
            )
        if why := self._replicas.old.why_too_old(self._replicas.member(request.caller)):
            raise StatusError(Code.FAILED_PRECONDITION, why)
        payload = await self._handle(request.caller, request.channel, request.payload)
        return peers_pb2.PeerAnswer(payload=payload)

    async def close(self) -> None:
        """Close every connection."""
        await self._channels.close()

    async def _handle(self, caller: str, channel: str, payload: bytes) -> bytes:
        handler = self._handlers.get(channel)
        if handler is None:
            raise StatusError(Code.UNIMPLEMENTED, f"{self._name!r} does not support the channel {channel!r}")
        return await handler(caller, payload)
