"""ReplicationControllers on the real API: they manage pods like ReplicaSets."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.client.fenced import FencedClient
from controlplane.client.interface import ApiError, InvalidError
from controlplane.pb.k8s.core_v1_pb2 import Pod, ReplicationController
from tests.unit.controllers.workload_rig import Fleet, fleet

pytestmark = pytest.mark.usefixtures("managers_client")

CONTROLLER = """
apiVersion: v1
kind: ReplicationController
metadata: {name: web}
spec:
  replicas: 3
  template:
    metadata: {labels: {app: web}}
    spec:
      containers: [{name: main, image: host, command: [sleep]}]
"""
QUOTA = """
apiVersion: v1
kind: ResourceQuota
metadata: {name: few}
spec: {hard: {pods: "2"}}
"""


def owners(pod: Pod) -> list[tuple[str, str, str]]:
    return [(owner.apiVersion, owner.kind, owner.name) for owner in pod.metadata.ownerReferences]


async def ready(f: Fleet) -> Any:
    return (await f.status(ReplicationController, "web")).get("readyReplicas")


async def test_it_keeps_as_many_pods_as_it_is_told() -> None:
    async with fleet() as f:
        assert await f.apply(CONTROLLER) == []
        await f.live(1)
        assert [owners(pod) for pod in (await f.pods()).values()] == [[("v1", "ReplicationController", "web")]] * 3
        status = await f.status(ReplicationController, "web")
        assert status == dict.fromkeys(
            ("replicas", "fullyLabeledReplicas", "readyReplicas", "availableReplicas"), 3
        ) | {"observedGeneration": 1}
        await f.apply(CONTROLLER, replicas=1)
        await f.live(1)
        assert (len(await f.pods()), await ready(f)) == (1, 1)


async def test_it_adopts_orphans_and_releases_pods_that_no_longer_match() -> None:
    async with fleet() as f:
        orphan = Pod(metadata={"name": "orphan", "namespace": "default", "labels": {"app": "web"}})
        orphan.spec.containers.add(name="main", image="host", command=["sleep"])
        await f.client.create(orphan)
        await f.apply(CONTROLLER, replicas=1)
        await f.live(1)
        pods = await f.pods()
        assert {name: owners(pod) for name, pod in pods.items()} == {"orphan": [("v1", "ReplicationController", "web")]}
        pods["orphan"].metadata.labels["app"] = "other"
        await f.client.update(pods["orphan"])
        await f.live(1)
        pods = await f.pods()
        assert (len(pods), owners(pods["orphan"])) == (2, [])


async def test_it_says_why_there_are_too_few_pods_until_there_are_enough() -> None:
    async with fleet() as f:
        await f.apply(QUOTA)
        await f.live(0.5)  # wait until the quota has a status
        await f.apply(CONTROLLER)
        await f.live(1)
        (condition,) = (await f.status(ReplicationController, "web"))["conditions"]
        assert (condition["type"], condition["status"], condition["reason"]) == (
            "ReplicaFailure",
            "True",
            "FailedCreate",
        )
        assert "exceeded quota: few" in condition["message"]
        await f.apply(CONTROLLER, replicas=2)
        await f.live(3)
        assert "conditions" not in await f.status(ReplicationController, "web")


async def test_one_that_would_not_find_its_own_pods_is_refused() -> None:
    async with fleet(0) as f:
        with pytest.raises(InvalidError, match="does not match template"):
            await f.apply(CONTROLLER, selector={"app": "other"})


async def test_a_refused_deletion_is_reported_and_retried_without_deleting_more_pods(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse(*_args: Any, **_options: Any) -> None:
        raise ApiError(Code.PERMISSION_DENIED, "denied by a webhook")

    async with fleet() as f:
        await f.apply(CONTROLLER)
        await f.live(1)
        before = set(await f.pods())
        with monkeypatch.context() as patched:
            patched.setattr(FencedClient, "delete", refuse)
            await f.apply(CONTROLLER, replicas=2)
            await f.live(1)
            (condition,) = (await f.status(ReplicationController, "web"))["conditions"]
            assert (condition["type"], condition["reason"]) == ("ReplicaFailure", "FailedDelete")
        await f.pass_time(5)
        assert len(before & set(await f.pods())) == len(await f.pods()) == 2
        assert "conditions" not in await f.status(ReplicationController, "web")
