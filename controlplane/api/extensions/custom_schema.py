"""Pure functions that validate the schema in a CustomResourceDefinition.

The schema must be structural: the type of every field is defined outside ``anyOf`` and similar keywords, which can only
restrict values further. Source: "Specifying a structural schema" in the Kubernetes documentation of
CustomResourceDefinitions.

Kubernetes checks the structure, then the defaults, then the rules, and each of them only if the earlier checks pass. It
always checks the single keywords. All schemas here have the form of answers, without empty keywords.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from controlplane.api.extensions.custom_objects import validate_embedded
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.formats import is_known_format
from controlplane.kube.encoding.jsonpb import FAULTS_MAX
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.encoding.structural import unknown_fields, violations
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.regex import RegexError, Steps, TooManyStepsError, regex

__all__ = ["check_custom_schema", "schema_warnings", "schemas_in"]

Node = Mapping[str, Any]

_TYPES: Final = ("array", "boolean", "integer", "number", "object", "string")
_EMBEDDED: Final = "x-kubernetes-embedded-resource"
_INT_OR_STRING: Final = "x-kubernetes-int-or-string"
_LIST_KEYS: Final = "x-kubernetes-list-map-keys"
_LIST_TYPE: Final = "x-kubernetes-list-type"
_MAP_TYPE: Final = "x-kubernetes-map-type"
_PRESERVES: Final = "x-kubernetes-preserve-unknown-fields"
_RULES: Final = "x-kubernetes-validations"
_UNSUPPORTED: Final = ("id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref")
#: Keywords that define the structure. They are not allowed within ``allOf``, ``anyOf``, ``oneOf`` and ``not``.
_STRUCTURE: Final = (
    *("type", "additionalProperties", "default", "title", "description", "nullable"),
    *(_PRESERVES, _EMBEDDED, _INT_OR_STRING, _LIST_KEYS, _LIST_TYPE, _MAP_TYPE, _RULES),
)
#: Keywords that the root cannot have if the status is a subresource, which is validated without the rest of the object.
_NOT_WITH_STATUS: Final = frozenset(
    {
        *("$schema", "additionalProperties", "allOf", "anyOf", "default", "enum", "maxProperties", "minProperties"),
        *("not", "nullable", "oneOf", _EMBEDDED, _INT_OR_STRING, _LIST_KEYS, _LIST_TYPE, _MAP_TYPE, *_UNSUPPORTED),
    }
)
_EITHER: Final = [{"type": "integer"}, {"type": "string"}]
_HEAD: Final = {"apiVersion": "string", "kind": "string", "metadata": "object"}
_ROOT: Final = "at the root"
#: Budget for the patterns, rules and defaults of a schema, in the steps of ``kube.regex``. The cost of all other checks
#: depends only on the size of the schema, which the size limit for requests bounds.
_STEPS_MAX: Final = 400_000
#: Kubernetes' limits for the estimated cost of one expression, and of all expressions of a schema.
_COST_MAX: Final = 10_000_000
_TOTAL_COST_MAX: Final = 100_000_000


def check_custom_schema(node: Node, path: str, *, has_status: bool = False) -> FieldErrors:
    """Return the errors in an ``openAPIV3Schema``. ``path`` is the path of the schema in its definition."""
    faults, steps = FieldErrors(), Steps(_STEPS_MAX)
    if has_status and node.get("type", "object") != "object":
        why = 'only "object" is allowed as the type at the root of the schema if the status subresource is enabled'
        faults.invalid(f"{path}.type", node["type"], why)
    elif has_status and (words := sorted(node.keys() & _NOT_WITH_STATUS)):
        faults.invalid(path, words[0], "is not allowed at the root of the schema if the status subresource is enabled")
    if node.get("nullable"):
        faults.forbidden(f"{path}.nullable", "nullable cannot be true at the root")
    before, is_supported = len(faults.causes), all(map(_is_supported, schemas_in(node)))
    try:
        if is_supported:
            _structure(node, path, _ROOT, faults, steps)
            _completeness(node, path, node, path, faults)
        if is_supported and len(faults.causes) == before:
            _defaults(node, path, (), faults, steps, is_object=True)
        root = _Place(path, {}, is_root=True, compiles=is_supported and len(faults.causes) == before)
        _keywords(node, root, faults, steps)
        _costs(root.costs, path, faults)
    except TooManyStepsError, RecursionError:
        faults.forbidden(path, "it takes too long to check: it is too deep, or has too large patterns or rules")
    if not is_supported and not faults.causes:
        faults.invalid(path, "", "$schema is not supported")
    return FieldErrors(faults.causes[:FAULTS_MAX])


def schema_warnings(node: Node) -> Iterator[str]:
    """Yield the warnings about a schema."""
    for one in schemas_in(node):
        if "format" in one and not is_known_format(one.get("type", ""), one["format"]):
            yield f'unrecognized format "{one["format"]}"'
        if one.get(_LIST_TYPE) == "set" and (kind := _items(one).get("type")) in ("array", "object"):
            yield f'{_LIST_TYPE}: set for items of type "{kind}" is not supported by server-side apply or CEL rules'


def schemas_in(node: Node) -> Iterator[Node]:
    """Yield a schema and all schemas in it."""
    waiting = [node]
    while waiting:
        let_others_run()
        yield (node := waiting.pop())
        waiting += node.get("properties", {}).values()
        waiting += (inner for _, inner in _alternatives(node))
        waiting += (inner for word in ("items", "additionalProperties") if isinstance(inner := node.get(word), dict))


def _alternatives(node: Node) -> Iterator[tuple[str, Node]]:
    """Yield the schemas that restrict the values of a schema, with their paths."""
    for word in ("allOf", "anyOf", "oneOf"):
        for number, inner in enumerate(node.get(word, ())):
            yield f"{word}[{number}]", inner
    if "not" in node:
        yield "not", node["not"]


def _items(node: Node) -> Node:
    return items if isinstance(items := node.get("items"), dict) else {}


def _is_supported(node: Node) -> bool:
    is_plain = node.keys().isdisjoint(_UNSUPPORTED) and "$schema" not in node
    return is_plain and not isinstance(node.get("items"), list) and node.get(_PRESERVES) is not False


def _require_type(node: Node, path: str, type: str, condition: str, faults: FieldErrors) -> None:
    if "type" not in node:
        faults.required(f"{path}.type", f"must be {type} if {condition}")
    elif node["type"] != type:
        faults.invalid(f"{path}.type", node["type"], f"must be {type} if {condition}")


# -- structure ------------------------------------------------------------------------------------------------------


def _structure(node: Node, path: str, where: str, faults: FieldErrors, steps: Steps) -> None:
    """Check a schema that defines the structure of a value. ``where`` describes its place for messages."""
    let_others_run()
    if node.get(_EMBEDDED):
        _require_type(node, path, "object", f"{_EMBEDDED} is true", faults)
        if "additionalProperties" in node:
            faults.forbidden(f"{path}.additionalProperties", f"must not be used if {_EMBEDDED} is set")
        if _PRESERVES not in node and "properties" not in node:
            faults.required(f"{path}.properties", f"must not be empty if {_EMBEDDED} is true without {_PRESERVES}")
    elif node.keys().isdisjoint(("type", _INT_OR_STRING, _PRESERVES)):
        faults.required(f"{path}.type", f"must not be empty {where}")
    for word in (_PRESERVES, _EMBEDDED) if _INT_OR_STRING in node else ():
        if word in node:
            faults.invalid(f"{path}.{word}", "true", f"must be false if {_INT_OR_STRING} is true")
    if where == _ROOT:
        _root(node, path, faults)
    for name, inner in node.get("properties", {}).items():
        at = f"{path}.properties[{name}]"
        if name in _HEAD and (where == _ROOT or _EMBEDDED in node) and inner.get("type") != _HEAD[name]:
            faults.invalid(f"{at}.type", inner.get("type", ""), f"must be {_HEAD[name]}")
        _structure(inner, at, "for specified object fields", faults, steps)
    if isinstance(others := node.get("additionalProperties"), dict):
        _structure(others, f"{path}.additionalProperties", "for specified object fields", faults, steps)
    if node.get("items") is not None:
        _structure(node["items"], f"{path}.items", "for specified array items", faults, steps)
    elif node.get("type") == "array":
        faults.required(f"{path}.items", "must be specified")
    # The two usual ways to write "integer or string" may name types.
    plain = {word: argument for word, argument in node.items() if (word, argument) != ("anyOf", _EITHER)}
    if "allOf" in node and (first := node["allOf"][0]).get("anyOf") == _EITHER:
        plain["allOf"] = [{word: argument for word, argument in first.items() if word != "anyOf"}, *node["allOf"][1:]]
    _restrictions(plain, path, faults, steps)


def _root(node: Node, path: str, faults: FieldErrors) -> None:
    if node.get("type", "object") != "object":
        faults.invalid(f"{path}.type", node["type"], "must be object at the root")
    if "additionalProperties" in node:
        faults.forbidden(f"{path}.additionalProperties", "must not be used at the root")
    meta = node.get("properties", {}).get("metadata", {})
    words, fields = meta.keys() - {"type", "default", "example", "externalDocs"}, meta.get("properties", {}).keys()
    if words - {"properties"} or fields - {"name", "generateName"}:
        why = "must not specify anything other than name and generateName, but metadata is implicitly specified"
        faults.forbidden(f"{path}.properties[metadata]", why)


def _restrictions(node: Node, path: str, faults: FieldErrors, steps: Steps) -> None:
    """Check the pattern and the alternatives of a schema."""
    if "pattern" in node:
        try:
            regex(node["pattern"], steps)
        except RegexError as error:
            why = f"must be a valid regular expression, but isn't: error parsing regexp: {error}"
            faults.invalid(f"{path}.pattern", node["pattern"], why)
    for at, inner in _alternatives(node):
        _narrowing(inner, f"{path}.{at}", faults, steps)


def _narrowing(node: Node, path: str, faults: FieldErrors, steps: Steps) -> None:
    """Check a schema that only restricts values."""
    _restrictions(node, path, faults, steps)
    for word in _STRUCTURE:
        if word in node and (word != "additionalProperties" or node[word] is not False):
            faults.forbidden(f"{path}.{word}", "must be undefined to be structural")
    for name, inner in node.get("properties", {}).items():
        if name == "metadata":
            faults.forbidden(f"{path}.properties[metadata]", "must not be specified in a nested context")
        _narrowing(inner, f"{path}.properties[{name}]", faults, steps)
    if node.get("items") is not None:
        _narrowing(node["items"], f"{path}.items", faults, steps)


def _completeness(node: Node, path: str, outer: Node, outer_path: str, faults: FieldErrors) -> None:
    """Check that ``outer`` defines each field that ``node`` restricts. Kubernetes does so only for the alternatives of
    the root."""
    for at, inner in _alternatives(node):
        _completeness(inner, f"{path}.{at}", outer, outer_path, faults)
    if node is outer:
        return
    known = outer.get("properties", {})
    parts = [(f"properties[{name}]", inner, known.get(name)) for name, inner in node.get("properties", {}).items()]
    if node.get("items") is not None:
        parts.append(("items", node["items"], outer.get("items")))
    for at, inner, defined in parts:
        if defined is None:
            faults.required(f"{outer_path}.{at}", f"because it is defined in {path}.{at}")
        else:
            _completeness(inner, f"{path}.{at}", defined, f"{outer_path}.{at}", faults)


# -- defaults -------------------------------------------------------------------------------------------------------


def _defaults(
    node: Node, path: str, in_head: tuple[str, ...], faults: FieldErrors, steps: Steps, *, is_object: bool = False
) -> None:
    """Check the defaults in a schema. ``in_head`` is the way to a value in the apiVersion, kind or metadata of an
    object; it is empty for other values."""
    is_object = is_object or _EMBEDDED in node
    if "default" in node:
        faults.causes += _default(node, f"{path}.default", in_head, steps).causes
    for name, inner in node.get("properties", {}).items():
        way = (*in_head, name) if in_head or (is_object and name in _HEAD) else ()
        _defaults(inner, f"{path}.properties[{name}]", way, faults, steps)
    if node.get("items") is not None:
        _defaults(node["items"], f"{path}.items", (), faults, steps)


def _default(node: Node, path: str, in_head: tuple[str, ...], steps: Steps) -> FieldErrors:
    faults, schema, default = FieldErrors(), Schema(node), node["default"]
    if in_head:
        value = default
        for name in reversed(in_head):
            value = {name: value}
        found = FieldErrors()
        validate_embedded(Schema({_EMBEDDED: True}), {"apiVersion": "v1", "kind": "Default", **value}, "", found)
        if found.causes:
            faults.invalid(path, default, f"must result in valid metadata: {found.causes[0].message}")
    else:
        if unknown_fields(schema, default, steps):
            faults.invalid(path, default, "must not have unknown fields")
        validate_embedded(schema, default, path, faults)
    for cause in violations(schema, default, path, steps):  # Kubernetes writes a dot before the first index
        faults.causes.append(replace(cause, field=cause.field.replace(f"{path}[", f"{path}.[", 1)))
    if not faults.causes and any(_RULES in inner for inner in schemas_in(node)):
        # imported here because it is slow to load and most definitions have no rules
        from controlplane.api.extensions.custom_rules import judge_default

        return judge_default(node, path, steps)
    return faults


# -- single keywords ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Place:
    """The place of a schema in its definition.

    Attributes:
        costs: collects the estimated costs of the expressions in the whole schema, by their paths.
        compiles: whether the rules are compiled.
        times: how many values an object can have at this place; None if the schema sets no limit.
        in_head: whether the schema describes a part of the apiVersion, kind or metadata of an object.
        no_defaults: the reason why defaults are forbidden; empty if they are allowed.
        uncorrelated: the path of the enclosing list whose items cannot be matched with their old values, if any.
    """

    path: str
    costs: dict[str, int]
    is_root: bool = False
    compiles: bool = False
    times: int | None = 1
    in_head: bool = False
    no_defaults: str = ""
    uncorrelated: str = ""

    def below(self, step: str) -> _Place:
        path = f"{self.path}.{step}"
        return _Place(
            path, self.costs, False, self.compiles, self.times, self.in_head, self.no_defaults, self.uncorrelated
        )

    def repeated(self, step: str, limit: int | None) -> _Place:
        """Return the place of the items of a list, or of the values of a map."""
        return replace(
            self.below(step), times=None if limit is None or self.times is None else self.times * max(0, limit)
        )


def _keywords(node: Node, place: _Place, faults: FieldErrors, steps: Steps) -> bool:
    """Check the keywords of a schema and of the schemas in it. Return whether all but the rules' expressions are
    valid."""
    let_others_run()
    before, path = len(faults.causes), place.path
    if before >= FAULTS_MAX:
        return False
    _general_keywords(node, place, faults)
    _collection_keywords(node, path, faults)
    is_valid = len(faults.causes) == before
    for inner, below in _parts(node, place):
        is_valid &= _keywords(inner, below, faults, steps)
    if _RULES in node:
        # imported here because it is slow to load and most definitions have no rules
        from controlplane.api.extensions.custom_rules import judge_expressions, judge_words

        before = len(faults.causes)
        judge_words(node, path, faults)
        is_valid &= len(faults.causes) == before
        if is_valid and place.compiles:
            place.costs.update(
                judge_expressions(
                    node,
                    path,
                    faults,
                    steps,
                    is_object=place.is_root,
                    uncorrelated=place.uncorrelated,
                    times=place.times,
                )
            )
    return is_valid


def _costs(costs: Mapping[str, int], path: str, faults: FieldErrors) -> None:
    advice = (
        "simplify the rule, or add maxItems, maxProperties and maxLength to the lists, maps and strings that it reads"
    )
    for at, cost in costs.items():
        if cost > _COST_MAX:
            factor = "more than 100x" if cost > 100 * _COST_MAX else f"{cost / _COST_MAX:.1f}x"
            faults.forbidden(
                at, f"estimated {at.rpartition('.')[2]} cost exceeds budget by factor of {factor} ({advice})"
            )
    if sum(costs.values()) > _TOTAL_COST_MAX:
        for at in sorted(costs, key=lambda at: -costs[at])[:4]:
            if costs[at] >= _TOTAL_COST_MAX // 100:
                faults.forbidden(at, "contributed to the estimated cost of all rules, which exceeds the budget")
        faults.forbidden(path, f"the estimated cost of all rules exceeds the budget ({advice})")


def _parts(node: Node, place: _Place) -> Iterator[tuple[Node, _Place]]:
    """Yield the schemas directly in a schema, with their places."""
    if isinstance(others := node.get("additionalProperties"), dict):
        why = "inside additionalProperties applying to object metadata" if place.in_head else place.no_defaults
        yield others, replace(place.repeated("additionalProperties", node.get("maxProperties")), no_defaults=why)
    for name, inner in node.get("properties", {}).items():
        below = place.below(f"properties[{name}]")
        if name in _HEAD and (place.is_root or _EMBEDDED in node):
            below = replace(
                below, in_head=True, no_defaults=f"in top-level {name}" * place.is_root or place.no_defaults
            )
        yield inner, below
    for at, inner in _alternatives(node):
        yield inner, replace(place.below(at), compiles=False)
    if isinstance(items := node.get("items"), dict):
        around = place.uncorrelated or ("" if node.get(_LIST_TYPE) == "map" else place.path)
        yield items, replace(place.repeated("items", node.get("maxItems")), uncorrelated=around)


def _general_keywords(node: Node, place: _Place, faults: FieldErrors) -> None:
    path = place.path
    if "type" in node:
        faults.one_of(f"{path}.type", node["type"], _TYPES)
    if "default" in node and place.no_defaults:
        faults.forbidden(f"{path}.default", f"must not be set {place.no_defaults}")
    for word in _UNSUPPORTED:
        if word in node:
            faults.forbidden(f"{path}.{word}", f"{word} is not supported")
    if isinstance(node.get("items"), list):
        faults.forbidden(f"{path}.items", "items must be a schema object and not an array")
    if place.in_head and _EMBEDDED in node:
        faults.forbidden(f"{path}.{_EMBEDDED}", "must not be used inside of resource meta")
    if "uniqueItems" in node:
        why = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic"
        faults.forbidden(f"{path}.uniqueItems", why)
    if "properties" in node and node.get("additionalProperties", True) is not True:
        faults.forbidden(f"{path}.additionalProperties", "additionalProperties and properties are mutual exclusive")
    if node.get(_PRESERVES) is False:
        faults.invalid(f"{path}.{_PRESERVES}", "false", "must be true or undefined")


def _collection_keywords(node: Node, path: str, faults: FieldErrors) -> None:
    if _MAP_TYPE in node:
        _require_type(node, path, "object", f"{_MAP_TYPE} is specified", faults)
        faults.one_of(f"{path}.{_MAP_TYPE}", node[_MAP_TYPE], ("atomic", "granular"))
    kind, items = node.get(_LIST_TYPE), _items(node)
    if kind is None:
        if _LIST_KEYS in node:
            faults.required(f"{path}.{_LIST_TYPE}", f"must be map if {_LIST_KEYS} is non-empty")
        return
    _require_type(node, path, "array", f"{_LIST_TYPE} is specified", faults)
    faults.one_of(f"{path}.{_LIST_TYPE}", kind, ("atomic", "set", "map"))
    if kind in ("map", "set") and "nullable" in items:
        faults.forbidden(f"{path}.items.nullable", f"cannot be nullable when {_LIST_TYPE} is {kind}")
    if kind == "map":
        _list_map(node, path, faults)
    elif _LIST_KEYS in node:
        faults.invalid(f"{path}.{_LIST_TYPE}", kind, f"must be map if {_LIST_KEYS} is non-empty")
    if kind == "set" and node.get("type") == "array":
        for inner, word, default in (("array", _LIST_TYPE, "atomic"), ("object", _MAP_TYPE, "granular")):
            if items.get("type") == inner and (said := items.get(word, default)) != "atomic":
                faults.invalid(f"{path}.items.{word}", said, f"must be atomic as item of a list with {_LIST_TYPE}=set")


def _list_map(node: Node, path: str, faults: FieldErrors) -> None:
    """Check a list whose items are identified by keys."""
    keys, items = node.get(_LIST_KEYS, []), _items(node)
    if not keys:
        faults.required(f"{path}.{_LIST_KEYS}", f"must not be empty if {_LIST_TYPE} is map")
    if "items" not in node:
        faults.required(f"{path}.items", f"must have a schema if {_LIST_TYPE} is map")
    elif not isinstance(node["items"], dict):
        faults.invalid(f"{path}.items", "[...]", f"must only have a single schema if {_LIST_TYPE} is map")
    elif items.get("type") != "object":
        why = f"must be object if parent array's {_LIST_TYPE} is map"
        faults.invalid(f"{path}.items.type", items.get("type", ""), why)
    elif not items.get("properties", {}).keys() >= set(keys):
        faults.invalid(f"{path}.{_LIST_KEYS}", keys, "entries must all be names of item properties")
    elif len(set(keys)) < len(keys):
        faults.invalid(f"{path}.{_LIST_KEYS}", keys, "must not contain duplicate entries")
    required = set(items.get("required", ()))
    for key in dict.fromkeys(keys):
        if (field := items.get("properties", {}).get(key)) is None:
            continue
        at, is_key = f"{path}.items.properties[{key}]", f"this property is in {_LIST_KEYS}"
        if field.get("type") in ("array", "object") and items.get("type") == "object":
            faults.invalid(f"{at}.type", field["type"], f"must be a scalar type if parent array's {_LIST_TYPE} is map")
        if key not in required and "default" not in field:
            faults.required(f"{at}.default", f"{is_key}, so it must have a default or be a required property")
        if "nullable" in field:
            faults.forbidden(f"{at}.nullable", f"{is_key}, so it cannot be nullable")
