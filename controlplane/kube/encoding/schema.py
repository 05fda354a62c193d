"""OpenAPI v3 schemas of objects that are stored as JSON.

All code that needs the fields of such an object uses this tree.

The schemas of Kubernetes' own kinds are in ``kubernetes.zip``, which ``tools/kubernetes_schemas.py`` creates. The
archive has one file for each package of definitions, and a file is read when a field refers to it. The schema of a
custom kind comes from its CustomResourceDefinition.
"""

from __future__ import annotations

import json
import zipfile
import zlib
from collections.abc import Mapping
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Final

__all__ = ["REFERENCE", "Schema", "custom", "definition", "kubernetes_version", "published", "published_kinds"]

#: Prefix of references to Kubernetes' definitions.
REFERENCE: Final = "#/components/schemas/"
_DATA: Final = Path(__file__).with_name("kubernetes.zip")
_OBJECT_META: Final = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta"
#: The schemas of apiVersion, kind and metadata are taken from this kind, because its file is small.
_SMALL_KIND: Final = "io.k8s.api.coordination.v1.Lease"
_PRESERVES: Final = "x-kubernetes-preserve-unknown-fields"
_EMBEDDED: Final = "x-kubernetes-embedded-resource"

#: Keywords that restrict a value, in addition to its type and to the keywords for strings.
_RULES: Final = frozenset(
    {
        *("additionalProperties", "allOf", "anyOf", "enum", "maxItems", "maxProperties", "maximum", "minItems"),
        *("minProperties", "minimum", "multipleOf", "not", "oneOf", "required"),
    }
)


class Schema:
    """A node of an OpenAPI schema, with references resolved. ``node`` is the schema itself, as plain JSON values.

    Attributes:
        type: object, array, string, integer, number or boolean. Empty if any type is allowed, or one of several
            ``types``.
        list_type: ``atomic``, ``set`` or ``map``. The items of a map are identified by ``list_keys``.
        atomic: a field manager can own the object only as a whole.
        merges: a strategic merge patch merges the list instead of replacing it. It merges items with the same
            ``merge_key``. Without a merge key, it adds the values that are not in the list yet.
        retains_keys: a strategic merge patch lists all keys of the object that are kept.
        replaces: a strategic merge patch replaces the whole object.
        preserves_unknown: fields that are not in the schema are kept.
        is_embedded: the value is an object of Kubernetes, with apiVersion, kind and metadata.
        nullable: null is a valid value. Otherwise, null means that the field is absent.
        lenient: Kubernetes reads the object into a Go type, in which a missing list, object, number or boolean is
            empty.
    """

    def __init__(self, node: Mapping[str, Any], *, lenient: bool = False) -> None:
        self.lenient = lenient or "$ref" in node or any("$ref" in one for one in node.get("allOf", ()))
        self.node = node = _completed(node)
        self.type: str = node.get("type", "")
        self.types = _types(node)
        self.list_type: str = node.get("x-kubernetes-list-type", "atomic")
        self.list_keys: tuple[str, ...] = tuple(node.get("x-kubernetes-list-map-keys", ()))
        self.atomic = node.get("x-kubernetes-map-type") == "atomic"
        strategies = node.get("x-kubernetes-patch-strategy", "").split(",")
        self.merges = "merge" in strategies
        self.merge_key: str = node.get("x-kubernetes-patch-merge-key", "") if self.merges else ""
        self.retains_keys = "retainKeys" in strategies
        self.replaces = "replace" in strategies
        self.preserves_unknown: bool = node.get(_PRESERVES, False)
        self.is_embedded: bool = node.get(_EMBEDDED, False)
        self.nullable: bool = node.get("nullable", False)
        self._fields: dict[str, Schema] = {}

    def field(self, name: str) -> Schema | None:
        """Return the schema of a property, or else that of additional properties.

        None if the object has no such field.
        """
        known = self._fields.get(name)
        if known is not None:
            return known
        node = self.node.get("properties", {}).get(name)
        if node is None:
            return self._others
        found = self._fields[name] = Schema(node, lenient=self.lenient)
        return found

    @cached_property
    def _others(self) -> Schema | None:
        node = self.node.get("additionalProperties", False)
        if node is True or (node is False and "additionalProperties" in self.node):  # the validation tells them apart
            node = {_PRESERVES: True}
        return Schema(node, lenient=self.lenient) if isinstance(node, dict) else None

    @cached_property
    def items(self) -> Schema | None:
        """The schema of the items of a list."""
        node = self.node.get("items")
        if isinstance(node, dict) and self.preserves_unknown:
            node = {**node, _PRESERVES: True}
        return Schema(node, lenient=self.lenient) if isinstance(node, dict) else None

    @cached_property
    def digest(self) -> int:
        """A checksum that almost always differs between different schemas."""
        return zlib.crc32(json.dumps(self.node, sort_keys=True).encode())

    @cached_property
    def defaults(self) -> dict[str, Any]:
        """Defaults of the properties that have one, by property name."""
        properties = self.node.get("properties", {})
        return {name: node["default"] for name, node in properties.items() if node.get("default") is not None}

    @cached_property
    def rules(self) -> tuple[tuple[str, Any], ...]:
        """The restrictions on a value in addition to its type, as pairs of keyword and argument.

        Schemas in arguments are instances of this class.
        """
        found: list[tuple[str, Any]] = []
        for word, argument in self.node.items():
            if word in ("allOf", "anyOf", "oneOf"):
                # In a built-in kind, ``types`` contains the alternatives that name only a type.
                if argument and not (self.lenient and all(one.keys() == {"type"} for one in argument)):
                    found.append((word, tuple(Schema(one, lenient=self.lenient) for one in argument)))
            elif word in _RULES:
                found.append((word, Schema(argument, lenient=self.lenient) if word == "not" else argument))
        return tuple(found)


def _types(node: Mapping[str, Any]) -> tuple[str, ...]:
    if node.get("type"):
        return (node["type"],)
    if node.get("x-kubernetes-int-or-string"):
        return ("integer", "string")
    alternatives = node.get("oneOf", ())
    return tuple(one["type"] for one in alternatives) if all(one.keys() == {"type"} for one in alternatives) else ()


def _completed(node: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the node with its reference resolved. An embedded object also gets apiVersion, kind and metadata.

    Keywords of the node take precedence over those of the referenced schema. If a node has other keywords besides a
    reference, the reference is the only item of ``allOf``.
    """
    parts = node.get("allOf", ())
    reference = node.get("$ref") or (parts[0].get("$ref") if len(parts) == 1 else None)
    if reference:
        own = {word: argument for word, argument in node.items() if word not in ("$ref", "allOf")}
        return {**definition(reference.removeprefix(REFERENCE)), **own}
    return {**node, "properties": _object_properties(node)} if node.get(_EMBEDDED) else node


def _object_properties(node: Mapping[str, Any]) -> dict[str, Any]:
    """Return the properties of a custom kind with apiVersion, kind and metadata added.

    The schema of a custom kind does not define these fields, but it can restrict the object's name.
    """
    own, every = node.get("properties", {}), definition(_SMALL_KIND)["properties"]
    meta = {**every["metadata"], "description": "Standard object's metadata."}
    if "default" in own.get("metadata", {}):
        meta = {**meta, "default": own["metadata"]["default"]}
    if narrowed := own.get("metadata", {}).get("properties"):
        meta = {**meta, "properties": {**definition(_OBJECT_META)["properties"], **narrowed}}
    return {"apiVersion": every["apiVersion"], "kind": every["kind"], **own, "metadata": meta}


def custom(node: Mapping[str, Any]) -> Schema:
    """Return the schema of a custom kind from the ``openAPIV3Schema`` of its definition."""
    return Schema({**node, "properties": _object_properties(node)})


@cache
def published(api_version: str, kind: str) -> Schema | None:
    """Return the schema of a built-in kind of Kubernetes, or None if there is no such kind."""
    name = published_kinds().get(f"{api_version}/{kind}")
    return None if name is None else Schema({"$ref": REFERENCE + name})


def definition(name: str) -> dict[str, Any]:
    """Return a definition of Kubernetes, such as ``io.k8s.api.core.v1.PodSpec``.

    Raises:
        KeyError: there is no definition with that name.
    """
    package, _, _ = name.rpartition(".")
    found: dict[str, Any] = _file(package)[name]
    return found


def published_kinds() -> dict[str, str]:
    """Return the names of the definitions by kind, such as ``apps/v1/Deployment``."""
    return _file("kinds")


def kubernetes_version() -> str:
    """Return the release of Kubernetes whose API is served, as ``MAJOR.MINOR``. It is the release of the schemas."""
    return str(_file("release")["version"])


@cache
def _file(name: str) -> dict[str, Any]:
    with zipfile.ZipFile(_DATA) as archive:
        values: dict[str, Any] = json.loads(archive.read(f"{name}.json"))
    return values
