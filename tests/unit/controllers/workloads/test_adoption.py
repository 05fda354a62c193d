"""StatefulSets and DaemonSets that are deleted without their dependents and created again keep their pods."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.apps_v1_pb2 import ControllerRevision, DaemonSet, StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim
from tests.unit.controllers.workload_rig import Fleet, fleet
from tests.unit.controllers.workloads.adoption_support import manifest

REVISIONS = info_of(ControllerRevision).as_type
CLAIMS = info_of(PersistentVolumeClaim).as_type
EACH_KIND = pytest.mark.parametrize("kind", [StatefulSet, DaemonSet])


async def pod_uids(f: Fleet) -> set[str]:
    return {pod.metadata.uid for pod in (await f.pods()).values()}


async def orphan(f: Fleet, kind: Any) -> None:
    await f.client.delete(info_of(kind).as_type, "db", namespace="default", propagation_policy="Orphan")
    await f.live(0.5)


@EACH_KIND
async def test_a_recreated_set_adopts_its_pods_and_its_history(kind: Any) -> None:
    async with fleet(1) as f:
        for image in ("first", "second"):
            await f.apply(manifest(kind, image))
            await f.live(1)
        before = await pod_uids(f)
        await orphan(f, kind)
        await f.apply(manifest(kind, "second"))
        await f.live(1)
        assert await pod_uids(f) == before
        uid = (await f.get(kind, "db")).metadata.uid
        revisions = (await f.client.list(REVISIONS)).items
        owners = {fields_of(one)["revision"]: [ref.uid for ref in one.metadata.ownerReferences] for one in revisions}
        assert owners == {1: [uid], 2: [uid]}


@EACH_KIND
async def test_a_revision_that_the_selector_no_longer_matches_is_released(kind: Any) -> None:
    async with fleet(1) as f:
        await f.apply(manifest(kind))
        await f.live(0.5)
        (first,) = (await f.client.list(REVISIONS)).items
        first.metadata.labels["app"] = "other"
        await f.client.update(first)
        await f.apply(manifest(kind, "second"))
        await f.live(0.5)
        assert not (await f.get(ControllerRevision, first.metadata.name)).metadata.ownerReferences


@EACH_KIND
async def test_a_revision_has_the_change_cause_of_its_owner(kind: Any) -> None:
    async with fleet(1) as f:
        await f.apply(manifest(kind, **{"kubernetes.io/change-cause": "first release"}))
        await f.live(0.3)
        (revision,) = (await f.client.list(REVISIONS)).items
        assert revision.metadata.annotations["kubernetes.io/change-cause"] == "first release"


async def test_a_pod_that_failed_as_an_orphan_is_replaced() -> None:
    """The failed pod kept its name, so the set could never create the pod of that ordinal."""
    async with fleet(1) as f:
        await f.apply(manifest(StatefulSet))
        await f.live(0.5)
        await orphan(f, StatefulSet)
        pod = (await f.pods())["db-0"]
        pod.status.phase = "Failed"
        await f.client.update_status(pod)
        await f.apply(manifest(StatefulSet))
        await f.pass_time(12)
        assert (await f.pods())["db-0"].status.phase == "Running"


@pytest.mark.parametrize(("is_controller", "owners"), [(False, ["owner", "db"]), (True, ["owner"])])
async def test_claims_get_the_owners_and_finalizers_of_their_template(is_controller: bool, owners: list[str]) -> None:
    async with fleet(1) as f:
        await f.client.apply({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "owner"}})
        uid = (await f.cluster.get("configmaps", "owner")).metadata.uid
        owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "owner", "uid": uid, "controller": is_controller}
        template = {
            "metadata": {"name": "data", "ownerReferences": [owner], "finalizers": ["example.com/backup"]},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}},
        }
        policy = {"whenDeleted": "Delete"}
        await f.apply(
            manifest(StatefulSet), volumeClaimTemplates=[template], persistentVolumeClaimRetentionPolicy=policy
        )
        await f.live(0.5)
        (claim,) = (await f.client.list(CLAIMS)).items
        assert [reference.name for reference in claim.metadata.ownerReferences] == owners
        assert "example.com/backup" in claim.metadata.finalizers
        assert ("ConflictingController" in f.events.reasons()) == is_controller
