"""Quotas and limit ranges of namespaces on the real API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.client.interface import ApiError, InvalidError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Pod, ResourceQuota, Service
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from tests.unit.api.support import pod as host_pod
from tests.unit.controllers.cluster.resourcequota_support import quota, used
from tests.unit.controllers.real_api_support import Replica, replica, web


def limits(**item: Any) -> dict[str, Any]:
    meta = {"name": "all", "namespace": "default"}
    spec = {"limits": [{"type": "Container", **item}]}
    return {"apiVersion": "v1", "kind": "LimitRange", "metadata": meta, "spec": spec}


def pod(name: str = "one", **resources: dict[str, str]) -> Pod:
    made = host_pod(name)
    (container,) = made.spec.containers
    for part, said in resources.items():
        for resource, amount in said.items():
            getattr(container.resources, part)[resource].string = amount
    return made


@pytest.fixture
async def site() -> AsyncIterator[Replica]:
    async with replica() as made:
        yield made


async def test_pods_made_at_the_same_time_keep_within_the_quota(site: Replica) -> None:
    await site.client.apply(quota({"pods": "3", "requests.cpu": "1", "limits.memory": "1Gi"}))
    await site.live(0.3)
    assert await used(site) == {"pods": "0", "requests.cpu": "0", "limits.memory": "0"}
    made = [pod(f"p{i}", requests={"cpu": "200m"}, limits={"memory": "128Mi"}) for i in range(10)]
    outcomes = await asyncio.gather(*map(site.client.create, made), return_exceptions=True)
    refused = [one for one in outcomes if isinstance(one, ApiError)]
    assert len(refused) == 7
    why = 'pods "p3" is forbidden: exceeded quota: all, requested: pods=1, used: pods=3, limited: pods=3'
    assert why in [one.message for one in refused]
    assert await used(site) == {"pods": "3", "requests.cpu": "600m", "limits.memory": "384Mi"}


async def test_what_is_deleted_is_given_back_and_a_deployment_goes_on(site: Replica) -> None:
    await site.client.apply(quota({"requests.cpu": "250m", "count/configmaps": "2"}))
    await site.live(0.3)
    deployment = web("default")
    deployment.spec.replicas = 3
    await site.client.create(deployment)
    await site.live(1)
    first = (await site.client.list(Pod, namespace="default")).items
    assert len(first) == 2
    assert (await used(site))["requests.cpu"] == "200m"
    deleted = first[0].metadata.name
    await site.client.delete(Pod, deleted, namespace="default")
    running: set[str] = set()
    for _ in range(60):  # the ReplicaSet controller waits longer after each refused pod
        await site.live(1)
        running = {one.metadata.name for one in (await site.client.list(Pod, namespace="default")).items} - {deleted}
        if len(running) == 2:
            break
    assert len(running) == 2
    for name in ("a", "b"):
        await site.client.create(ConfigMap(metadata=ObjectMeta(name=name, namespace="default")))
    with pytest.raises(ApiError, match="limited: count/configmaps=2"):
        await site.client.create(ConfigMap(metadata=ObjectMeta(name="c", namespace="default")))
    await site.client.delete(ConfigMap, "a", namespace="default")
    await site.live(0.5)
    await site.client.create(ConfigMap(metadata=ObjectMeta(name="c", namespace="default")))


async def test_a_container_must_say_what_is_counted(site: Replica) -> None:
    await site.client.apply(quota({"limits.cpu": "1"}))
    await site.live(0.3)
    with pytest.raises(ApiError, match=r"failed quota: all: must specify limits\.cpu for: main"):
        await site.client.create(pod())
    await site.client.apply(limits(default={"cpu": "300m"}))
    await site.client.create(pod())
    assert await used(site) == {"limits.cpu": "300m"}


async def test_a_quota_applies_once_its_controller_has_counted_it(site: Replica) -> None:
    await site.manager.stop_leading()
    await site.client.apply(quota({"pods": "1"}))
    await site.client.create(pod())
    row: Any = info_of(ResourceQuota).as_type
    await site.client.patch(row, "all", {"status": {"hard": {"pods": "1"}}}, namespace="default", subresource="status")
    with pytest.raises(ApiError, match="status unknown for quota: all, resources: pods"):
        await site.client.create(pod("two"))


async def test_a_quota_with_a_scope_counts_only_pods_of_it(site: Replica) -> None:
    await site.client.apply(quota({"pods": "0"}, scopes=["BestEffort"]))
    await site.live(0.3)
    await site.client.create(pod("burstable", requests={"cpu": "1m"}))
    with pytest.raises(ApiError, match="exceeded quota"):
        await site.client.create(pod())


async def test_a_service_returns_its_node_port_when_its_type_changes(site: Replica) -> None:
    await site.client.apply(quota({"services.nodeports": "1"}))
    await site.live(0.3)
    web = Service(metadata=ObjectMeta(name="web", namespace="default"))
    web.spec.type = "NodePort"
    web.spec.ports.add(port=80)
    web = await site.client.create(web)
    assert await used(site) == {"services.nodeports": "1"}
    web.spec.type = "ClusterIP"
    await site.client.update(web)
    await site.live(0.5)
    assert await used(site) == {"services.nodeports": "0"}


async def test_containers_get_the_defaults_of_their_namespace(site: Replica) -> None:
    await site.client.apply(limits(default={"cpu": "300m"}, defaultRequest={"cpu": "100m", "memory": "64Mi"}))
    made = await site.client.create(pod(limits={"memory": "1Gi"}))
    resources = made.spec.containers[0].resources
    assert {name: amount.string for name, amount in resources.limits.items()} == {"cpu": "300m", "memory": "1Gi"}
    assert {name: amount.string for name, amount in resources.requests.items()} == {"cpu": "100m", "memory": "1Gi"}
    note = "LimitRanger plugin set: cpu request for container main; cpu limit for container main"
    assert made.metadata.annotations["kubernetes.io/limit-ranger"] == note
    assert made.status.qosClass == "Burstable"


@pytest.mark.parametrize(
    ("item", "asked", "why"),
    [
        (
            {"min": {"cpu": "50m"}},
            {"requests": {"cpu": "10m"}},
            "minimum cpu usage per Container is 50m, but request is 10m",
        ),
        (
            {"max": {"memory": "1Gi"}},
            {"limits": {"memory": "2Gi"}},
            "maximum memory usage per Container is 1Gi, but limit is 2Gi",
        ),
        (
            {"maxLimitRequestRatio": {"cpu": "2"}},
            {"requests": {"cpu": "100m"}, "limits": {"cpu": "300m"}},
            "cpu max limit to request ratio per Container is 2, but provided ratio is 3.000000",
        ),
        (
            {"type": "Pod", "max": {"cpu": "1"}},
            {"requests": {"cpu": "100m"}},
            "maximum cpu usage per Pod is 1.  No limit is specified",
        ),
    ],
    ids=["min", "max", "ratio", "pod"],
)
async def test_a_pod_beyond_the_limits_is_refused(site: Replica, item: Any, asked: Any, why: str) -> None:
    await site.client.apply(limits(**item))
    with pytest.raises(ApiError) as refused:
        await site.client.create(pod(**asked))
    assert refused.value.message == f'pods "one" is forbidden: {why}'


async def test_ones_that_make_no_sense_are_refused(site: Replica) -> None:
    with pytest.raises(InvalidError, match="must be greater than or equal to 0"):
        await site.client.apply(quota({"pods": "-1"}))
    with pytest.raises(InvalidError, match="unsupported scope"):
        await site.client.apply(quota({"pods": "1"}, scopes=["Some"]))
    with pytest.raises(InvalidError, match="min value 2 is greater than max value 1"):
        await site.client.apply(limits(min={"cpu": "2"}, max={"cpu": "1"}))


async def test_a_cluster_without_them_is_not_asked_for_them(site: Replica) -> None:
    asked: list[str] = []

    def may_have(resource: str) -> bool:
        asked.append(resource)
        return False

    site.cluster.api.limits.may_have = may_have
    await site.client.apply(quota({"pods": "0"}))
    await site.client.create(pod())  # the API server did not read the quota
    assert set(asked) == {"limitranges", "resourcequotas"}


async def test_a_resize_is_charged_at_once_and_given_back_when_the_node_has_shrunk_the_pod(site: Replica) -> None:
    async def resize(cpu: str) -> Pod:
        patch = [{"op": "replace", "path": "/spec/containers/0/resources/requests/cpu", "value": cpu}]
        return await site.client.patch(Pod, "one", patch, namespace="default", json_patch=True, subresource="resize")

    async def report(cpu: str) -> None:
        patch = {"status": {"containerStatuses": [{"name": "main", "resources": {"requests": {"cpu": cpu}}}]}}
        await site.client.patch(Pod, "one", patch, namespace="default", subresource="status")

    await site.client.apply(quota({"requests.cpu": "1"}))
    await site.live(0.3)
    await site.client.create(pod(requests={"cpu": "200m"}))
    with pytest.raises(ApiError, match=r"exceeded quota: all, requested: requests\.cpu=1800m"):
        await resize("2")
    await resize("800m")
    assert await used(site) == {"requests.cpu": "800m"}
    await report("800m")
    await resize("100m")
    await site.live(0.5)
    assert await used(site) == {"requests.cpu": "800m"}
    await report("100m")
    await site.live(0.5)
    assert await used(site) == {"requests.cpu": "100m"}
