"""Before files are restored, the workloads that would start another version on them are stopped."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
import yaml

from controlplane.api.codec import to_dict
from controlplane.base.clock import ManualClock
from controlplane.client import ApiError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap
from controlplane.recovery.objects.plan import ObjectPlan, ObjectStep
from controlplane.recovery.objects.writer import WAIT_S, PlanWriter
from controlplane.recovery.resources import ObjectId, object_of
from tests.fakes.hanging import in_virtual_time
from tests.unit.controllers.workload_rig import Fleet, fleet
from tests.unit.qd.cli.rig import Rig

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


PRESENT = "{apiVersion: v1, kind: ConfigMap, metadata: {name: one, namespace: default}, data: {a: present}}"


def step_for(action: Any, live_uid: str, key: str = "a") -> ObjectStep:
    saved = ConfigMap(metadata={"name": "one", "namespace": "default"}, data={key: "saved"})
    return ObjectStep(ObjectId("ConfigMap", "default", "one"), info_of(ConfigMap), saved, action, live_uid=live_uid)


def write(rig: Rig, step: ObjectStep) -> list[str]:
    """Carry out and verify the step in virtual time, and return the failures."""

    async def run() -> list[str]:
        writer = PlanWriter(rig.client(), ObjectPlan([step]), asyncio.get_running_loop(), print, print)
        await writer.write([step])
        await writer.verify()
        return writer.failures()

    return in_virtual_time(run())


@pytest.mark.quick
@pytest.mark.parametrize("action", ["remove", "replace"])
def test_an_object_that_was_created_after_the_plan_is_not_deleted(action: str) -> None:
    rig = Rig()
    uid = rig.put(PRESENT).metadata.uid
    assert write(rig, step_for(action, "earlier")) == []
    meta = rig.get(ConfigMap, "one").metadata
    assert (meta.uid, meta.HasField("deletionTimestamp")) == (uid, False)


@pytest.mark.quick
def test_a_reset_does_not_delete_the_object() -> None:
    rig = Rig()
    uid = rig.put(PRESENT).metadata.uid
    assert write(rig, step_for("reset", uid)) == []
    after = rig.get(ConfigMap, "one")
    assert (after.metadata.uid, after.data["a"]) == (uid, "saved")


@pytest.mark.quick
def test_an_object_stays_if_its_replacement_would_be_refused() -> None:
    rig = Rig()
    present = rig.put(PRESENT)
    (failure,) = write(rig, step_for("replace", present.metadata.uid, key="not a key"))
    assert "not a key" in failure
    assert rig.get(ConfigMap, "one") == present


@pytest.mark.quick
def test_a_replaced_object_leaves_its_dependents() -> None:
    rig = Rig()
    write(rig, step_for("replace", rig.put(PRESENT).metadata.uid))
    assert rig.get(ConfigMap, "one").metadata.finalizers == ["orphan"]


@pytest.mark.quick
def test_a_restore_fails_if_an_object_is_not_bound_to_its_volume_in_time() -> None:
    rig = Rig()
    step = step_for("reset", rig.put(PRESENT).metadata.uid)
    step.volume = "retained"
    (failure,) = write(rig, step)
    assert "not bound to the volume retained" in failure


@pytest.mark.quick
def test_a_dependent_loses_its_reference_before_its_owner_is_replaced() -> None:
    """Otherwise the garbage collector would delete the dependent."""
    rig = Rig()
    owner = step_for("replace", rig.put(PRESENT).metadata.uid)
    saved = ConfigMap(metadata={"name": "dependent", "namespace": "default"})
    reference = saved.metadata.ownerReferences.add(apiVersion="v1", kind="ConfigMap", name="one", uid=owner.live_uid)
    rig.do(rig.client().create(saved))
    which = ObjectId("ConfigMap", "default", "dependent")
    dependent = ObjectStep(which, info_of(ConfigMap), saved, "keep", owners={owner.which: reference})
    plan = ObjectPlan([owner, dependent], uids={owner.which: owner.live_uid})
    rig.do(PlanWriter(rig.client(), plan, ManualClock(), print, print).write([owner]))
    assert rig.get(ConfigMap, "one").metadata.HasField("deletionTimestamp")
    assert not rig.get(ConfigMap, "dependent").metadata.ownerReferences
