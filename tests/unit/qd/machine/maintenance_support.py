"""A fake cluster for maintenance: keys with leases in virtual time, members, and objects."""

from __future__ import annotations

import asyncio
import itertools

from controlplane.base.errors import Code
from controlplane.base.rand import SeededRand
from controlplane.client.etcd_client import Acknowledged, Failed
from controlplane.pb.etcd import rpc_pb2 as e
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.qd.machine.admin import ClusterAdmin
from tests.fakes.api import FakeApi
from tests.fakes.iterations import run_iterations
from tests.unit.node.virtual import VirtualClock


class _ClockWithoutThreads(VirtualClock):
    async def settle(self):
        await run_iterations(30)


class FakeCluster:
    def __init__(self):
        self.clock, self.rand, self.api = _ClockWithoutThreads(), SeededRand(1), FakeApi()
        self.id = 1
        self.members = []
        self.timeline = []
        #: The end and the TTL of each lease.
        self.leases = {}
        self.revisions = itertools.count(1)
        self._keys = {}

    @property
    def keys(self):
        for key, one in list(self._keys.items()):
            if one.lease and self.leases.get(one.lease, (0, 0))[0] <= self.clock.monotonic():
                del self._keys[key]
        return self._keys

    def renumber_leases(self):
        """As a move to etcd does."""
        for one in self.keys.values():
            one.lease += bool(one.lease)
        self.leases = {lease + 1: value for lease, value in self.leases.items()}


class FakeClient:
    """The clients for keys and members of one command. It awaits ``before_call`` before each request."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.before_call = lambda: asyncio.sleep(0)

    async def get(self, key):
        return next((one for one in (await self.get_prefix(key)).kvs if one.key == key), None)

    async def get_prefix(self, prefix):
        await self.before_call()
        found = [one for key, one in sorted(self._cluster.keys.items()) if key.startswith(prefix)]
        return e.RangeResponse(header={"cluster_id": self._cluster.id}, kvs=found)

    async def put(self, key, value, *, lease=0):
        return await self.txn(e.TxnRequest(success=[{"request_put": {"key": key, "value": value, "lease": lease}}]))

    async def delete(self, key, *, range_end=b""):
        count = len(self._cluster.keys)
        await self.txn(e.TxnRequest(success=[{"request_delete_range": {"key": key, "range_end": range_end}}]))
        return Acknowledged(1, e.DeleteRangeResponse(deleted=count - len(self._cluster.keys)))

    async def txn(self, request):
        """Every comparison counts as one of the revision."""
        await self.before_call()
        keys = self._cluster.keys
        succeeded = all(keys.get(one.key, KeyValue()).mod_revision == one.mod_revision for one in request.compare)
        for op in request.success if succeeded else request.failure:
            put, gone = op.request_put, op.request_delete_range
            if put.lease and put.lease not in self._cluster.leases:
                return Failed(Code.NOT_FOUND, "etcdserver: requested lease not found")
            if put.key:
                revision = next(self._cluster.revisions)
                keys[put.key] = KeyValue(key=put.key, value=put.value, lease=put.lease, mod_revision=revision)
            for key in [key for key in keys if key == gone.key or gone.key <= key < gone.range_end]:
                del keys[key]
        return Acknowledged(1, e.TxnResponse(succeeded=succeeded))

    async def lease_grant(self, lease, ttl_s):
        await self.before_call()
        self._cluster.leases[lease] = self._cluster.clock.monotonic() + ttl_s, ttl_s
        return Acknowledged(1, e.LeaseGrantResponse())

    async def lease_keep_alive(self, lease):
        if lease in self._cluster.leases:
            await self.lease_grant(lease, self._cluster.leases[lease][1])

    async def lease_revoke(self, lease):
        return await self.lease_grant(lease, 0)

    async def members(self):
        return list(self._cluster.members)

    async def remove(self, member_id):
        self._cluster.members[:] = [one for one in self._cluster.members if member_id != one.ID]


class FakeAdmin(ClusterAdmin):
    def __init__(self, cluster, host="m1", tls=None, say=None):
        self.said = []
        self.cluster, self.host, self.tls, self.say = cluster, host, tls, say or self.said.append
        self.endpoints, self.clock, self.rand, self.api = [], cluster.clock, cluster.rand, cluster.api
        self.store = self.members = FakeClient(cluster)

    async def report(self, action, *, user=""):
        self.cluster.timeline.append(action)

    async def close(self):
        pass
