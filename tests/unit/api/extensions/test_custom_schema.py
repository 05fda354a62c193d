"""Schemas of CustomResourceDefinitions: which ones are valid, and the messages for the others."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.extensions.custom_schema import check_custom_schema
from controlplane.kube.encoding.schema import Schema, published
from controlplane.kube.encoding.structural import with_defaults
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.errors import ApiError
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.api.extensions.custom_resources_support import definition, version
from tests.unit.api.extensions.definitions import defaulted_definition

Json = dict[str, Any]
TEXT: Json = {"type": "string"}
MAP = {"x-kubernetes-list-type": "map"}
NAMED = {"type": "object", "required": ["name"], "properties": {"name": TEXT}}
EITHER = [{"type": "integer"}, {"type": "string"}]


def faults(schema: Any) -> list[str]:
    return [f"{cause.field}: {cause.message}" for cause in check_custom_schema(schema, "S").causes]


def of(**properties: Any) -> Json:
    return {"type": "object", "properties": {"spec": {"type": "object", "properties": properties}}}


@pytest.mark.parametrize(
    "schema",
    [
        {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
        of(a={"x-kubernetes-int-or-string": True}),
        of(a={"x-kubernetes-int-or-string": True, "anyOf": EITHER, "pattern": "^[0-9]+%?$"}),
        of(a={"x-kubernetes-int-or-string": True, "allOf": [{"anyOf": EITHER}, {"minLength": 1}]}),
        of(a={**TEXT, "default": "x", "enum": ["x", "y"]}),
        of(a={"type": "object", "additionalProperties": {"type": "array", "items": TEXT}}),
        of(a={"type": "object", "properties": {"b": TEXT, "c": TEXT}, "oneOf": [{"required": ["b"]}, {}]}),
        of(a={"type": "array", "items": NAMED, **MAP, "x-kubernetes-list-map-keys": ["name"]}),
        of(a={"type": "object", "additionalProperties": False}),
        of(a={"type": "object", "x-kubernetes-embedded-resource": True, "x-kubernetes-preserve-unknown-fields": True}),
        {"type": "object", "properties": {"metadata": {"type": "object", "properties": {"name": TEXT}}}},
    ],
)  # fmt: skip
def test_a_structural_schema_has_no_faults(schema: Json) -> None:
    assert faults(schema) == []


@pytest.mark.parametrize(
    ("schema", "place", "fault"),
    [
        ({}, ".type", "Required value: must not be empty at the root"),
        (TEXT, ".type", 'Invalid value: "string": must be object at the root'),
        ({"type": "object", "additionalProperties": TEXT}, ".additionalProperties", "must not be used at the root"),
        (
            {"type": "object", "properties": {"metadata": {"type": "object", "properties": {"uid": TEXT}}}},
            ".properties[metadata]",
            "Forbidden: must not specify anything other than name and generateName, but metadata is implicitly",
        ),
        (
            {"type": "object", "not": {"properties": {"b": {"minLength": 1}}}},
            ".properties[b]",
            "Required value: because it is defined in S.not.properties[b]",
        ),
    ],
)
def test_an_invalid_schema_root_is_named(schema: Any, place: str, fault: str) -> None:
    (found,) = faults(schema)
    assert found.startswith(f"S{place}: ")
    assert fault in found


@pytest.mark.parametrize(
    ("field", "place", "fault"),
    [
        ({}, ".type", "Required value: must not be empty for specified object fields"),
        ({"type": "text"}, ".type", 'Unsupported value: "text": supported values: "array", "boolean", "integer"'),
        ({"type": "array"}, ".items", "Required value: must be specified"),
        ({"type": "array", "items": {}}, ".items.type", "must not be empty for specified array items"),
        ({"type": "array", "items": [TEXT]}, ".items", "items must be a schema object and not an array"),
        ({**TEXT, "$ref": "#/x"}, ".$ref", "Forbidden: $ref is not supported"),
        ({**TEXT, "uniqueItems": True}, ".uniqueItems", "since the runtime complexity becomes quadratic"),
        ({**TEXT, "pattern": "(?=a)"}, ".pattern", "must be a valid regular expression, but isn't: error parsing"),
        ({**TEXT, "default": 5}, ".default", 'Invalid value: "integer": S.properties[spec].prop'),
        ({"type": "object", "default": {"b": 1}}, ".default", "must not have unknown fields"),
        ({**TEXT, "anyOf": [{"type": "string"}]}, ".anyOf[0].type", "Forbidden: must be undefined to be structural"),
        ({"type": "array", "items": NAMED, **MAP}, ".x-kubernetes-list-map-keys", "must not be empty if x-kubernetes"),
    ],
)
def test_a_field_that_is_not_structural_is_named(field: Json, place: str, fault: str) -> None:
    (found,) = faults(of(a=field))
    assert found.startswith(f"S.properties[spec].properties[a]{place}: ")
    assert fault in found


def test_a_schema_with_oversized_patterns_is_refused_quickly() -> None:
    found = faults(of(**{f"f{number}": {**TEXT, "pattern": f"((a{{90}}){{90}}){number}"} for number in range(1_000)}))
    assert found == ["S: Forbidden: it takes too long to check: it is too deep, or has too large patterns or rules"]


def test_a_schema_that_is_too_deep_is_refused() -> None:
    deep = TEXT
    for _ in range(200):
        deep = {"type": "array", "items": deep}
    with pytest.raises(ApiError, match="nested deeper"):
        defaulted_definition(deep)


def resolved(schema: Any, depth: int = 0) -> Json:
    """One of Kubernetes' own schemas in the form that a custom kind needs: without references."""
    node = {word: schema.node[word] for word in ("description", "required", "type") if word in schema.node}
    if len(schema.types) > 1:
        return {"x-kubernetes-int-or-string": True, "anyOf": EITHER}
    if schema.preserves_unknown or depth > 12:
        return {**node, "x-kubernetes-preserve-unknown-fields": True}
    if schema.items is not None:
        node["items"] = resolved(schema.items, depth + 1)
    if "properties" in schema.node:
        node["properties"] = {name: resolved(schema.field(name), depth + 1) for name in schema.node["properties"]}
    elif (others := schema.field("any")) is not None:
        node["additionalProperties"] = resolved(others, depth + 1)
    return node


def test_operator_schemas_that_embed_whole_pods_are_accepted() -> None:
    pod = published("v1", "Pod")
    assert pod is not None
    spec = pod.field("spec")
    assert spec is not None
    schema = of(template={"type": "object", "properties": {"spec": resolved(spec)}})
    assert faults(schema) == []
    values = {"spec": {"template": {"spec": {"containers": [{"name": "a", "imge": "b"}]}}}}
    with_defaults(Schema(schema), values, unknown := list[str]())
    assert unknown == ["spec.template.spec.containers[0].imge"]


def test_a_schema_may_require_the_standard_fields_of_an_object() -> None:
    one = version()
    one["schema"]["openAPIV3Schema"]["required"] = ["apiVersion", "kind", "metadata"]
    obj = Unstructured()
    set_fields(obj, definition(versions=[one]))
    (kind,) = kinds_of(obj)
    ship = Unstructured(api_version="sea.example.com/v1", kind="Ship")
    set_fields(ship, {"spec": {"crew": 1}})
    ship.metadata.name = "ahoy"
    kind.check(ship)


def test_a_rule_that_can_be_too_expensive_is_refused_until_its_values_have_limits() -> None:
    rules = {"x-kubernetes-validations": [{"rule": "self.all(name, name.contains('a'))"}]}
    (found,) = faults(of(a={"type": "array", "items": TEXT, "maxItems": 100, **rules}))
    assert "x-kubernetes-validations[0].rule: Forbidden: estimated rule cost exceeds budget by factor of 3.1x" in found
    assert faults(of(a={"type": "array", "items": {**TEXT, "maxLength": 64}, "maxItems": 100, **rules})) == []


def test_the_cost_of_a_rule_counts_for_each_item_of_the_lists_around_it() -> None:
    item = {**TEXT, "maxLength": 1_000, "x-kubernetes-validations": [{"rule": "self.contains('a')"}]}
    assert faults(of(a={"type": "array", "items": item, "maxItems": 1_000})) == []
    assert "exceeds budget" in faults(of(a={"type": "array", "items": item}))[0]


def test_rules_in_an_atomic_map_can_use_the_old_value() -> None:
    fixed = {**TEXT, "x-kubernetes-validations": [{"rule": "self == oldSelf"}]}
    assert faults(of(a={"type": "object", "x-kubernetes-map-type": "atomic", "properties": {"b": fixed}})) == []
