"""Kubernetes' strategic merge patch, which ``kubectl apply``, ``edit``, ``set`` and ``cordon`` send.

It works like a merge patch, but merges the lists for which the schema says so: an item of the patch is merged into the
first item with the same merge key, and the other items stay. A patch may contain directives beside its fields:
``$patch`` (replace, delete), ``$retainKeys``, ``$setElementOrder/FIELD`` and ``$deleteFromPrimitiveList/FIELD``.

The order of a merged list matters, because a variable can refer only to earlier variables. The items that the patch
names get its order. Each other item stays before the first named item that followed it, but new items come first.

Source: ``pkg/util/strategicpatch`` of apimachinery. Where that fails with an internal error, the patch is a bad request
here.
"""

from __future__ import annotations

import json
from collections import Counter, deque
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import Any, Final

from controlplane.api.patches.patch import without_nulls
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.errors import bad_request

__all__ = ["strategic_merge"]

_PATCH: Final = "$patch"
_RETAIN: Final = "$retainKeys"
_ORDER: Final = "$setElementOrder"
_DELETE: Final = "$deleteFromPrimitiveList"
#: Maximum number of items with the same merge key in one list of a patch. Each of them merges the whole item again.
_REPEATS_MAX: Final = 32


def strategic_merge(target: Mapping[str, Any], patch: Any, schema: Schema | None) -> dict[str, Any]:
    """Apply a strategic merge patch to ``target``. Neither argument is changed.

    Raises:
        ApiError: the patch is not a JSON object, or has an invalid directive or list item (BadRequest).
    """
    if not isinstance(patch, dict):
        raise bad_request("a strategic merge patch must be a JSON object")
    return _merged_mapping(target, patch, schema)


# -- mappings -------------------------------------------------------------------------------------------------------


def _merged_mapping(target: Mapping[str, Any], patch: Mapping[str, Any], schema: Schema | None) -> dict[str, Any]:
    let_others_run()
    if _PATCH in patch:
        if patch[_PATCH] not in ("replace", "delete"):
            raise bad_request(f"unknown patch type: {patch[_PATCH]!r:.100}; {_PATCH} must be replace or delete")
        return {} if patch[_PATCH] == "delete" else {name: value for name, value in patch.items() if name != _PATCH}
    merged = _retained(target, patch) if _RETAIN in patch else dict(target)
    orders = {_field_of(name, _ORDER): order for name, order in patch.items() if name.startswith(_ORDER)}
    for name, order in orders.items():
        lists = [source[name] for source in (merged, patch) if name in source]
        if not all(isinstance(one, list) for one in (order, *lists)):
            raise bad_request(f"invalid patch format of setElementOrder list: it and {name:.100} must be lists")
        if lists:
            merged[name] = _merged_in_order(merged.get(name), patch.get(name), order, schema and schema.field(name))
    for name, value in patch.items():
        if name.startswith(_DELETE):
            _delete_items(merged, _field_of(name, _DELETE), value)
        elif name != _RETAIN and not name.startswith(_ORDER) and name not in orders:
            _merge_field(merged, name, value, schema and schema.field(name))
    return merged


def _field_of(name: str, directive: str) -> str:
    if not name.startswith(f"{directive}/"):
        raise bad_request(f"invalid patch format: {name:.100} must have the form {directive}/FIELD")
    return name[len(directive) + 1 :]


def _retained(target: Mapping[str, Any], patch: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of ``target`` that ``$retainKeys`` names. It must name every field that the patch sets."""
    listed = patch[_RETAIN]
    names = {name for name in listed if isinstance(name, str)} if isinstance(listed, list) else None
    given = {name for name, value in patch.items() if value is not None and not name.startswith((_ORDER, _DELETE))}
    if names is None or not given - {_RETAIN} <= names:
        raise bad_request("invalid patch format of retainKeys: it must list all fields that the patch sets")
    return {name: value for name, value in target.items() if name in names}


def _merge_field(merged: dict[str, Any], name: str, value: Any, schema: Schema | None) -> None:
    present = merged.get(name)
    if isinstance(value, dict) and isinstance(present, dict):
        merged[name] = value if schema is not None and schema.replaces else _merged_mapping(present, value, schema)
    elif isinstance(value, list) and isinstance(present, list):
        merged[name] = _merged_list(present, value, schema)[0]
    elif value is None or _has_directive(value := without_nulls(value)):
        merged.pop(name, None)
    else:
        merged[name] = _without_directives(value)


def _has_directive(value: Any) -> bool:
    return isinstance(value, dict) and _PATCH in value


def _without_directives(value: Any) -> Any:
    """A new value without the mappings that have ``$patch``. They have nothing to replace or delete."""
    if isinstance(value, dict):
        return {
            name: inner if type(inner) is str else _without_directives(inner)
            for name, inner in value.items()
            if type(inner) is str or not _has_directive(inner)
        }
    if isinstance(value, list):
        return [_without_directives(item) for item in value if not _has_directive(item)]
    return value


# -- lists ----------------------------------------------------------------------------------------------------------


def _delete_items(merged: dict[str, Any], name: str, deleted: Any) -> None:
    if deleted is None:
        merged.pop(name, None)
    elif isinstance(deleted, list) and isinstance(merged.get(name), list):
        gone = _positions(deleted, "")
        merged[name] = [item for item in merged[name] if _key_of(item, "") not in gone]


def _key_of(item: Any, merge_key: str) -> Hashable:
    """Return the value of an item's merge key, or the item itself if the list has no merge key."""
    if merge_key:
        if not isinstance(item, dict) or merge_key not in item:
            raise bad_request(f"map: {item!r:.200} does not contain declared merge key: {merge_key}")
        item = item[merge_key]
    return item if isinstance(item, str) else (json.dumps(item, sort_keys=True),)


def _positions(items: Iterable[Any], merge_key: str) -> dict[Hashable, int]:
    """The index of the first item with each key."""
    found: dict[Hashable, int] = {}
    for index, item in enumerate(items):
        found.setdefault(_key_of(item, merge_key), index)
    return found


def _merged_list(target: list[Any], patch: list[Any], schema: Schema | None) -> tuple[list[Any], list[Any]]:
    """Merge two lists. Returns the result, and the items whose order counts as the server's for ``$setElementOrder``.

    The second list is ``target``, with one peculiarity of Kubernetes: for each deleted item, one new item is appended.
    So an item that replaces another one comes after the items that the patch does not name.
    """
    if schema is None or not schema.merges:
        return patch, target
    key = schema.merge_key
    if not key:
        both = {_key_of(item, ""): item for item in (*target, *patch)}
        return _ordered(both.values(), patch, target, ""), target
    directives = [item for item in patch if _has_directive(item)]
    if unknown := [item[_PATCH] for item in directives if item[_PATCH] not in ("replace", "delete")]:
        raise bad_request(f"unknown patch type: {unknown[0]!r:.100}; {_PATCH} must be replace or delete")
    deleted = _positions((item for item in directives if item[_PATCH] == "delete"), key)
    items = [item for item in patch if not _has_directive(item)]
    kept = [item for item in target if _key_of(item, key) not in deleted]
    if any(item[_PATCH] == "replace" for item in directives):
        return _ordered(items, (), items, key), kept
    merged, positions = list(kept), _positions(kept, key)
    keys = [_key_of(item, key) for item in items]
    if max(Counter(keys).values(), default=0) > _REPEATS_MAX:
        raise bad_request(f"a list in the patch has more than {_REPEATS_MAX} items with the same {key}")
    for item_key, item in zip(keys, items, strict=True):
        index = positions.setdefault(item_key, len(merged))
        if index == len(merged):
            merged.append(item)
        else:
            merged[index] = _merged_mapping(merged[index], item, schema.items)
    return _ordered(merged, items, kept, key), merged[: len(target)]


def _merged_in_order(
    target: list[Any] | None, patch: list[Any] | None, order: list[Any], schema: Schema | None
) -> list[Any]:
    """Merge a list that has ``$setElementOrder``. The target or the patch may lack the list."""
    key = schema.merge_key if schema is not None else ""
    if order and patch:
        remaining = (_key_of(item, key) for item in order)
        if not all(_key_of(item, key) in remaining for item in patch if not _has_directive(item)):
            raise bad_request(f"the order of the items in the patch does not match their {_ORDER} list")
    if target is None:
        return _ordered(_without_directives(patch), order, (), key)
    merged, server_order = (target, target) if patch is None else _merged_list(target, patch, schema)
    return _ordered(merged, order, server_order, key)


def _ordered(items: Iterable[Any], order: Sequence[Any], server_order: Sequence[Any], merge_key: str) -> list[Any]:
    """Sort the items that ``order`` names, and put the others between them according to ``server_order``."""
    wanted, present = _positions(order, merge_key), _positions(server_order, merge_key)
    keyed = [(_key_of(item, merge_key), item) for item in items]
    named = sorted((pair for pair in keyed if pair[0] in wanted), key=lambda pair: wanted[pair[0]])
    unnamed = [(present.get(key, len(server_order)), item) for key, item in keyed if key not in wanted]
    others = deque(sorted(unnamed, key=lambda pair: pair[0]))
    result: list[Any] = []
    for key, item in named:
        while others and others[0][0] < present.get(key, 0):
            result.append(others.popleft()[1])
        result.append(item)
    return result + [item for _, item in others]
