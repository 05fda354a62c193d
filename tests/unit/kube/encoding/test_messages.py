"""Clients written in Go send every built-in kind in protobuf. The messages must have every field of the schemas."""

from __future__ import annotations

import pytest
from google.protobuf.descriptor import Descriptor

from controlplane.api.codec import as_answered
from controlplane.api.registry import BUILT_IN, Kind
from controlplane.kube.encoding.envelope import message_of, unpacked
from controlplane.kube.encoding.presence import is_inlined
from controlplane.kube.encoding.schema import Schema, published
from controlplane.pb.k8s.apps_v1_pb2 import ControllerRevision
from tests.unit.kube.encoding.envelope_support import envelope

#: The client library for these definitions sends JSON.
ONLY_JSON = {"CustomResourceDefinition"}
#: Messages that lack the volume sources that are not served.
PARTIAL = {"VolumeSource"}


def _fields(message: Descriptor) -> dict[str, Descriptor | None]:
    """Map the JSON name of each field to the message of its values. Inlined messages are resolved."""
    found: dict[str, Descriptor | None] = {}
    for one in message.fields:
        inner = one.message_type
        if inner is not None and inner.GetOptions().map_entry:
            inner = inner.fields_by_name["value"].message_type
        found |= _fields(inner) if is_inlined(one) and inner is not None else {one.json_name: inner}
    return found


def _missing(schema: Schema, message: Descriptor, seen: set[str]) -> set[str]:
    """Return the fields of a schema, and of its nested objects, that the message lacks."""
    if message.full_name in seen:
        return set()
    seen.add(message.full_name)
    fields = _fields(message)
    partial = any(one.message_type is not None and one.message_type.name in PARTIAL for one in message.fields)
    properties = schema.node.get("properties", {}).keys() - {"apiVersion", "kind"}
    lacking = {f"{message.name}.{name}" for name in properties - fields.keys()}
    missing = set() if partial or message.name in PARTIAL else lacking
    for name in properties & fields.keys():
        value, inner = schema.field(name), fields[name]
        while value is not None and not value.node.get("properties"):
            value = value.items or value.field("")
        if value is not None and inner is not None:
            missing |= _missing(value, inner, seen)
    return missing


@pytest.mark.parametrize("kind", BUILT_IN, ids=lambda kind: f"{kind.api_version}/{kind.kind}")
def test_the_message_of_a_kind_has_the_fields_of_its_schema(kind: Kind) -> None:
    message, schema = message_of(kind.api_version, kind.kind), published(kind.api_version, kind.kind)
    if kind.kind in ONLY_JSON:
        assert message is None
        return
    assert message is not None
    assert schema is not None
    assert _missing(schema, message, set()) == set()


@pytest.mark.parametrize("kind", BUILT_IN, ids=lambda kind: f"{kind.api_version}/{kind.kind}")
def test_an_answer_has_only_fields_of_the_schema(kind: Kind) -> None:
    """Otherwise, ``kubectl replace`` cannot send back what it got, because it refuses unknown fields."""
    schema = published(kind.api_version, kind.kind)
    assert schema is not None
    assert as_answered(kind.new_object()).keys() <= schema.node["properties"].keys()


def test_a_revision_contains_the_object_that_it_records() -> None:
    revision = ControllerRevision(revision=3)
    revision.data.raw = b'{"spec":{"template":{"a":[1]}}}'
    said = unpacked(envelope("apps/v1", "ControllerRevision", revision.SerializeToString()))
    assert (said["revision"], said["data"]) == (3, {"spec": {"template": {"a": [1]}}})
