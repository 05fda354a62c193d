"""A Deployment on one node, for the tests of ``qd rebalance`` and ``qd forecast``."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.qd.cli.rig import Rig
from tests.unit.rebalance.support import nodes, workload


def crowd(rig: Rig) -> str:
    """Store two nodes, and a Deployment with both pods on the first. Return the name of its ReplicaSet."""

    async def store() -> str:
        client, web = rig.client(), workload([2, 0], spec="selector: {matchLabels: {app: web}}")
        for node in nodes(2):
            created = await client.create(node)
            del created.spec.taints[:]
            await client.update(created)
        deployment = await client.create(web.deployment)
        deployment.status.observedGeneration = 1
        await client.update_status(deployment)
        web.replica_set.metadata.ownerReferences[0].uid = deployment.metadata.uid
        replica_set = await client.create(web.replica_set)
        for pod in web.pods:
            pod.metadata.ownerReferences[0].uid = replica_set.metadata.uid
            stored = await client.create(pod)
            await client.update_status(Pod(metadata=stored.metadata, spec=stored.spec, status=pod.status))
        return replica_set.metadata.name

    return rig.do(store())
