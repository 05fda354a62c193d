"""Keeps this cluster from commanding the agents of another one.

A *lineage* is a cluster together with all clusters that were restored from it. Its name is the UID of the namespace
``kube-system``, which only an empty store creates anew. The cluster id cannot serve for this: a restore changes it,
and an empty cluster with the old flags has the old id.

Invariant: an agent that names a lineage gets no pods and no view from a cluster of another lineage. Such a cluster
knows none of the agent's pods, so the agent would end them all.
"""

from __future__ import annotations

from typing import Final

from controlplane.base.clock import Clock
from controlplane.base.errors import Code, StatusError
from controlplane.kube.calls import ResourceCalls
from controlplane.kube.errors import NotFoundError
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.pb.quarterdeck.v1.api_pb2 import GetRequest
from controlplane.store.key_classes import former_lineage_key
from controlplane.store.kv import KVStore

__all__ = ["LineageGuard"]

#: A refused agent tries every replica again within a few seconds.
_REMEMBERED_S: Final = 15.0
_REMEMBERED_MAX: Final = 100


class LineageGuard:
    """Compares the lineage that an agent names with that of this replica's store."""

    def __init__(self, api: ResourceCalls, kv: KVStore, clock: Clock) -> None:
        self._api = api
        self._kv = kv
        self._clock = clock
        self._own = ""
        self._read_at_revision = -1
        #: The time of the last refusal of each node, oldest first.
        self._refused_s: dict[str, float] = {}

    async def admit(self, node: str, claimed: str) -> str:
        """Return the cluster's lineage, which is empty until the first leader has created ``kube-system``. An agent
        that claims no lineage is always admitted.

        Raises:
            StatusError: the agent belongs to another cluster, or the store cannot be read.
        """
        own = await self._read()
        if claimed in ("", own) or await self._was_ours(claimed):
            self._refused_s.pop(node, None)
            return own
        if not own:
            raise StatusError(Code.UNAVAILABLE, "this replica's store has no namespace kube-system: try another")
        self._note_refusal(node)
        raise StatusError(
            Code.FAILED_PRECONDITION,
            f"node {node} has pods or volumes of another cluster (lineage {claimed[:40]!r}, not {own!r}), so it keeps "
            "them and does not obey this one; see `qd status`",
        )

    def refused_nodes(self) -> list[str]:
        """Return the nodes that were refused in the last seconds."""
        since_s = self._clock.monotonic() - _REMEMBERED_S
        return sorted(node for node, refused_s in self._refused_s.items() if refused_s > since_s)

    async def _read(self) -> str:
        if (revision := self._kv.revision) == self._read_at_revision:
            return self._own
        try:
            found = await self._api.get(GetRequest(resource="namespaces", name="kube-system", serializable=True))
            self._own = found.namespace.metadata.uid
        except NotFoundError:
            self._own = ""
        self._read_at_revision = revision
        return self._own

    async def _was_ours(self, lineage: str) -> bool:
        """Whether the owner has replaced a state of that lineage with another cluster's snapshot."""
        found = await self._kv.range(RangeRequest(key=former_lineage_key(lineage), serializable=True))
        return bool(found.kvs)

    def _note_refusal(self, node: str) -> None:
        self._refused_s.pop(node, None)
        self._refused_s[node] = self._clock.monotonic()
        if len(self._refused_s) > _REMEMBERED_MAX:
            del self._refused_s[next(iter(self._refused_s))]
