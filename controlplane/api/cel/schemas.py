"""Pure functions that convert objects with a schema to types and values of CEL.

Strings can become timestamps and durations, and lists can become sets and maps, whose order is ignored. Field names are
escaped so that they are valid in CEL: ``a-b`` becomes ``a__dash__b``. Expressions cannot use fields that the schema
does not define.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

from controlplane.api.cel.operators import duration, timestamp
from controlplane.api.cel.types import (
    BOOL,
    BYTES,
    DOUBLE,
    DURATION,
    DYN,
    INT,
    STRING,
    TIMESTAMP,
    ListMap,
    ListSet,
    ObjectType,
    Type,
    list_of,
    map_of,
)
from controlplane.base.formats.times import schema_duration_ns
from controlplane.kube.encoding.schema import Schema

__all__ = ["Convert", "Node", "conversion_of", "type_in_policy", "type_of"]

Node = Mapping[str, Any]

# -- names ----------------------------------------------------------------------------------------------------------

_NAMEABLE: Final = re.compile(r"[A-Za-z_.\-/][A-Za-z0-9_.\-/]*")
_SPELLED: Final = (("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__"))
_CONSTANTS: Final = frozenset({"true", "false", "null", "in"})
_RESERVED: Final = frozenset(
    {
        *("as", "break", "const", "continue", "else", "for", "function", "if", "import"),
        *("let", "loop", "package", "namespace", "return", "var", "void", "while"),
    }
)


def spelled(name: str) -> tuple[str, ...]:
    """Return the names that expressions can use for a field.

    The result is empty if the name has unsupported characters.
    """
    if not _NAMEABLE.fullmatch(name):
        return ()
    if name in _CONSTANTS or name in _RESERVED:
        return (f"__{name}__",) if name in _CONSTANTS else (f"__{name}__", name)
    parts = re.split(r"(__|[./-])", name)
    return ("".join(dict(_SPELLED).get(part, part) for part in parts),)


# -- types and values -----------------------------------------------------------------------------------------------

_TEXTS: Final = {"byte": BYTES, "date": TIMESTAMP, "date-time": TIMESTAMP, "duration": DURATION}
_PLAIN: Final = {"boolean": BOOL, "integer": INT, "number": DOUBLE}
_TEXT_NODE: Final = {"type": "string"}
#: Fields that expressions can use in every object, regardless of its schema.
_HEAD: Final[Mapping[str, Node]] = {
    "apiVersion": _TEXT_NODE,
    "kind": _TEXT_NODE,
    "metadata": {"type": "object", "properties": {"name": _TEXT_NODE, "generateName": _TEXT_NODE}},
}


def type_of(node: Node, name: str = "object", *, is_object: bool = False) -> Type | None:
    """Return the CEL type for a schema, or None if expressions cannot use such values.

    ``is_object`` is true for objects with a name and a kind.
    """
    if node.get("x-kubernetes-int-or-string"):
        return DYN
    match node.get("type"):
        case "array":
            item = type_of(node["items"], f"{name}.@idx") if isinstance(node.get("items"), Mapping) else None
            return item and list_of(item)
        case "object":
            others = node.get("additionalProperties")
            if isinstance(others, Mapping):
                value = type_of(others, f"{name}.@elem")
                return value and map_of(STRING, value)
            fields = _fields(node, is_object=is_object)
            keys = {said: key for key in fields for said in spelled(key)}
            return ObjectType(name, partial(_field_types, fields, name), keys)
        case "string":
            return _TEXTS.get(node.get("format", ""), STRING)
        case kind:
            return _PLAIN.get(kind or "")


def type_in_policy(schema: Schema | None, name: str) -> Type:
    """Return the type of a value in an admission policy, which also sees all metadata and unknown fields."""
    if schema is None or schema.preserves_unknown:
        return DYN
    if schema.type == "array":
        return list_of(type_in_policy(schema.items, f"{name}.@idx"))
    if schema.type != "object":
        return type_of(schema.node) or DYN
    if not (keys := schema.node.get("properties")):
        return map_of(STRING, type_in_policy(schema.field(""), f"{name}.@elem"))
    return ObjectType(
        name,
        lambda: {said: type_in_policy(schema.field(key), f"{name}.{key}") for key in keys for said in spelled(key)},
    )


def _fields(node: Node, *, is_object: bool) -> Mapping[str, Node]:
    fields: Mapping[str, Node] = node.get("properties") or {}
    return {**fields, **_HEAD} if is_object or node.get("x-kubernetes-embedded-resource") else fields


def _field_types(fields: Mapping[str, Node], name: str) -> dict[str, Type]:
    found = ((key, type_of(node, f"{name}.{key}")) for key, node in fields.items())
    return {said: kind for key, kind in found if kind is not None for said in spelled(key)}


Convert = Callable[[Any], Any]


def conversion_of(node: Node, *, is_object: bool = False) -> Convert | None:
    """Return the function that converts a value with this schema to a CEL value, or None if none is necessary."""
    if node.get("x-kubernetes-int-or-string"):
        return None
    match node.get("type"):
        case "array":
            item = conversion_of(node["items"]) if isinstance(node.get("items"), Mapping) else None
            return _list_conversion(node, item)
        case "object":
            others = node.get("additionalProperties")
            if isinstance(others, Mapping):
                inner = conversion_of(others)
                return inner and partial(_converted_values, inner)
            found = {key: conversion_of(field) for key, field in _fields(node, is_object=is_object).items()}
            some = {key: convert for key, convert in found.items() if convert is not None}
            has_nulls = any(field.get("nullable") for field in (node.get("properties") or {}).values())
            return partial(_converted_fields, some) if some or has_nulls else None
        case "string":
            return _READERS.get(node.get("format", ""))
        case "number":
            return float
        case "integer":
            return int  # 1.0 is also an integer
    return None


#: Parsers for strings that are valid for the schema. A date becomes a timestamp.
_READERS: Final[dict[str, Convert]] = {
    "byte": lambda text: base64.b64decode("".join(text.split())),
    "date": lambda text: timestamp(f"{text}T00:00:00Z"),
    "date-time": timestamp,
    "duration": lambda text: duration(text, schema_duration_ns),
}


def _converted_values(convert: Convert, values: dict[str, Any]) -> dict[str, Any]:
    return {key: None if value is None else convert(value) for key, value in values.items()}


def _converted_fields(conversions: Mapping[str, Convert], values: dict[str, Any]) -> dict[str, Any]:
    """Convert the fields of an object. Null fields are removed."""
    found = {key: value for key, value in values.items() if value is not None}
    for key, convert in conversions.items():
        if key in found:
            found[key] = convert(found[key])
    return found


def _list_conversion(node: Node, item: Convert | None) -> Convert | None:
    kind, keys = node.get("x-kubernetes-list-type"), tuple(node.get("x-kubernetes-list-map-keys") or ())
    if item is None and kind not in ("map", "set"):
        return None

    def convert(values: list[Any]) -> list[Any]:
        found = values if item is None else [None if value is None else item(value) for value in values]
        return ListMap(found, keys) if kind == "map" else ListSet(found) if kind == "set" else found

    return convert
