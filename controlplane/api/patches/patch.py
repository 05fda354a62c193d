"""Patches of plain JSON values: RFC 7386, RFC 6902, and the three-way merge of ``kubectl apply``. This module does no
I/O and reads no clock.

The three-way merge sets the fields of the manifest, and removes the fields that were in the last applied manifest but
no longer are. All other fields stay, because they belong to controllers and other clients. Lists whose items have names
are merged by name. Source: "Declarative Management of Kubernetes Objects Using Configuration Files".
"""

from __future__ import annotations

import copy
import json
from collections.abc import Iterable, Sequence
from typing import Any, Final

import jsonpatch
import jsonpointer

from controlplane.base.errors import Code
from controlplane.base.limits import MIB
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.errors import ApiError

__all__ = ["OPERATIONS_MAX", "has_names", "json_patch", "merge_patch", "name_of", "three_way_merge", "without"]

#: Maximum number of operations in one JSON patch.
OPERATIONS_MAX: Final = 10_000
#: Limit for all values that a JSON patch copies, as in Kubernetes: each copy may double the size of the object.
_COPIED_BYTES_MAX: Final = 3 * MIB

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
        return copy.deepcopy(patch)
    merged = dict(target) if isinstance(target, dict) else {}
    for key, value in patch.items():
        if value is None:
            merged.pop(key, None)
        else:
            merged[key] = merge_patch(merged.get(key), value)
    return merged


def json_patch(target: Any, operations: Any) -> Any:
    """Apply a JSON patch (RFC 6902). Neither argument is changed.

    Raises:
        ApiError: the patch is malformed, does not fit the target, or a test operation failed (INVALID_ARGUMENT).
    """
    if not isinstance(operations, list) or not all(isinstance(o, dict) for o in operations):
        raise _bad("a JSON patch must be a list of operations such as {op, path, value}")
    if len(operations) > OPERATIONS_MAX:
        raise _bad(f"a JSON patch may have at most {OPERATIONS_MAX} operations, not {len(operations)}")
    patched, copied_bytes = copy.deepcopy(target), 0
    try:
        for operation in operations:
            if operation.get("op") == "copy":
                copied_bytes += len(json.dumps(jsonpointer.resolve_pointer(patched, operation["from"])))
                if copied_bytes > _COPIED_BYTES_MAX:
                    raise _bad(f"the JSON patch copies more than {_COPIED_BYTES_MAX} bytes")
            patched = jsonpatch.JsonPatch([operation]).apply(patched, in_place=True)
        return patched
    except (jsonpatch.JsonPatchException, jsonpointer.JsonPointerException, TypeError, KeyError) as error:
        raise _bad(f"the JSON patch cannot be applied: {error!r}") from error


def _bad(message: str) -> ApiError:
    return ApiError(Code.INVALID_ARGUMENT, message, reason="Invalid")


def three_way_merge(original: Any, modified: Any, live: Any, schema: Schema | None) -> Any:
    """Merge the manifest ``modified`` into ``live``. ``original`` is the last applied manifest."""
    if isinstance(modified, dict) and isinstance(live, dict):
        retains = schema is not None and schema.retains_keys
        return _merge_mappings(original if isinstance(original, dict) else {}, modified, live, schema, retains=retains)
    if isinstance(modified, list) and isinstance(live, list) and schema is not None and schema.merges:
        before = original if isinstance(original, list) else []
        if not schema.merge_key:
            return [*modified, *without(live, (*modified, *before))]
        if has_names(schema, (*modified, *live, *before)):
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
    before = {name_of(schema, item): item for item in original}
    present = {name_of(schema, item): item for item in live}
    wanted = {name_of(schema, item) for item in modified}
    merged = [
        _merge_mappings(before.get(name, {}), item, present[name], schema.items, retains=schema.retains_keys)
        if (name := name_of(schema, item)) in present
        else item
        for item in modified
    ]
    others = [item for name, item in present.items() if name not in wanted and name not in before]
    return copy.deepcopy(merged) + others


def without(items: Iterable[Any], others: Iterable[Any]) -> list[Any]:
    """The items that are not in ``others``. The time grows linearly with the number of items."""
    known = {json.dumps(one, sort_keys=True) for one in others}
    return [item for item in items if json.dumps(item, sort_keys=True) not in known]


def has_names(schema: Schema, items: Sequence[Any]) -> bool:
    """Whether all items have the merge key of their list. If not, the list is replaced as a whole."""
    return all(isinstance(item, dict) and schema.merge_key in item for item in items)


def name_of(schema: Schema, item: dict[str, Any]) -> tuple[Any, ...]:
    """The values that identify an item in its list. For a port, this includes the protocol, which Kubernetes' strategic
    merge ignores."""
    defaults = schema.items.defaults if schema.items is not None else {}
    return tuple(str(item.get(key, defaults.get(key, ""))) for key in schema.list_keys or (schema.merge_key,))
