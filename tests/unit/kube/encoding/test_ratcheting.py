"""Ratcheting: definitions and rules may change after an object was stored. An update may keep values that the new rules
forbid, and new defaults apply at once."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.codec import read_inner
from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.kinds import ServedKinds
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.encoding.structural import check
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import InvalidError
from controlplane.pb.k8s.core_v1_pb2 import Service
from controlplane.pb.quarterdeck.v1.api_pb2 import ListRequest
from tests.unit.api.extensions.custom_resources_support import definition, version
from tests.unit.api.support import Cluster, service

Json = dict[str, Any]
SMALL: Json = {"type": "integer", "maximum": 5}


def of(**properties: Any) -> Json:
    return {"type": "object", "properties": properties}


async def test_a_stricter_definition_lets_stored_objects_be_changed() -> None:
    """Regression: setting a label on such an object was refused because of a field that nobody had changed."""
    cluster = await Cluster().start()

    async def define(**crew: Any) -> None:
        schema = of(spec=of(crew={"type": "integer", **crew}, home={"type": "string"}))
        await cluster.apply(definition(versions=[version(schema={"openAPIV3Schema": schema})]))
        stored = await cluster.get("customresourcedefinitions", "ships.sea.example.com", namespace="")
        cluster.api.served_kinds.set_custom(kinds_of(stored))

    def ship(**spec: Any) -> Json:
        return {"apiVersion": "sea.example.com/v1", "kind": "Ship", "metadata": {"name": "a"}, "spec": spec}

    await define()
    await cluster.apply(ship(crew=3))
    await define(minimum=10)
    await cluster.apply({**ship(crew=3), "metadata": {"name": "a", "labels": {"a": "b"}}})
    await cluster.apply(ship(crew=3, home="Kiel"))
    with pytest.raises(InvalidError, match=r"spec\.crew in body should be greater than or equal to 10"):
        await cluster.apply(ship(crew=4, home="Kiel"))
    await cluster.apply(ship(crew=10, home="Kiel"))
    with pytest.raises(InvalidError):
        await cluster.apply(ship(crew=3, home="Kiel"))


async def test_a_new_default_shows_in_stored_objects_until_it_is_taken_back() -> None:
    cluster = await Cluster().start()

    async def define(**home: Any) -> None:
        schema = of(spec=of(crew={"type": "integer"}, home={"type": "string", **home}))
        await cluster.apply(definition(versions=[version(schema={"openAPIV3Schema": schema})]))
        stored = await cluster.get("customresourcedefinitions", "ships.sea.example.com", namespace="")
        cluster.api.served_kinds.set_custom(kinds_of(stored))

    async def shown() -> list[Any]:
        listed = await cluster.api.list(ListRequest(resource="ships.v1.sea.example.com", namespace="default"))
        one = await cluster.get("ships.v1.sea.example.com", "a")
        return [fields_of(obj)["spec"].get("home") for obj in (one, listed.items[0].unstructured)]

    await define()
    await cluster.apply({"apiVersion": "sea.example.com/v1", "kind": "Ship", "metadata": {"name": "a"}, "spec": {}})
    assert await shown() == [None, None]
    await define(default="Kiel")
    assert await shown() == ["Kiel", "Kiel"]
    await define()
    assert await shown() == [None, None]


@pytest.mark.parametrize(
    ("schema", "old", "new", "faults"),
    [
        (of(a=SMALL, b={"type": "string"}), {"a": 9}, {"a": 9, "b": "x"}, []),
        (of(a=SMALL), {"a": 9}, {"a": 8}, ["a"]),
        (of(a=SMALL), {"a": 9}, {"a": "9"}, ["a"]),
        ({**of(a=SMALL), "required": ["b"]}, {"a": 9}, {"a": 1}, ["b"]),
        (of(a={"type": "array", "items": SMALL}), {"a": [9]}, {"a": [9]}, []),
        (of(a={"type": "array", "items": SMALL}), {"a": [9]}, {"a": [9, 1]}, ["a[0]"]),
        (of(a={"type": "object", "additionalProperties": SMALL}), {"a": {"x": 9}}, {"a": {"x": 9, "y": 1}}, []),
    ],
)
def test_what_an_update_leaves_as_it_is_is_not_judged(schema: Json, old: Json, new: Json, faults: list[str]) -> None:
    assert [cause.field for cause in check(Schema(schema), new, old=old)] == faults


def test_items_of_a_map_are_told_apart_by_their_keys() -> None:
    items = of(name={"type": "string"}, size=SMALL)
    keyed = {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]}
    schema = Schema(of(a={"type": "array", "items": items, **keyed}))
    old = {"a": [{"name": "x", "size": 9}, {"name": "y", "size": 9}]}
    new = {"a": [{"name": "z", "size": 9}, {"name": "y", "size": 9}, {"name": "x", "size": 8}]}
    assert [cause.field for cause in check(schema, new, old=old)] == ["a[0].size", "a[2].size"]


def test_a_stricter_rule_of_a_built_in_kind_lets_stored_objects_be_changed() -> None:
    kinds = ServedKinds()

    def with_port(number: int) -> Service:
        made = service("web")
        made.spec.ports[0].port = number
        return made

    services, old, new = kinds.of_resource("services"), with_port(0), with_port(0)
    new.metadata.name = old.metadata.name
    new.spec.selector["app"] = "web"
    services.check_update(new, old)
    with pytest.raises(InvalidError, match=r"spec\.ports\[0\]\.port"):
        services.check_update(with_port(-1), old)

    policies = kinds.of_resource("networkpolicies")

    def policy(**spec: Any) -> Any:
        values = {"metadata": {"name": "a", "namespace": "default"}, "spec": {"podSelector": {}, **spec}}
        return read_inner(policies, {"apiVersion": policies.api_version, "kind": policies.kind, **values})

    wrong = {"ingress": [{"ports": [{"port": 70000}]}]}
    with pytest.raises(InvalidError):
        policies.check(policy(**wrong))
    policies.check_update(policy(**wrong, policyTypes=["Ingress"]), policy(**wrong))
