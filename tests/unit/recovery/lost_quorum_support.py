"""Data directories of stopped replicas."""

from __future__ import annotations

from pathlib import Path

from controlplane.pb.etcd.rpc_pb2 import PutRequest
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch, Command, Proposal
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft.disk import RealDisk
from controlplane.raft.log import HardState, LogOwner
from controlplane.raft.membership import Founding, Membership, to_wire, write_founding
from controlplane.raft.storage import Storage, create_storage
from controlplane.raft.types import Member
from controlplane.store.store import Store

CLUSTER = 0xC1
MEMBERS = tuple(Member(n, f"r{n}", f"127.0.0.1:{n}", f"127.0.0.1:{n + 100}") for n in (1, 2, 3))


def put(index: int, *, value: str = "") -> bytes:
    write = Command(put=PutRequest(key=f"k{index}".encode(), value=(value or f"v{index}").encode()))
    batch = Batch(proposals=[Proposal(request_id=f"r{index}{value}".encode(), payload=write.SerializeToString())])
    return b"\x00" + batch.SerializeToString()


class Directory:
    """Builds the data directory of one member."""

    def __init__(self, root: Path, member: int, members: tuple[Member, ...] = MEMBERS) -> None:
        self.path = root / f"r{member}"
        self._disk = RealDisk(self.path, create=True)
        write_founding(self._disk, Founding(CLUSTER, member, Membership(members)))
        self._storage: Storage = create_storage(self._disk, LogOwner(CLUSTER, member))
        self._storage.journal.add(b"\x01", 1, 0)
        self._store = Store(cluster_id=CLUSTER)
        self._store.apply(1, 0, [])

    def entries(self, first: int, last: int, *, term: int = 1, value: str = "") -> Directory:
        for index in range(first, last + 1):
            data = put(index, value=value)
            self._storage.journal.add(data, index, term)
            self._store.apply(index, term, list(Batch.FromString(data[1:]).proposals))
        return self

    def snapshot(self, index: int, term: int = 1) -> Directory:
        header = SnapshotHeader(cluster_id=CLUSTER, members=to_wire(MEMBERS), index=index, term=term)
        header.membership = Membership(MEMBERS).encode()
        writer = self._storage.snapshots.begin(header)
        for chunk in self._store.snapshot():
            writer.add(chunk)
        writer.commit()
        return self

    def close(self, *, term: int = 1, commit: int = 0) -> Path:
        self._storage.wal.record_hard_state(HardState(term, None, commit))
        self._storage.wal.flush()
        self._storage.wal.close()
        self._disk.close()
        return self.path
