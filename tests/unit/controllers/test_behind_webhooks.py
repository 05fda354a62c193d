"""Writes of controllers pass admission webhooks like all other writes, and the controllers continue when a webhook
fails."""

from __future__ import annotations

from controlplane.api.admission.reviews import WebhookError
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.api.admission.admission_support import YES, Hooks, Request, Response, patch, rule
from tests.unit.controllers.real_api_support import replica, web

SIDECAR = {"name": "side", "image": "host", "command": ["sleep", "60"]}


async def test_pods_of_a_deployment_get_their_sidecar() -> None:
    async with replica() as r:
        hooks = Hooks(r.cluster.api.admission)
        hooks.add("inject", lambda _: patch(("add", "/spec/containers/-", SIDECAR)), rule("pods"), mutates=True)
        await r.client.create(web("default"))
        await r.live(2)
        pods = (await r.client.list(Pod)).items
        assert len(pods) == 6
        assert {tuple(one.name for one in pod.spec.containers) for pod in pods} == {("web", "side")}
        assert all(pod.status.phase == "Running" for pod in pods)
        assert {asked["userInfo"]["username"] for _, asked in hooks.asked} == {"system:kube-controller-manager"}


async def test_a_controller_tells_of_a_webhook_that_fails_and_tries_again_ever_more_slowly() -> None:
    works = False

    def answer(_: Request) -> Response:
        if not works:
            raise WebhookError("Connection refused")
        return YES

    async with replica() as r:
        hooks = Hooks(r.cluster.api.admission)
        hooks.add("gate", answer, rule("pods", operations="CREATE"))
        await r.client.create(web("default"))
        await r.live(10)
        assert not (await r.client.list(Pod)).items
        assert 3 < len(hooks.asked) < 20
        (owner,) = (await r.client.list(ReplicaSet)).items
        assert 'failed calling webhook "gate"' in owner.status.conditions[0].message
        told = [message for _, reason, message in r.events.said if reason == "FailedCreate"]
        assert 'Error creating: Internal error occurred: failed calling webhook "gate"' in told[0]
        works = True
        await r.live(20)
        assert len((await r.client.list(Pod)).items) == 6
