"""Claims and volumes on the real API, with the scheduler: which claims are bound to which volumes, and which data is
kept or deleted."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from controlplane.client.interface import ApiError, InvalidError
from controlplane.client.storage_objects import read
from controlplane.cloud import node_marks
from controlplane.kube.kinds import info_of
from controlplane.pb.etcd.rpc_pb2 import PutRequest
from controlplane.pb.k8s.apps_v1_pb2 import StatefulSet
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.k8s.storage_v1_pb2 import VolumeAttributesClass
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.controllers.workload_rig import Fleet, fleet

pytestmark = pytest.mark.usefixtures("managers_client")

CLAIM: dict[str, Any] = {
    "apiVersion": "v1",
    "kind": "PersistentVolumeClaim",
    "metadata": {"name": "data"},
    "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
}
SET: dict[str, Any] = {
    "apiVersion": "apps/v1",
    "kind": "StatefulSet",
    "metadata": {"name": "db"},
    "spec": {
        "replicas": 2,
        "selector": {"matchLabels": {"app": "db"}},
        "template": {
            "metadata": {"labels": {"app": "db"}},
            "spec": {
                "containers": [
                    {
                        "name": "main",
                        "image": "host",
                        "command": ["sleep"],
                        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
                    }
                ]
            },
        },
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": CLAIM["spec"]}],
    },
}


async def put(f: Fleet, manifest: dict[str, Any], name: str = "", **spec: Any) -> None:
    """Apply the manifest with another name and other fields in its spec."""
    values = json.loads(json.dumps(manifest))
    values["metadata"]["name"] = name or values["metadata"]["name"]
    if spec:
        values["spec"] |= spec
    await f.cluster.api.apply(api_pb2.ApplyRequest(manifest=json.dumps(values).encode(), default_namespace="default"))


def volume(**spec: Any) -> dict[str, Any]:
    """A PersistentVolume that a user created."""
    wanted = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/srv"}, **spec}
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "pv"}, "spec": wanted}


def storage_class(name: str, provisioner: str = "local.quarterdeck.dev", **fields: Any) -> dict[str, Any]:
    head = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}}
    return {**head, "provisioner": provisioner, **fields}


def pod(name: str, *claims: str, **spec: Any) -> dict[str, Any]:
    volumes = [{"name": claim, "persistentVolumeClaim": {"claimName": claim}} for claim in claims]
    containers = [{"name": "main", "image": "host", "command": ["sleep"]}]
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {"containers": containers, "volumes": volumes, **spec},
    }


async def claims(f: Fleet) -> dict[str, PersistentVolumeClaim]:
    row: Any = info_of(PersistentVolumeClaim).as_type
    found = (await f.client.list(row)).items
    return {one.metadata.name: read(one, PersistentVolumeClaim) for one in found}


async def volumes(f: Fleet) -> dict[str, PersistentVolume]:
    row: Any = info_of(PersistentVolume).as_type
    return {one.metadata.name: read(one, PersistentVolume) for one in (await f.client.list(row)).items}


async def phases(f: Fleet) -> dict[str, str]:
    return {name: claim.status.phase for name, claim in (await claims(f)).items()}


async def delete(f: Fleet, kind: type[Any], name: str) -> None:
    row: Any = info_of(kind).as_type
    await f.client.delete(row, name, namespace="" if kind is PersistentVolume else "default")


def said(f: Fleet, reason: str) -> list[str]:
    return [message for _, why, message in f.events.said if why == reason]


async def test_each_pod_of_a_set_has_its_own_volume_and_its_successor_finds_it_again() -> None:
    async with fleet() as f:
        await put(f, SET)
        await f.live(3)
        before = {name: one.spec.nodeName for name, one in (await f.pods()).items()}
        assert len(set(before.values())) == 2
        bound = await claims(f)
        assert {name: claim.status.phase for name, claim in bound.items()} == {
            "data-db-0": "Bound",
            "data-db-1": "Bound",
        }
        assert f.disks.there == {bound[f"data-{name}"].spec.volumeName: node for name, node in before.items()}, (
            "each directory is on the node of its pod"
        )
        revision = (await f.client.list(Node)).resource_version
        await f.live(2)
        assert (await f.client.list(Node)).resource_version == revision, "at rest nothing is written"
        made = (await volumes(f))[bound["data-db-0"].spec.volumeName]
        assert (made.status.phase, made.spec.persistentVolumeReclaimPolicy, made.spec.storageClassName) == (
            "Bound", "Delete", "local",
        )  # fmt: skip
        for name in before:
            await f.client.delete(Pod, name, namespace="default")
        await f.live(3)
        assert {name: one.spec.nodeName for name, one in (await f.pods()).items()} == before
        assert {name: claim.spec.volumeName for name, claim in (await claims(f)).items()} == {
            name: claim.spec.volumeName for name, claim in bound.items()
        }
        await delete(f, StatefulSet, "db")
        await f.live(2)
        assert (await f.pods(), len(f.disks.there)) == ({}, 2), "the data stays"


async def test_a_set_may_have_its_claims_deleted_with_it_or_with_the_pods_it_no_longer_needs() -> None:
    async with fleet() as f:
        policy = {"whenDeleted": "Delete", "whenScaled": "Delete"}
        await put(f, SET, persistentVolumeClaimRetentionPolicy=policy)
        await f.live(3)
        assert len(f.disks.there) == 2
        await put(f, SET, persistentVolumeClaimRetentionPolicy=policy, replicas=1)
        await f.live(3)
        assert (set(await claims(f)), len(f.disks.there)) == ({"data-db-0"}, 1)
        await delete(f, StatefulSet, "db")
        await f.live(3)
        assert (await claims(f), await volumes(f), f.disks.there) == ({}, {}, {})


@pytest.mark.quick
async def test_a_claim_waits_for_its_first_pod_and_stays_while_a_pod_uses_it() -> None:
    async with fleet() as f:
        await put(f, CLAIM)
        await f.live(0.5)
        claim = (await claims(f))["data"]
        assert (claim.status.phase, claim.spec.storageClassName) == ("Pending", "local")
        assert said(f, "WaitForFirstConsumer") == ["waiting for first consumer to be created before binding"]
        await put(f, pod("a", "data"))
        await f.live(2)
        assert (await f.pods())["a"].status.phase == "Running"
        assert said(f, "FailedScheduling") == []
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(1)
        assert (await claims(f))["data"].metadata.HasField("deletionTimestamp")
        assert len(f.disks.there) == 1
        await f.client.delete(Pod, "a", namespace="default")
        await f.live(2)
        assert (await claims(f), await volumes(f), f.disks.there) == ({}, {}, {})


async def test_a_node_that_is_away_removes_its_volume_when_it_is_back() -> None:
    async with fleet(nodes=1) as f:
        await put(f, CLAIM)
        await put(f, pod("a", "data"))
        await f.live(2)
        await f.client.delete(Pod, "a", namespace="default")
        await f.live(0.5)
        f.disks.away.add("node-0")
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(1)
        assert [one.status.phase for one in (await volumes(f)).values()] == ["Released"]
        assert "does not answer" in said(f, "VolumeFailedDelete")[0]
        f.disks.away.clear()
        await f.pass_time(60)
        assert (await volumes(f), f.disks.there) == ({}, {})


async def test_a_volume_of_a_node_that_is_gone_for_good_is_forgotten_when_somebody_deletes_it() -> None:
    async with fleet(nodes=1) as f:
        await put(f, CLAIM)
        await put(f, pod("a", "data"))
        await f.live(2)
        await f.client.delete(Pod, "a", namespace="default")
        await f.live(0.5)
        await f.client.delete(Node, "node-0")
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(1)
        (name,) = await volumes(f)
        assert 'node "node-0" not found' in said(f, "VolumeFailedDelete")[0]
        await delete(f, PersistentVolume, name)
        await f.live(1)
        assert await volumes(f) == {}


async def test_a_retained_volume_keeps_its_data_and_can_be_given_again() -> None:
    async with fleet(nodes=1) as f:
        await put(f, storage_class("kept", reclaimPolicy="Retain"))
        await put(f, CLAIM, storageClassName="kept")
        await f.live(1)
        (name,) = f.disks.there
        assert (await phases(f)) == {"data": "Bound"}, "this class does not wait for a pod"
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(1)
        assert ((await volumes(f))[name].status.phase, len(f.disks.there)) == ("Released", 1)
        row: Any = info_of(PersistentVolume).as_type
        await f.client.patch(row, name, {"spec": {"claimRef": None}})
        await f.live(0.5)
        assert (await volumes(f))[name].status.phase == "Available"
        await put(f, CLAIM, "again", storageClassName="kept")
        await f.live(1)
        assert (await claims(f))["again"].spec.volumeName == name
        assert len(f.disks.there) == 1


@pytest.mark.quick
async def test_data_that_another_volume_has_too_is_not_removed() -> None:
    async with fleet(nodes=1) as f:
        await put(f, storage_class("now"))
        await put(f, CLAIM, storageClassName="now")
        await f.live(1)
        (name,) = await volumes(f)
        row: Any = info_of(PersistentVolume).as_type
        spec = json.loads((await f.client.get(row, name)).fields.text)["spec"]
        del spec["claimRef"]
        await put(f, {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "copy"}, "spec": spec})
        await f.live(0.5)
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(1)
        assert (set(await volumes(f)), set(f.disks.there)) == ({"copy"}, {name})


async def test_the_smallest_volume_that_fits_is_taken_and_a_named_one_if_it_fits() -> None:
    async with fleet(nodes=1) as f:
        await put(f, volume(capacity={"storage": "5Gi"}), "large")
        await put(f, volume(capacity={"storage": "2Gi"}), "medium")
        await put(f, volume(capacity={"storage": "10Mi"}), "small")
        await f.live(0.5)
        assert {one.status.phase for one in (await volumes(f)).values()} == {"Available"}
        await put(f, CLAIM, storageClassName="")
        await put(f, CLAIM, "named", storageClassName="", volumeName="small")
        await put(f, CLAIM, "none", storageClassName="", volumeName="medium")
        await f.live(1)
        assert await phases(f) == {"data": "Bound", "named": "Pending", "none": "Pending"}
        bound = (await claims(f))["data"]
        assert (bound.spec.volumeName, bound.status.capacity["storage"].string) == ("medium", "2Gi")
        assert said(f, "VolumeMismatch") == ['Cannot bind to requested volume "small": requested PV is too small']
        assert 'volume "medium" already bound to a different claim.' in said(f, "FailedBinding")
        await delete(f, PersistentVolume, "medium")
        await f.live(0.5)
        assert (await volumes(f))["medium"].status.phase == "Bound", "it is protected"
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(1)
        assert "medium" not in await volumes(f)


async def test_pods_go_where_their_volumes_are_and_say_why_they_cannot() -> None:
    async with fleet() as f:
        await put(f, storage_class("by-hand", "kubernetes.io/no-provisioner", volumeBindingMode="WaitForFirstConsumer"))
        term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["node-2"]}]}
        where = {"required": {"nodeSelectorTerms": [term]}}
        made = volume(storageClassName="by-hand", local={"path": "/disk"}, nodeAffinity=where)
        del made["spec"]["hostPath"]
        await put(f, CLAIM, storageClassName="by-hand")
        await put(f, pod("a", "data"))
        await f.live(1)
        none = "0/3 nodes are available: 3 node(s) didn't find available persistent volumes to bind."
        assert said(f, "FailedScheduling")[-1] == none
        await put(f, made)
        await f.live(2)
        assert (await f.pods())["a"].spec.nodeName == "node-2"
        await put(f, pod("elsewhere", "data", nodeSelector={"kubernetes.io/hostname": "node-1"}))
        await put(f, pod("missing", "other"))
        await put(f, CLAIM, "unbound", storageClassName="")
        await put(f, pod("immediate", "unbound"))
        await f.live(1)
        assert {name for name, one in (await f.pods()).items() if one.spec.nodeName} == {"a"}
        assert set(said(f, "FailedScheduling")) >= {
            (
                "0/3 nodes are available: 1 node(s) didn't match PersistentVolume's node affinity, "
                "2 node(s) didn't match Pod's node affinity/selector."
            ),
            '0/3 nodes are available: persistentvolumeclaim "other" not found.',
            "0/3 nodes are available: pod has unbound immediate PersistentVolumeClaims.",
        }
        await put(f, CLAIM, "other")
        await f.live(2)
        assert (await f.pods())["missing"].spec.nodeName


def by_hand(node: str, **spec: Any) -> dict[str, Any]:
    """A PersistentVolume that a user created for a directory on a node."""
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    made = volume(local={"path": "/disk"}, nodeAffinity={"required": {"nodeSelectorTerms": [term]}}, **spec)
    del made["spec"]["hostPath"]
    return made


async def test_a_pod_with_two_claims_waits_for_a_node_that_has_a_volume_for_each() -> None:
    """Regression: the pod was tied to the node of the first claim's volume, which had no volume for the second
    claim."""
    async with fleet() as f:
        await put(f, storage_class("by-hand", "kubernetes.io/no-provisioner", volumeBindingMode="WaitForFirstConsumer"))
        for number in range(3):
            await put(f, by_hand(f"node-{number}", storageClassName="by-hand"), f"one-{number}")
        await put(f, CLAIM, storageClassName="by-hand")
        await put(f, CLAIM, "more", storageClassName="by-hand")
        await f.live(1)  # through a socket, the scheduler could see the pod before it has seen all nodes
        await put(f, pod("a", "data", "more"))
        await f.live(2)
        none = "0/3 nodes are available: 3 node(s) didn't find available persistent volumes to bind."
        assert set(said(f, "FailedScheduling")) == {none}
        assert await phases(f) == {"data": "Pending", "more": "Pending"}
        await put(f, by_hand("node-1", storageClassName="by-hand"), "second")
        await f.live(2)
        assert (await f.pods())["a"].spec.nodeName == "node-1"
        assert {claim.spec.volumeName for claim in (await claims(f)).values()} == {"one-1", "second"}


async def test_no_claim_of_a_pod_gets_the_volume_that_another_one_needs() -> None:
    """One claim accepts any volume, and the other only the smallest one."""
    async with fleet(nodes=1) as f:
        await put(f, storage_class("by-hand", "kubernetes.io/no-provisioner", volumeBindingMode="WaitForFirstConsumer"))
        await put(f, by_hand("node-0", storageClassName="by-hand", capacity={"storage": "9Gi"}), "large")
        labelled = by_hand("node-0", storageClassName="by-hand")
        labelled["metadata"]["labels"] = {"disk": "fast"}
        await put(f, labelled, "small")
        await put(f, CLAIM, "any", storageClassName="by-hand")
        await put(f, CLAIM, "fast", storageClassName="by-hand", selector={"matchLabels": {"disk": "fast"}})
        await put(f, pod("a", "any", "fast"))
        await f.live(2)
        assert {name: claim.spec.volumeName for name, claim in (await claims(f)).items()} == {
            "any": "large",
            "fast": "small",
        }
        assert (await f.pods())["a"].status.phase == "Running"


async def test_a_pod_that_tolerates_a_cordoned_node_gets_its_volume_there() -> None:
    """Pods of DaemonSets tolerate cordoned nodes. Regression: the selected node was written to the claim and removed
    from it every few seconds."""
    async with fleet(nodes=1) as f:
        node = await f.client.get(Node, "node-0")
        node.spec.unschedulable = True
        await f.client.update(node)
        await put(f, CLAIM)
        await put(f, pod("a", "data", tolerations=[{"key": "node.kubernetes.io/unschedulable", "operator": "Exists"}]))
        await f.live(2)
        assert (await f.pods())["a"].status.phase == "Running"
        await put(f, CLAIM, "other")
        await put(f, pod("b", "other"))
        await f.live(1)
        assert await phases(f) == {"data": "Bound", "other": "Pending"}


async def test_a_node_that_is_being_removed_gets_no_volume_even_for_a_pod_that_tolerates_it() -> None:
    async with fleet(nodes=1) as f:
        await f.client.update(node_marks.closed(await f.client.get(Node, "node-0"), 0))
        await f.live(0.5)
        await put(f, CLAIM)
        await put(f, pod("a", "data", tolerations=[{"operator": "Exists"}]))
        await f.live(2)
        assert await phases(f) == {"data": "Pending"}


async def test_a_claim_is_left_alone_while_the_node_of_its_pod_cannot_make_a_volume() -> None:
    async with fleet(nodes=1) as f:
        await f.live(1)  # the node has an agent, because it has had a session
        f.silent.add("node-0")
        await f.live(15)
        await put(f, CLAIM)
        await put(f, pod("a", "data", tolerations=[{"operator": "Exists"}]))
        await f.live(2)
        revision = (await f.client.list(Node)).resource_version
        await f.live(10)
        assert ((await f.client.list(Node)).resource_version, await phases(f)) == (revision, {"data": "Pending"})
        f.silent.clear()
        await f.live(10)
        assert (await f.pods())["a"].status.phase == "Running"


async def test_a_class_may_keep_its_volumes_to_some_nodes_or_leave_them_to_another_provisioner() -> None:
    async with fleet() as f:
        topology = {"matchLabelExpressions": [{"key": "kubernetes.io/hostname", "values": ["node-1"]}]}
        waits = {"volumeBindingMode": "WaitForFirstConsumer"}
        await put(f, storage_class("one", allowedTopologies=[topology], **waits))
        await put(f, CLAIM, storageClassName="one")
        await put(f, pod("a", "data"))
        await put(f, storage_class("foreign", "example.com/disks", **waits))
        await put(f, CLAIM, "other", storageClassName="foreign")
        await put(f, pod("b", "other"))
        await f.live(2)
        assert (await f.pods())["a"].spec.nodeName == "node-1"
        told = (await claims(f))["other"].metadata.annotations
        assert told["volume.kubernetes.io/storage-provisioner"] == "example.com/disks"
        assert told["volume.kubernetes.io/selected-node"].startswith("node-")
        assert "by the external provisioner 'example.com/disks'" in said(f, "ExternalProvisioning")[0]
        await put(f, volume(storageClassName="foreign"))  # that provisioner creates the volume
        await f.live(2)
        assert (await f.pods())["b"].status.phase == "Running"


async def test_one_pod_at_a_time_has_a_claim_for_one_pod() -> None:
    async with fleet() as f:
        await put(f, CLAIM, accessModes=["ReadWriteOncePod"])
        await put(f, pod("a", "data"))
        await put(f, pod("b", "data"))
        await f.live(2)
        running = {name for name, one in (await f.pods()).items() if one.spec.nodeName}
        assert len(running) == 1
        await f.client.delete(Pod, running.pop(), namespace="default")
        await f.live(2)
        assert [bool(one.spec.nodeName) for one in (await f.pods()).values()] == [True]


async def test_an_ephemeral_volume_comes_and_goes_with_its_pod() -> None:
    async with fleet(nodes=1) as f:
        scratch = {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": CLAIM["spec"]}}}
        await put(f, pod("a", volumes=[scratch]))
        await f.live(2)
        assert (await phases(f), len(f.disks.there)) == ({"a-scratch": "Bound"}, 1)
        assert (await f.pods())["a"].status.phase == "Running"
        await f.client.delete(Pod, "a", namespace="default")
        await f.live(3)
        assert (await claims(f), f.disks.there) == ({}, {})


async def test_a_claim_whose_volume_is_gone_is_lost() -> None:
    async with fleet(nodes=1) as f:
        await put(f, volume())
        await put(f, CLAIM, storageClassName="")
        await f.live(1)
        row: Any = info_of(PersistentVolume).as_type
        await f.client.delete(row, "pv")
        await f.client.patch(row, "pv", {"metadata": {"finalizers": None}})
        await f.live(1)
        assert await phases(f) == {"data": "Lost"}
        await put(f, pod("a", "data"))
        await f.live(1)
        assert 'bound to non-existent persistentvolume "pv"' in said(f, "FailedScheduling")[-1]


async def test_what_an_earlier_release_stored_is_taken_on() -> None:
    """Earlier releases accepted claims and volumes of any kind, without finalizers, and no controller handled them."""
    async with fleet(nodes=1) as f:
        nfs = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "nfs": {"server": "a", "path": "/"}}
        old = [
            {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "nfs", "uid": "1"}, "spec": nfs},
            {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "metadata": {"name": "data", "namespace": "default", "uid": "2"},
                "spec": CLAIM["spec"],
            },
        ]
        for one, place in zip(old, ("persistentvolumes/nfs", "persistentvolumeclaims/default/data"), strict=True):
            await f.cluster.kv.put(PutRequest(key=f"/registry/{place}".encode(), value=json.dumps(one).encode()))
        await put(f, pod("a", "data"))
        await f.live(2)
        assert (await phases(f), len(f.disks.there)) == ({"data": "Bound"}, 1)
        assert (await claims(f))["data"].metadata.finalizers == ["kubernetes.io/pvc-protection"]
        row: Any = info_of(PersistentVolume).as_type
        stored = json.loads((await f.client.get(row, "nfs")).fields.text)
        assert stored["spec"]["nfs"] == {"server": "a", "path": "/"}


async def test_a_quota_counts_claims_and_what_they_ask_for() -> None:
    async with fleet(nodes=1) as f:
        hard = {"requests.storage": "3Gi", "persistentvolumeclaims": "2"}
        quota = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": hard}}
        await put(f, quota)
        await f.live(0.5)
        await put(f, CLAIM)
        with pytest.raises(ApiError, match=r"requested: requests.storage=5Gi, used: requests.storage=1Gi"):
            await put(f, CLAIM, "large", resources={"requests": {"storage": "5Gi"}})
        await put(f, CLAIM, "second")
        with pytest.raises(ApiError, match="requested: persistentvolumeclaims=1, used: persistentvolumeclaims=2"):
            await put(f, CLAIM, "third")


async def test_a_claim_is_changed_in_its_labels_only() -> None:
    async with fleet(nodes=1) as f:
        await put(f, CLAIM)
        with pytest.raises(InvalidError, match=r"immutable after creation except resources.requests and .* for bound"):
            await put(f, CLAIM, resources={"requests": {"storage": "2Gi"}})
        with pytest.raises(InvalidError, match="spec is immutable after creation"):
            await put(f, CLAIM, accessModes=["ReadWriteOncePod"])


def sized(text: str) -> dict[str, Any]:
    return {"resources": {"requests": {"storage": text}}}


async def test_a_bound_claim_grows_with_its_volume_and_never_shrinks() -> None:
    async with fleet(nodes=1) as f:
        hard = {"requests.storage": "3Gi"}
        await put(f, {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": hard}})
        await f.live(0.5)
        await put(f, CLAIM)
        await put(f, pod("a", "data"))
        await f.live(2)
        before = f.disks.there.copy()
        await put(f, CLAIM, **sized("2Gi"))
        await f.live(1)
        claim = (await claims(f))["data"]
        assert (claim.status.capacity["storage"].string, list(claim.status.conditions)) == ("2Gi", [])
        made = (await volumes(f))[claim.spec.volumeName]
        assert made.spec.capacity["storage"].string == "2Gi"
        assert said(f, "Resizing") == [f"External resizer is resizing volume {claim.spec.volumeName}"]
        assert said(f, "VolumeResizeSuccessful") == ["Resize volume succeeded"]
        assert f.disks.there == before
        with pytest.raises(InvalidError, match=r"field can not be less than status\.capacity"):
            await put(f, CLAIM, **sized("1Gi"))
        with pytest.raises(ApiError, match=r"exceeded quota: q, requested: requests.storage=2Gi, used: .*=2Gi"):
            await put(f, CLAIM, **sized("4Gi"))
        await put(f, CLAIM, **sized("3Gi"))


async def test_a_claim_that_is_replaced_grows_though_its_quota_changes_meanwhile(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Regression: the resize failed with an error that the claim itself had been modified."""
    async with fleet(nodes=1) as f:
        hard = {"requests.storage": "3Gi"}
        quota = {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": {"hard": hard}}
        await put(f, quota)
        await f.live(0.5)
        await put(f, CLAIM)
        await put(f, pod("a", "data"))
        await f.live(2)
        limits, charges = f.cluster.api.limits, []
        charge = limits.charge

        async def change_after(*args: Any) -> Any:
            charges.append(await charge(*args))
            if len(charges) == 1:
                await put(f, quota, hard={"requests.storage": "4Gi"})
            return charges[-1]

        monkeypatch.setattr(limits, "charge", change_after)
        claim = await f.get(PersistentVolumeClaim, "data")
        fields = json.loads(claim.fields.text)
        fields["spec"] |= sized("2Gi")
        claim.fields.text = json.dumps(fields).encode()
        await f.client.update(claim)
        assert len(charges) == 2


async def test_a_claim_grows_only_if_its_class_says_so() -> None:
    async with fleet(nodes=1) as f:
        await put(f, storage_class("fixed"))
        await put(f, CLAIM, storageClassName="fixed")
        await f.live(2)
        assert await phases(f) == {"data": "Bound"}
        wanted = {"storageClassName": "fixed", **sized("2Gi")}
        why = 'persistentvolumeclaims "data" is forbidden: only dynamically provisioned pvc can be resized and the stor'
        with pytest.raises(ApiError, match=why):
            await put(f, CLAIM, **wanted)
        await put(f, storage_class("fixed", allowVolumeExpansion=True))
        await put(f, CLAIM, **wanted)
        await f.live(1)
        assert (await claims(f))["data"].status.capacity["storage"].string == "2Gi"


async def test_pods_make_way_only_where_the_volume_of_a_more_important_one_is() -> None:
    async with fleet() as f:
        await put(f, CLAIM)
        await put(f, pod("a", "data"))
        await f.live(2)
        home = (await f.pods())["a"].spec.nodeName
        await f.client.delete(Pod, "a", namespace="default")
        await f.live(0.5)
        requests = {"resources": {"requests": {"cpu": "3"}}}
        large = {"containers": [{"name": "main", "image": "host", "command": ["sleep"], **requests}]}
        for number in range(3):
            await put(f, pod(f"low-{number}", **large))
        await f.live(1)
        important = {
            "apiVersion": "scheduling.k8s.io/v1",
            "kind": "PriorityClass",
            "metadata": {"name": "x"},
            "value": 9,
        }
        await put(f, important)
        await put(f, pod("high", "data", priorityClassName="x", **large))
        await f.live(3)
        there = {name: one.spec.nodeName for name, one in (await f.pods()).items()}
        assert there["high"] == home
        assert len(there) == 3, "one pod made way"


def hold_back(f: Fleet, kind: type[Any]) -> Callable[[], None]:
    """Stop updating a replica's cache of this kind until the returned function is called."""
    cache: Any = f.caches.of(info_of(kind).as_type)
    keep, missed = cache._store, []
    cache._store = lambda obj, **how: missed.append((obj, how))

    def deliver() -> None:
        cache._store = keep
        for obj, how in missed:
            keep(obj, **how)

    return deliver


async def test_data_stays_when_somebody_has_just_said_so_and_the_cache_has_not_heard() -> None:
    """Regression: a volume was patched to Retain and its claim was deleted at once, and the data was deleted
    nevertheless."""
    async with fleet(nodes=1) as f:
        await put(f, storage_class("now"))
        await put(f, CLAIM, storageClassName="now")
        await f.live(1)
        (name,) = f.disks.there
        deliver = hold_back(f, PersistentVolume)
        row: Any = info_of(PersistentVolume).as_type
        await f.client.patch(row, name, {"spec": {"persistentVolumeReclaimPolicy": "Retain"}})
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(1)
        assert (await claims(f), set(f.disks.there)) == ({}, {name})
        deliver()
        await f.live(1)
        assert ((await volumes(f))[name].status.phase, set(f.disks.there)) == ("Released", {name})


async def test_a_new_leader_takes_no_claim_for_lost_because_it_has_not_heard_of_its_volume() -> None:
    """After a restart, the cache of claims may be filled before that of volumes. Regression: bound claims became Lost
    for a moment."""
    async with fleet(nodes=1) as f:
        await put(f, storage_class("now"))
        await put(f, CLAIM, storageClassName="now")
        await f.live(1)
        successor = Fleet(f.cluster)
        deliver = hold_back(successor, PersistentVolume)
        try:
            await successor.lead()
            await successor.live(1)
            assert (await phases(f), said(successor, "ClaimLost")) == ({"data": "Bound"}, [])
            deliver()
            await successor.live(1)
            assert (await phases(f), said(successor, "ClaimLost")) == ({"data": "Bound"}, [])
        finally:
            await successor.stop()


async def test_a_pod_of_a_set_that_waits_for_a_node_gets_a_new_claim_for_the_one_that_was_deleted() -> None:
    """Regression: the pod's node was gone for good. A user who deleted first the pod and then the claim had a pod that
    waited for ever."""
    async with fleet(nodes=2) as f:
        await put(f, SET, replicas=1)
        await f.live(3)
        (home,) = f.disks.there.values()
        await f.client.delete(Node, home)
        await f.client.delete(Pod, "db-0", namespace="default", grace_period_s=0)
        await f.live(2)
        assert not (await f.pods())["db-0"].spec.nodeName
        await delete(f, PersistentVolumeClaim, "data-db-0")
        await f.live(5)
        assert (await f.pods())["db-0"].status.phase == "Running"
        assert (await phases(f)) == {"data-db-0": "Bound"}


async def test_a_set_that_is_scaled_up_again_at_once_gets_its_pod_back() -> None:
    """Regression: the old pod was gone and its claim was about to be deleted, and the new pod got that claim."""
    async with fleet(nodes=2) as f:
        policy = {"whenDeleted": "Retain", "whenScaled": "Delete"}
        await put(f, SET, persistentVolumeClaimRetentionPolicy=policy)
        await f.live(3)
        for wait_s in (0.1, 0.2, 0.3, 0.4):
            await put(f, SET, persistentVolumeClaimRetentionPolicy=policy, replicas=1)
            await f.live(wait_s)
            await put(f, SET, persistentVolumeClaimRetentionPolicy=policy, replicas=2)
            await f.live(6)
            assert {name: one.status.phase for name, one in (await f.pods()).items()} == {
                "db-0": "Running",
                "db-1": "Running",
            }, wait_s
            assert await phases(f) == {"data-db-0": "Bound", "data-db-1": "Bound"}, wait_s


async def test_a_set_that_an_earlier_release_stored_gets_its_pods_and_can_be_applied() -> None:
    async with fleet(nodes=2) as f:
        old = json.loads(json.dumps(SET))
        old["metadata"] |= {"namespace": "default", "uid": "7", "generation": 1}
        await f.cluster.kv.put(PutRequest(key=b"/registry/statefulsets/default/db", value=json.dumps(old).encode()))
        await f.live(3)
        assert await phases(f) == {"data-db-0": "Bound", "data-db-1": "Bound"}
        await put(f, SET, replicas=1)
        await f.live(2)
        assert list(await f.pods()) == ["db-0"]


async def test_a_volume_of_another_csi_driver_is_stored_as_it_is_and_bound() -> None:
    async with fleet(nodes=1) as f:
        csi = {"driver": "disks.example.com", "volumeHandle": "a/b"}
        spec = {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "csi": csi}
        await put(f, {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "disk"}, "spec": spec})
        await put(f, CLAIM, storageClassName="")
        await f.live(1)
        assert await phases(f) == {"data": "Bound"}


async def test_a_pod_that_has_a_node_already_gets_its_volume_there() -> None:
    """A leader of an earlier release, which ignores claims, had placed the pod. Regression: the pod waited for its
    volume for ever."""
    async with fleet(nodes=2) as f:
        await put(f, CLAIM)
        await put(f, pod("a", "data", nodeName="node-1"))
        await f.live(2)
        assert (await phases(f), set(f.disks.there.values())) == ({"data": "Bound"}, {"node-1"})


async def test_a_pod_that_cannot_run_does_not_keep_a_claim_for_one_pod_from_others() -> None:
    async with fleet(nodes=1) as f:
        await put(f, storage_class("foreign", "example.com/disks", volumeBindingMode="WaitForFirstConsumer"))
        await put(f, CLAIM, accessModes=["ReadWriteOncePod"])
        await put(f, CLAIM, "never", storageClassName="foreign")
        await put(f, pod("a", "data", "never"))
        await f.live(1)
        await put(f, pod("b", "data"))
        await f.live(2)
        assert (await f.pods())["b"].status.phase == "Running"


async def test_a_pod_with_an_ephemeral_volume_can_be_deleted_in_the_foreground() -> None:
    """``--cascade=foreground`` deletes a Deployment's pods this way. Regression: the pod waited for its claim, and the
    claim for its pod."""
    async with fleet(nodes=1) as f:
        scratch = {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": CLAIM["spec"]}}}
        await put(f, pod("a", volumes=[scratch]))
        await f.live(2)
        await f.client.delete(Pod, "a", namespace="default", propagation_policy="Foreground")
        await f.live(4)
        assert (await f.pods(), await claims(f), f.disks.there) == ({}, {}, {})


async def test_a_namespace_goes_with_its_claims_and_their_data() -> None:
    async with fleet(nodes=1) as f:
        await f.client.create(Namespace(metadata=ObjectMeta(name="shop")))
        await f.live(0.2)  # wait until the namespace has its service account
        for manifest in (CLAIM, pod("a", "data")):
            values = json.loads(json.dumps(manifest))
            request = api_pb2.ApplyRequest(manifest=json.dumps(values).encode(), default_namespace="shop")
            await f.cluster.api.apply(request)
        await f.live(2)
        assert len(f.disks.there) == 1
        await f.client.delete(Namespace, "shop")
        await f.live(6)
        assert (await f.pods(), await claims(f), await volumes(f), f.disks.there) == ({}, {}, {}, {})


async def test_an_ephemeral_volume_is_never_that_of_an_earlier_pod() -> None:
    """Regression: a pod that replaced another one at once got its predecessor's volume, which was about to be deleted,
    with all data in it."""
    async with fleet(nodes=1) as f:
        scratch = {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {"spec": CLAIM["spec"]}}}
        await put(f, pod("a", volumes=[scratch]))
        await f.live(2)
        (before,) = f.disks.there
        await f.client.delete(Pod, "a", namespace="default", grace_period_s=0)
        await put(f, pod("a", volumes=[scratch]))
        await f.live(6)
        assert (await f.pods())["a"].status.phase == "Running"
        (after,) = f.disks.there
        assert after != before


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("dataSource", {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "yesterday"}),
        ("dataSourceRef", {"apiGroup": "example.com", "kind": "Archive", "name": "yesterday"}),
        ("volumeMode", "Block"),
        ("volumeAttributesClassName", "gold"),
    ],
)
async def test_a_claim_that_an_empty_directory_cannot_serve_stays_pending_with_an_event(field: str, value: Any) -> None:
    async with fleet() as f:
        await put(f, storage_class("now"))
        await put(f, CLAIM, storageClassName="now", **{field: value})
        await f.live(1)
        assert (await phases(f), await volumes(f), f.disks.there) == ({"data": "Pending"}, {}, {})
        assert f"spec.{field.removesuffix('Ref')}" in said(f, "ProvisioningFailed")[0]


async def test_an_nfs_volume_is_bound_and_is_never_recycled() -> None:
    async with fleet() as f:
        nfs = {"server": "files.invalid", "path": "/media"}
        await put(f, volume(hostPath=None, nfs=nfs, persistentVolumeReclaimPolicy="Recycle"))
        await put(f, CLAIM, "block", storageClassName="", volumeMode="Block")
        await put(f, CLAIM, storageClassName="")
        await f.live(1)
        assert await phases(f) == {"block": "Pending", "data": "Bound"}
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(1)
        assert (await volumes(f))["pv"].status.phase == "Failed"
        assert said(f, "VolumeFailedRecycle")


async def test_a_deleted_attributes_class_stays_while_a_claim_names_it() -> None:
    async with fleet() as f:
        row: Any = info_of(VolumeAttributesClass).as_type
        head = {"apiVersion": "storage.k8s.io/v1", "kind": "VolumeAttributesClass", "metadata": {"name": "gold"}}
        await put(f, {**head, "driverName": "disk.example.com", "parameters": {"iops": "3000"}})
        await put(f, CLAIM, volumeAttributesClassName="gold")
        await f.client.delete(row, "gold")
        await f.live(1)
        assert len((await f.client.list(row)).items) == 1
        await delete(f, PersistentVolumeClaim, "data")
        await f.pass_time(12)
        assert not (await f.client.list(row)).items


KEEP = "cluster-autoscaler.kubernetes.io/scale-down-disabled"


@pytest.mark.parametrize("own", [None, "true", "false"])
async def test_a_cloud_machine_is_kept_from_cluster_autoscaler_while_it_has_a_volume(own: str | None) -> None:
    """Regression: cluster-autoscaler could remove the only copy of a claim that no pod used at the moment."""
    async with fleet(nodes=1) as f:
        change = {"metadata": {"annotations": {KEEP: own}}, "spec": {"providerID": "hcloud://1"}}
        await f.client.patch(Node, "node-0", change)
        await put(f, CLAIM)
        await put(f, pod("a", "data"))
        await f.live(2)
        await f.client.delete(Pod, "a", namespace="default")
        await f.live(2)
        assert (await f.client.get(Node, "node-0")).metadata.annotations.get(KEEP) == (own or "true")
        await delete(f, PersistentVolumeClaim, "data")
        await f.live(2)
        assert (await f.client.get(Node, "node-0")).metadata.annotations.get(KEEP) == own


@pytest.mark.parametrize("zone", ["a", "b"])
async def test_a_pod_runs_in_the_zone_that_the_label_of_its_volume_names(zone: str) -> None:
    """Regression: the scheduler ignored the label, so the pod got another zone's directory of that path."""
    label = "topology.kubernetes.io/zone"
    async with fleet(nodes=2) as f:
        for name, its_zone in (("node-0", "a"), ("node-1", "b")):
            await f.client.patch(Node, name, {"metadata": {"labels": {label: its_zone}}})
        await put(f, volume() | {"metadata": {"name": "pv", "labels": {label: f"{zone}__c"}}})
        await put(f, CLAIM, storageClassName="")
        for number in range(3):
            await put(f, pod(f"p{number}", "data"))
        await f.live(3)
        assert {one.spec.nodeName for one in (await f.pods()).values()} == {"node-0" if zone == "a" else "node-1"}
