"""Defaults for fields that a manifest omits, and how they change together with the manifest."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.codec import as_answered, from_dict
from controlplane.api.registry import kind_of
from controlplane.api.stored import storage
from controlplane.kube.errors import InvalidError
from controlplane.pb.k8s.core_v1_pb2 import PodSpec
from tests.unit.api.support import Cluster, pod


def workload(kind: str, **resources: dict[str, str]) -> dict[str, Any]:
    container = {"name": "main", "image": "host", "command": ["sleep", "9"], "resources": resources}
    return {
        "apiVersion": "apps/v1",
        "kind": kind,
        "metadata": {"name": "web"},
        "spec": {
            "selector": {"matchLabels": {"app": "web"}},
            "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [container]}},
        },
    }


async def resources(cluster: Cluster, resource: str) -> tuple[dict[str, str], dict[str, str]]:
    """Requests and limits of the template's container."""
    found = (await cluster.get(resource, "web")).spec.template.spec.containers[0].resources
    return ({k: q.string for k, q in found.requests.items()}, {k: q.string for k, q in found.limits.items()})


async def test_requests_are_filled_from_limits_in_pods() -> None:
    cluster = await Cluster().start()
    made = pod("a")
    made.spec.containers[0].resources.limits["cpu"].string = "500m"
    await cluster.create(made)
    assert (await cluster.get("pods", "a")).spec.containers[0].resources.requests["cpu"].string == "500m"


FAILED = [("node.kubernetes.io/not-ready", 300), ("node.kubernetes.io/unreachable", 300)]


async def test_a_new_pod_gets_the_defaults_that_kubelets_need() -> None:
    cluster = await Cluster().start()
    spec = (await cluster.create(pod("a"))).spec
    assert (spec.enableServiceLinks, spec.priority, spec.preemptionPolicy) == (True, 0, "PreemptLowerPriority")
    assert [(t.key, t.tolerationSeconds) for t in spec.tolerations] == FAILED
    assert {(t.operator, t.effect) for t in spec.tolerations} == {("Exists", "NoExecute")}


async def test_only_a_replica_without_a_claim_leaves_an_unreachable_node_at_once() -> None:
    cluster = await Cluster().start()
    web, database = pod("a"), pod("b")
    database.spec.volumes.add(name="data").volumeSource.persistentVolumeClaim.claimName = "data"
    for made, seconds in ((web, 0), (database, 300)):
        made.metadata.ownerReferences.add(apiVersion="apps/v1", kind="ReplicaSet", name="o", uid="1", controller=True)
        assert (await cluster.create(made)).spec.tolerations[-1].tolerationSeconds == seconds


async def test_a_pod_keeps_its_own_toleration_for_failed_nodes() -> None:
    cluster = await Cluster().start()
    everywhere, patient = pod("a"), pod("b")
    everywhere.spec.tolerations.add(operator="Exists")
    patient.spec.tolerations.add(key=FAILED[1][0], operator="Exists", effect="NoExecute", tolerationSeconds=60)
    assert len((await cluster.create(everywhere)).spec.tolerations) == 1
    found = (await cluster.create(patient)).spec.tolerations
    assert [(t.key, t.tolerationSeconds) for t in found] == [(FAILED[1][0], 60), FAILED[0]]


async def test_an_update_gets_the_default_tolerations_and_the_priority_again() -> None:
    cluster = await Cluster().start()
    made = pod("a")
    made.spec.automountServiceAccountToken, made.spec.serviceAccountName = False, "default"
    stored = await cluster.create(made)
    assert (await cluster.update(made)).spec == stored.spec


async def test_a_pod_of_an_earlier_release_can_be_read_and_written_back_unchanged() -> None:
    """The stored spec has fewer defaults than the answer, and a pod's spec may not change."""
    cluster = await Cluster().start()
    stored = await cluster.create(pod("a"))
    for name in ("enableServiceLinks", "priority", "preemptionPolicy", "tolerations"):
        stored.spec.ClearField(name)
    kind = kind_of(stored)
    await cluster.put_raw(storage.storage_key(kind, "default", "a"), storage.encode(kind, stored)[0])
    before = await cluster.get("pods", "a")
    answer = as_answered(before)
    assert answer["spec"]["enableServiceLinks"] is True
    assert await cluster.update(from_dict(answer)) == before


@pytest.mark.parametrize(
    ("limits", "own", "requests", "quality"),
    [
        ({"cpu": "1", "memory": "1Gi"}, {}, {"cpu": "1", "memory": "1Gi"}, "Guaranteed"),
        ({"cpu": "1", "memory": "1Gi"}, {"cpu": "100m"}, {"cpu": "100m", "memory": "1Gi"}, "Burstable"),
        ({}, {"cpu": "1"}, {}, "Burstable"),
        ({"cpu": "0"}, {}, {"cpu": "0"}, "BestEffort"),
        ({}, {}, {}, "BestEffort"),
    ],
)
async def test_pod_level_resources_get_default_requests_and_set_the_qos_class(
    limits: dict[str, str], own: dict[str, str], requests: dict[str, str], quality: str
) -> None:
    cluster = await Cluster().start()
    made = pod("a")
    for name, amount in limits.items():
        made.spec.resources.limits[name].string = amount
    for name, amount in own.items():
        made.spec.containers[0].resources.requests[name].string = amount
    stored = await cluster.create(made)
    assert {name: one.string for name, one in stored.spec.resources.requests.items()} == requests
    assert stored.status.qosClass == quality
    again = await cluster.get("pods", "a")
    again.spec.ClearField("resources")
    again.spec.MergeFrom(PodSpec(resources=made.spec.resources if limits else None))
    assert (await cluster.update(again)).spec == stored.spec


@pytest.mark.parametrize("stored_port", [0, 80])
async def test_container_ports_become_host_ports_on_the_host_network(stored_port: int) -> None:
    """Earlier releases did not store the host ports. Both forms can be applied again."""
    cluster = await Cluster().start()
    made = pod("a")
    made.spec.hostNetwork = True
    made.spec.containers[0].ports.add(containerPort=80)
    stored = await cluster.create(made)
    assert stored.spec.containers[0].ports[0].hostPort == 80
    if not stored_port:
        stored.spec.containers[0].ports[0].ClearField("hostPort")
        kind = kind_of(stored)
        await cluster.put_raw(storage.storage_key(kind, "default", "a"), storage.encode(kind, stored)[0])
        stored = await cluster.get("pods", "a")
    for port in (0, 80):
        again = await cluster.get("pods", "a")
        again.spec.containers[0].ports[0].hostPort = port
        assert (await cluster.update(again)).spec == stored.spec


async def test_affinity_takes_labels_from_the_pod_once() -> None:
    """Regression: matchLabelKeys of pod affinity had no effect, so the pods of a rollout avoided the pods that they
    replace."""
    cluster = await Cluster().start()
    made = pod("a", labels={"app": "web", "pod-template-hash": "x"})
    term = made.spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution.add(topologyKey="zone")
    term.labelSelector.matchLabels["app"] = "web"
    term.matchLabelKeys.extend(["pod-template-hash", "absent"])
    term.mismatchLabelKeys.append("app")
    stored = await cluster.create(made)
    stored.metadata.labels["more"] = "labels"
    stored = await cluster.update(stored)
    terms = stored.spec.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution
    found = [(e.key, e.operator, *e.values) for e in terms[0].labelSelector.matchExpressions]
    assert found == [("pod-template-hash", "In", "x"), ("app", "NotIn", "web")]


async def test_a_replica_sets_template_keeps_the_requests_it_was_given() -> None:
    cluster = await Cluster().start()
    await cluster.apply(workload("ReplicaSet", limits={"cpu": "500m"}))
    assert await resources(cluster, "replicasets") == ({}, {"cpu": "500m"})


@pytest.mark.parametrize(("kind", "resource"), [("Deployment", "deployments"), ("ReplicaSet", "replicasets")])
async def test_a_template_gets_no_requests_from_its_limits(kind: str, resource: str) -> None:
    """Regression: raising the limits and then lowering them was refused because of a request that nobody had
    written."""
    cluster = await Cluster().start()
    for cpu in ("500m", "1", "200m"):
        await cluster.apply(workload(kind, limits={"cpu": cpu}))
        assert await resources(cluster, resource) == ({}, {"cpu": cpu})


async def stored_by_an_earlier_release(cluster: Cluster, resource: str) -> Any:
    """An object with the requests that an earlier release derived from its limits."""
    stored = await cluster.get(resource, "web")
    for name, limit in stored.spec.template.spec.containers[0].resources.limits.items():
        stored.spec.template.spec.containers[0].resources.requests[name].CopyFrom(limit)
    return await cluster.update(stored)


@pytest.mark.parametrize(("kind", "resource"), [("Deployment", "deployments"), ("ReplicaSet", "replicasets")])
async def test_a_request_defaulted_by_an_earlier_release_is_removed_when_its_limit_changes(
    kind: str, resource: str
) -> None:
    cluster = await Cluster().start()
    await cluster.apply(workload(kind, limits={"cpu": "500m", "memory": "1Gi"}))
    await stored_by_an_earlier_release(cluster, resource)
    for cpu in ("200m", "1"):
        await cluster.apply(workload(kind, limits={"cpu": cpu, "memory": "1Gi"}))
        assert await resources(cluster, resource) == ({"memory": "1Gi"}, {"cpu": cpu, "memory": "1Gi"})


async def test_a_request_defaulted_by_an_earlier_release_stays_when_the_manifest_is_put_again() -> None:
    """Without this request the template would differ, and all pods would be replaced."""
    cluster = await Cluster().start()
    await cluster.apply(workload("Deployment", limits={"cpu": "500m"}))
    stored = await stored_by_an_earlier_release(cluster, "deployments")
    again = type(stored).FromString(stored.SerializeToString())
    again.spec.template.spec.containers[0].resources.requests.clear()
    assert (await cluster.update(again)).spec == stored.spec


async def test_the_same_manifest_again_changes_nothing() -> None:
    cluster = await Cluster().start()
    first = await cluster.apply(workload("Deployment", limits={"cpu": "500m"}))
    again = await cluster.apply(workload("Deployment", limits={"cpu": "500m"}))
    assert again.object.deployment.metadata.resourceVersion == first.object.deployment.metadata.resourceVersion


async def test_an_explicit_request_stays_when_its_limit_changes() -> None:
    cluster = await Cluster().start()
    await cluster.apply(workload("Deployment", limits={"cpu": "500m"}, requests={"cpu": "500m"}))
    await cluster.apply(workload("Deployment", limits={"cpu": "1"}, requests={"cpu": "500m"}))
    assert await resources(cluster, "deployments") == ({"cpu": "500m"}, {"cpu": "1"})
    with pytest.raises(InvalidError, match="less than or equal to cpu limit of 200m"):
        await cluster.apply(workload("Deployment", limits={"cpu": "200m"}, requests={"cpu": "500m"}))


async def test_removing_a_limit_also_removes_the_request_defaulted_from_it() -> None:
    cluster = await Cluster().start()
    await cluster.apply(workload("Deployment", limits={"cpu": "500m"}))
    await stored_by_an_earlier_release(cluster, "deployments")
    await cluster.apply(workload("Deployment"))
    assert await resources(cluster, "deployments") == ({}, {})
