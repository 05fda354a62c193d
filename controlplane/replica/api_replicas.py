"""Finds the replicas that serve the Kubernetes API. The leader asks each replica on a channel, which a replica answers
once it serves the API.

A replica of a release without this channel does not serve the Kubernetes API either.
"""

from __future__ import annotations

import asyncio
import errno
import ipaddress
import logging
import socket
from collections.abc import Callable
from typing import Final

from controlplane.api.replica_group import ReplicaGroup
from controlplane.base.errors import Code, ConfigError, StatusError
from controlplane.base.processes.options import split_address
from controlplane.controllers.network.api_service import ApiReplica

__all__ = ["ApiReplicas", "service_ports"]

CHANNEL: Final = "kubernetes-api"
#: The answer of a replica that serves all requests even while it is a learner.
_NON_VOTING: Final = b"non-voting"
_TIMEOUT_MS: Final = 700
#: The port of the Service in Kubernetes, and the port of a kube-apiserver, which needs no privileges.
_LOW_PORT: Final = 443
_HIGH_PORT: Final = 6443

log = logging.getLogger("quarterdeck.api")


class ApiReplicas:
    """Finds replicas that serve the Kubernetes API. Create this once the current replica serves it. ``stopping``
    returns whether the current replica is about to stop, or its port is still closed."""

    def __init__(self, group: ReplicaGroup, stopping: Callable[[], bool], *, non_voting: bool = False) -> None:
        self._group = group
        self._stopping = stopping
        self._non_voting = non_voting
        group.serve(CHANNEL, self._answer)

    async def find(self) -> list[ApiReplica]:
        """Return every replica that has a client port. A learner serves only few requests, so it is left out unless it
        answers as a non-voting replica."""
        members = [m for m in self._group.status().members if m.client_endpoint]
        found = await asyncio.gather(*(self._look(m.name, m.client_endpoint, learner=m.learner) for m in members))
        return [replica for replica in found if replica is not None]

    def hosts(self) -> set[str]:
        """Return the names of all members, and the hosts in their addresses."""
        members = self._group.status().members
        addresses = (address for m in members for address in (m.client_endpoint, m.peer_address))
        return {*(m.name for m in members), *(address.rpartition(":")[0].strip("[]") for address in addresses)} - {""}

    async def _look(self, name: str, endpoint: str, *, learner: bool) -> ApiReplica | None:
        try:
            host, port = split_address(endpoint)
            ip = await _ipv4_of(host)
        except (ConfigError, OSError) as error:
            log.debug("event=no-address replica=%s endpoint=%s reason=%s", name, endpoint, error)
            return None
        try:
            answer = await self._group.call(name, CHANNEL, b"", timeout_ms=_TIMEOUT_MS)
        except StatusError:
            return None if learner else ApiReplica(port, ip, serves=False)
        return None if learner and answer != _NON_VOTING else ApiReplica(port, ip, serves=True)

    async def _answer(self, _peer: str, _payload: bytes) -> bytes:
        if self._stopping():
            raise StatusError(Code.UNAVAILABLE, "the replica is stopping")
        return _NON_VOTING if self._non_voting else b""


async def _ipv4_of(host: str) -> str:
    """Resolve a host name to an IPv4 address, because Endpoints contain only addresses. Raises OSError."""
    try:
        return str(ipaddress.IPv4Address(host))
    except ValueError:
        found = await asyncio.get_running_loop().getaddrinfo(host, None, family=socket.AF_INET, type=socket.SOCK_STREAM)
        return str(found[0][4][0])


def service_ports() -> tuple[int, ...]:
    """Return the ports on which agents can listen, the preferred one first. This assumes that agents have the same
    privileges as the current process."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", _LOW_PORT))
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EPERM):
                return (_HIGH_PORT,)
    return (_LOW_PORT, _HIGH_PORT)
