"""Follows the members of etcd: which exist, which answer, and which one leads."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from typing import Final
from urllib.parse import urlsplit

from controlplane.base.clock import Clock
from controlplane.base.errors import StatusError
from controlplane.external_etcd.connection import RETRIED, EtcdConnection
from controlplane.external_etcd.kv import RemoteKV
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.quarterdeck.v1.operator_pb2 import StoreMember

_PERIOD_S: Final = 1.0
_LIST_EVERY: Final = 5


class EtcdSurvey:
    """Keep :meth:`run` running. It directs the calls to etcd's leader, which saves each of them a step."""

    def __init__(self, connection: EtcdConnection, remote: RemoteKV, clock: Clock) -> None:
        self._connection = connection
        self._remote = remote
        self._clock = clock
        self.members = [StoreMember(endpoint=endpoint) for endpoint in connection.endpoints]

    async def run(self) -> None:
        advertised: list[str] = []
        for count in itertools.count():
            endpoints = advertised or self._connection.config.endpoints
            self.members = list(await asyncio.gather(*map(self._status_of, endpoints)))
            leaders = [one for one in self.members if one.leader and one.endpoint in self._connection.endpoints]
            if leaders:
                self._connection.current = max(leaders, key=lambda one: one.raft_term).endpoint
            if count % _LIST_EVERY == 0:
                with suppress(StatusError):  # the known members stay
                    advertised = await self._advertised()
                    self._connection.also_use(advertised)
            await self._clock.sleep(_PERIOD_S)

    async def _advertised(self) -> list[str]:
        """Return an address of each voting member. If we reach etcd by other addresses than it advertises, such as that
        of a proxy, return none: they might lead to another etcd."""
        listed = await self._connection.call("MemberList", e.MemberListRequest(), timeout_s=_PERIOD_S, write=False)
        known = self._connection.endpoints
        offers = [[urlsplit(url).netloc for url in one.clientURLs] for one in listed.members if not one.isLearner]
        found = sorted(max(offer, key=known.__contains__) for offer in offers if offer)
        is_usable = self._connection.current in found and all(one.rpartition(":")[2].isdecimal() for one in found)
        return found if is_usable else []

    async def _status_of(self, endpoint: str) -> StoreMember:
        try:
            found = await self._remote.status(endpoint)
        except StatusError as error:
            # Some versions of etcd show their status only to root.
            return StoreMember(endpoint=endpoint, reachable=error.code not in RETRIED)
        self._remote.is_full = any("NOSPACE" in text for text in found.errors)
        return StoreMember(
            endpoint=endpoint,
            reachable=True,
            version=found.version,
            leader=found.leader == found.header.member_id,
            raft_term=found.raftTerm,
            size_bytes=found.dbSize,
        )
