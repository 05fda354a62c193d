"""Stored bytes: Kubernetes' protobuf envelope, and responses that are assembled without parsing."""

from __future__ import annotations

import pytest

from controlplane.api.registry import KINDS, kind_of_resource
from controlplane.api.stored import storage
from controlplane.kube.errors import ApiError
from controlplane.pb.etcd.kv_pb2 import KeyValue
from controlplane.pb.k8s.runtime_pb2 import Unknown
from controlplane.pb.quarterdeck.v1 import api_pb2
from tests.unit.api.support import pod
from tests.wire_format import duplicates

PODS = kind_of_resource("pods")


def test_keys_are_where_kubernetes_keeps_objects() -> None:
    assert storage.storage_key(PODS, "default", "a") == b"/registry/pods/default/a"
    assert storage.storage_key(kind_of_resource("nodes"), "", "n") == b"/registry/minions/n"
    prefix = storage.prefix_of(PODS, "default")
    assert (prefix, storage.prefix_end(prefix)) == (b"/registry/pods/default/", b"/registry/pods/default0")
    assert storage.name_in_key(PODS, b"/registry/pods/default/a") == ("default", "a")
    assert storage.name_in_key(kind_of_resource("nodes"), b"/registry/minions/n") == ("", "n")
    # a key of earlier releases
    assert storage.name_in_key(kind_of_resource("nodes"), b"/registry/nodes/n") == ("", "n")


def test_the_envelope_is_that_of_kubernetes() -> None:
    made = pod("a")
    made.metadata.resourceVersion = "7"
    value, raw = storage.encode(PODS, made)
    assert value.startswith(b"k8s\0")
    unknown = Unknown.FromString(value[4:])
    assert (unknown.typeMeta.apiVersion, unknown.typeMeta.kind) == ("v1", "Pod")
    assert unknown.raw == raw == storage.raw_message(PODS, b"k", value)
    assert not storage.decode(PODS, raw, 9).metadata.HasField("selfLink")
    assert storage.decode(PODS, raw, 9).metadata.resourceVersion == "9"


def test_another_writers_envelope_is_read_too() -> None:
    raw = pod("a").SerializeToString()
    unknown = Unknown(raw=raw, contentType="x")
    unknown.typeMeta.kind = "Pod"
    assert storage.raw_message(PODS, b"k", b"k8s\0" + unknown.SerializeToString()) == raw


@pytest.mark.parametrize("damage", ["cut", "kind", "magic"])
def test_a_damaged_value_is_an_error_that_names_its_key(damage: str) -> None:
    value, _ = storage.encode(PODS, pod("a"))
    if damage == "cut":
        value = value[:-20]
    elif damage == "kind":
        value = value.replace(b"\x03Pod", b"\x03Pot")
    else:
        value = b"x" + value
    with pytest.raises(ApiError, match="the value stored at /k is not a valid Pod"):
        storage.raw_message(PODS, b"/k", value)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.resource)
def test_answers_are_assembled_as_protobuf_would_write_them(kind: object) -> None:
    assert kind in KINDS
    row = next(row for row in KINDS if row is kind)
    obj = row.message()
    obj.metadata.name = "a" * 200
    obj.metadata.labels["k"] = "v"
    _, raw = storage.encode(row, obj)
    obj.metadata.resourceVersion = "123456789"
    item = storage.object_bytes(row, raw, 123456789)
    wrapped = api_pb2.Object()
    getattr(wrapped, row.field).CopyFrom(obj)
    assert api_pb2.Object.FromString(item) == wrapped
    assert duplicates(api_pb2.Object.DESCRIPTOR, item) == []
    listed = api_pb2.ListResponse.FromString(storage.list_response_bytes([item, item], 5, "token", 3))
    assert list(listed.items) == [wrapped, wrapped]
    assert (listed.resource_version, listed.continue_token, listed.remaining_item_count) == ("5", "token", 3)
    event = api_pb2.WatchEvent.FromString(storage.watch_event_bytes(api_pb2.WatchEvent.DELETED, item, 77))
    assert (event.type, event.object, event.resource_version) == (api_pb2.WatchEvent.DELETED, wrapped, "77")


def test_answers_have_each_field_once_even_if_the_stored_value_repeats_it() -> None:
    """protobufjs keeps only the last copy of a field, so a Node client got objects without names."""
    first, second = pod("a"), PODS.message()
    first.metadata.resourceVersion = "3"
    first.metadata.labels["k"], second.metadata.labels["k"] = "old", "new"
    first.spec.nodeName, second.spec.nodeName = "old", "new"
    stored = Unknown(raw=first.SerializeToString() + second.SerializeToString())
    stored.typeMeta.kind = "Pod"
    kv = KeyValue(key=b"/registry/pods/default/a", value=b"k8s\0" + stored.SerializeToString())
    item = storage.object_bytes(PODS, storage.read(PODS, kv), 9)
    assert duplicates(api_pb2.Object.DESCRIPTOR, item) == []
    assert api_pb2.Object.FromString(item).pod == storage.decode(PODS, stored.raw, 9)


def test_reading_returns_the_bytes_that_were_encoded() -> None:
    """A write compares them to find out whether it changes the object."""
    made = pod("a")
    made.metadata.labels.update({f"k{number}": "v" for number in range(20)})
    made.spec.securityContext.supplementalGroups.extend([1, 2])
    value, raw = storage.encode(PODS, made)
    assert storage.read(PODS, KeyValue(key=b"/registry/pods/default/a", value=value)) == raw


@pytest.mark.parametrize(("field", "is_kept"), [(b"\xf8\x7f\x01", True), (b"\x08\x01", False)], ids=["new", "mistyped"])
@pytest.mark.parametrize("place", ["", "metadata", "spec"])
def test_unknown_fields_are_passed_on_unless_they_have_a_known_number(place: str, field: bytes, is_kept: bool) -> None:
    """protobufjs would read the number in field 1 as a length, and fail on the whole list."""
    made = pod("a")
    _, plain = storage.encode(PODS, made)
    (getattr(made, place) if place else made).MergeFromString(field)
    value, raw = storage.encode(PODS, made)
    assert raw != plain
    assert storage.read(PODS, KeyValue(key=b"/registry/pods/default/a", value=value)) == (raw if is_kept else plain)
