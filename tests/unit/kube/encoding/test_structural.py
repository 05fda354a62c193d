"""Applying a schema to plain values: unknown fields, defaults, and bounded error messages in Kubernetes' words."""

from __future__ import annotations

import copy
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.kube.encoding.schema import Schema, custom, published
from controlplane.kube.encoding.structural import check, with_defaults

Json = dict[str, Any]


def spec(**properties: Json) -> Schema:
    """The schema of an object with these fields."""
    return Schema({"type": "object", "properties": properties})


def said(schema: Schema, values: Any) -> list[str]:
    return [f"{cause.field}: {cause.message}" for cause in check(schema, values)]


def completed(schema: Schema, values: Any) -> tuple[Any, tuple[str, ...]]:
    """The values with their defaults, and the paths of the unknown fields."""
    unknown: list[str] = []
    return with_defaults(schema, values, unknown), tuple(unknown)


TEXT: Json = {"type": "string"}
WHOLE: Json = {"type": "integer"}
EITHER: Json = {"x-kubernetes-int-or-string": True, "anyOf": [WHOLE, TEXT]}


def test_unknown_fields_are_left_out_and_named() -> None:
    schema = spec(a=WHOLE, many={"type": "array", "items": {"type": "object", "properties": {"b": TEXT}}})
    values = {"a": 1, "x": 2, "many": [{"b": "1"}, {"b": "2", "c": {"d": 1}}]}
    before = copy.deepcopy(values)
    checked = completed(schema, values)
    assert checked == ({"a": 1, "many": [{"b": "1"}, {"b": "2"}]}, ("x", "many[1].c"))
    assert values == before


def test_unknown_fields_stay_where_the_schema_says_so_but_not_below_fields_that_it_has() -> None:
    schema = Schema(
        {
            "type": "object",
            "x-kubernetes-preserve-unknown-fields": True,
            "properties": {"known": {"type": "object", "properties": {"a": WHOLE}}},
        }
    )
    checked = completed(schema, {"known": {"a": 1, "x": 1}, "y": {"z": None}})
    assert checked == ({"known": {"a": 1}, "y": {"z": None}}, ("known.x",))


def test_defaults_are_filled_in_also_in_defaults_and_in_lists() -> None:
    port = {"type": "object", "properties": {"protocol": {**TEXT, "default": "TCP"}, "port": WHOLE}}
    schema = spec(
        ports={"type": "array", "items": port},
        tls={"type": "object", "default": {}, "properties": {"on": {"type": "boolean", "default": False}}},
        none={"type": "object", "properties": {"x": {**WHOLE, "default": 1}}},
    )
    assert with_defaults(schema, {"ports": [{"port": 1}]}) == {
        "ports": [{"port": 1, "protocol": "TCP"}],
        "tls": {"on": False},
    }


def test_null_in_a_map_of_a_built_in_kind_is_the_empty_string() -> None:
    """Regression: the key was dropped, so that the selector matched every pod."""
    policy = published("networking.k8s.io/v1", "NetworkPolicy")
    assert policy is not None
    found = with_defaults(policy, {"spec": {"podSelector": {"matchLabels": {"app": None}}, "ingress": None}})
    assert found == {"spec": {"podSelector": {"matchLabels": {"app": ""}}}}


def test_null_is_no_value_unless_the_schema_takes_it() -> None:
    schema = spec(a={**WHOLE, "default": 1}, b=WHOLE, c={**WHOLE, "nullable": True, "default": 2})
    values = {"a": None, "b": None, "c": None}
    assert (with_defaults(schema, values), check(schema, values)) == ({"a": 1, "c": None}, [])
    assert said(Schema({"type": "array", "items": WHOLE}), [None]) == [
        '[0]: Invalid value: "null": [0] in body must be of type integer: "null"'
    ]


@pytest.mark.parametrize(
    ("schema", "right", "wrong", "fault"),
    [
        (WHOLE, [1, 1.0], "1", 'Invalid value: "string": x in body must be of type integer: "string"'),
        (WHOLE, [0], True, 'Invalid value: "boolean": x in body must be of type integer: "boolean"'),
        ({"type": "number"}, [1, 1.5], [], 'Invalid value: "array": x in body must be of type number: "array"'),
        (EITHER, [1, "25%"], 1.5, 'Invalid value: "number": x in body must be of type integer,string: "number"'),
        ({**WHOLE, "minimum": 1}, [1], 0, "Invalid value: 0: x in body should be greater than or equal to 1"),
        (
            {**WHOLE, "maximum": 3, "exclusiveMaximum": True}, [2], 3,
            "Invalid value: 3: x in body should be less than 3",
        ),
        ({**WHOLE, "multipleOf": 5}, [10], 7, "Invalid value: 7: x in body should be a multiple of 5"),
        ({"type": "number", "multipleOf": 0.1}, [0.3], 0.25, "0.25: x in body should be a multiple of 0.1"),
        ({"type": "number", "multipleOf": 2**31}, [0.0], 1.5, "1.5: x in body should be a multiple of 2147483648"),
        ({**TEXT, "enum": ["a", "b"]}, ["a"], "c", 'Unsupported value: "c": supported values: "a", "b"'),
        ({**TEXT, "pattern": "^a+$"}, ["aa"], "b", "Invalid value: \"b\": x in body should match '^a+$'"),
        ({**TEXT, "minLength": 2}, ["ab"], "a", 'Invalid value: "a": x in body should be at least 2 chars long'),
        ({**TEXT, "maxLength": 2}, ["ab"], "abc", "Too long: may not be more than 2 bytes"),
        (
            {"type": "array", "items": WHOLE, "minItems": 1}, [[1]], [],
            "Invalid value: 0: x in body should have at least 1 items",
        ),
        ({"type": "array", "items": WHOLE, "maxItems": 1}, [[1]], [1, 2], "Too many: 2: must have at most 1 items"),
        (
            {"type": "array", "items": TEXT, "x-kubernetes-list-type": "set"}, [["a", "b"]], ["a", "a"],
            'Duplicate value: "a"',
        ),
        (
            {"anyOf": [{"required": ["a"]}, {"required": ["b", "c"]}], "x-kubernetes-preserve-unknown-fields": True},
            [{"a": 1}, {"a": 1, "b": 2, "c": 3}], {},
            'Invalid value: "": "x" must validate at least one schema (anyOf)',
        ),
        (
            {"oneOf": [{"required": ["a"]}, {"required": ["b"]}], "x-kubernetes-preserve-unknown-fields": True},
            [{"a": 1}], {"a": 1, "b": 2},
            'Invalid value: "": "x" must validate one and only one schema (oneOf). Found 2 valid alternatives',
        ),
        ({**TEXT, "not": {"enum": ["a"]}}, ["b"], "a", 'Invalid value: "": "x" must not validate the schema (not)'),
        (
            {**TEXT, "allOf": [{"minLength": 1}, {"pattern": "b"}]}, ["b"], "a",
            "Invalid value: \"a\": x in body should match 'b'",
        ),
        (
            {**WHOLE, "format": "int32"}, [2**31 - 1], 2**31,
            'Invalid value: "": Checked value must be of type integer with format int32 in x',
        ),
    ],
)  # fmt: skip
def test_a_value_is_judged_in_the_words_of_kubernetes(schema: Json, right: list[Any], wrong: Any, fault: str) -> None:
    one = spec(x=schema)
    assert [said(one, {"x": value}) for value in right] == [[]] * len(right)
    assert said(one, {"x": wrong})[0].endswith(f": {fault}")  # the field's name precedes the message


def test_an_enum_tells_true_from_1_inside_lists_and_objects() -> None:
    one = spec(x={"x-kubernetes-preserve-unknown-fields": True, "enum": [[True], {"a": [0]}]})
    values = [True], {"a": [0]}, [1], {"a": [False]}
    assert [bool(said(one, {"x": value})) for value in values] == [False, False, True, True]


@pytest.mark.parametrize(
    ("form", "right", "wrong"),
    [
        ("byte", ["YQ=="], ["a", "?", ""]),
        ("cidr", ["10.0.0.0/8", "::/0"], ["10.0.0.0", "10.0.0.0/99"]),
        ("date", ["2024-02-29"], ["2023-02-29", "20240229"]),
        ("date-time", ["2024-01-01T00:00:00Z", "2024-01-01t00:00:00.123456789+01:00"], ["2024-01-01", "now"]),
        ("duration", ["0", "1h30m", "1.5s", "3 days"], ["1", "h", ""]),
        ("ipv4", ["10.0.0.1"], ["::1", "10.0.0"]),
        ("mac", ["00:00:5e:00:53:01"], ["00:00"]),
        ("uri", ["https://example.com/x", "/x"], ["x y", "x"]),
        ("uuid", ["6ba7b810-9dad-11d1-80b4-00c04fd430c8"], ["6ba7"]),
        ("email", ["a@example.com", "Alice <a@example.com>"], ["a", "a b@example.com"]),
        ("hostname", ["web", "web.example.com"], ["-web", "a..b", "a.1"]),
        ("k8s-short-name", ["web-1"], ["Web", "a.b"]),
        ("creditcard", ["4111-1111-1111-1111"], ["4111111111111112"]),
        ("unknown", ["whatever it is"], []),
    ],
)
def test_a_text_must_have_the_format_of_its_field(form: str, right: list[str], wrong: list[str]) -> None:
    schema = spec(x={**TEXT, "format": form})
    assert [text for text in right if said(schema, {"x": text})] == []
    assert [text for text in wrong if not said(schema, {"x": text})] == []


def test_lists_of_named_things_name_each_once() -> None:
    port = {"type": "object", "properties": {"port": WHOLE, "protocol": {**TEXT, "default": "TCP"}}}
    keys = {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["port", "protocol"]}
    ports = {"type": "array", "items": port, **keys}
    assert said(spec(ports=ports), {"ports": [{"port": 1}, {"port": 1, "protocol": "UDP"}, {"port": 1}]}) == [
        'ports[2]: Duplicate value: {"port": 1, "protocol": "TCP"}'
    ]


def test_a_custom_object_has_a_head_that_its_schema_does_not_speak_of() -> None:
    schema = custom(
        {
            "type": "object",
            "required": ["spec"],
            "properties": {"spec": {"type": "object"}, "metadata": {"properties": {"name": {"maxLength": 3}}}},
        }
    )
    head = {"apiVersion": "example.org/v1", "kind": "Thing"}
    fine = {**head, "metadata": {"name": "abc", "labels": {"a": "b"}}, "spec": {}}
    assert check(schema, fine) == check(schema, copy.deepcopy(fine))
    assert completed(schema, fine) == (fine, ())
    assert said(schema, {**head, "metadata": {"name": "abcd"}}) == [
        "spec: Required value",
        "metadata.name: Too long: may not be more than 3 bytes",
    ]


def test_an_embedded_object_has_a_head_too() -> None:
    embedded = {"x-kubernetes-embedded-resource": True, "x-kubernetes-preserve-unknown-fields": True}
    schema = spec(template={"type": "object", **embedded})
    template = {"kind": "Pod", "metadata": {"name": "a", "nope": 1}, "spec": {"x": 1}}
    values, unknown = completed(schema, {"template": template})
    assert unknown == ("template.metadata.nope",)
    assert values["template"]["metadata"] == {"name": "a"}


def test_embedded_metadata_is_judged_by_the_schema_of_kubernetes() -> None:
    schema = spec(inner={"type": "object", "x-kubernetes-embedded-resource": True})
    owner = {"apiVersion": "v1", "kind": "Pod", "name": "a"}
    meta = {"creationTimestamp": "today", "labels": {"a": None}, "ownerReferences": [owner]}
    fields = [fault.partition(":")[0] for fault in said(schema, {"inner": {"metadata": meta}})]
    assert fields == ["inner.metadata.creationTimestamp", "inner.metadata.ownerReferences[0].uid"]


def test_faults_are_counted_and_values_in_them_short() -> None:
    schema = Schema({"type": "array", "items": {**TEXT, "pattern": "^a$"}})
    found = check(schema, ["b" * 10_000] * 100)
    assert len(found) == 20
    assert max(len(cause.message) for cause in found) < 300


def test_what_takes_too_long_to_check_is_refused_soon() -> None:
    schema = Schema({"type": "array", "items": {**TEXT, "pattern": "(a|b)*a(a|b){900}c"}})
    (fault,) = said(schema, ["abbaababbbaabab" * 1_000] * 100)
    assert fault.startswith("<nil>: Forbidden: it takes too long to check: ")


def test_what_is_too_deep_is_refused() -> None:
    values: Any = 1
    for _ in range(900):
        values = [values]
    assert "takes too long" in said(Schema({"x-kubernetes-preserve-unknown-fields": True}), {"a": values})[0]


def test_large_defaults_that_apply_many_times_are_refused_soon() -> None:
    """Regression: such defaults would have expanded a small object to gigabytes."""
    large = {"type": "array", "items": WHOLE, "default": [1] * 10_000}
    schema = Schema({"type": "array", "items": {"type": "object", "properties": {"a": large}}})
    values = [{} for _ in range(100_000)]
    assert "takes too long" in said(schema, values)[0]
    assert with_defaults(schema, values) is values


def test_what_is_returned_can_be_changed() -> None:
    schema = spec(a={"type": "object", "x-kubernetes-preserve-unknown-fields": True, "default": {"b": {"c": 1}}})
    with_defaults(schema, {})["a"]["b"]["c"] = 2
    assert with_defaults(schema, {}) == {"a": {"b": {"c": 1}}}


VALUES: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.booleans() | st.integers(-3, 3) | st.floats(-2, 2) | st.text("ab", max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.sampled_from("abcd"), inner, max_size=3),
    max_leaves=8,
)
SCHEMAS: st.SearchStrategy[Any] = st.recursive(
    st.sampled_from(
        [
            *(TEXT, WHOLE, EITHER, {"type": "boolean"}, {"x-kubernetes-preserve-unknown-fields": True}),
            *({**TEXT, "default": "a", "pattern": "a"}, {**WHOLE, "default": 1, "minimum": 0, "nullable": True}),
        ]
    ),
    lambda inner: st.one_of(
        inner.map(lambda one: {"type": "array", "items": one, "maxItems": 2}),
        inner.map(lambda one: {"type": "object", "additionalProperties": one}),
        st.dictionaries(st.sampled_from("abc"), inner, max_size=3).map(
            lambda fields: {"type": "object", "properties": fields, "required": sorted(fields)[:1]}
        ),
    ),
    max_leaves=6,
)


@given(SCHEMAS, VALUES)
def test_what_was_completed_is_complete_and_judged_the_same(schema: Json, values: Any) -> None:
    once = with_defaults(Schema(schema), values)
    assert completed(Schema(schema), once) == (once, ())
    assert check(Schema(schema), once) == check(Schema(schema), values)
