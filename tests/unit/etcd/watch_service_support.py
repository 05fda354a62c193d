"""Helpers that ``test_watch_service`` shares with other test files."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

from controlplane.etcd.calls import LeaderGuard
from controlplane.etcd.watch import WatchService
from controlplane.pb.etcd import rpc_pb2 as e
from tests.unit.etcd.fakes import FakeContext, Replica
from tests.waiting import settle


class Client:
    """A client's watch stream: it sends requests and receives responses."""

    def __init__(self, replica: Replica, metadata: dict[str, str] | None = None) -> None:
        self.kv = replica.kv
        self.context = FakeContext(metadata)
        self._requests: asyncio.Queue[e.WatchRequest | None] = asyncio.Queue()
        guard = LeaderGuard(replica.raft, replica.clock, election_timeout_ms=1_000)
        service = WatchService(replica.kv, replica.store, guard, replica.authorizer, replica.clock, replica.rand)
        self.serving = asyncio.ensure_future(service.Watch(self._read(), self.context))  # type: ignore[arg-type]

    async def _read(self) -> AsyncIterator[e.WatchRequest]:
        while (request := await self._requests.get()) is not None:
            yield request

    def create(self, **fields: Any) -> None:
        self._requests.put_nowait(e.WatchRequest(create_request=e.WatchCreateRequest(**fields)))

    def cancel(self, watch_id: int) -> None:
        self._requests.put_nowait(e.WatchRequest(cancel_request=e.WatchCancelRequest(watch_id=watch_id)))

    def ask_progress(self) -> None:
        self._requests.put_nowait(e.WatchRequest(progress_request=e.WatchProgressRequest()))

    def half_close(self) -> None:
        self._requests.put_nowait(None)

    async def next(self) -> e.WatchResponse:
        response: e.WatchResponse = await asyncio.wait_for(self.context.written.get(), 60)
        return response

    async def quiet(self) -> bool:
        await settle()
        return self.context.written.empty()

    async def created(self, **fields: Any) -> int:
        self.create(**fields)
        response = await self.next()
        assert (response.created, response.canceled) == (True, False)
        return response.watch_id

    async def end(self) -> None:
        self.serving.cancel()
        await asyncio.gather(self.serving, return_exceptions=True)
