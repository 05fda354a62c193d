"""Pure functions that check whether the schema in a CustomResourceDefinition is structural, as Kubernetes requires.

In a structural schema, the type of every field is defined outside ``anyOf`` and similar keywords. These keywords can
only restrict values further. Source: "Specifying a structural schema" in the Kubernetes documentation of
CustomResourceDefinitions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, Final

from controlplane.base.cooperative import let_others_run
from controlplane.base.regex import RegexError, Steps, TooManyStepsError, regex
from controlplane.kube.encoding.jsonpb import FAULTS_MAX
from controlplane.kube.encoding.schema import REFERENCE, Schema, definition
from controlplane.kube.encoding.structural import check
from controlplane.kube.field_errors import FieldErrors

__all__ = ["check_custom_schema"]

_PROPS: Final = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps"
_TYPES: Final = ("array", "boolean", "integer", "number", "object", "string")
_UNSUPPORTED: Final = ("$ref", "additionalItems", "definitions", "dependencies", "id", "patternProperties")
#: Keywords that define the structure. They are not allowed within ``allOf``, ``anyOf``, ``oneOf`` and ``not``.
_STRUCTURE: Final = (
    *("additionalProperties", "default", "description", "nullable", "title", "type", "x-kubernetes-embedded-resource"),
    *("x-kubernetes-int-or-string", "x-kubernetes-list-map-keys", "x-kubernetes-list-type"),
    "x-kubernetes-preserve-unknown-fields",
)
_INT_OR_STRING: Final = [{"type": "integer"}, {"type": "string"}]
#: Budget for the patterns, rules and defaults of a schema, in the steps of ``base.regex``. The cost of all other checks
#: depends only on the size of the schema, which the size limit for requests bounds.
_STEPS_MAX: Final = 400_000
#: Keywords whose arguments can be anything, or are checked when the walk reaches them.
_UNREAD: Final = frozenset({"additionalProperties", "default", "example", "items"})
_ALTERNATIVES: Final = ("allOf", "anyOf", "oneOf")
_LISTS_OF_TEXTS: Final = ("required", "x-kubernetes-list-map-keys")
_TYPES_IN_PYTHON: Final = {"boolean": (bool,), "integer": (int,), "number": (int, float), "string": (str,)}
_NARROWED: Final = frozenset({"name", "generateName"})


def check_custom_schema(node: Any, path: str) -> FieldErrors:
    """Return the errors in an ``openAPIV3Schema``. ``path`` is the path of the schema in its definition."""
    walk = _Walk(Schema({"$ref": REFERENCE + _PROPS}))
    try:
        walk.read(node, path, "at the root")
    except (TooManyStepsError, RecursionError):
        walk.faults.forbidden(path, "it takes too long to check: it is too deep, or has too large patterns or rules")
    return FieldErrors(walk.faults.causes[:FAULTS_MAX])


@cache
def _types_of_words() -> Mapping[str, tuple[type, ...]]:
    """Return the Python types of the arguments of schema keywords, for keywords with scalar arguments."""
    words = definition(_PROPS)["properties"].items()
    return {word: _TYPES_IN_PYTHON[said["type"]] for word, said in words if said.get("type") in _TYPES_IN_PYTHON}


class _Walk:
    """Walks through a schema and collects its errors. ``props`` is the schema of schemas."""

    def __init__(self, props: Schema) -> None:
        self.faults = FieldErrors()
        self._props = props
        self._steps = Steps(_STEPS_MAX)

    def read(self, node: Any, path: str, where: str, uncorrelated: str = "") -> None:
        """Check a node that has not been validated yet.

        ``where`` describes the place of the node in the words of Kubernetes' messages. ``uncorrelated`` is the path of
        the enclosing list or object whose contents cannot be matched with their old values.
        """
        if self._readable(node, path):
            self._structure(node, path, where, uncorrelated)

    def _readable(self, node: Any, path: str) -> bool:
        """Check that a node and the schemas in its ``properties`` are well-formed schemas.

        ``items`` and ``additionalProperties`` can have other types, so they are checked when the walk reaches them.
        """
        if not isinstance(node, Mapping):
            hint = "must be a schema object and not an array" if isinstance(node, list) else "must be a schema object"
            self.faults.forbidden(path, f"{path.rpartition('.')[2]} {hint}")
            return False
        if self._is_well_formed(node):
            return True
        found = check(self._props, node, path).faults.causes  # the slow check finds the details for the error message
        self.faults.causes += found
        return not found

    def _is_well_formed(self, node: Any) -> bool:
        """Return whether a node is a schema whose keywords have arguments of the right types.

        Return false if this is uncertain.
        """
        if type(node) is not dict:
            return False
        let_others_run()
        types = _types_of_words()
        for word, argument in node.items():
            if word in _UNREAD or type(argument) in types.get(word, ()):
                continue
            if word in _LISTS_OF_TEXTS and type(argument) is list:
                fits = all(type(text) is str for text in argument)
            elif word == "properties" and type(argument) is dict:
                fits = all(map(self._is_well_formed, argument.values()))
            elif word in _ALTERNATIVES and type(argument) is list:
                fits = all(map(self._is_well_formed, argument))
            else:
                known = self._props.field(word)
                fits = known is None or not check(known, argument).faults.causes
            if not fits:
                return False
        return True

    def _structure(self, node: Mapping[str, Any], path: str, where: str, uncorrelated: str) -> None:
        """Check a node that defines the structure of a value."""
        before = len(self.faults.causes)
        if before >= FAULTS_MAX:
            return
        self._types(node, path, where)
        self._lists(node, path)
        self._values(node, path, node, path)
        around = uncorrelated
        is_correlated = node.get("x-kubernetes-list-type" if node.get("type") == "array" else "x-kubernetes-map-type")
        if not uncorrelated and is_correlated != "map" and (node.get("type") == "array" or is_correlated == "atomic"):
            uncorrelated = path
        for name, inner in (node.get("properties") or {}).items():
            let_others_run()
            if where != "at the root" or name != "metadata":
                self._structure(inner or {}, f"{path}.properties[{name}]", "for specified object fields", uncorrelated)
        others = node.get("additionalProperties")
        if others is not None and where == "at the root":
            self.faults.forbidden(f"{path}.additionalProperties", "must not be used at the root")
        elif others is not None and others is not True:
            self.read(others, f"{path}.additionalProperties", "for specified object fields", uncorrelated)
        if "items" in node:
            self.read(node["items"], f"{path}.items", "for specified array items", uncorrelated)
        if len(self.faults.causes) > before:
            return  # the next checks require that everything below this node is valid
        self._rules(node, path, is_object=where == "at the root", uncorrelated=around)
        if node.get("default") is not None and len(self.faults.causes) == before:
            self._default(node, path)

    def _rules(self, node: Mapping[str, Any], path: str, *, is_object: bool, uncorrelated: str) -> None:
        rules = node.get("x-kubernetes-validations")
        if not rules:
            return
        from controlplane.api.extensions.custom_rules import (
            judge_rules,  # imported here because it is slow to load and most definitions have no rules
        )

        found = judge_rules(node, path, self._steps, is_object=is_object, uncorrelated=uncorrelated)
        self.faults.causes += found.causes

    def _types(self, node: Mapping[str, Any], path: str, where: str) -> None:
        faults, kind = self.faults, node.get("type", "")
        either, embedded = node.get("x-kubernetes-int-or-string"), node.get("x-kubernetes-embedded-resource")
        preserves = node.get("x-kubernetes-preserve-unknown-fields")
        if kind and kind not in _TYPES:
            faults.unsupported(f"{path}.type", kind, _TYPES)
        elif embedded and kind != "object":
            faults.required(f"{path}.type", "must be object if x-kubernetes-embedded-resource is true")
        elif not kind and not either and not preserves:
            faults.required(f"{path}.type", f"must not be empty {where}")
        elif where == "at the root" and kind not in ("", "object"):
            faults.invalid(f"{path}.type", kind, "must be object at the root")
        if preserves is False:
            faults.invalid(f"{path}.x-kubernetes-preserve-unknown-fields", "false", "must be true or undefined")
        if either and (preserves or embedded):
            faults.invalid(f"{path}.x-kubernetes-int-or-string", "true", "stands alone: the value is no object")
        if embedded and not preserves and not node.get("properties"):
            hint = "must not be empty if x-kubernetes-embedded-resource is true without "
            faults.required(f"{path}.properties", f"{hint}x-kubernetes-preserve-unknown-fields")
        if "properties" in node and "additionalProperties" in node:
            faults.forbidden(f"{path}.additionalProperties", "additionalProperties and properties are mutual exclusive")
        meta = node.get("properties", {}).get("metadata", {}) if where == "at the root" else {}
        if (
            not meta.keys() <= {"type", "description", "properties"}
            or not meta.get("properties", {}).keys() <= _NARROWED
        ):
            hint = "must not specify anything other than name and generateName, but metadata is implicitly specified"
            faults.forbidden(f"{path}.properties[metadata]", hint)

    def _lists(self, node: Mapping[str, Any], path: str) -> None:
        faults, kind, keys = self.faults, node.get("x-kubernetes-list-type"), node.get("x-kubernetes-list-map-keys", ())
        if node.get("type") == "array" and "items" not in node:
            faults.required(f"{path}.items", "must be specified")
        if kind is not None:
            faults.one_of(f"{path}.x-kubernetes-list-type", kind, ("atomic", "map", "set"))
            if node.get("type") != "array":
                faults.required(f"{path}.type", "must be array if x-kubernetes-list-type is specified")
        if keys and kind != "map":
            hint = "must be map if x-kubernetes-list-map-keys is non-empty"
            faults.required(f"{path}.x-kubernetes-list-type", hint)
        if kind == "map" and not keys:
            hint = "must not be empty if x-kubernetes-list-type is map"
            faults.required(f"{path}.x-kubernetes-list-map-keys", hint)
        items = node.get("items")
        properties = items.get("properties", {}) if isinstance(items, Mapping) else {}
        for key in keys:
            if not isinstance(properties, Mapping) or key not in properties:
                hint = "entries must all be names of item properties"
                faults.invalid(f"{path}.x-kubernetes-list-map-keys", key, hint)

    def _values(self, node: Mapping[str, Any], path: str, outer: Mapping[str, Any], outer_path: str) -> None:
        """Check the keywords that are allowed in every node.

        ``outer`` is the node that defines the structure of the value. It can be ``node`` itself.
        """
        for word in _UNSUPPORTED:
            if node.get(word):
                self.faults.forbidden(f"{path}.{word}", f"{word} is not supported")
        if node.get("uniqueItems"):
            hint = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic"
            self.faults.forbidden(f"{path}.uniqueItems", hint)
        if "multipleOf" in node and node["multipleOf"] <= 0:
            self.faults.invalid(f"{path}.multipleOf", node["multipleOf"], "must be greater than 0")
        if "pattern" in node:
            try:
                regex(node["pattern"], self._steps)
            except RegexError as error:
                hint = f"must be a valid regular expression, but isn't: error parsing regexp: {error}"
                self.faults.invalid(f"{path}.pattern", node["pattern"], hint)
        for at, inner in _alternatives(node):
            self._narrowing(inner, f"{path}.{at}", outer, outer_path)

    def _narrowing(self, node: Mapping[str, Any], path: str, outer: Mapping[str, Any], outer_path: str) -> None:
        """Check a node that only restricts the values of ``outer``."""
        for word in _STRUCTURE:
            if node.get(word):
                self.faults.forbidden(f"{path}.{word}", "must be undefined to be structural")
        if node.get("x-kubernetes-validations"):
            self.faults.forbidden(f"{path}.x-kubernetes-validations", "must be empty to be structural")
        self._values(node, path, outer, outer_path)
        parts = [(f"properties[{name}]", inner) for name, inner in node.get("properties", {}).items()]
        known = {f"properties[{name}]": inner for name, inner in outer.get("properties", {}).items()}
        if "items" in node and self._readable(node["items"], f"{path}.items"):
            parts.append(("items", node["items"]))
            known["items"] = outer.get("items")
        for at, inner in parts:
            if isinstance(known.get(at), Mapping):
                self._narrowing(inner, f"{path}.{at}", known[at], f"{outer_path}.{at}")
            else:
                self.faults.required(f"{outer_path}.{at}", f"because it is defined in {path}.{at}")

    def _default(self, node: Mapping[str, Any], path: str) -> None:
        """Check that the default is valid for the schema."""
        checked = check(Schema(node), node["default"], f"{path}.default", self._steps)
        self.faults.causes += checked.faults.causes
        for name in checked.unknown:
            self.faults.forbidden(name, "must not have fields that the schema does not have")


def _alternatives(node: Mapping[str, Any]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the nodes that restrict values, with their paths.

    The usual pattern for int-or-string values is left out.
    """
    either = node.get("x-kubernetes-int-or-string")
    for word in _ALTERNATIVES:
        for at, inner in enumerate(node.get(word, ())):
            if either and inner.get("anyOf") == _INT_OR_STRING:
                inner = {key: value for key, value in inner.items() if key != "anyOf"}
            if not (either and word == "anyOf" and node[word] == _INT_OR_STRING):
                yield f"{word}[{at}]", inner
    if "not" in node:
        yield "not", node["not"]
