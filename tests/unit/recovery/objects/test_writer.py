"""Before files are restored, the workloads that would start another version on them are stopped."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import yaml

from controlplane.api.codec import to_dict
from controlplane.client import ApiError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, StatefulSet
from controlplane.recovery.objects.plan import ObjectPlan, ObjectStep
from controlplane.recovery.objects.writer import WAIT_S, PlanWriter
from controlplane.recovery.resources import ObjectId, object_of
from tests.unit.controllers.workload_rig import Fleet, fleet

WORKLOAD = """
apiVersion: apps/v1
spec:
  replicas: 1
  template:
    spec: {containers: [{name: main, image: host, command: [sleep]}]}
"""
CLAIM = "{metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}"


async def add(f: Fleet, kind: Any, name: str, *, has_claim: bool = True, path: str = "spec.template") -> ObjectStep:
    """Create a workload, and return the step that resets its field ``path``."""
    info = info_of(kind)
    values = yaml.safe_load(WORKLOAD) | {"kind": info.kind, "metadata": {"name": name, "namespace": "default"}}
    spec = values["spec"]
    spec["selector"], spec["template"]["metadata"] = {"matchLabels": {"app": name}}, {"labels": {"app": name}}
    if kind is StatefulSet:
        spec["volumeClaimTemplates"] = [yaml.safe_load(CLAIM)]
        spec["persistentVolumeClaimRetentionPolicy"] = {"whenScaled": "Delete"}
    elif has_claim:
        spec["template"]["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": name}}]
    saved = await f.client.create(object_of(values)[1])
    return ObjectStep(ObjectId(info.kind, "default", name), info, saved, "reset", fields=((path, 1, 2),))


def stop(f: Fleet, steps: list[ObjectStep]) -> asyncio.Task[list[ObjectStep]]:
    writer = PlanWriter(f.client, ObjectPlan(steps), f.clock, lambda _: None, lambda _: None)
    return asyncio.create_task(writer.stop_other_versions())


async def test_only_workloads_with_claims_and_another_template_stop_and_their_claims_stay() -> None:
    async with fleet(1) as f:
        steps = [
            await add(f, StatefulSet, "db"),
            await add(f, Deployment, "files"),
            await add(f, Deployment, "stateless", has_claim=False),
            await add(f, Deployment, "relabeled", path="metadata.labels"),
        ]
        await f.live(1)
        stopping = stop(f, steps)
        await f.pass_time(5)
        assert stopping.result() == steps[:2]
        assert sorted(pod.metadata.labels["app"] for pod in (await f.pods()).values()) == ["relabeled", "stateless"]
        claim = to_dict(await f.cluster.get("persistentvolumeclaims", "data-db-0"))["metadata"]
        assert not {"deletionTimestamp", "ownerReferences"} & claim.keys()


async def test_a_workload_that_is_scaled_up_again_aborts_the_restore(monkeypatch: pytest.MonkeyPatch) -> None:
    async def no_effect(*_args: Any, **_options: Any) -> None:
        pass

    async with fleet(1) as f:
        step = await add(f, Deployment, "files")
        await f.live(1)
        monkeypatch.setattr(f.client, "patch", no_effect)
        stopping = stop(f, [step])
        await f.pass_time(2 * WAIT_S, step_s=WAIT_S / 2)
        with pytest.raises(ApiError, match="does not stop"):
            stopping.result()
