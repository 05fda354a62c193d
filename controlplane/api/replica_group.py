"""The group of control-plane processes, as the API layer sees it. This module contains only the protocol.

Raft's handle implements it where the replicas hold the state themselves.
:class:`~controlplane.external_etcd.group.ExternalGroup` implements it where an etcd cluster holds the state.
"""

from __future__ import annotations

from typing import Protocol

from controlplane.raft.types import LeadershipListener, PeerHandler, RaftStatus

__all__ = ["ReplicaGroup"]


class ReplicaGroup(Protocol):
    """Tells which replicas exist and which one leads, and sends requests to them. Call it on the process's event
    loop."""

    def status(self) -> RaftStatus: ...

    def on_leadership(self, listener: LeadershipListener) -> None:
        """Call ``listener`` when this process wins or loses leadership, with the term. If it leads now, call it at
        once."""
        ...

    def serve(self, channel: str, handler: PeerHandler) -> None:
        """Answer the peers' requests on a channel with ``handler``."""
        ...

    async def call(self, peer: str, channel: str, payload: bytes, *, timeout_ms: int) -> bytes:
        """Send a request to a peer, which may be this process itself. Raises StatusError (Unavailable) if the peer
        cannot be reached."""
        ...

    async def read_barrier(self, *, timeout_ms: int) -> int:
        """Wait until the local store can serve linearizable reads. Raises StatusError (Unavailable)."""
        ...
