"""A connection to etcd for virtual time. Our own store plays etcd, and gets no request ids."""

from __future__ import annotations

import asyncio
import re

from controlplane.external_etcd.config import StoreConfig
from controlplane.external_etcd.connection import EtcdConnection
from controlplane.external_etcd.kv import RemoteKV
from controlplane.external_etcd.mirror import Mirror
from controlplane.external_etcd.mirrored_kv import MirroredKV
from controlplane.pb.etcd import rpc_pb2 as e


class _Stream:
    """One watch, without answers to progress requests, as with etcd 3.4."""

    endpoint = "etcd:2379"

    def __init__(self, store):
        self._store, self._responses, self._watching = store, asyncio.Queue(), None

    def send(self, request):
        self._watching = asyncio.create_task(self._watch(request.create_request))

    async def _watch(self, create):
        self._responses.put_nowait(e.WatchResponse(created=True))
        async with self._store.watch(create) as responses:
            async for response in responses:
                response.watch_id = create.watch_id
                self._responses.put_nowait(response)

    async def read(self):
        return [await self._responses.get()]

    def close(self):
        self._watching.cancel()


class _Connection(EtcdConnection):
    def __init__(self, store, clock, rand):
        super().__init__(StoreConfig((_Stream.endpoint,)), clock=clock, rand=rand)
        self._store = store

    async def call(self, method, request, **_):
        if method == "Status":
            return e.StatusResponse(version="3.4.23")
        response = await getattr(self._store, re.sub(r"\B(?=[A-Z])", "_", method).lower())(request)
        self.note(response.header)
        return response

    async def watch(self):
        return _Stream(self._store)


def as_on_etcd(store, clock, rand):
    """Return the KVStore of a replica whose etcd is this LocalKV, and the task of its mirror."""
    connection = _Connection(store, clock, rand)
    remote = RemoteKV(connection, clock=clock, rand=rand)
    mirror = Mirror(connection, remote, clock)
    return MirroredKV(remote, mirror, clock, progress_every_s=600, busy_s=float), asyncio.create_task(mirror.run())
