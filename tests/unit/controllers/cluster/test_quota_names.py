"""Every name in a quota's ``hard`` is enforced, and several quotas are charged together."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import pytest

from controlplane.api.admission.quotas import NamespaceLimits
from controlplane.client.interface import ApiError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import PersistentVolumeClaim, ResourceQuota
from controlplane.pb.k8s.storage_v1_pb2 import StorageClass
from tests.unit.controllers.real_api_support import Replica, replica

FAST = "fast.storageclass.storage.k8s.io"
QUOTAS: Any = info_of(ResourceQuota).as_type


def manifest(kind: str, name: str, spec: dict[str, Any], api_version: str = "v1", **meta: Any) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name, **meta}, "spec": spec}


def claim(name: str, size: str = "1Gi", annotations: dict[str, str] | None = None, **spec: Any) -> dict[str, Any]:
    wanted = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}, **spec}
    return manifest("PersistentVolumeClaim", name, wanted, annotations=annotations or {})


def pod(name: str, limits: dict[str, str] | None = None, **spec: Any) -> dict[str, Any]:
    container = {"name": "main", "image": "app", "resources": {"limits": {"memory": "1Mi", **(limits or {})}}}
    return manifest("Pod", name, {"containers": [container], **spec})


def device_claim(name: str) -> dict[str, Any]:
    alternatives = [{"name": size, "deviceClassName": "gpu", "count": n} for size, n in (("large", 2), ("small", 1))]
    spec = {"devices": {"requests": [{"name": "gpus", "firstAvailable": alternatives}]}}
    return manifest("ResourceClaim", name, spec, "resource.k8s.io/v1")


async def limit(site: Replica, hard: dict[str, str], name: str = "all", **spec: Any) -> None:
    await site.client.apply(manifest("ResourceQuota", name, {"hard": hard, **spec}))
    await site.live(1)


async def used(site: Replica) -> dict[str, dict[str, str]]:
    found = (await site.client.list(QUOTAS, namespace="default")).items
    return {one.metadata.name: json.loads(one.status.text or b"{}").get("used", {}) for one in found}


@pytest.fixture
async def site() -> AsyncIterator[Replica]:
    async with replica() as made:
        yield made


@pytest.mark.parametrize(
    ("name", "amount", "make"),
    [
        (f"{FAST}/requests.storage", "1Gi", lambda name: claim(name, storageClassName="fast")),
        (f"{FAST}/persistentvolumeclaims", "1", lambda name: claim(name, storageClassName="fast")),
        (
            f"{FAST}/persistentvolumeclaims",
            "1",
            lambda name: claim(name, annotations={"volume.beta.kubernetes.io/storage-class": "fast"}),
        ),
        ("hugepages-2Mi", "4Mi", lambda name: pod(name, {"hugepages-2Mi": "4Mi"})),
        ("requests.example.com/gpu", "2", lambda name: pod(name, {"example.com/gpu": "2"})),
        ("gpu.deviceclass.resource.k8s.io/devices", "2", device_claim),
    ],
)
async def test_admission_and_controller_count_the_same_amount(site: Replica, name: str, amount: str, make: Any) -> None:
    await limit(site, {name: amount}, "before")
    await site.client.apply(make("first"))
    with pytest.raises(ApiError, match=f"exceeded quota: before, requested: {name}={amount}"):
        await site.client.apply(make("second"))
    await limit(site, {name: amount}, "after")
    assert await used(site) == {"before": {name: amount}, "after": {name: amount}}


async def test_a_claim_that_gets_its_class_later_is_charged_to_that_class(site: Replica) -> None:
    await limit(site, {f"{FAST}/requests.storage": "1Gi"})
    await site.client.apply(claim("other", "5Gi", storageClassName="slow"))
    await site.manager.stop_leading()
    claims: Any = info_of(PersistentVolumeClaim).as_type
    classes: Any = info_of(StorageClass).as_type
    await site.client.delete(classes, "local")
    await site.client.apply(claim("late", "5Gi"))
    with pytest.raises(ApiError, match="exceeded quota"):
        await site.client.patch(claims, "late", {"spec": {"storageClassName": "fast"}}, namespace="default")


async def test_a_scope_of_volume_attributes_counts_only_claims_of_that_class(site: Replica) -> None:
    scope = {"scopeName": "VolumeAttributesClass", "operator": "In", "values": ["gold"]}
    await limit(site, {"persistentvolumeclaims": "1"}, scopeSelector={"matchExpressions": [scope]})
    await site.client.apply(claim("plain"))
    await site.client.apply(claim("first", volumeAttributesClassName="gold"))
    with pytest.raises(ApiError, match="exceeded quota"):
        await site.client.apply(claim("second", volumeAttributesClassName="gold"))


async def test_a_pod_that_gets_a_deadline_moves_to_the_other_scope(site: Replica) -> None:
    await limit(site, {"pods": "1"}, "short", scopes=["Terminating"])
    await limit(site, {"pods": "2"}, "long", scopes=["NotTerminating"])
    for name in ("first", "second"):
        await site.client.apply(pod(name))
    await site.client.apply(pod("first", activeDeadlineSeconds=600))
    with pytest.raises(ApiError, match="exceeded quota: short"):
        await site.client.apply(pod("second", activeDeadlineSeconds=600))
    await site.live(1)
    assert await used(site) == {"short": {"pods": "1"}, "long": {"pods": "1"}}


async def test_an_event_names_a_resource_that_nothing_counts(site: Replica) -> None:
    await limit(site, {"example.com/gpu": "1", "pods": "1"})
    assert await used(site) == {"all": {"pods": "0"}}
    assert [reason for _, reason, message in site.events.said if "example.com/gpu" in message] == ["ResourceNotCounted"]


async def versions(site: Replica) -> list[str]:
    return [one.metadata.resourceVersion for one in (await site.client.list(QUOTAS, namespace="default")).items]


async def test_each_charged_quota_gets_its_own_resource_version(site: Replica) -> None:
    """A watch that was resumed after the first of two quotas with one version missed the second."""
    for name in "abc":
        await limit(site, {"pods": "2", "resourcequotas": "9"}, name)
    await site.manager.stop_leading()
    outcomes = await asyncio.gather(*(site.client.apply(pod(f"p{i}")) for i in range(5)), return_exceptions=True)
    assert sum(isinstance(one, ApiError) for one in outcomes) == 3
    assert len(set(await versions(site))) == 3
    await site.client.apply(manifest("ResourceQuota", "d", {}))
    assert len(set(await versions(site))) == 4
    assert await used(site) == {**{name: {"pods": "2", "resourcequotas": "4"} for name in "abc"}, "d": {}}


async def test_a_charge_counts_although_its_replica_failed_before_publishing_it(
    site: Replica, monkeypatch: pytest.MonkeyPatch
) -> None:
    await limit(site, {"pods": "1"}, "a")
    await limit(site, {"pods": "9"}, "b")
    await site.manager.stop_leading()
    monkeypatch.setattr(NamespaceLimits, "publish", lambda *_: asyncio.sleep(0))
    await site.client.apply(pod("first"))
    assert await used(site) == {"a": {"pods": "0"}, "b": {"pods": "1"}}
    with pytest.raises(ApiError, match="exceeded quota: a"):
        await site.client.apply(pod("second"))
    assert await used(site) == {"a": {"pods": "1"}, "b": {"pods": "1"}}
