"""The tree of a schema, and Kubernetes' published schemas."""

from __future__ import annotations

from controlplane.api.kinds import BUILT_IN
from controlplane.kube.encoding.schema import Schema, custom, definition, published, published_kinds


def at(path: str, api_version: str = "v1", kind: str = "Pod") -> Schema:
    """The schema at a path such as ``spec.containers.*.ports``, where the star stands for a list item."""
    found = published(api_version, kind)
    for name in path.split("."):
        assert found is not None, path
        found = found.items if name == "*" else found.field(name)
    assert found is not None, path
    return found


def test_every_kind_that_is_served_has_its_schema() -> None:
    assert [
        f"{kind.api_version}/{kind.kind}" for kind in BUILT_IN if published(kind.api_version, kind.kind) is None
    ] == []
    assert published("v1", "Nope") is None


def test_references_are_followed_also_where_they_lead_back() -> None:
    crd = ("apiextensions.k8s.io/v1", "CustomResourceDefinition")
    schema = at("spec.versions.*.schema.openAPIV3Schema", *crd)
    inner = schema.field("properties")
    assert inner is not None
    deep = inner.field("any")
    assert deep is not None
    assert (deep.type, deep.node["properties"].keys()) == ("object", schema.node["properties"].keys())


def test_a_lists_items_are_named_as_kubernetes_names_them() -> None:
    ports = at("spec.containers.*.ports")
    assert (ports.type, ports.list_type, ports.list_keys) == ("array", "map", ("containerPort", "protocol"))
    assert (ports.merges, ports.merge_key) == (True, "containerPort")
    assert ports.items is not None
    assert ports.items.defaults == {"protocol": "TCP"}
    assert at("spec.tolerations").list_type == "atomic"
    assert not at("spec.tolerations").merges
    finalizers = at("metadata.finalizers")
    assert (finalizers.list_type, finalizers.merges, finalizers.merge_key) == ("set", True, "")


def test_a_schema_says_how_its_objects_are_merged() -> None:
    assert at("spec.nodeSelector").atomic
    assert at("spec.selector", "apps/v1", "Deployment").atomic
    assert at("spec.strategy", "apps/v1", "Deployment").retains_keys
    assert at("metadata.managedFields.*.fieldsV1").preserves_unknown
    labels = at("metadata.labels")
    assert (labels.atomic, labels.field("any").type) == (False, "string")  # type: ignore[union-attr]


def test_a_value_may_be_of_several_types() -> None:
    assert at("spec.containers.*.livenessProbe.httpGet.port").types == ("string", "integer")
    assert at("spec.containers.*.resources.limits.cpu").types == ("string", "number")
    assert Schema({"x-kubernetes-int-or-string": True}).types == ("integer", "string")


def test_a_custom_kind_has_the_head_of_every_object() -> None:
    schema = custom({"type": "object", "properties": {"spec": {"type": "object"}}})
    for name in ("apiVersion", "kind"):
        field = schema.field(name)
        assert field is not None
        assert field.type == "string"
    meta = schema.field("metadata")
    assert meta is not None
    assert meta.field("labels") is not None
    assert schema.field("status") is None


def test_descriptions_and_credit_are_there() -> None:
    assert (
        "List of containers belonging to the pod"
        in definition("io.k8s.api.core.v1.PodSpec")["properties"]["containers"]["description"]
    )
    assert not [name for name in published_kinds().values() if "beta" in name or "alpha" in name]
