"""The snapshot format marks a state whose objects have moved to new keys. An earlier release would treat such objects
as deleted."""

from __future__ import annotations

from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.store.snapshot import LAYOUT_KEY, read_header
from controlplane.store.store import Store
from tests.unit.api.support import Cluster


async def test_the_format_version_increases_once_objects_move_to_kubernetes_keys() -> None:
    cluster = Cluster()
    assert read_header(b"".join(cluster.store.snapshot())).format_version == 2
    await cluster.kv.put(etcd.PutRequest(key=LAYOUT_KEY, value=b"moving"))
    snapshot = b"".join(cluster.store.snapshot())
    assert read_header(snapshot).format_version == 4
    other = Store()
    other.restore([snapshot])
    assert other.state_hash() == cluster.store.state_hash()
