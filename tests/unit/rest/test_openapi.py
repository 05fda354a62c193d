"""OpenAPI documents: they are complete, use Kubernetes' terms, and change for clients when a custom kind changes."""

from __future__ import annotations

import dataclasses
import json
import re
from typing import Any

import pytest

from controlplane.api.kinds import BUILT_IN, ServedKinds
from controlplane.api.registry import Kind
from controlplane.kube.encoding.schema import REFERENCE, custom
from controlplane.pb.k8s.openapi_v2_pb2 import Document
from controlplane.pb.quarterdeck.v1 import api_pb2
from controlplane.rest.discovery import resources
from controlplane.rest.openapi import _references, digest, document, document_text, index, schemas, v2_document
from tests.unit.rest.server_support import Site
from tests.wire_format import duplicates


def tab(**fields: Any) -> Kind:
    schema = custom({"type": "object", "properties": {"spec": {"type": "object", "properties": fields}}})
    return Kind(
        "example.org/v1", "Tab", "tabs", (), True, api_pb2.Unstructured, "unstructured",
        stored_version="example.org/v1", schema=lambda: schema,
    )  # fmt: skip


@pytest.mark.parametrize("api_version", sorted({kind.api_version for kind in BUILT_IN}))
def test_every_kind_is_described_and_no_reference_leads_nowhere(api_version: str) -> None:
    found = schemas(api_version, BUILT_IN)
    described = {
        (one["group"], one["version"], one["kind"])
        for schema in found.values()
        for one in schema.get("x-kubernetes-group-version-kind", ())
    }
    group, _, version = api_version.rpartition("/")
    kinds = [kind.kind for kind in BUILT_IN if kind.api_version == api_version]
    assert [kind for kind in kinds if (group, version, kind) not in described] == []
    assert {name for schema in found.values() for name in _references(schema)} <= found.keys()


def test_a_custom_kind_is_described_by_its_definition() -> None:
    found = schemas("example.org/v1", [*BUILT_IN, tab(cron={"type": "string", "description": "When."})])
    schema = found["org.example.v1.Tab"]
    assert schema["properties"]["spec"]["properties"]["cron"]["description"] == "When."
    assert schema["properties"]["metadata"]["allOf"] == [
        {"$ref": f"{REFERENCE}io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"}
    ]
    assert schema["x-kubernetes-group-version-kind"] == [{"group": "example.org", "version": "v1", "kind": "Tab"}]
    assert "io.k8s.apimachinery.pkg.apis.meta.v1.OwnerReference" in found


def test_a_document_is_written_schema_by_schema() -> None:
    """The document of a group with several large definitions has several megabytes."""
    kinds = ServedKinds()
    kinds.set_custom([tab(cron={"type": "string"})])
    text = document_text(kinds, "apis/example.org/v1")
    assert text is not None
    assert json.loads(text) == document(kinds, "apis/example.org/v1")
    assert document_text(kinds, "apis/example.org/v2") is None


def test_a_custom_kind_without_a_schema_takes_anything() -> None:
    found = schemas("example.org/v1", [dataclasses.replace(tab(), schema=None)])
    assert found["org.example.v1.Tab"]["x-kubernetes-preserve-unknown-fields"] is True


def test_the_digest_of_a_group_changes_with_its_custom_kinds_only() -> None:
    one, other = tab(a={"type": "string"}), tab(b={"type": "string"})
    assert digest("example.org/v1", [one]) == digest("example.org/v1", [*BUILT_IN, one])
    assert digest("example.org/v1", [one]) != digest("example.org/v1", [other])
    assert digest("v1", [one]) == digest("v1", [other])


def v2_definitions(*custom_kinds: Kind) -> dict[str, Any]:
    kinds = ServedKinds()
    kinds.set_custom(custom_kinds)
    found: dict[str, Any] = json.loads(v2_document(kinds, protobuf=False))["definitions"]
    return found


def test_version_2_describes_every_kind_and_no_reference_leads_nowhere() -> None:
    found = v2_definitions(tab())
    described = {one["kind"] for schema in found.values() for one in schema.get("x-kubernetes-group-version-kind", ())}
    assert described >= {"Tab", *(kind.kind for kind in BUILT_IN)}
    assert {name.removeprefix("#/definitions/") for name in _references(found)} <= found.keys()
    assert found["io.k8s.api.core.v1.Pod"]["properties"]["spec"]["$ref"] == "#/definitions/io.k8s.api.core.v1.PodSpec"
    assert found["io.k8s.apimachinery.pkg.util.intstr.IntOrString"]["type"] == "string"


def test_version_2_follows_a_definition_and_accepts_what_it_cannot_express() -> None:
    text, preserves = {"type": "string"}, {"x-kubernetes-preserve-unknown-fields": True}
    record = {"type": "object", "properties": {"a": text}}
    for given, expected in (
        ({**text, "enum": ["x"], "default": "x", "anyOf": [{"pattern": "x"}]}, {**text, "enum": ["x"]}),
        ({**record, **preserves}, preserves),
        ({**record, "nullable": True}, {}),
        ({"type": "array", "items": text, **preserves}, preserves),
        (
            {"type": "object", "required": ["a", "b"], "properties": {"a": text, "b": {**text, "nullable": True}}},
            {"type": "object", "required": ["a"], "properties": {"a": text, "b": {}}},
        ),
    ):
        assert v2_definitions(tab(f=given))["org.example.v1.Tab"]["properties"]["spec"]["properties"]["f"] == expected


async def test_kubectl_before_1_27_reads_the_fields_and_the_parameters_of_a_patch() -> None:
    accept = {"Accept": "application/com.github.proto-openapi.spec.v2@v1.0+protobuf"}
    async with Site() as site, site.http.get(site.url("/openapi/v2?timeout=32s"), headers=accept) as answer:
        assert "@" not in answer.headers["Content-Type"], "kubectl cannot read that"
        document = Document.FromString(await answer.read())
        assert duplicates(Document.DESCRIPTOR, await answer.read()) == []
    patch = {path.name: path.value.patch for path in document.paths.path}["/api/v1/namespaces/{namespace}/pods/{name}"]
    assert json.loads(patch.vendor_extension[0].value.yaml) == {"group": "", "version": "v1", "kind": "Pod"}
    names = {one.parameter.non_body_parameter.query_parameter_sub_schema.name for one in patch.parameters}
    assert names == {"dryRun", "fieldValidation"}
    spec = {one.name: one.value for one in document.definitions.additional_properties}["io.k8s.api.core.v1.PodSpec"]
    containers = {one.name: one.value for one in spec.properties.additional_properties}["containers"]
    assert (spec.required, containers.type.value) == (["containers"], ["array"])
    assert {one.name: one.value.yaml for one in containers.vendor_extension}["x-kubernetes-patch-merge-key"] == '"name"'


def test_a_custom_kind_has_the_standard_descriptions_of_its_common_fields() -> None:
    schema = custom({"type": "object", "properties": {"apiVersion": {"type": "string"}}})
    found = schemas("example.org/v1", [dataclasses.replace(tab(), schema=lambda: schema)])["org.example.v1.Tab"]
    assert found["properties"]["metadata"]["description"].startswith("Standard object's metadata")
    assert found["properties"]["apiVersion"]["description"].startswith("APIVersion defines")


def test_version_2_describes_a_kind_with_unknown_fields_as_any_object() -> None:
    schema = custom({"type": "object", "x-kubernetes-preserve-unknown-fields": True, "required": ["spec"]})
    found = v2_definitions(dataclasses.replace(tab(), schema=lambda: schema))["org.example.v1.Tab"]
    assert found.keys() == {"type", "x-kubernetes-group-version-kind"}


def test_no_document_has_an_empty_collection_that_go_clients_would_drop() -> None:
    """Regression: the groups of reviews had no schemas, so `kubectl explain tokenreviews` failed too."""
    kinds = ServedKinds()
    for path in index(kinds)["paths"]:
        text = json.dumps(document(kinds, path))
        assert set(re.findall(r'"([^" ]+)": (?:\{\}|\[\])', text)) == {"schema"}, path


def test_the_storage_version_hash_follows_the_stored_version() -> None:
    kinds = ServedKinds()
    kinds.set_custom([tab(), dataclasses.replace(tab(), api_version="example.org/v2")])

    def hashes(api_version: str) -> dict[str, str | None]:
        return {row["name"]: row.get("storageVersionHash") for row in resources(kinds, api_version)["resources"]}

    core = hashes("v1")
    assert (core["pods"], core["pods/status"], core["bindings"]) == ("xPOwRZ+Yhw8=", None, None)
    assert hashes("events.k8s.io/v1")["events"] == core["events"]
    assert hashes("example.org/v2") == hashes("example.org/v1")
