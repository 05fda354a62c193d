"""Kubernetes' strategic merge patch. This module does no I/O and reads no clock.

It works like a merge patch, but uses the schema to merge lists whose items have names: an item of the patch is merged
into the item with the same name, and the other items stay. ``kubectl apply``, ``edit``, ``set`` and ``cordon`` send
such patches. A patch may contain directives beside its fields: ``$patch`` (replace, delete), ``$retainKeys``,
``$setElementOrder/FIELD`` and ``$deleteFromPrimitiveList/FIELD``. Source: "Strategic Merge Patch", in the Kubernetes
documentation of API conventions.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import Any, Final

from controlplane.api.patches.patch import has_names, without
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.errors import bad_request

__all__ = ["strategic_merge"]

_ORDER: Final = "$setElementOrder/"
_REMOVED: Final = "$deleteFromPrimitiveList/"


def strategic_merge(target: Any, patch: Any, schema: Schema | None) -> dict[str, Any]:
    """Apply a strategic merge patch to ``target``; neither argument is changed. A list is replaced, unless ``schema``
    says that it is merged.

    Raises:
        ApiError: the patch is no JSON object, or has an unknown directive (INVALID_ARGUMENT).
    """
    if not isinstance(patch, dict):
        raise bad_request("a strategic merge patch must be a JSON object")
    return _mapping(target if isinstance(target, dict) else {}, patch, schema)


def _mapping(target: Mapping[str, Any], patch: Mapping[str, Any], schema: Schema | None) -> dict[str, Any]:
    directive = patch.get("$patch", "merge")
    if directive not in ("merge", "replace", "delete"):
        raise bad_request(f"$patch: Unsupported value: {directive!r}: supported values: merge, replace, delete")
    if directive == "delete":
        return {}
    fields = {name: value for name, value in patch.items() if not name.startswith("$")}
    directives = patch if len(fields) < len(patch) else {}  # most mappings have none, and need no search
    merged = {} if directive == "replace" else dict(target)
    if isinstance(retained := patch.get("$retainKeys"), list):
        names = {name for name in retained if isinstance(name, str)}
        merged = {name: value for name, value in merged.items() if name in names}
    for field, removed in _lists(directives, _REMOVED, merged):
        merged[field] = without(merged[field], removed)
    for name, value in fields.items():
        known = schema.field(name) if schema is not None else None
        if value is None:
            merged.pop(name, None)
        elif isinstance(value, dict) and not (known is not None and known.replaces):
            inner = merged.get(name)
            merged[name] = _mapping(inner if isinstance(inner, dict) else {}, value, known)
        elif isinstance(value, list):
            merged[name] = _list(merged.get(name), value, known, patch.get(_ORDER + name))
        else:
            merged[name] = value
    for field, order in _lists(directives, _ORDER, merged):
        merged[field] = _ordered(merged[field], order, schema.field(field) if schema is not None else None)
    return merged


def _lists(patch: Mapping[str, Any], directive: str, merged: Mapping[str, Any]) -> Iterator[tuple[str, list[Any]]]:
    """Yield the fields for which the patch has a directive, with the directive's argument, if both are lists."""
    for name, value in patch.items():
        field = name.removeprefix(directive)
        if field != name and isinstance(value, list) and isinstance(merged.get(field), list):
            yield field, value


def _list(target: Any, patch: list[Any], schema: Schema | None, order: Any) -> list[Any]:
    present = target if isinstance(target, list) else []
    replaced = any(isinstance(item, dict) and item.get("$patch") == "replace" for item in patch)
    items = [item for item in patch if not (isinstance(item, dict) and item.get("$patch") == "replace")]
    if replaced or schema is None or not schema.merges:
        return copy.deepcopy(items)
    if not schema.merge_key:
        return [*present, *without(items, present)]
    if not has_names(schema, (*present, *items)):
        return copy.deepcopy(items)
    merged = list(present)
    for item in items:
        at = _places(merged, item, schema, order)
        if item.get("$patch") == "delete":
            merged = [other for number, other in enumerate(merged) if number not in at]
        elif at:
            merged[at[0]] = _mapping(merged[at[0]], item, schema.items)
        else:
            merged.append(_mapping({}, item, schema.items))
    return merged


def _places(items: list[Any], wanted: Mapping[str, Any], schema: Schema, order: Any) -> list[int]:
    """The indexes of the items that an item of the patch changes or deletes.

    A patch identifies an item only by its merge key, such as the ``port`` of a Service's port, although two items may
    have the same ``port`` and different ``protocol``. If an item has the same values for all list keys, it is chosen.
    Otherwise, all items with the same merge key are chosen. ``order`` is the complete list in the view of the patch's
    author. If it has more items with this merge key than the target, the item of the patch is new. A deletion leaves as
    many items with this merge key as ``order`` has.
    """
    key = wanted[schema.merge_key]
    named = [at for at, item in enumerate(items) if item[schema.merge_key] == key]
    same = [at for at in named if all(items[at].get(name) == wanted.get(name) for name in schema.list_keys)]
    if same or not isinstance(order, list):
        return same or named
    left = sum(isinstance(item, dict) and item.get(schema.merge_key) == key for item in order)
    return named[left:] if wanted.get("$patch") == "delete" else named if left <= len(named) else []


def _ordered(items: list[Any], order: list[Any], schema: Schema | None) -> list[Any]:
    """Sort the items in the order of the patch. Items that the patch does not name come last."""

    def key(item: Any) -> str:
        return repr(item[schema.merge_key] if schema is not None and has_names(schema, (item,)) else item)

    place = {key(item): at for at, item in enumerate(order)}
    return sorted(items, key=lambda item: place.get(key(item), len(place)))
