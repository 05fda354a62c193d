"""Deletion of objects: grace period, finalizers, propagation, preconditions, namespaces."""

from __future__ import annotations

import pytest

from controlplane.api.request import Request
from controlplane.api.stored.objects import ObjectStore
from controlplane.kube.errors import ApiError, ConflictError, InvalidError, NotFoundError
from controlplane.kube.users import Attributes
from controlplane.pb.k8s.core_v1_pb2 import Namespace
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.fakes.races import before_next_call
from tests.unit.api.support import Cluster, config_map, pod


async def test_an_object_without_finalizers_is_deleted_at_once(cluster: Cluster) -> None:
    made = await cluster.create(config_map("c", k="1"))
    last = await cluster.delete("configmaps", "c")
    assert (last.metadata.uid, last.data["k"]) == (made.metadata.uid, "1")
    assert int(last.metadata.resourceVersion) == cluster.kv.revision > int(made.metadata.resourceVersion)
    assert not await cluster.exists("configmaps", "c")


async def test_an_unbound_pod_is_deleted_at_once(cluster: Cluster) -> None:
    await cluster.create(pod("a"))
    await cluster.delete("pods", "a")
    assert not await cluster.exists("pods", "a")


async def test_a_running_pod_waits_for_its_node(cluster: Cluster) -> None:
    await cluster.create(pod("a", node="n1"))
    now_s = cluster.clock.wall_ms() // 1000
    marked = await cluster.delete("pods", "a")
    assert marked.metadata.deletionTimestamp.seconds == now_s + 30
    assert marked.metadata.deletionGracePeriodSeconds == 30
    assert marked.metadata.generation == 2
    stored = await cluster.get("pods", "a")
    assert stored == marked
    # the agent reports that nothing is left of the pod
    await cluster.delete("pods", "a", grace_period_seconds=0, uid=stored.metadata.uid)
    assert not await cluster.exists("pods", "a")


@pytest.mark.quick
@pytest.mark.parametrize(
    ("api_version", "kind", "stays"), [("apps/v1", "StatefulSet", True), ("apps/v1", "ReplicaSet", False)]
)
async def test_without_grace_a_pod_of_a_stateful_set_still_waits_for_its_node(
    cluster: Cluster, api_version: str, kind: str, stays: bool
) -> None:
    # Otherwise the controller would give the ordinal to another pod while this one still runs.
    asked = pod("a-0", node="n1")
    asked.spec.terminationGracePeriodSeconds = 0
    asked.metadata.ownerReferences.add(apiVersion=api_version, kind=kind, name="a", uid="u", controller=True)
    await cluster.create(asked)
    await cluster.delete("pods", "a-0")
    assert await cluster.exists("pods", "a-0") is stays
    if stays:  # the agent reports the end, or a user forces the deletion
        await cluster.delete("pods", "a-0", grace_period_seconds=0)
        assert not await cluster.exists("pods", "a-0")


async def test_a_finished_pod_is_deleted_at_once(cluster: Cluster) -> None:
    made = await cluster.create(pod("a", node="n1"))
    made.status.phase = "Succeeded"
    await cluster.update_status(made)
    await cluster.delete("pods", "a")
    assert not await cluster.exists("pods", "a")


async def test_a_repeated_delete_may_only_shorten_the_grace(cluster: Cluster) -> None:
    await cluster.create(pod("a", node="n1"))
    first = await cluster.delete("pods", "a", grace_period_seconds=20)
    cluster.clock.advance(5)
    longer = await cluster.delete("pods", "a", grace_period_seconds=60)
    assert longer == first
    shorter = await cluster.delete("pods", "a", grace_period_seconds=8)
    assert shorter.metadata.deletionTimestamp.seconds == first.metadata.deletionTimestamp.seconds - 12
    assert shorter.metadata.deletionGracePeriodSeconds == 8


async def test_finalizers_hold_an_object_until_the_last_is_removed(cluster: Cluster) -> None:
    asked = config_map("c")
    asked.metadata.finalizers.extend(["example.com/a", "example.com/b"])
    await cluster.create(asked)
    held = await cluster.delete("configmaps", "c")
    assert held.metadata.HasField("deletionTimestamp")
    held.metadata.finalizers.remove("example.com/a")
    held = await cluster.update(held)
    assert await cluster.exists("configmaps", "c")
    del held.metadata.finalizers[:]
    await cluster.update(held)
    assert not await cluster.exists("configmaps", "c")


async def test_a_patch_that_removes_the_last_finalizer_ends_the_object(cluster: Cluster) -> None:
    asked = config_map("c")
    asked.metadata.finalizers.append("example.com/a")
    await cluster.create(asked)
    await cluster.delete("configmaps", "c")
    await cluster.patch("configmaps", "c", {"metadata": {"finalizers": None}})
    assert not await cluster.exists("configmaps", "c")


@pytest.mark.quick
async def test_a_running_pod_with_finalizers_waits_for_both(cluster: Cluster) -> None:
    asked = pod("a", node="n1")
    asked.metadata.finalizers.append("example.com/a")
    await cluster.create(asked)
    held = await cluster.delete("pods", "a")
    del held.metadata.finalizers[:]
    await cluster.update(held)
    assert await cluster.exists("pods", "a")
    await cluster.delete("pods", "a", grace_period_seconds=0)
    assert not await cluster.exists("pods", "a")


@pytest.mark.quick
async def test_no_finalizer_can_be_added_to_an_object_that_is_being_deleted(cluster: Cluster) -> None:
    asked = config_map("c")
    asked.metadata.finalizers.append("example.com/a")
    await cluster.create(asked)
    held = await cluster.delete("configmaps", "c")
    held.metadata.finalizers.append("example.com/b")
    with pytest.raises(InvalidError, match="no new finalizers can be added if the object is being deleted"):
        await cluster.update(held)


@pytest.mark.parametrize(
    ("policy", "finalizers"),
    [("Foreground", ["foregroundDeletion"]), ("Orphan", ["orphan"])],
)
async def test_the_propagation_policy_becomes_a_finalizer_for_the_garbage_collector(
    cluster: Cluster, policy: str, finalizers: list[str]
) -> None:
    await cluster.create(config_map("c"))
    held = await cluster.delete("configmaps", "c", propagation_policy=policy)
    assert list(held.metadata.finalizers) == finalizers
    assert await cluster.exists("configmaps", "c")
    await cluster.delete("configmaps", "c", propagation_policy="Background")
    assert not await cluster.exists("configmaps", "c")


@pytest.mark.quick
async def test_invalid_options_are_refused_with_the_allowed_values(cluster: Cluster) -> None:
    await cluster.create(config_map("c"))
    with pytest.raises(ApiError, match=r'"Sideways": supported values: Background, Foreground, Orphan'):
        await cluster.delete("configmaps", "c", propagation_policy="Sideways")
    with pytest.raises(ApiError, match="resource_version: Invalid value: 'new'"):
        await cluster.delete("configmaps", "c", resource_version="new")


@pytest.mark.quick
async def test_preconditions_guard_the_delete(cluster: Cluster) -> None:
    made = await cluster.create(config_map("c"))
    version = made.metadata.resourceVersion
    made.data["k"] = "v"
    await cluster.update(made)
    with pytest.raises(ConflictError):
        await cluster.delete("configmaps", "c", resource_version=version)
    with pytest.raises(ConflictError, match="UID in precondition: other"):
        await cluster.delete("configmaps", "c", uid="other")
    await cluster.delete("configmaps", "c", uid=made.metadata.uid)
    with pytest.raises(NotFoundError):
        await cluster.delete("configmaps", "c")


async def namespace(cluster: Cluster, name: str) -> Namespace:
    asked = Namespace()
    asked.metadata.name = name
    made: Namespace = await cluster.create(asked)
    return made


@pytest.mark.quick
async def test_a_namespace_terminates_until_its_controller_has_emptied_it(cluster: Cluster) -> None:
    await namespace(cluster, "team")
    await cluster.create(config_map("c", namespace="team"))
    held = await cluster.delete("namespaces", "team", "")
    assert held.status.phase == "Terminating"
    with pytest.raises(ApiError, match="because it is being terminated") as caught:
        await cluster.create(config_map("d", namespace="team"))
    assert caught.value.reason == "Forbidden"
    await cluster.delete("configmaps", "c", namespace="team")
    del held.spec.finalizers[:]
    await cluster.update(held)
    assert "team" in await cluster.names("namespaces"), "an update does not change the finalizers"
    finalize = api_pb2.PatchRequest(resource="namespaces", name="team", subresource="finalize")
    finalize.type, finalize.patch = api_pb2.PatchRequest.MERGE, b'{"spec":{"finalizers":null}}'
    await cluster.api.patch(finalize)
    assert await cluster.names("namespaces") == ["default", "kube-node-lease", "kube-public", "kube-system"]


@pytest.mark.quick
async def test_the_system_namespaces_cannot_be_deleted(cluster: Cluster) -> None:
    with pytest.raises(ApiError, match="this namespace may not be deleted") as caught:
        await cluster.delete("namespaces", "default", "")
    assert caught.value.reason == "Forbidden"


async def test_an_eviction_is_a_graceful_delete(cluster: Cluster) -> None:
    await cluster.create(pod("a", node="n1"))
    evicted = await cluster.api.evict(api_pb2.EvictRequest(namespace="default", name="a", grace_period_seconds=3))
    assert evicted.pod.metadata.deletionGracePeriodSeconds == 3
    said = [(c.status, c.reason, c.message) for c in evicted.pod.status.conditions if c.type == "DisruptionTarget"]
    assert said == [("True", "EvictionByEvictionAPI", "Eviction API: evicting")]


async def test_only_the_control_plane_may_delete_a_pod_with_a_disruption_reason(cluster: Cluster) -> None:
    await cluster.create(pod("a"))
    deletion = api_pb2.DeleteRequest(
        resource="pods", namespace="default", name="a", disruption=api_pb2.Disruption(reason="DeletionByPodGC")
    )
    with pytest.raises(ApiError, match="only the control plane"):
        await cluster.api.delete(deletion, Request(cluster.clock, Attributes("delete")))


@pytest.mark.quick
@pytest.mark.parametrize("mark", [{"deletionTimestamp": "2020-01-01T00:00:00Z"}, {"deletionGracePeriodSeconds": 0}])
async def test_a_patch_cannot_set_the_marks_of_a_deletion(cluster: Cluster, mark: dict[str, object]) -> None:
    await cluster.create(config_map("c"))
    with pytest.raises(InvalidError, match="field is immutable"):
        await cluster.patch("configmaps", "c", {"metadata": mark})


@pytest.mark.quick
async def test_an_update_for_a_deleted_object_does_not_overwrite_its_successor(cluster: Cluster) -> None:
    earlier = await cluster.create(config_map("c", k="earlier"))
    await cluster.delete("configmaps", "c")
    await cluster.create(config_map("c", k="successor"))
    earlier.metadata.ClearField("resourceVersion")
    with pytest.raises(ConflictError, match="UID in precondition"):
        await cluster.update(earlier)


@pytest.mark.quick
async def test_a_propagation_policy_removes_no_finalizer_of_another_controller(cluster: Cluster) -> None:
    asked = config_map("c")
    asked.metadata.finalizers.append("example.com/a")
    await cluster.create(asked)
    held = await cluster.delete("configmaps", "c", propagation_policy="Background")
    assert held.metadata.finalizers == ["example.com/a"]


@pytest.mark.quick
@pytest.mark.parametrize(("resource", "namespace"), [("pods", "default"), ("namespaces", "")])
async def test_a_repeated_deletion_of_a_pod_or_a_namespace_keeps_its_dependents(
    cluster: Cluster, resource: str, namespace: str
) -> None:
    await cluster.create(pod("a", node="n1") if namespace else Namespace(metadata={"name": "a"}))
    await cluster.delete(resource, "a", namespace, propagation_policy="Orphan")
    held = await cluster.delete(resource, "a", namespace, propagation_policy="Background")
    assert held.metadata.finalizers == ["orphan"]


@pytest.mark.quick
async def test_a_negative_grace_period_does_not_remove_a_running_pod_at_once(cluster: Cluster) -> None:
    await cluster.create(pod("a", node="n1"))
    held = await cluster.delete("pods", "a", grace_period_seconds=-5)
    assert held.metadata.deletionGracePeriodSeconds == 1


@pytest.mark.quick
async def test_a_dry_run_with_a_request_id_honours_the_resource_version(cluster: Cluster) -> None:
    version = (await cluster.create(config_map("c"))).metadata.resourceVersion
    await cluster.patch("configmaps", "c", {"data": {"k": "v"}})
    options = api_pb2.WriteOptions(dry_run=True, request_id=b"1" * 16)
    with pytest.raises(ConflictError):
        await cluster.delete("configmaps", "c", resource_version=version, options=options)


@pytest.mark.quick
async def test_a_budget_protects_a_pending_pod_that_becomes_ready_during_its_eviction(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    budget = {"metadata": {"name": "all"}, "spec": {"selector": {}, "minAvailable": 1}}
    await cluster.apply({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", **budget})
    ready = await cluster.create(pod("a", node="n1"))
    ready.status.phase = "Running"
    ready.status.conditions.add(type="Ready", status="True")
    before_next_call(monkeypatch, ObjectStore, "commit", lambda: cluster.update_status(ready))
    with pytest.raises(ApiError, match="disruption budget"):
        await cluster.api.evict(api_pb2.EvictRequest(namespace="default", name="a"))
    assert not (await cluster.get("pods", "a")).metadata.HasField("deletionTimestamp")
