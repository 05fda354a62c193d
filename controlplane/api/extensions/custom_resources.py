"""Pure functions that derive the served kinds from a CustomResourceDefinition.

A definition is served as soon as it is stored. A replica that gets a request for an unknown kind reads the definitions
again (``replica.custom_kinds``). ``rules.apiextensions`` validates definitions.
"""

from __future__ import annotations

import dataclasses
import zlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from controlplane.api.columns import AGE, Column, custom_cell
from controlplane.api.extensions.custom_objects import ObjectRules
from controlplane.api.extensions.webhook_client import review_version, url_of
from controlplane.api.kind import EVERYTHING, UNCONVERTED, Conversion, Kind, ScalePaths
from controlplane.kube.encoding.column_path import ColumnPath
from controlplane.kube.encoding.json_path import JsonPathError, Step, field_step, find, parse_path
from controlplane.kube.encoding.schema import custom
from controlplane.kube.encoding.unstructured import complete, fields_of, to_values
from controlplane.kube.encoding.values import at
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["JsonPathError", "find", "kinds_of", "parse_path"]


def kinds_of(definition: Unstructured) -> tuple[Kind, ...]:
    """Return a kind for each served version, the storage version first.

    If the definition is being deleted, the storage version is always served, so that its objects can be deleted.

    Raises:
        ValueError, and others: the definition is invalid, because it was written to the store directly.
    """
    spec = fields_of(definition)["spec"]
    names, group = spec["names"], spec["group"]
    if not all(isinstance(text, str) and text for text in (group, names["plural"], names["kind"])):
        raise ValueError("group, plural and kind must be non-empty strings")
    is_going = definition.metadata.HasField("deletionTimestamp")
    stored = next(version["name"] for version in spec["versions"] if version.get("storage"))
    text = definition.fields.text
    served = [
        version
        for version in sorted(spec["versions"], key=lambda version: not version.get("storage"))
        if version.get("served") or (is_going and version.get("storage"))
    ]

    def kind_of(version: Mapping[str, Any]) -> Kind:
        kind = _kind(version, names, group, stored, text, namespaced=spec["scope"] == "Namespaced")
        warning = version.get("deprecationWarning") or f"{kind.api_version} {kind.kind} is deprecated"
        return dataclasses.replace(
            kind, is_terminating=is_going, deprecation=warning if version.get("deprecated") else ""
        )

    if at(spec, "conversion", "strategy") != "Webhook":
        return tuple(map(kind_of, served))
    conversion = _conversion(definition.metadata.name, spec["conversion"]["webhook"])
    for kind in map(kind_of, spec["versions"]):
        conversion.versions[kind.api_version] = dataclasses.replace(
            kind, conversion=conversion, stored_version=kind.api_version
        )
    unconverted = dataclasses.replace(kind_of({"name": UNCONVERTED}), conversion=conversion, from_stored=None)
    conversion.versions[unconverted.api_version] = unconverted
    # Objects get the defaults of their stored version before the conversion, and no defaults after it.
    return tuple(
        dataclasses.replace(
            conversion.versions[f"{group}/{version['name']}"], stored_version=f"{group}/{stored}", from_stored=None
        )
        for version in served
    )


def _conversion(name: str, webhook: Mapping[str, Any]) -> Conversion:
    client = webhook["clientConfig"]
    version = review_version(webhook["conversionReviewVersions"])
    return Conversion(name, url_of(client), str(client.get("caBundle") or ""), version)


def _kind(
    version: Mapping[str, Any], names: Mapping[str, Any], group: str, stored: str, text: bytes, *, namespaced: bool
) -> Kind:
    """Build the kind for a version. ``text`` is the JSON text of the whole definition."""
    parts = version.get("subresources") or {}
    node = (version.get("schema") or {}).get("openAPIV3Schema") or {"x-kubernetes-preserve-unknown-fields": True}
    schema = custom(node)
    schema.digest = zlib.crc32(text, zlib.crc32(version["name"].encode()))  # much faster than encoding the schema
    default = partial(complete, schema)
    scale, has_status = _scale(parts.get("scale")), parts.get("status") is not None
    rules = None
    if b'"x-kubernetes-validations"' in text:
        # imported here because it is slow to load and most definitions have no rules
        from controlplane.api.extensions.custom_rules import rules_of

        rules = rules_of(node)  # compiled now, so that the first write of an object does not have to wait
    checks = ObjectRules(schema, scale, rules, has_status, b'"x-kubernetes-embedded-resource"' in text)
    return Kind(
        f"{group}/{version['name']}",
        names["kind"],
        names["plural"],
        tuple(names.get("shortNames") or ()),
        namespaced,
        Unstructured,
        "unstructured",
        selectable=dict(map(_selectable, version.get("selectableFields") or ())),
        singular=names.get("singular", ""),
        categories=tuple(names.get("categories") or ()),
        prefix=f"{group}/{names['plural']}",
        status_metadata=(),
        desired=(EVERYTHING,),
        any_finalizers=True,
        stored_version=f"{group}/{stored}",
        versioned_updates=True,
        from_stored=default,  # the schema may have changed since the write
        with_status=has_status,
        scale=scale,
        columns=tuple(map(_column, version.get("additionalPrinterColumns") or ())) or (AGE,),
        schema=lambda: schema,
        default=default,
        on_status=_drop_absent_status,
        ask_rules=checks.validate,
        validate_applied=checks.validate_nulls,
    )


def _drop_absent_status(new: Unstructured, _old: Unstructured) -> None:
    """Remove the status if a write of the status has none."""
    if not new.status.text:
        new.ClearField("status")


def _scale(said: Mapping[str, str] | None) -> ScalePaths | None:
    if said is None:
        return None
    replicas, status_replicas, selector = (
        tuple(said.get(name, "").removeprefix(".").split(".")) if said.get(name) else ()
        for name in ("specReplicasPath", "statusReplicasPath", "labelSelectorPath")
    )
    return ScalePaths(replicas, status_replicas, selector)


def _selectable(said: Mapping[str, str]) -> tuple[str, Callable[[Any], str]]:
    text = said["jsonPath"]
    path = _path_or_nothing(text) if "[" in text else tuple(map(field_step, text.split(".")[1:]))

    def read(obj: Any) -> str:
        found = find(path, to_values(obj))
        return _shown(found[0]) if found else ""

    return said["jsonPath"].removeprefix("."), read


def _column(said: Mapping[str, Any]) -> Column:
    found_in, form = _finder(said["jsonPath"]), said["type"]
    is_age = said["jsonPath"] == ".metadata.creationTimestamp"
    read = AGE.read if is_age else lambda values: custom_cell(found_in(values), form)
    return Column(said["name"], read, form, int(said.get("priority", 0)), said.get("description", ""), is_age)


def _finder(text: str) -> Callable[[Any], list[Any]]:
    """A definition can have a path that cannot be parsed; its column is empty."""
    try:
        return ColumnPath(text).find
    except JsonPathError:
        return lambda _values: []


def _path_or_nothing(text: str) -> tuple[Step, ...]:
    """Parse a path. A definition can have a path that cannot be parsed; such a path finds nothing."""
    try:
        return parse_path(text)
    except JsonPathError:
        return (lambda _value: iter(()),)


def _shown(value: Any) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
