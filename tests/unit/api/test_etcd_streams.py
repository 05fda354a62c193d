"""Streams of the etcd API that were opened while their caller had all permissions."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controlplane.base.errors import StatusError
from controlplane.pb.etcd import rpc_pb2 as etcd
from controlplane.pb.etcd import rpc_pb2_grpc
from controlplane.transport.authorization import AuthorizationInterceptor
from controlplane.transport.handlers import HandlerTable, LocalContext
from tests.unit.api.access.access_support import ALICE, EVERYTHING, Gate


class Watching(rpc_pb2_grpc.WatchServicer):
    """A watch that sends two events. Between them it deletes its caller's binding."""

    def __init__(self, gate: Gate) -> None:
        self.gate = gate

    async def Watch(self, request_iterator: Any, context: Any) -> AsyncIterator[etcd.WatchResponse]:
        yield etcd.WatchResponse(watch_id=1)
        await self.gate.withdraw()
        yield etcd.WatchResponse(watch_id=2)


async def test_a_stream_ends_when_its_caller_loses_permission(tmp_path: Path) -> None:
    """Regression: the stream still sent every change of every Secret."""
    gate = Gate(tmp_path)
    await gate.cluster.start()
    await gate.let(EVERYTHING)
    guard = AuthorizationInterceptor()
    guard.may_use_etcd = lambda who, local: gate.cluster.api.access.may_everything(who, local=local)
    table = HandlerTable([guard])
    rpc_pb2_grpc.add_WatchServicer_to_server(Watching(gate), table)  # type: ignore[arg-type]
    handler: Any = await table.find("/etcdserverpb.Watch/Watch", ())
    seen: list[int] = []

    async def write(response: etcd.WatchResponse) -> None:
        seen.append(response.watch_id)

    with pytest.raises(StatusError, match="needs a role with every permission"):
        await handler.stream_stream(None, LocalContext((), write, auth={"x509_pem_cert": [gate.certificate(ALICE)]}))
    assert seen == [1]
