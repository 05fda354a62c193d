"""Answers that are written from an encoded message equal those that are computed field by field."""

from __future__ import annotations

import json
import random
from typing import Any

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from controlplane.api.codec import as_answered, as_answered_text, message_class
from controlplane.api.registry import built_in
from controlplane.kube.encoding import answer_texts
from controlplane.kube.encoding.answer_messages import answer_bytes
from controlplane.kube.encoding.answer_texts import answer_text
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.presence import implied
from controlplane.kube.kinds import built_in_kinds
from controlplane.pb.k8s.core_v1_pb2 import Pod

TEXTS = ("", "a", "b", 'quote" \\ \n \x7f', "größe 😀", "x" * 200)
JSON_TEXTS = (b"", b"{}", b'{"f:a":{}}', b'{"k:{\\"a\\":1}":{".":{}}}', b'{ "b": [1.0, "\\u00e9"] }')


def scalar(field: FieldDescriptor, rand: random.Random) -> Any:
    if field.type == FieldDescriptor.TYPE_BYTES:
        return rand.choice(JSON_TEXTS)
    if field.type == FieldDescriptor.TYPE_STRING:
        return rand.choice(TEXTS)
    if field.type == FieldDescriptor.TYPE_DOUBLE:
        return rand.choice((0.0, 1.0, -2.5))
    return rand.random() < 0.5 if field.type == FieldDescriptor.TYPE_BOOL else rand.choice((0, 1, -1, 300, 1 << 30))


def fill(message: Any, rand: random.Random, depth: int = 0) -> Any:
    message.SetInParent()
    for field in message.DESCRIPTOR.fields:
        if rand.random() > 0.9 / (1 + depth / 2) or depth > 7:
            continue
        value, kind = getattr(message, field.name), field.message_type
        if kind is not None and kind.GetOptions().map_entry:
            of_values = kind.fields_by_name["value"]
            for key in rand.sample(TEXTS, 2):
                if of_values.message_type is None:
                    value[key] = scalar(of_values, rand)
                else:
                    fill(value[key], rand, depth + 2)
        elif field.is_repeated:
            for _ in range(rand.randint(1, 2)):
                value.append(scalar(field, rand)) if kind is None else fill(value.add(), rand, depth + 1)
        elif kind is None:
            setattr(message, field.name, scalar(field, rand))
        else:
            fill(value, rand, depth + 1)
    return message


def expected(message: Any) -> bytes:
    return json.dumps(answer_json(message), separators=(",", ":")).encode()


@pytest.mark.parametrize("seed", range(3))
def test_random_objects_of_all_kinds_have_the_text_of_their_values(seed: int) -> None:
    rand = random.Random(seed)
    for kind in [message_class(built_in(*names)) for names in built_in_kinds()] * 3:
        message = fill(kind(), rand)
        assert answer_text(message) == expected(message)


def with_implied_values(message: Any) -> Any:
    if message.DESCRIPTOR.name == "Quantity":
        message.string = message.string or "0"
    if message.DESCRIPTOR.name == "PodSpec":
        message.securityContext.SetInParent()
    for field in () if message.DESCRIPTOR.name == "JSONSchemaProps" else message.DESCRIPTOR.fields:
        value, kind = getattr(message, field.name), field.message_type
        if implied(field) is not None and not value:
            setattr(message, field.name, implied(field))
        elif kind is not None and field.is_repeated:
            for item in value.values() if kind.GetOptions().map_entry else value:
                if isinstance(item, Message):
                    with_implied_values(item)
        elif kind is not None and message.HasField(field.name):
            if kind.name in ("Time", "MicroTime") and not value.seconds and not value.nanos:
                message.ClearField(field.name)
            else:
                with_implied_values(value)
    return message


@pytest.mark.parametrize("seed", range(3))
def test_random_objects_of_all_kinds_get_their_implied_values_in_protobuf(seed: int) -> None:
    rand = random.Random(seed)
    for kind in [message_class(built_in(*names)) for names in built_in_kinds()] * 3:
        message = fill(kind(), rand)
        assert answer_bytes(message) == with_implied_values(message).SerializeToString(deterministic=True)


def test_an_answer_has_the_values_of_the_object_and_no_key_twice() -> None:
    for kind in [one.message for names in built_in_kinds() if (one := built_in(*names)).is_typed]:
        values = json.dumps(as_answered(kind(metadata={"name": "a"})))
        text = as_answered_text(kind(metadata={"name": "a"}))
        assert json.loads(text, object_pairs_hook=sorted) == json.loads(values, object_pairs_hook=sorted)
        assert text.startswith(b'{"apiVersion":')  # lists cut off the beginning of their items


def test_unknown_fields_and_text_that_is_not_utf8_are_written_as_before() -> None:
    pod = Pod.FromString(b"\x0a\x09\x0a\x02\xff\xfe\xfa\x06\x02ab" + b"\x12\x02\x18\x01" + b"\xfb\x06\xfc\x06")
    assert answer_text(pod) == expected(pod)


def test_the_remembered_texts_have_a_limited_size() -> None:
    for number in range(40_000):
        answer_text(Pod(metadata={"name": f"{number // 2:0250}", "uid": str(number)}))
    remembered = [one for writer in answer_texts._WRITERS.values() for one in writer.remembered.items()]
    assert 0 < sum(len(encoded) + len(known.text) for encoded, known in remembered) < 4 * 1024 * 1024
