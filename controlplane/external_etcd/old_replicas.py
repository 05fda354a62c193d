"""Finds the replicas on an etcd whose release is too old to run beside this one (``base.releases``)."""

from __future__ import annotations

import asyncio

from controlplane.base.releases import why_too_old
from controlplane.pb.quarterdeck.internal.v1.peers_pb2 import RosterEntry
from controlplane.transport.builds import build_at

__all__ = ["OldReplicas"]


class OldReplicas:
    """What one replica knows about the builds of the others. A replica whose build is unknown does not count as old."""

    def __init__(self) -> None:
        #: The token of a process whose entry states no build -> the build that it has reported.
        self._reported: dict[bytes, str] = {}

    def why_too_old(self, entry: RosterEntry | None) -> str:
        """Return why a running replica is too old, or an empty string."""
        if entry is None:
            return ""
        return why_too_old(f"replica {entry.name}", entry.build or self._reported.get(entry.token, ""))

    async def ask(self, running: list[RosterEntry]) -> None:
        """Ask the replicas whose builds are still unknown, and forget those that have ended."""
        self._reported = {one.token: self._reported.get(one.token, "") for one in running if not one.build}
        await asyncio.gather(*(self._ask(one) for one in running if self._reported.get(one.token) == ""))

    async def _ask(self, entry: RosterEntry) -> None:
        self._reported[entry.token] = await build_at(entry.metrics_endpoint)
