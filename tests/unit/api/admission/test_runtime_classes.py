"""RuntimeClasses: the fields that new pods get from them, and the classes that are refused."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.base.errors import Code
from controlplane.kube.errors import ApiError, InvalidError
from controlplane.pb.k8s.core_v1_pb2 import Pod
from tests.unit.api.support import Cluster, pod, within

KATA = {"overhead": {"podFixed": {"memory": "160Mi", "cpu": "250m"}}}
PLACES = {
    "scheduling": {
        "nodeSelector": {"runtime": "kata"},
        "tolerations": [{"key": "kata", "operator": "Exists", "effect": "NoSchedule"}],
    }
}


def runtime_class(name: str = "kata", handler: str = "kata-qemu", **fields: Any) -> dict[str, Any]:
    head = {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": name}}
    return {**head, "handler": handler, **fields}


def of_class(name: str = "kata", **overhead: str) -> Pod:
    made = pod("p")
    if name:
        made.spec.runtimeClassName = name
    for resource, amount in overhead.items():
        made.spec.overhead[resource].string = amount
    return made


def owned(made: Pod) -> Pod:
    made.metadata.ownerReferences.add(apiVersion="apps/v1", kind="ReplicaSet", name="r", uid="u", controller=True)
    return made


async def test_a_pod_gets_the_overhead_and_scheduling_rules_of_its_class(cluster: Cluster) -> None:
    assert not (await cluster.apply(runtime_class(**KATA, **PLACES))).warnings
    wanted = of_class()
    wanted.spec.nodeSelector["zone"] = "a"
    wanted.spec.tolerations.add(key="mine", operator="Exists")
    made = (await cluster.create(wanted)).spec
    assert {name: amount.string for name, amount in made.overhead.items()} == {"memory": "160Mi", "cpu": "250m"}
    assert dict(made.nodeSelector) == {"zone": "a", "runtime": "kata"}
    assert {"mine", "kata"} <= {one.key for one in made.tolerations}


async def test_a_class_and_a_pod_with_thousands_of_tolerations_do_not_block_a_replica(cluster: Cluster) -> None:
    await cluster.apply(runtime_class(scheduling={"tolerations": [{"key": f"a{number}"} for number in range(4000)]}))
    wanted = of_class()
    for number in range(4000):
        wanted.spec.tolerations.add(key=f"b{number}")
    with within(1):
        made = await cluster.create(wanted)
    assert len(made.spec.tolerations) == 8002, "with those for nodes that fail"


async def test_a_class_that_only_names_a_handler_changes_nothing(cluster: Cluster) -> None:
    await cluster.apply(runtime_class())
    made = (await cluster.create(of_class())).spec
    assert (made.runtimeClassName, dict(made.overhead), dict(made.nodeSelector)) == ("kata", {}, {})


@pytest.mark.parametrize("by", [lambda made: made, owned], ids=["user", "controller"])
async def test_a_missing_class_is_refused(cluster: Cluster, by: Any) -> None:
    said = '^pods "p" is forbidden: pod rejected: RuntimeClass "kata" not found$'
    with pytest.raises(ApiError, match=said) as caught:
        await cluster.create(by(of_class()))
    assert (caught.value.code, caught.value.reason) == (Code.PERMISSION_DENIED, "Forbidden")


async def test_a_pod_that_contradicts_its_class_is_refused(cluster: Cluster) -> None:
    await cluster.apply(runtime_class(**KATA, **PLACES))
    await cluster.apply(runtime_class("plain"))
    elsewhere = of_class()
    elsewhere.spec.nodeSelector["runtime"] = "runc"
    for wanted, said in (
        (elsewhere, r"nodeSelector\[runtime\] = kata; pod.spec.nodeSelector\[runtime\] = runc$"),
        (of_class(memory="1Mi"), "Pod's Overhead doesn't match RuntimeClass's defined Overhead$"),
        (of_class("plain", memory="1Mi"), "Pod Overhead set without corresponding RuntimeClass defined Overhead$"),
    ):
        with pytest.raises(ApiError, match=said):
            await cluster.create(wanted)
    assert (await cluster.create(of_class(memory="160Mi", cpu="0.25"))).spec.overhead["cpu"].string == "250m"


async def test_a_pod_without_a_class_may_not_state_an_overhead(cluster: Cluster) -> None:
    with pytest.raises(ApiError, match="Pod Overhead set without corresponding RuntimeClass"):
        await cluster.create(of_class("", memory="1Mi"))


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"handler": "Run C"}, 'handler: Invalid value: "Run C"'),
        ({"handler": "a.b"}, 'handler: Invalid value: "a.b"'),
        ({"handler": ""}, "handler: Required value"),
        ({"overhead": {"podFixed": {"memory": "-1"}}}, r"overhead.limits\[memory\]: Invalid value"),
        ({"scheduling": {"nodeSelector": {"a b": "c"}}}, "scheduling.nodeSelector"),
        ({"scheduling": {"tolerations": [{"operator": "Often"}]}}, r"scheduling.tolerations\[0\].operator"),
    ],
)
async def test_an_invalid_class_is_refused(cluster: Cluster, fields: dict[str, Any], why: str) -> None:
    with pytest.raises(InvalidError, match=why):
        await cluster.apply({**runtime_class(), **fields})


async def test_the_handler_of_a_class_is_immutable(cluster: Cluster) -> None:
    await cluster.apply(runtime_class())
    with pytest.raises(InvalidError, match='handler: Invalid value: "runc": field is immutable'):
        await cluster.apply(runtime_class(handler="runc"))
    await cluster.apply(runtime_class(**KATA))


async def test_quotas_count_overhead_and_limit_ranges_do_not(cluster: Cluster) -> None:
    await cluster.apply(runtime_class(**KATA))
    item = {"type": "Pod", "max": {"memory": "100Mi"}}
    await cluster.apply(
        {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "l"}, "spec": {"limits": [item]}}
    )
    hard = {"hard": {"requests.memory": "200Mi"}}
    await cluster.apply({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "q"}, "spec": hard})
    counted = {"status": {**hard, "used": {"requests.memory": "0"}}}
    await cluster.patch("resourcequotas", "q", counted, subresource="status")
    wanted = of_class()
    for part in ("requests", "limits"):
        getattr(wanted.spec.containers[0].resources, part)["memory"].string = "100Mi"
    with pytest.raises(ApiError, match=r"exceeded quota: q, requested: requests\.memory=260Mi"):
        await cluster.create(wanted)
    for part in ("requests", "limits"):
        getattr(wanted.spec.containers[0].resources, part)["memory"].string = "40Mi"
    await cluster.create(wanted)
