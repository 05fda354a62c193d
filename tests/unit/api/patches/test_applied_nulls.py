"""Nulls in a server-side apply of a custom object. Other writes drop such nulls; an apply refuses them."""

from __future__ import annotations

import json
from typing import Any

import pytest

from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.options import Patch, PatchType
from controlplane.api.ownership.recording import FieldWriter
from controlplane.api.patches.applying import server_side_applied
from controlplane.api.request_warnings import RequestWarnings
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import InvalidError
from tests.unit.api.extensions.custom_resources_support import created, definition, version

TEXT = {"type": "string"}
SPEC = {
    "name": TEXT,
    "home": {**TEXT, "default": "Kiel"},
    "flag": {**TEXT, "nullable": True},
    "cargo": {"type": "object", "additionalProperties": TEXT},
    "crew": {"type": "array", "items": {"type": "object", "properties": {"name": TEXT}}},
    "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": True},
    "boat": {"type": "object", "x-kubernetes-embedded-resource": True, "x-kubernetes-preserve-unknown-fields": True},
}
BOAT = {"apiVersion": "v1", "kind": "Boat"}


@pytest.fixture
async def apply():
    parts = {"spec": SPEC, "status": {"port": TEXT}}
    properties = {name: {"type": "object", "properties": fields} for name, fields in parts.items()}
    schema = {"openAPIV3Schema": {"type": "object", "properties": properties}}
    (kind,) = kinds_of(await created(definition(versions=[version(schema=schema, subresources={"status": {}})])))

    def applied(fields: dict[str, Any], old: Any = None, subresource: str = "") -> Any:
        ship = {"apiVersion": kind.api_version, "kind": kind.kind, "metadata": {"name": "a"}, **fields}
        request = Patch("default", "a", PatchType.APPLY, json.dumps(ship).encode())
        return server_side_applied(kind, old, request, FieldWriter("tool", 1, subresource), RequestWarnings())

    return applied


@pytest.mark.parametrize(
    ("spec", "path"),
    [
        (None, "spec"),
        ({"name": None}, "spec.name"),
        ({"cargo": {"tea": None}}, "spec.cargo.tea"),
        ({"crew": [{"name": None}]}, "spec.crew[0].name"),
        ({"boat": {**BOAT, "kind": None}}, "spec.boat.kind"),
    ],
)
async def test_null_for_a_field_that_is_not_nullable_is_refused(apply, spec, path):
    with pytest.raises(InvalidError) as refused:
        apply({"spec": spec})
    assert [cause.field for cause in refused.value.causes] == [path]


@pytest.mark.parametrize(
    "fields",
    [
        {"spec": {"home": None, "flag": None, "free": {"any": None}}},
        {"spec": {"boat": {**BOAT, "metadata": {"creationTimestamp": None, "labels": None}}}},
        {"metadata": {"name": "a", "creationTimestamp": None}},
        {"status": {"port": None}},
    ],
)
async def test_null_is_accepted_with_a_default_in_metadata_and_in_ignored_parts(apply, fields):
    apply(fields)


async def test_apply_of_the_status_checks_only_the_status(apply):
    old = apply({"spec": {"name": "Ada"}})
    apply({"spec": {"name": None}, "status": None}, old, "status")
    with pytest.raises(InvalidError, match=r"status\.port in body must be of type string"):
        apply({"status": {"port": None}}, old, "status")


async def test_null_for_a_mapping_that_has_content_is_accepted(apply):
    apply({"spec": {"cargo": None}}, apply({"spec": {"cargo": {"tea": "green"}}}))


async def test_apply_may_remove_the_last_key_of_a_mapping(apply):
    old = apply({"spec": {"name": "Ada", "cargo": {"tea": "green"}}})
    assert fields_of(apply({"spec": {"name": "Ada"}}, old))["spec"] == {"name": "Ada", "home": "Kiel"}
