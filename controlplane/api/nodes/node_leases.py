"""Read and renew the Leases in ``kube-node-lease``, which are the heartbeats of nodes in Kubernetes.

Only the leading replica uses this module. It reads all Leases at intervals instead of watching them, so other replicas
have no work with the renewals of thousands of nodes. The time in a Lease comes from another machine and is never
compared with a clock. A Lease counts as renewed when a read finds a new ``renewTime``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.api import lifecycle
from controlplane.api.ownership.recording import FieldWriter, record_create
from controlplane.api.registry import kind_of_resource
from controlplane.api.stored import storage, versions
from controlplane.api.stored.objects import ObjectStore, Stale, kv_errors, put_op, read_or_skip
from controlplane.base.clock import Clock
from controlplane.base.event_loop.cooperative import CooperativeLoop
from controlplane.base.rand import Rand
from controlplane.kube.encoding.jsonpb import to_json
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.k8s.coordination_v1_pb2 import Lease, LeaseSpec
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.store.kv import KVStore

__all__ = ["LEASES_PER_WRITE", "NodeLeases", "SeenLease"]

#: The number of Leases in one transaction. etcd allows 128 comparisons by default, and the fence needs one.
LEASES_PER_WRITE: Final = 100
_LEASES_PER_READ: Final = 100
_LEASE: Final = kind_of_resource("leases")
_PREFIX: Final = storage.prefix_of(_LEASE, lifecycle.NODE_LEASE_NAMESPACE)
_DURATION_S: Final = 40
#: This annotation repeats the ``renewTime`` that the control plane wrote. If they differ, another program has renewed
#: the Lease since.
_OUR_RENEWAL: Final = "quarterdeck.dev/renewed-for-agent"
#: After a longer time without a successful read, the control plane may have been unable to accept renewals.
_INTERRUPTED_S: Final = 20.0


def _renew_time(lease: Lease) -> str:
    return str(to_json(LeaseSpec(renewTime=lease.spec.renewTime)).get("renewTime", ""))


@dataclass(frozen=True, slots=True)
class SeenLease:
    """What the leader has observed of one Lease. Times are seconds of its monotonic clock.

    Attributes:
        mod_revision, raw: the stored Lease. ``raw`` is None if the value is no valid Lease.
        is_ours: whether the control plane made the last renewal, for an agent.
        renewed_s: when a renewal by another program was last found, or None. The first read of such a Lease counts.
        renewed_after_s: a time before that renewal, or None if the renewal may be old.
    """

    mod_revision: int
    raw: bytes | None = None
    renew_time: str = ""
    is_ours: bool = False
    renewed_s: float | None = None
    renewed_after_s: float | None = None


class NodeLeases:
    """The Leases of all nodes, as they were last read."""

    def __init__(self, kv: KVStore, clock: Clock, rand: Rand) -> None:
        self._store = ObjectStore(kv, rand)
        self._clock = clock
        self._rand = rand
        self.forget()

    def forget(self) -> None:
        """Drop all observations. A new leader knows nothing about earlier renewals."""
        self._seen: dict[str, SeenLease] = {}
        #: Since when the Leases have been read without interruption, and when the last read began.
        self.observed: tuple[float, float] | None = None

    def of(self, node: str) -> SeenLease | None:
        return self._seen.get(node)

    async def read(self) -> None:
        """Read all Leases, and note which were renewed. Raises ApiError."""
        began_s = self._clock.monotonic()
        seen: dict[str, SeenLease] = {}
        request = etcd.RangeRequest(key=_PREFIX, range_end=storage.prefix_end(_PREFIX), limit=_LEASES_PER_READ)
        turns = CooperativeLoop(self._clock)
        while True:
            with kv_errors():
                page = await self._store.kv.range(request)
            for kv in page.kvs:
                await turns.give()
                _, name = storage.name_in_key(_LEASE, kv.key)
                seen[name] = self._compared(self._seen.get(name), kv)
            if not page.more:
                break
            request.key = page.kvs[-1].key + b"\0"
        self._seen = seen
        if self.observed is None or self._clock.monotonic() - self.observed[1] > _INTERRUPTED_S:
            self.observed = began_s, began_s
        else:
            self.observed = self.observed[0], began_s

    def _compared(self, before: SeenLease | None, kv: KeyValue) -> SeenLease:
        if before is not None and before.mod_revision == kv.mod_revision:
            return before
        raw = read_or_skip(_LEASE, kv)
        if raw is None:
            return SeenLease(kv.mod_revision)
        lease = Lease.FromString(raw)
        renew_time = _renew_time(lease)
        is_ours = lease.metadata.annotations.get(_OUR_RENEWAL) == renew_time
        before = before or SeenLease(0)
        if is_ours or renew_time == before.renew_time:
            return SeenLease(kv.mod_revision, raw, renew_time, is_ours, before.renewed_s, before.renewed_after_s)
        last_read_s = None if self.observed is None else self.observed[1]
        return SeenLease(kv.mod_revision, raw, renew_time, False, self._clock.monotonic(), last_read_s)

    async def renew(self, nodes: Sequence[Node], fence: api_pb2.Fence) -> None:
        """Create or renew the Leases of at most LEASES_PER_WRITE nodes in one transaction. Leases that have changed
        since the last read are left out.

        Raises:
            ApiError: the store has refused the transaction, or could not be reached.
        """
        writes: dict[bytes, tuple[int, bytes]] = {}
        turns = CooperativeLoop(self._clock)
        for node in nodes:
            await turns.give()
            seen = self._seen.get(node.metadata.name) or SeenLease(0)
            key = storage.storage_key(_LEASE, lifecycle.NODE_LEASE_NAMESPACE, node.metadata.name)
            value, raw = storage.encode(_LEASE, self._renewed(node, seen))
            versions.announce(_LEASE, key, value, raw)  # the next read need not decode it
            writes[key] = seen.mod_revision, value
        while writes:
            result = await self._store.commit(
                {key: revision for key, (revision, _) in writes.items()},
                [put_op(key, value) for key, (_, value) in writes.items()],
                fence=fence,
            )
            if not isinstance(result, Stale):
                return
            unchanged = {key: write for key, write in writes.items() if result.found.get(key) == write[0]}
            writes = unchanged if len(unchanged) < len(writes) else {}

    def _renewed(self, node: Node, seen: SeenLease) -> Lease:
        """The Lease as a kubelet writes it. The Node owns it, so the garbage collector deletes it with the Node."""
        name, wall_ms = node.metadata.name, self._clock.wall_ms()
        if seen.raw is None:
            lease = Lease()
            lease.metadata.name, lease.metadata.namespace = name, lifecycle.NODE_LEASE_NAMESPACE
            lifecycle.prepare_create(_LEASE, lease, now_s=wall_ms // 1000, rand=self._rand)
        else:
            lease = Lease.FromString(seen.raw)
        lease.DiscardUnknownFields()  # the original JSON of a Lease that does not fit its message
        lease.spec.CopyFrom(LeaseSpec(holderIdentity=name, leaseDurationSeconds=_DURATION_S))
        lease.spec.renewTime.seconds, lease.spec.renewTime.nanos = wall_ms // 1000, wall_ms % 1000 * 1_000_000
        lease.metadata.annotations[_OUR_RENEWAL] = _renew_time(lease)
        owners = [owner.uid for owner in lease.metadata.ownerReferences]
        if seen.is_ours and owners == [node.metadata.uid] and len(lease.metadata.managedFields) == 1:
            lease.metadata.managedFields[0].time.seconds = wall_ms // 1000
            return lease  # the managed fields are the same, and computing them is slow
        del lease.metadata.ownerReferences[:]
        lease.metadata.ownerReferences.add(apiVersion="v1", kind="Node", name=name, uid=node.metadata.uid)
        lease.metadata.ClearField("managedFields")
        record_create(_LEASE, lease, FieldWriter("kubelet", wall_ms // 1000))
        return lease
