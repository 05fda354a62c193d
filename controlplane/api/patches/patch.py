"""Merge patches (RFC 7386) and the three-way merge of ``kubectl apply``, on plain JSON values. This module does no I/O
and reads no clock.

The three-way merge sets the fields of the manifest, and removes the fields that were in the last applied manifest but
no longer are. All other fields stay, because they belong to controllers and other clients. Lists whose items have names
are merged by name. Source: "Declarative Management of Kubernetes Objects Using Configuration Files".
"""

from __future__ import annotations

import copy
import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

from controlplane.kube.encoding.schema import Schema

__all__ = ["merge_patch", "three_way_merge", "without_nulls"]

#: Mappings to which several clients add entries. A manifest without such a mapping removes only the entries that it
#: added earlier.
_SHARED: Final = frozenset({"annotations", "labels"})
#: The schema for a node's taints. Kubernetes replaces the whole list; here, a manifest leaves the taints that
#: controllers added.
_TAINTS: Final = Schema(
    {
        "x-kubernetes-patch-strategy": "merge",
        "x-kubernetes-patch-merge-key": "key",
        "x-kubernetes-list-map-keys": ["key", "effect"],
    }
)


def merge_patch(target: Any, patch: Any) -> Any:
    """Apply a merge patch (RFC 7386). Neither argument is changed."""
    if not isinstance(patch, dict):
        return without_nulls(patch)
    merged = dict(target) if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = merge_patch(merged.get(key), value)
    return merged


def without_nulls(value: Any) -> Any:
    """A copy of a value without the fields that are null. Kubernetes removes them from the items of lists, too."""
    if isinstance(value, dict):
        return {
            name: inner if type(inner) is str else without_nulls(inner)
            for name, inner in value.items()
            if inner is not None
        }
    return [without_nulls(item) for item in value] if isinstance(value, list) else value


def three_way_merge(original: Any, modified: Any, live: Any, schema: Schema | None) -> Any:
    """Merge the manifest ``modified`` into ``live``. ``original`` is the last applied manifest."""
    if isinstance(modified, dict) and isinstance(live, dict):
        retains = schema is not None and schema.retains_keys
        return _merge_mappings(original if isinstance(original, dict) else {}, modified, live, schema, retains=retains)
    if isinstance(modified, list) and isinstance(live, list) and schema is not None and schema.merges:
        before = original if isinstance(original, list) else []
        if not schema.merge_key:
            return [*modified, *_without(live, (*modified, *before))]
        if _has_names(schema, (*modified, *live, *before)):
            return _merge_named(before, modified, live, schema)
    return copy.deepcopy(modified)


def _merge_mappings(
    original: dict[str, Any], modified: dict[str, Any], live: dict[str, Any], schema: Schema | None, *, retains: bool
) -> dict[str, Any]:
    """Merge mappings. ``retains`` means that the mapping may have only one of several members, so the members that the
    manifest does not name are removed."""
    unnamed = [key for key in _SHARED if isinstance(live.get(key), dict) and modified.get(key) is None]
    modified = {**modified, **{key: {} for key in unnamed}}
    merged: dict[str, Any] = {}
    for key, value in live.items():
        retained = key in modified if retains and key != "name" else True
        dropped = key in original and key not in modified
        if retained and not dropped:
            merged[key] = value
    for key, value in modified.items():
        if value is None:
            merged.pop(key, None)
        elif key in merged:
            field = schema.field(key) if schema is not None else None
            if key == "taints" and field is not None and field.lenient:
                field = _TAINTS
            merged[key] = three_way_merge(original.get(key), value, merged[key], field)
        else:
            merged[key] = copy.deepcopy(value)
    return merged


def _merge_named(original: list[Any], modified: list[Any], live: list[Any], schema: Schema) -> list[Any]:
    before = {_name_of(schema, item): item for item in original}
    present = {_name_of(schema, item): item for item in live}
    wanted = {_name_of(schema, item) for item in modified}
    merged = [
        _merge_mappings(before.get(name, {}), item, present[name], schema.items, retains=schema.retains_keys)
        if (name := _name_of(schema, item)) in present
        else item
        for item in modified
    ]
    others = [item for name, item in present.items() if name not in wanted and name not in before]
    return copy.deepcopy(merged) + others


def _without(items: Iterable[Any], others: Iterable[Any]) -> list[Any]:
    """The items that are not in ``others``. The time grows linearly with the number of items."""
    known = {json.dumps(one, sort_keys=True) for one in others}
    return [item for item in items if json.dumps(item, sort_keys=True) not in known]


def _has_names(schema: Schema, items: Sequence[Any]) -> bool:
    """Whether all items have the merge key of their list. If not, the list is replaced as a whole."""
    return all(isinstance(item, dict) and schema.merge_key in item for item in items)


def _name_of(schema: Schema, item: dict[str, Any]) -> tuple[Any, ...]:
    """The values that identify an item in its list. For a port, this includes the protocol, which Kubernetes' strategic
    merge ignores."""
    defaults = schema.items.defaults if schema.items is not None else {}
    return tuple(str(item.get(key, defaults.get(key, ""))) for key in schema.list_keys or (schema.merge_key,))
