"""Helpers that ``test_api_address`` shares with other test files."""

from __future__ import annotations

from typing import Any

from controlplane.client.etcd_client import Acknowledged, Outcome
from controlplane.pb.etcd import kv_pb2, rpc_pb2


class Store:
    cluster_id = 1
    value = b""

    async def put(self, key: bytes, value: bytes) -> Outcome[Any]:
        self.value = value
        return Acknowledged(1, rpc_pb2.PutResponse())

    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse:
        found = [kv_pb2.KeyValue(key=prefix, value=self.value)] if self.value else []
        return rpc_pb2.RangeResponse(header=rpc_pb2.ResponseHeader(cluster_id=self.cluster_id), kvs=found)
