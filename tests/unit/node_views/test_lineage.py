"""The view of a node keeps its Services if the replicas belong to another cluster, or their store is emptied."""

from __future__ import annotations

import asyncio

from controlplane.pb.etcd.rpc_pb2 import DeleteRangeRequest
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Service
from tests.unit.api.support import service
from tests.unit.node_views.support import view_rig
from tests.waiting import eventually


async def test_an_emptied_store_takes_no_service_from_a_node_until_the_node_is_released():
    async with view_rig() as rig:
        await rig.cluster.create(service("web"))
        lineage = (await rig.client.get(Namespace, "kube-system")).metadata.uid
        requests = asyncio.Queue()

        def claim():
            requests.put_nowait(None)
            return lineage

        view = rig.follow("n1", [Service])
        view.lineage = claim
        assert len((await view.list(Service)).items) == 1
        await rig.cluster.kv.delete_range(DeleteRangeRequest(key=b"/registry/", range_end=b"/registry0"))
        await rig.cluster.api.bootstrap()
        async with asyncio.timeout(20):
            for _ in range(4):  # both replicas have refused
                await requests.get()
        assert len((await view.list(Service)).items) == 1
        lineage = ""
        await eventually(lambda: not view.topics["services"].entries if "services" in view.topics else True)
