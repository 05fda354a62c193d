"""Validation rules in CustomResourceDefinitions: their results for objects and changes, and the messages for wrong
rules.

The messages are those of a kube-apiserver 1.34.
"""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.cel.program import Program
from controlplane.api.codec import read_object
from controlplane.api.extensions.custom_resources import kinds_of
from controlplane.api.extensions.custom_rules import rules_of
from controlplane.api.extensions.custom_schema import check_custom_schema
from controlplane.api.registry import Kind
from controlplane.kube.encoding.jsonpb import FAULTS_MAX
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.errors import ApiError, InvalidError
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured
from tests.unit.api.extensions.custom_resources_support import definition, version
from tests.unit.api.extensions.definitions import defaulted_definition
from tests.unit.api.support import Cluster, within

Json = dict[str, Any]
TEXT: Json = {"type": "string"}
NUMBER: Json = {"type": "integer"}


def ruled(node: Json, *rules: str | Json) -> Json:
    return {**node, "x-kubernetes-validations": [{"rule": one} if isinstance(one, str) else one for one in rules]}


def rule(text: str, **said: Any) -> Json:
    return {"rule": text, **said}


LIST_MAP = {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]}
PROPERTIES: Json = {
    "low": NUMBER,
    "high": NUMBER,
    "a": TEXT,
    "b": TEXT,
    "needed": TEXT,
    "fixed": ruled(TEXT, rule("self == oldSelf", message="fixed is immutable")),
    "even": ruled(NUMBER, "self % 2 == 0"),
    "steps": {
        **LIST_MAP,
        "items": ruled(
            {"type": "object", "required": ["name"], "properties": {"name": TEXT, "v": NUMBER}},
            rule("self.v >= oldSelf.v", message="v only grows"),
        ),
    },
    "lucky": {"type": "array", "items": ruled(NUMBER, rule("self != 13", message="unlucky"))},
    "set": ruled({"type": "array", "x-kubernetes-list-type": "set", "items": TEXT}, "self == oldSelf"),
    "map": {"type": "object", "additionalProperties": ruled(NUMBER, rule("self >= oldSelf", message="grows"))},
    "port": ruled({"x-kubernetes-int-or-string": True}, "type(self) == int || self == 'http'"),
    "until": ruled({**TEXT, "format": "date-time"}, "self > timestamp('2020-01-01T00:00:00Z')"),
    "in-port": NUMBER,
    "none": ruled({"type": "object", "nullable": True, "properties": {"x": NUMBER}}, "self.x == 1"),
}
SPEC = ruled(
    {"type": "object", "required": ["needed"], "properties": PROPERTIES},
    rule("self.low <= self.high", message="low must not be above high"),
    rule(
        "self.low < 100",
        messageExpression="'low is ' + string(self.low)",
        reason="FieldValueForbidden",
        fieldPath=".low",
    ),
    rule("!has(self.a) || !has(self.b)", message="one of a and b", reason="FieldValueRequired"),
    rule("!has(self.in__dash__port) || self.in__dash__port > 9", reason="FieldValueDuplicate"),
    rule("oldSelf.hasValue() || self.low != 7", optionalOldSelf=True, message="not new with 7"),
)
STATUS = ruled({"type": "object", "properties": {"n": NUMBER}}, rule("self.n >= 0", message="n counts"))
SCHEMA = ruled(
    {"type": "object", "properties": {"spec": SPEC, "status": STATUS}},
    rule("self.metadata.name.startsWith('a')", message="name with a"),
)


def ships(schema: Json) -> Kind:
    made = Unstructured()
    set_fields(made, definition(versions=[version(schema={"openAPIV3Schema": schema})]))
    return kinds_of(made)[0]


KIND = ships(SCHEMA)


def ship(name: str = "a", status: Json | None = None, **spec: Any) -> Unstructured:
    values: Json = {"metadata": {"name": name}, "spec": {"needed": "x", "low": 1, "high": 2, **spec}}
    found: Unstructured = read_object(KIND, values if status is None else {**values, "status": status})
    return found


def faults(
    new: Unstructured, old: Unstructured | None = None, kind: Kind = KIND, warnings: list[str] | None = None
) -> list[str]:
    warn = ([] if warnings is None else warnings).extend
    try:
        kind.check(new, warn) if old is None else kind.check_update(new, old, warn)
    except InvalidError as error:
        return [f"{cause.field}: {cause.message}" for cause in error.causes]
    return []


OBJECT = 'Invalid value: "object": '


@pytest.mark.parametrize(
    ("new", "wanted"),
    [
        (ship(), []),
        (ship(low=3), [f"spec: {OBJECT}low must not be above high"]),
        (ship(low=200, high=300), ["spec.low: Forbidden: low is 200"]),
        (ship(a="1", b="2"), ["spec: Required value: one of a and b"]),
        (ship(**{"in-port": 9}), ['spec: Duplicate value: "object"']),
        (ship(low=7, high=8), [f"spec: {OBJECT}not new with 7"]),
        (ship("b"), [f"<nil>: {OBJECT}name with a"]),
        (ship(even=3), ['spec.even: Invalid value: "integer": failed rule: self % 2 == 0']),
        (ship(lucky=[1, 13]), ['spec.lucky[1]: Invalid value: "integer": unlucky']),
        (ship(port="x"), ["spec.port: Invalid value: \"\": failed rule: type(self) == int || self == 'http'"]),
        (ship(port=5, until="2021-01-01T00:00:00Z", fixed="x", none=None, map={"k": 1}), []),
        (ship(until="2019-01-01T00:00:00Z"),
         ["spec.until: Invalid value: \"string\": failed rule: self > timestamp('2020-01-01T00:00:00Z')"]),
        (ship(none={}), [f"spec.none: {OBJECT}no such key: x evaluating rule: self.x == 1"]),
    ],
)  # fmt: skip
def test_rules_are_checked_for_new_objects(new: Unstructured, wanted: list[str]) -> None:
    assert faults(new) == wanted


def steps(**values: int) -> list[Json]:
    return [{"name": name, "v": value} for name, value in values.items()]


@pytest.mark.parametrize(
    ("old", "new", "wanted"),
    [
        ({"fixed": "1"}, {"fixed": "2"}, ['spec.fixed: Invalid value: "string": fixed is immutable']),
        ({"fixed": "1"}, {"fixed": "1"}, []),
        ({}, {"fixed": "2"}, []),
        ({"fixed": "1"}, {}, []),
        ({"steps": steps(p=5, q=1)}, {"steps": steps(q=2, p=4, r=0)}, [f"spec.steps[1]: {OBJECT}v only grows"]),
        ({"set": ["a", "b"]}, {"set": ["b", "a"]}, []),
        ({"set": ["a", "b"]}, {"set": ["b"]}, ['spec.set: Invalid value: "array": failed rule: self == oldSelf']),
        ({"map": {"k": 5, "l": 1}}, {"map": {"k": 4, "l": 2}}, ['spec.map[k]: Invalid value: "integer": grows']),
        ({}, {"low": 7, "high": 8}, []),
    ],
)
def test_rules_with_old_self_are_checked_for_updates(old: Json, new: Json, wanted: list[str]) -> None:
    assert faults(ship(**new), ship(**old)) == wanted


def test_an_unchanged_value_that_was_already_invalid_gives_only_a_warning() -> None:
    warnings: list[str] = []
    old = ship(even=3, lucky=[13, 1])
    assert faults(ship(even=3, lucky=[13, 1], needed="y"), old, warnings=warnings) == []
    assert warnings == [
        'spec.even: Invalid value: "integer": failed rule: self % 2 == 0',
        'spec.lucky[0]: Invalid value: "integer": unlucky',
    ]
    assert len(faults(ship(even=5, lucky=[13, 2]), old)) == 2


def test_rules_are_skipped_for_an_object_that_violates_its_schema() -> None:
    found = faults(ship(low="x"))
    assert found[0].startswith("spec.low: Invalid value")
    assert found[1].startswith("<nil>: Invalid value: null: some validation rules were not checked")


def test_rules_are_checked_for_a_status() -> None:
    old, new = ship(), ship(status={"n": -1})
    with pytest.raises(InvalidError, match="n counts"):
        KIND.check_status(new, old)


async def test_a_cluster_refuses_objects_that_violate_a_rule() -> None:
    cluster = await Cluster().start()
    made = definition(versions=[version(schema={"openAPIV3Schema": SCHEMA})])
    await cluster.apply(made)
    stored = await cluster.get("customresourcedefinitions", "ships.sea.example.com", namespace="")
    cluster.api.served_kinds.set_custom(kinds_of(stored))
    spec = {"needed": "x", "low": 1, "high": 2, "fixed": "1"}
    anna = {"apiVersion": "sea.example.com/v1", "kind": "Ship", "metadata": {"name": "anna"}, "spec": spec}
    await cluster.apply(anna)
    with pytest.raises(InvalidError, match=r'"anna" is invalid: spec\.fixed: .* fixed is immutable'):
        await cluster.apply({**anna, "spec": {**spec, "fixed": "2"}})


def test_rules_over_a_huge_list_are_stopped_quickly_with_an_error() -> None:
    many = ruled({"type": "array", "items": NUMBER}, "self.all(a, self.exists_one(b, a == b))")
    kind = ships({"type": "object", "properties": {"spec": {"type": "object", "properties": {"many": many}}}})
    obj = read_object(kind, {"metadata": {"name": "a"}, "spec": {"many": list(range(5_000))}})
    with within(2):
        (fault, *_) = faults(obj, kind=kind)
    assert fault.startswith(
        "spec.many: Invalid value: \"array\": 'operation cancelled: actual cost limit exceeded': no further validation"
    )


# -- invalid rules --------------------------------------------------------------------------------------------------


def said(*rules: Json, at: str = "") -> list[str]:
    """The messages for a definition with these rules on the object, or on the field at a path."""
    node = {"type": "object", "properties": {"spec": {"type": "object", "properties": {"i": NUMBER, "l": LIST}}}}
    place = node["properties"]["spec"]  # type: ignore[index]
    for name in at.split():
        place = place[name]
    place["x-kubernetes-validations"] = list(rules)
    try:
        return [f"{cause.field}: {cause.message}" for cause in check_custom_schema(node, "S").causes]
    finally:
        del place["x-kubernetes-validations"]


LIST: Json = {"type": "array", "items": {"type": "string"}}
AT = "S.properties[spec].x-kubernetes-validations[0]"
REST = '"Message":"","MessageExpression":"","Reason":null,"FieldPath":"","OptionalOldSelf":null}'


@pytest.mark.parametrize(
    ("one", "wanted"),
    [
        (rule(" "), f"{AT}.rule: Required value: rule is not specified"),
        (rule("self.i"), f'{AT}.rule: Invalid value: {{"Rule":"self.i",{REST}: cel expression must evaluate to a bool'),
        (
            rule("self.z > 1"),
            (
                f'{AT}.rule: Invalid value: {{"Rule":"self.z \\u003e 1",{REST}: compilation failed: '
                "ERROR: <input>:1:5: undefined field 'z'\n | self.z > 1\n | ....^"
            ),
        ),
        (rule("true", message="a\nb"), f'{AT}.message: Invalid value: "a\\nb": must not contain line breaks'),
        (rule("1 ==\n1"), f"{AT}.message: Required value: message must be specified if rule contains line breaks"),
        (rule("true", fieldPath=".z"), f'{AT}.fieldPath: Invalid value: ".z": must be a valid path'),
        (
            rule("true", reason="No"),
            (
                f'{AT}.reason: Unsupported value: "No": supported values: "FieldValueDuplicate", '
                '"FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"'
            ),
        ),
        (
            rule("true", optionalOldSelf=True),
            f"{AT}.optionalOldSelf: Invalid value: true: may not be set if oldSelf is not used in rule",
        ),
    ],
)
def test_a_definition_with_an_invalid_rule_is_refused(one: Json, wanted: str) -> None:
    assert said(one) == [wanted]


def test_a_message_expression_must_give_text() -> None:
    assert said(rule("true", messageExpression="1"))[0].endswith("messageExpression must evaluate to a string")


def test_old_self_is_refused_in_lists_whose_items_cannot_be_correlated() -> None:
    found = said(rule("self == oldSelf"), at="properties l items")[0]  # it is too expensive as well
    why = "oldSelf cannot be used on the uncorrelatable portion of the schema within S.properties[spec].properties[l]"
    assert found.endswith(f'items.x-kubernetes-validations[0].rule: Invalid value: "self == oldSelf": {why}')


def test_rules_inside_schema_alternatives_are_refused() -> None:
    node = {"type": "object", "properties": {"i": {**NUMBER, "allOf": [{"x-kubernetes-validations": [rule("true")]}]}}}
    found = check_custom_schema(node, "S").causes
    assert [(one.field, one.message) for one in found] == [
        ("S.properties[i].allOf[0].x-kubernetes-validations", "Forbidden: must be undefined to be structural")
    ]


@pytest.mark.parametrize(
    "below",
    [
        {"type": "array", "items": {"type": ["string"]}},
        {"type": "object", "additionalProperties": {"type": "object", "properties": [1]}},
        {"type": "object", "additionalProperties": {"type": "string", "format": {}}},
    ],
)
def test_a_rule_does_not_hide_the_error_of_a_malformed_schema_below_it(below: Any) -> None:
    node = {"type": "object", "properties": {"a": below}, "x-kubernetes-validations": [rule("has(self.a)")]}
    with pytest.raises(ApiError, match=r"cannot be read: .*properties\.a"):
        defaulted_definition(node)


def test_rules_that_are_slow_to_compile_are_refused_quickly() -> None:
    with within(3):
        assert "takes too long to check" in said(*[rule("self.i + " * 190 + "1 == 1")] * 100)[0]


def test_a_stored_rule_that_this_release_cannot_compile_is_reported_at_each_write() -> None:
    kind = ships(ruled({"type": "object", "properties": {}}, "self.metadata.name.soundsNice()"))
    obj = read_object(kind, {"metadata": {"name": "a"}})
    assert "undeclared reference to 'soundsNice'" in faults(obj, kind=kind)[0]


def test_rules_for_thousands_of_items_are_checked_quickly() -> None:
    items = ruled({"type": "object", "properties": {"v": NUMBER}}, "self.v != 13")
    many = {"type": "object", "properties": {"many": {"type": "array", "items": items}}}
    kind = ships({"type": "object", "properties": {"spec": many}})

    def made(value: int) -> Unstructured:
        values = {"metadata": {"name": "a"}, "spec": {"many": [{"v": value}] * 8_000}}
        found: Unstructured = read_object(kind, values)
        return found

    with within(5):
        assert faults(made(1), kind=kind) == []
        assert len(faults(made(13), kind=kind)) == FAULTS_MAX
        assert faults(made(13), made(13), kind=kind) == []


def test_the_compile_limit_also_applies_to_a_definition_stored_by_an_older_release() -> None:
    rule = {"rule": " && ".join(["self.a == 1"] * 800)}
    schema = {"type": "object", "properties": {"a": {"type": "integer"}}, "x-kubernetes-validations": [rule] * 9}
    read = [isinstance(one.program, Program) for one in rules_of(schema).own]
    assert (read[0], read[-1]) == (True, False)
