"""PriorityClasses: the fields that new pods get from them."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.kube.errors import ApiError, InvalidError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.api.support import Cluster
from tests.unit.api.support import pod as host_pod


def priority_class(name: str, value: int, **fields: Any) -> dict[str, Any]:
    head = {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name}}
    return {**head, "value": value, **fields}


def pod(name: str = "one", class_name: str = "", *, owned: bool = False, **spec: Any) -> Pod:
    made = host_pod(name)
    if class_name:
        made.spec.priorityClassName = class_name
    if owned:
        made.metadata.ownerReferences.add(apiVersion="apps/v1", kind="ReplicaSet", name="r", uid="u", controller=True)
    for field, value in spec.items():
        setattr(made.spec, field, value)
    return made


async def test_a_pod_gets_the_priority_of_its_class(cluster: Cluster) -> None:
    await cluster.apply(priority_class("high", 1000))
    assert (await cluster.create(pod("a", "high"))).spec.priority == 1000
    assert (await cluster.create(pod("b", "system-node-critical"))).spec.priority == 2_000_001_000
    plain = await cluster.create(pod("c"))
    assert (plain.spec.HasField("priority"), plain.spec.priority) == (True, 0)
    assert not plain.spec.priorityClassName


async def test_pods_without_a_class_get_the_default_one(cluster: Cluster) -> None:
    await cluster.apply(priority_class("usual", 7, globalDefault=True))
    made = await cluster.create(pod())
    assert (made.spec.priorityClassName, made.spec.priority) == ("usual", 7)
    made.spec.ClearField("priority")
    updated = await cluster.update(made)
    assert (updated.spec.priorityClassName, updated.spec.priority) == ("usual", 7)


async def test_a_missing_class_is_refused_whatever_owner_the_pod_names(cluster: Cluster) -> None:
    with pytest.raises(ApiError, match='pods "one" is forbidden: no PriorityClass with name high was found'):
        await cluster.create(pod("one", "high"))
    with pytest.raises(ApiError, match="no PriorityClass with name high"):
        await cluster.create(pod("one", "high", owned=True))


async def test_a_pod_cannot_set_a_priority_that_differs_from_its_class(cluster: Cluster) -> None:
    await cluster.apply(priority_class("high", 1000))
    with pytest.raises(ApiError, match=r"the integer value of priority \(5\) must not be provided in pod spec"):
        await cluster.create(pod("one", "high", priority=5))
    with pytest.raises(ApiError, match="controller computed 0"):
        await cluster.create(pod("one", priority=5))


async def test_only_one_class_can_be_the_default(cluster: Cluster) -> None:
    await cluster.apply(priority_class("first", 1, globalDefault=True))
    await cluster.apply(priority_class("first", 1, globalDefault=True, description="changed"))
    with pytest.raises(ApiError, match="PriorityClass first is already marked as default"):
        await cluster.apply(priority_class("second", 2, globalDefault=True))


@pytest.mark.parametrize(
    ("manifest", "why"),
    [
        (priority_class("system-mine", 1), "reserved for system use only"),
        (priority_class("high", 1_000_000_001), "maximum allowed value of a user defined priority is 1000000000"),
        (priority_class("high", 1, preemptionPolicy="Always"), "preemptionPolicy"),
    ],
    ids=["name", "value", "policy"],
)
async def test_an_invalid_class_is_refused(cluster: Cluster, manifest: dict[str, Any], why: str) -> None:
    with pytest.raises(InvalidError, match=why):
        await cluster.apply(manifest)


async def test_a_pod_gets_the_preemption_policy_of_its_class(cluster: Cluster) -> None:
    await cluster.apply(priority_class("high", 1000))
    await cluster.apply(priority_class("patient", 1000, preemptionPolicy="Never"))
    assert (await cluster.create(pod("a", "high"))).spec.preemptionPolicy == "PreemptLowerPriority"
    patient = await cluster.create(pod("b", "patient"))
    assert patient.spec.preemptionPolicy == "Never"
    patient.spec.ClearField("preemptionPolicy")
    assert (await cluster.update(patient)).spec.preemptionPolicy == "Never"
    said = r"the string value of PreemptionPolicy \(Never\) must not be provided in pod spec"
    with pytest.raises(ApiError, match=said):
        await cluster.create(pod("c", "high", preemptionPolicy="Never"))
    with pytest.raises(ApiError, match=said):
        await cluster.create(pod("c", preemptionPolicy="Never"))


async def test_the_value_of_a_class_is_immutable(cluster: Cluster) -> None:
    assert not (await cluster.apply(priority_class("high", 1))).warnings
    with pytest.raises(InvalidError, match="may not be changed in an update"):
        await cluster.apply(priority_class("high", 2))
