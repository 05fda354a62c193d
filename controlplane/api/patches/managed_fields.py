"""The owners of an object's fields: ``metadata.managedFields``. This module does no I/O and reads no clock.

A field is identified by a path: a tuple of steps in the notation of ``fieldsV1``. ``f:spec`` is a field,
``k:{"name":"web"}`` the list item with these keys, and ``v:"x"`` an item of a set. The fields of an owner are a set of
paths, so all operations on owners are set operations.

An object has no managed fields until a client uses server-side apply on it (``server_side_apply``). So they cost
nothing for objects that only controllers and agents write.
Source: "Server-Side Apply" and "Managed fields", in Kubernetes' documentation.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from controlplane.kube.encoding.schema import Schema

__all__ = [
    "APPLY",
    "UPDATE",
    "FieldManager",
    "Path",
    "applied_fields",
    "difference",
    "fields_of",
    "fields_v1",
    "in_order",
    "items_by_step",
    "paths_of",
    "read_owners",
    "shown",
    "updated",
    "write_owners",
]

Path = tuple[str, ...]

APPLY: Final = "Apply"
UPDATE: Final = "Update"
#: Maximum number of owners by updates. The oldest of them are merged into one entry, because nobody needs to know what
#: a thousand tools once changed.
UPDATERS_MAX: Final = 10
_OLDEST: Final = "ancient-changes"

#: Fields without an owner: those that the server sets, that every object has, or that identify the object.
_UNOWNED: Final = frozenset(
    {
        (), ("f:apiVersion",), ("f:kind",), ("f:metadata",), ("f:spec",), ("f:status",),
        *(("f:metadata", f"f:{name}") for name in (
            "creationTimestamp", "generation", "managedFields", "name", "namespace", "resourceVersion", "selfLink",
            "uid",
        )),
    }
)  # fmt: skip


# -- fields ---------------------------------------------------------------------------------------------------------


def fields_of(obj: Any, schema: Schema | None) -> dict[Path, Any]:
    """The fields of an object that can have an owner, with their values. These are all scalars and atomic values, the
    items of lists with named items, and the mappings and lists themselves."""
    found: dict[Path, Any] = {}
    _collect(obj, schema, (), found, containers=True)
    return {path: value for path, value in found.items() if path not in _UNOWNED}


def applied_fields(config: Any, schema: Schema | None) -> dict[Path, Any]:
    """The fields that a client owns after it applies ``config``. They are those of :func:`fields_of`, but a mapping or
    list itself is included only if it is empty."""
    found: dict[Path, Any] = {}
    _collect(config, schema, (), found, containers=False)
    return {path: value for path, value in found.items() if path not in _UNOWNED}


def _collect(value: Any, schema: Schema | None, path: Path, found: dict[Path, Any], *, containers: bool) -> None:
    if isinstance(value, dict) and not (schema is not None and schema.atomic):
        if containers or not value:
            found[path] = {}
        for name, inner in value.items():
            below = schema.field(name) if schema is not None else None
            _collect(inner, below, (*path, f"f:{name}"), found, containers=containers)
    elif isinstance(value, list) and schema is not None and schema.list_type != "atomic":
        if containers:
            found[path] = []
        for step, items in items_by_step(value, schema).items():
            at = (*path, step)
            if len(items) == 1 and isinstance(items[0], dict):
                _collect(items[0], schema.items, at, found, containers=containers)
                found[at] = True  # stands for the existence of the item
            # An item of a set, or several items with the same name, which only stored objects can have and which share
            # an owner.
            else:
                found[at] = items
    else:
        found[path] = value


def items_by_step(items: Sequence[Any], schema: Schema) -> dict[str, list[Any]]:
    """The items of a list of type set or map, by their path step. Missing keys get their default values."""
    found: dict[str, list[Any]] = {}
    for item in items:
        if schema.list_type == "map" and isinstance(item, dict):
            defaults = schema.items.defaults if schema.items is not None else {}
            keys = {key: item.get(key, defaults.get(key)) for key in schema.list_keys}
            step = f"k:{_compact({key: value for key, value in keys.items() if value is not None})}"
        else:
            step = f"v:{_compact(item)}"
        found.setdefault(step, []).append(item)
    return found


def _compact(value: Any) -> str:
    return json.dumps(value, separators=(",", ":"), sort_keys=True, ensure_ascii=False)


def difference(before: Mapping[Path, Any], after: Mapping[Path, Any]) -> tuple[set[Path], set[Path]]:
    """Compare two versions of an object. Returns the fields that are new or have a new value, and the fields that were
    removed."""
    changed = {path for path, value in after.items() if path not in before or before[path] != value}
    return changed, before.keys() - after.keys()


def in_order(path: Path) -> tuple[tuple[bool, str], ...]:
    """Sort key for paths that gives the order of Kubernetes' messages: the fields of a mapping come before nested
    ones."""
    return (*((True, step) for step in path[:-1]), (False, path[-1]))


def shown(path: Path) -> str:
    """A path as in Kubernetes' messages: ``.spec.containers[name="web"].image``."""
    parts: list[str] = []
    for step in path:
        form, value = step[:2], step[2:]
        if form == "f:":
            parts.append(f".{value}")
        elif form == "k:":
            parts.append(f"[{','.join(f'{key}={_compact(of_key)}' for key, of_key in json.loads(value).items())}]")
        else:
            parts.append(f"[={value}]" if form == "v:" else f"[{value}]")
    return "".join(parts)


# -- the stored form ------------------------------------------------------------------------------------------------


def fields_v1(paths: Iterable[Path]) -> dict[str, Any]:
    """Convert a set of paths to a ``fieldsV1`` tree. In a node with children, ``.`` stands for the node itself."""
    root: dict[str, Any] = {}
    ends = []
    for path in paths:
        node = root
        for step in path:
            node = node.setdefault(step, {})
        ends.append(node)
    for node in ends:
        if node:
            node["."] = {}
    return root


def paths_of(tree: Any) -> frozenset[Path]:
    """Convert a ``fieldsV1`` tree to its set of paths.

    Raises:
        ValueError: it is no valid tree.
    """
    return frozenset(_walk(tree, ()))


def _walk(node: Any, path: Path) -> Iterator[Path]:
    if not isinstance(node, dict):
        raise ValueError(f"{shown(path)}: must be a mapping")
    for step, inner in node.items():
        if step == ".":
            yield path
            continue
        form, value = step[:2], step[2:]
        if form in ("k:", "v:"):  # other writers may order the keys differently
            value = _compact(json.loads(value))
        elif form not in ("f:", "i:"):
            raise ValueError(f"{step!r} is no step of a path")
        if inner:
            yield from _walk(inner, (*path, form + value))
        else:
            yield (*path, form + value)


# -- owners ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class FieldManager:
    """One entry of ``managedFields``: a manager, its operation and subresource, and the fields that it owns."""

    manager: str
    operation: str
    fields: frozenset[Path]
    api_version: str
    time_s: int = 0
    subresource: str = ""

    @property
    def identity(self) -> tuple[str, str, str]:
        """The key of an entry. It is unique within an object."""
        return self.manager, self.operation, self.subresource

    def __str__(self) -> str:
        """The owner as in Kubernetes' messages."""
        through = f' with subresource "{self.subresource}"' if self.subresource else ""
        return f'"{self.manager}"{through}{f" using {self.api_version}" if self.operation == UPDATE else ""}'


def read_owners(meta: Any) -> tuple[FieldManager, ...]:
    """The entries of an ObjectMeta. If one of them cannot be read, the result is empty: the entries are only
    informative, so a damaged one is no reason to refuse the object."""
    found: dict[tuple[str, str, str], FieldManager] = {}
    try:
        for entry in meta.managedFields:
            if entry.operation not in (APPLY, UPDATE) or entry.fieldsType != "FieldsV1":
                return ()
            fields = paths_of(json.loads(entry.fieldsV1.Raw or b"{}"))
            owner = FieldManager(
                entry.manager, entry.operation, fields, entry.apiVersion, entry.time.seconds, entry.subresource
            )
            # The same manager with another version of the kind, whose fields have the same names.
            earlier = found.get(owner.identity)
            found[owner.identity] = owner if earlier is None else replace(owner, fields=fields | earlier.fields)
    except (ValueError, RecursionError):
        return ()
    return tuple(found.values())


def write_owners(meta: Any, owners: Iterable[FieldManager]) -> None:
    """Set the entries of an ObjectMeta in Kubernetes' order: owners by apply first, then by time."""
    del meta.managedFields[:]
    for owner in sorted(owners, key=lambda o: (o.operation, o.time_s, o.manager, o.subresource)):
        entry = meta.managedFields.add(
            manager=owner.manager, operation=owner.operation, apiVersion=owner.api_version, fieldsType="FieldsV1"
        )
        entry.time.seconds = owner.time_s
        entry.fieldsV1.Raw = _compact(fields_v1(owner.fields)).encode()
        if owner.subresource:
            entry.subresource = owner.subresource


def updated(
    owners: Sequence[FieldManager], writer: FieldManager, before: Mapping[Path, Any], after: Mapping[Path, Any]
) -> tuple[FieldManager, ...]:
    """The owners after an update. ``writer`` gets the fields that it changed; removed fields lose their owners. The
    ``fields`` of ``writer`` itself are ignored."""
    changed, gone = difference(before, after)
    if not changed and not gone:
        return tuple(owners)
    left = {owner.identity: replace(owner, fields=owner.fields - changed - gone) for owner in owners}
    if changed:
        earlier = left.get(writer.identity, writer)
        left[writer.identity] = replace(writer, fields=earlier.fields | changed)
    return _few(owner for owner in left.values() if owner.fields)


def _few(owners: Iterable[FieldManager]) -> tuple[FieldManager, ...]:
    by_age = sorted(owners, key=lambda o: (o.operation == APPLY, o.time_s, o.manager))
    updaters = [owner for owner in by_age if owner.operation == UPDATE]
    excess = len(updaters) - UPDATERS_MAX
    if excess <= 0:
        return tuple(by_age)
    oldest = updaters[: excess + 1]
    merged = FieldManager(
        _OLDEST, UPDATE, frozenset().union(*(o.fields for o in oldest)), oldest[-1].api_version, oldest[-1].time_s
    )
    return (merged, *by_age[excess + 1 :])
