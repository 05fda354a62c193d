"""Helpers that ``test_api_address`` shares with other test files."""

from __future__ import annotations

import json
from typing import Any

from controlplane.client.etcd_client import Acknowledged, Outcome
from controlplane.pb.etcd import kv_pb2, rpc_pb2
from controlplane.qd.machine.api_address import KEY, AddressKeys


class Store:
    cluster_id = 1
    value = b""
    revision = 0

    async def put(self, key: bytes, value: bytes) -> Outcome[Any]:
        self.value = value
        self.revision += 1
        return Acknowledged(1, rpc_pb2.PutResponse())

    async def get_prefix(self, prefix: bytes) -> rpc_pb2.RangeResponse:
        found = [kv_pb2.KeyValue(key=prefix, value=self.value, mod_revision=self.revision)] if self.value else []
        return rpc_pb2.RangeResponse(header=rpc_pb2.ResponseHeader(cluster_id=self.cluster_id), kvs=found)

    async def txn(self, request: rpc_pb2.TxnRequest) -> Outcome[Any]:
        if succeeded := request.compare[0].mod_revision == self.revision:
            await self.put(KEY, request.success[0].request_put.value)
        return Acknowledged(1, rpc_pb2.TxnResponse(succeeded=succeeded))


async def store_address(client: AddressKeys, address: str) -> None:
    """Set the address of the API, whatever it was."""
    cluster_id = (await client.get_prefix(KEY)).header.cluster_id
    await client.put(KEY, json.dumps({"address": address, "cluster_id": cluster_id}).encode())
