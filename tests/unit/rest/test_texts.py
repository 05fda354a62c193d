"""The JSON text of an object is created once for each version."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping

import pytest
from google.protobuf.message import Message

from controlplane.api.codec import from_dict
from controlplane.api.kinds import ServedKinds
from controlplane.base.clock import ManualClock, SystemClock
from controlplane.kube.encoding.presence import has_presence
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Pod
from controlplane.pb.k8s.runtime_pb2 import Unknown
from controlplane.rest import tables
from controlplane.rest.bodies import PROTOBUF
from controlplane.rest.negotiation import ResponseForm
from controlplane.rest.tables import ObjectTexts

KINDS = ServedKinds()
ROWS = ResponseForm("Table", "meta.k8s.io/v1", include="None")
MAPS, PODS = KINDS.of_resource("configmaps"), KINDS.of_resource("pods")


def settings(value: str = "b", uid: str = "1") -> bytes:
    made = ConfigMap(data={"a": value})
    made.metadata.uid = uid
    return made.SerializeToString(deterministic=True)


def test_a_version_is_written_once_and_a_change_anew():
    texts = ObjectTexts(SystemClock())
    first = texts.whole(MAPS, settings(), 5)
    assert texts.whole(MAPS, settings(), 5) is first
    assert json.loads(texts.whole(MAPS, settings("c"), 6))["data"] == {"a": "c"}


def test_what_a_restore_puts_in_place_of_a_version_is_not_taken_for_it():
    """After a restore, the cluster continues its revisions from the restored state, so two objects can have the same
    revision."""
    texts = ObjectTexts(SystemClock())
    texts.whole(MAPS, settings("b"), 5)
    assert json.loads(texts.whole(MAPS, settings("c"), 5))["data"] == {"a": "c"}


def test_who_reads_what_was_written_gets_the_text_of_the_answer():
    texts = ObjectTexts(SystemClock())
    written = ConfigMap.FromString(settings())
    written.metadata.resourceVersion = "5"
    assert texts.written(MAPS, written) is texts.whole(MAPS, settings(), 5)


def test_a_dry_run_says_of_no_version():
    texts = ObjectTexts(SystemClock())
    assert "resourceVersion" not in json.loads(texts.written(MAPS, ConfigMap.FromString(settings())))["metadata"]


def test_the_oldest_texts_go_when_there_is_no_more_room():
    texts = ObjectTexts(SystemClock(), bytes_max=1_500)
    kept = [texts.whole(MAPS, settings(uid=str(uid)), 1) for uid in range(5)]
    assert texts.whole(MAPS, settings(uid="4"), 1) is kept[4]
    assert texts.whole(MAPS, settings(uid="0"), 1) is not kept[0]


async def test_ages_go_on_in_a_row_that_was_made_before():
    clock = ManualClock()
    texts, pod = ObjectTexts(clock), Pod()
    now_s = clock.wall_ms() // 1000
    pod.metadata.name, pod.metadata.creationTimestamp.seconds = "web", now_s - 60
    status = pod.status.containerStatuses.add(restartCount=2)
    status.lastState.terminated.finishedAt.seconds = now_s - 30
    raw = pod.SerializeToString(deterministic=True)

    async def cells() -> list[str]:
        table = json.loads(await texts.one(ResponseForm("Table", "meta.k8s.io/v1", include="None"), PODS, raw, 5))
        return table["rows"][0]["cells"][:5]

    assert await cells() == ["web", "0/0", "Pending", "2 (30s ago)", "60s"]
    clock.advance(300)
    assert await cells() == ["web", "0/0", "Pending", "2 (5m30s ago)", "6m"]


async def test_the_answer_to_a_write_is_made_of_its_draft(monkeypatch):
    expected, texts = ObjectTexts(SystemClock()).whole(MAPS, settings(), 5), ObjectTexts(SystemClock())
    texts.draft_soon(MAPS, settings())
    await asyncio.sleep(0.01)
    monkeypatch.delattr(tables, "shown")
    assert texts.whole(MAPS, settings(), 5) == expected


async def test_a_write_that_is_answered_first_gets_no_draft(monkeypatch):
    shown, texts = [], ObjectTexts(SystemClock())
    monkeypatch.setattr(tables, "shown", lambda obj: shown.append(obj.metadata.resourceVersion) or {})
    texts.draft_soon(MAPS, settings())
    texts.whole(MAPS, settings(), 5)
    await asyncio.sleep(0.01)
    assert shown == ["5"]


async def test_data_that_looks_like_the_version_of_a_draft_stays_as_it_is():
    kind, texts = KINDS.of_resource("controllerrevisions"), ObjectTexts(SystemClock())
    revision = kind.new_object("default", "a")
    set_fields(revision, {"data": {"resourceVersion": "-1"}})
    texts.draft_soon(kind, revision.SerializeToString())
    await asyncio.sleep(0.01)
    answer = json.loads(texts.whole(kind, revision.SerializeToString(), 5))
    assert (answer["data"], answer["metadata"]["resourceVersion"]) == ({"resourceVersion": "-1"}, "5")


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


@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind.is_typed], ids=lambda kind: kind.kind)
async def test_protobuf_has_the_same_defaults_as_json(kind):
    texts, raw = ObjectTexts(SystemClock()), with_empty_parts(kind.message()).SerializeToString()
    as_protobuf = await texts.one(ResponseForm(content_type=PROTOBUF), kind, raw, 5)
    of_json = from_dict(json.loads(texts.whole(kind, raw, 5)))
    assert in_go(kind.message.FromString(Unknown.FromString(as_protobuf[4:]).raw)) == in_go(of_json)


@pytest.mark.parametrize("form", ["", "PartialObjectMetadata"])
async def test_a_stored_field_of_the_wrong_type_is_left_out_of_protobuf(form):
    """Go clients would refuse the whole list."""
    texts, form = ObjectTexts(SystemClock()), ResponseForm(form, "meta.k8s.io/v1" if form else "", PROTOBUF)
    number_as_name = b"\x0a\x02\x08\x01"
    assert await texts.one(form, MAPS, settings() + number_as_name, 5) == await texts.one(form, MAPS, settings(), 5)
