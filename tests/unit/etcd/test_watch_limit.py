"""No caller can take all watches of the etcd API."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.etcd import watch
from controlplane.etcd.calls import LeaderGuard
from controlplane.pb.etcd import rpc_pb2
from tests.unit.etcd.fakes import FakeContext, Replica


async def test_a_caller_with_few_watches_gets_one_on_a_full_replica(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "WATCHERS_MAX", 3)
    monkeypatch.setattr(watch, "_FEW_WATCHES", 2)
    replica, streams = Replica(), []
    guard = LeaderGuard(replica.raft, replica.clock, election_timeout_ms=1_000)
    service = watch.WatchService(replica.kv, replica.store, guard, replica.authorizer, replica.clock, replica.rand)

    async def gets_watch(name: bytes) -> bool:
        async def requests():
            yield rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"k"))

        context = FakeContext(None)
        monkeypatch.setattr(context, "auth_context", lambda: {"x509_common_name": [name]})
        streams.append(asyncio.ensure_future(service.Watch(requests(), context)))
        return not (await context.written.get()).canceled

    async def end_all() -> None:
        for stream in streams:
            stream.cancel()
        await asyncio.gather(*streams, return_exceptions=True)

    assert [await gets_watch(b"noisy") for _ in range(4)] == [True, True, True, False]
    assert await gets_watch(b"quiet")
    await end_all()
    assert [await gets_watch(name) for name in (b"a", b"b", b"c", b"noisy")] == [True] * 4
    await end_all()
