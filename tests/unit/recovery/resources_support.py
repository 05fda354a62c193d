"""Helpers that ``test_resources`` shares with other test files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from controlplane.api.registry import KINDS
from controlplane.api.stored.storage import encode, storage_key
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.etcd.rpc_pb2 import PutRequest
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Namespace
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Command, Proposal
from controlplane.pb.quarterdeck.internal.v1.snapshot_pb2 import SnapshotHeader
from controlplane.raft.snapshots import encode_snapshot_file
from controlplane.store.store import Store

_BY_MESSAGE = {kind.message: kind for kind in KINDS}


def stored(obj: Any, revision: int = 7) -> KeyValue:
    kind = _BY_MESSAGE[type(obj)]
    value, _ = encode(kind, obj)
    return KeyValue(
        key=storage_key(kind, obj.metadata.namespace, obj.metadata.name), value=value, mod_revision=revision
    )


def config(name: str, uid: str = "u1", **data: str) -> ConfigMap:
    obj = ConfigMap()
    obj.metadata.name, obj.metadata.namespace, obj.metadata.uid = name, "team", uid
    obj.data.update(data)
    return obj


def team() -> Namespace:
    obj = Namespace()
    obj.metadata.name = "team"
    return obj


def file_of(path: Path, *kvs: KeyValue) -> Path:
    store = Store(cluster_id=1)
    for index, kv in enumerate(kvs, start=1):
        command = Command(put=PutRequest(key=kv.key, value=kv.value))
        store.apply(index, 1, [Proposal(payload=command.SerializeToString())])
    header = SnapshotHeader(cluster_id=1, index=len(kvs), term=1, revision=store.revision)
    path.write_bytes(b"".join(encode_snapshot_file(header, store.snapshot())))
    return path
