"""Objects in the formats that HTTP clients request."""

from __future__ import annotations

import json
from collections.abc import Mapping

import pytest
from google.protobuf.message import Message

from controlplane.api.codec import from_dict
from controlplane.api.kinds import ServedKinds
from controlplane.api.stored.versions import Stored
from controlplane.base.clock import ManualClock, SystemClock
from controlplane.kube.encoding.presence import has_presence
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Pod
from controlplane.pb.k8s.runtime_pb2 import Unknown
from controlplane.rest.bodies import PROTOBUF
from controlplane.rest.negotiation import WHOLE, ResponseForm
from controlplane.rest.tables import ObjectTexts

KINDS = ServedKinds()
ROWS = ResponseForm("Table", "meta.k8s.io/v1", include="None")
MAPS, PODS = KINDS.of_resource("configmaps"), KINDS.of_resource("pods")


def settings(value: str = "b", uid: str = "1") -> bytes:
    made = ConfigMap(data={"a": value})
    made.metadata.uid = uid
    return made.SerializeToString(deterministic=True)


async def test_a_version_is_encoded_once():
    texts, stored = ObjectTexts(SystemClock()), Stored(MAPS, b"", settings(), 5)
    assert await texts.one(WHOLE, stored) is await texts.one(WHOLE, stored)


async def test_the_answer_to_a_dry_run_has_no_resource_version():
    text = await ObjectTexts(SystemClock()).one(WHOLE, Stored(MAPS, b"", settings(), 0))
    assert "resourceVersion" not in json.loads(text)["metadata"]


async def test_ages_go_on_in_a_row_that_was_made_before():
    clock = ManualClock()
    texts, pod = ObjectTexts(clock), Pod()
    now_s = clock.wall_ms() // 1000
    pod.metadata.name, pod.metadata.creationTimestamp.seconds = "web", now_s - 60
    status = pod.status.containerStatuses.add(restartCount=2)
    status.lastState.terminated.finishedAt.seconds = now_s - 30
    stored = Stored.of(PODS, pod)

    async def cells() -> list[str]:
        table = json.loads(await texts.one(ROWS, stored))
        return table["rows"][0]["cells"][:5]

    assert await cells() == ["web", "0/0", "Pending", "2 (30s ago)", "60s"]
    clock.advance(300)
    assert await cells() == ["web", "0/0", "Pending", "2 (5m30s ago)", "6m"]


def with_empty_parts(message):
    """Add one empty message to every field that can contain messages."""
    message.SetInParent()
    for field in message.DESCRIPTOR.fields:
        if field.message_type is None or field.name == "fieldsV1":
            continue
        value = getattr(message, field.name)
        if not field.message_type.GetOptions().map_entry:
            with_empty_parts(value.add() if field.is_repeated else value)
        elif field.message_type.fields_by_name["value"].message_type is not None:
            with_empty_parts(value["key"])
    return message


def in_go(value):
    """The fields that differ from Go's zero values."""
    if isinstance(value, str | bytes | int):
        return value
    if isinstance(value, Mapping):
        return {key: in_go(item) for key, item in value.items()}
    if not isinstance(value, Message):
        return [in_go(item) for item in value]
    fields = ((field, in_go(item)) for field, item in value.ListFields())
    return {field.name: item for field, item in fields if item or has_presence(field)}


@pytest.mark.parametrize("kind", [kind for kind in KINDS if not kind.is_json], ids=lambda kind: kind.kind)
async def test_protobuf_has_the_same_defaults_as_json(kind):
    texts, raw = ObjectTexts(SystemClock()), with_empty_parts(kind.message()).SerializeToString()
    as_protobuf = await texts.one(ResponseForm(content_type=PROTOBUF), Stored(kind, b"", raw, 5))
    of_json = from_dict(json.loads(await texts.one(WHOLE, Stored(kind, b"", raw, 5))))
    assert in_go(kind.message.FromString(Unknown.FromString(as_protobuf[4:]).raw)) == in_go(of_json)


@pytest.mark.parametrize("form", ["", "PartialObjectMetadata"])
async def test_a_stored_field_of_the_wrong_type_is_left_out_of_protobuf(form):
    """Go clients would refuse the whole list."""
    texts, form = ObjectTexts(SystemClock()), ResponseForm(form, "meta.k8s.io/v1" if form else "", PROTOBUF)
    number_as_name = b"\x0a\x02\x08\x01"
    mistyped, valid = Stored(MAPS, b"", settings() + number_as_name, 5), Stored(MAPS, b"", settings(), 5)
    assert await texts.one(form, mistyped) == await texts.one(form, valid)
