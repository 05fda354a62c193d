"""Controllers together with clients that send every empty field."""

from __future__ import annotations

from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.controllers.real_api_support import replica, web
from tests.unit.kube.encoding.presence_support import written_out


async def test_a_deployment_that_a_client_in_go_sends_back_rolls_nothing_out() -> None:
    """Regression: every pod was replaced although only the template's form had changed."""
    async with replica() as r:
        await r.client.create(web("default"))
        await r.live(2)
        pods = {pod.metadata.uid for pod in (await r.client.list(Pod)).items}
        sent = written_out(await r.client.get(Deployment, "web", namespace="default"))
        sent.spec.replicas = 7
        await r.client.update(sent)
        await r.live(2)
        assert len((await r.client.list(ReplicaSet)).items) == 1
        left = {pod.metadata.uid for pod in (await r.client.list(Pod)).items}
        assert pods < left
        assert len(left) == 7
