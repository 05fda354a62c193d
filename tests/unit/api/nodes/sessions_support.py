"""Status reports and snapshots for the tests of node sessions."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Pod, PodStatus
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, RestoreBegin, RestoreChunk, RestoreCommit
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.pb.quarterdeck.v1 import node_pb2
from controlplane.store.snapshot import NO_DIGEST, chained, load, split_state
from tests.unit.api.session_rig import Rig

ID = b"0123456789abcdef"


class Saved:
    """A snapshot of the rig's state."""

    def __init__(self, rig: Rig) -> None:
        store = rig.replicas[0].store
        loaded = load(store.snapshot())
        self.pieces = list(split_state(loaded.keyspace, loaded.auth, loaded.leases.values()))
        self.revision = store.revision

    async def put_back(self, rig: Rig) -> None:
        kv = rig.replicas[0].kv
        header = SnapshotHeader(revision=self.revision)
        begin = RestoreBegin(id=ID, snapshot=header, total_bytes=sum(map(len, self.pieces)))
        await kv.restore(Command(restore_begin=begin))
        digest = NO_DIGEST
        for n, piece in enumerate(self.pieces):
            digest = chained(digest, piece)
            await kv.restore(Command(restore_chunk=RestoreChunk(id=ID, number=n, records=piece)))
        commit = RestoreCommit(id=ID, digest=digest, revision_bump=1_000)
        await kv.restore(Command(restore_commit=commit))


def status_of(pod: Pod, phase: str, *, terminated: bool = False, uid: str = "") -> node_pb2.PodStatusReport:
    return node_pb2.PodStatusReport(
        namespace=pod.metadata.namespace,
        name=pod.metadata.name,
        uid=uid or pod.metadata.uid,
        status=PodStatus(phase=phase),
        terminated=terminated,
    )
