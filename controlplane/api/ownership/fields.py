"""Paths of fields, and operations on plain JSON values that follow a schema.

A path is a tuple of steps in the notation of ``fieldsV1``. ``f:spec`` is a field, ``k:{"name":"web"}`` the list item
with these keys, and ``v:"x"`` an item of a set. The schema tells which mappings and lists are *atomic*: they have one
path, and their content has none. Without a schema, lists are atomic and mappings are not.

No function changes its arguments.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.schema import Schema

__all__ = [
    "ChangedFields",
    "Fields",
    "Path",
    "applied_fields",
    "compare",
    "in_order",
    "is_atomic",
    "item_step",
    "list_keys",
    "merged",
    "path_of",
    "schema_errors",
    "shown",
    "step_text",
    "up_to_atomic",
    "with_declared_parents",
    "without",
]

Path = tuple[str, ...]
Fields = frozenset[Path]

_ENCODER: Final = json.JSONEncoder(separators=(",", ":"), sort_keys=True, ensure_ascii=False, check_circular=False)
_ESCAPED_BY_GO: Final = {ord(character): f"\\u{ord(character):04x}" for character in "<>&\u2028\u2029"}
_ZEROS: Final = {"string": "", "integer": 0}
_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "object": (dict,),
    "array": (list,),
    "string": (str,),
    "boolean": (bool,),
    "integer": (int, float),
    "number": (int, float),
}
#: The types of values that have content. ``isinstance`` is faster with a tuple than with a union.
_NESTED: Final = (dict, list)
#: Longer keys are not cached.
_CACHED_KEY_CHARS_MAX: Final = 256


# -- paths ----------------------------------------------------------------------------------------------------------


def path_of(*names: str) -> Path:
    """The path of a field that has only mappings above it: ``path_of("spec", "replicas")``."""
    return tuple(f"f:{name}" for name in names)


def step_text(value: Any) -> str:
    """The JSON of the keys or the value in a step, as Kubernetes writes it."""
    return _ENCODER.encode(value).translate(_ESCAPED_BY_GO)


def item_step(item: Any, keys: Sequence[str], schema: Schema) -> str:
    """The step of an item in a list with this schema and these keys. A missing key has its default value."""
    if not keys or not isinstance(item, dict):
        return f"v:{step_text(item)}"
    if len(keys) == 1 and isinstance(value := item.get(keys[0]), str) and len(value) <= _CACHED_KEY_CHARS_MAX:
        return _named_step(keys[0], value)
    defaults = {key: _key_default(key, keys, schema.items) for key in keys if key not in item}
    values = {key: item[key] for key in keys if key in item}
    return f"k:{step_text(values | {key: value for key, value in defaults.items() if value is not None})}"


@lru_cache(4_096)
def _named_step(key: str, value: str) -> str:
    return f"k:{{{step_text(key)}:{step_text(value)}}}"  # strings are encoded much faster than a mapping


def _key_default(key: str, keys: Sequence[str], item: Schema | None) -> Any:
    if item is None or (field := item.field(key)) is None:
        return None
    is_never_absent = item.lenient and (len(keys) == 1 or key in item.node.get("required", ()))
    return item.defaults.get(key, _ZEROS.get(field.type) if is_never_absent else None)


def in_order(path: Path) -> tuple[tuple[bool, str], ...]:
    """Sort key that gives the order of Kubernetes' messages: the fields of a mapping come before nested ones."""
    return (*((True, step) for step in path[:-1]), (False, path[-1]))


def shown(path: Path) -> str:
    """A path as in Kubernetes' messages: ``.spec.containers[name="web"].image``."""
    parts: list[str] = []
    for step in path:
        form, text = step[:2], step[2:]
        if form == "f:":
            parts.append(f".{text}")
        elif form == "k:":
            parts.append(f"[{','.join(f'{key}={_ENCODER.encode(value)}' for key, value in json.loads(text).items())}]")
        else:
            parts.append(f"[={_ENCODER.encode(json.loads(text))}]" if form == "v:" else f"[{text}]")
    return "".join(parts)


# -- the structure of a value ---------------------------------------------------------------------------------------


def is_atomic(schema: Schema | None) -> bool:
    """Whether a mapping with this schema is atomic. That includes the raw objects inside of built-in kinds."""
    if schema is None:
        return False
    return schema.atomic or (schema.preserves_unknown and schema.lenient and schema.type == "object")


def list_keys(schema: Schema | None) -> tuple[str, ...] | None:
    """The fields that identify an item of a list with this schema. Empty for a set, and None for an atomic list."""
    if schema is None:
        return None
    if schema.list_type != "atomic":
        return schema.list_keys
    if schema.merges and "x-kubernetes-list-type" not in schema.node:
        return (schema.merge_key,) if schema.merge_key else ()
    return None


class _Duplicates(tuple[Any, ...]):
    """Items of a list that have the same step. They are atomic together."""

    __slots__ = ()


def _children(value: Any, schema: Schema | None) -> dict[str, Any] | None:
    """The values inside of a mapping or list, by their step. None for scalars and atomic values."""
    if isinstance(value, dict):
        return None if is_atomic(schema) else {f"f:{name}": inner for name, inner in value.items()}
    if not isinstance(value, list) or schema is None or (keys := list_keys(schema)) is None:
        return None
    steps = [item_step(item, keys, schema) for item in value]
    if len(unique := dict(zip(steps, value, strict=True))) == len(value):
        return unique
    items: dict[str, list[Any]] = {}
    for step, item in zip(steps, value, strict=True):
        items.setdefault(step, []).append(item)
    return {step: same[0] if len(same) == 1 else _Duplicates(same) for step, same in items.items()}


def _below(schema: Schema | None, step: str) -> Schema | None:
    if schema is None:
        return None
    return schema.field(step[2:]) if step[0] == "f" else schema.items


def _is_declared(schema: Schema | None, step: str) -> bool:
    """Whether a step is a field that the schema names, and not a key of a map or an item of a list."""
    return schema is not None and step[0] == "f" and step[2:] in schema.node.get("properties", ())


# -- sets of fields -------------------------------------------------------------------------------------------------


class ChangedFields(NamedTuple):
    """The fields that are new or have a new value, and the fields that were removed. A mapping or list that is new or
    removed is included with all its content."""

    changed: Fields
    removed: Fields


def compare(before: Any, after: Any, schema: Schema | None) -> ChangedFields:
    """Compare two versions of an object."""
    changed: list[Path] = []
    removed: list[Path] = []
    _compare(before, after, schema, (), changed, removed)
    return ChangedFields(frozenset(changed), frozenset(removed))


def _compare(
    before: Any, after: Any, schema: Schema | None, path: Path, changed: list[Path], removed: list[Path]
) -> None:
    if before == after and isinstance(before, bool) == isinstance(after, bool):
        return
    let_others_run()
    old, new = _children(before, schema), _children(after, schema)
    if not (old or new) or (old is None and before is not None) or (new is None and after is not None):
        changed.append(path)
    old, new = old or {}, new or {}
    added = {}
    for step, inner in new.items():
        if step not in old:
            added[step] = inner
        elif type(inner) is not str or inner != old[step]:  # most values are strings that have not changed
            _compare(old[step], inner, _below(schema, step), (*path, step), changed, removed)
    _collect(added, schema, path, changed)
    if len(new) - len(added) < len(old):
        _collect({step: inner for step, inner in old.items() if step not in new}, schema, path, removed)


def _collect(children: dict[str, Any], schema: Schema | None, path: Path, found: list[Path]) -> None:
    """Add the paths of these children of the value at ``path``, and of all their content."""
    for step, value in children.items():
        found.append(at := (*path, step))
        if isinstance(value, _NESTED):
            let_others_run()
            below = _below(schema, step)
            if inner := _children(value, below):
                _collect(inner, below, at, found)


def applied_fields(config: Any, schema: Schema | None) -> Fields:
    """The fields that a manager owns after it applies ``config``. A mapping or list that the schema declares is not
    among them, because other managers may add to it. The exception is an empty mapping."""
    found: list[Path] = []
    _collect_applied(_children(config, schema) or {}, schema, (), found)
    return frozenset(found)


def _collect_applied(children: dict[str, Any], schema: Schema | None, path: Path, found: list[Path]) -> None:
    let_others_run()
    for step, value in children.items():
        at, below = (*path, step), _below(schema, step)
        inner = _children(value, below)
        if inner is None or value == {} or not _is_declared(schema, step):
            found.append(at)
        if inner:
            _collect_applied(inner, below, at, found)


def with_declared_parents(fields: Fields, schema: Schema | None) -> Fields:
    """Add the mappings and lists that contain the fields, if the schema declares them."""
    schemas: dict[Path, Schema | None] = {(): schema}
    parents: list[Path] = []

    def visit(path: Path) -> Schema | None:
        if path not in schemas:
            let_others_run()
            above = visit(path[:-1])
            if _is_declared(above, path[-1]):
                parents.append(path)
            schemas[path] = _below(above, path[-1])
        return schemas[path]

    for field in fields:
        visit(field[:-1])
    return fields.union(parents)


def up_to_atomic(fields: Fields, schema: Schema | None) -> Fields:
    """Replace the fields inside of an atomic value with that value. Such fields remain after a change of the schema."""

    def shortened(path: Path) -> Path:
        let_others_run()
        here = schema
        for length, step in enumerate(path):
            if here is None:
                break
            if length and (is_atomic(here) or (here.type == "array" and list_keys(here) is None)):
                return path[:length]
            here = _below(here, step)
        return path

    return frozenset(map(shortened, fields))


# -- values ---------------------------------------------------------------------------------------------------------


def merged(live: Any, config: Any, schema: Schema | None) -> Any:
    """Merge a configuration into the live value. Null does not remove the content of a mapping or list."""
    let_others_run()
    if isinstance(live, dict) and live and not is_atomic(schema) and isinstance(config, dict | None):
        given = (config or {}).items()
        return live | {name: merged(live.get(name), value, schema and schema.field(name)) for name, value in given}
    if isinstance(live, list) and live and schema is not None and isinstance(config, list | None):
        keys = list_keys(schema)
        if keys is not None:
            return _merged_items(live, config or [], keys, schema)
    return config


def _merged_items(live: list[Any], config: list[Any], keys: Sequence[str], schema: Schema) -> list[Any]:
    """The items get the order of the configuration. Items that only ``live`` has keep their place between them."""
    present = _children(live, schema) or {}
    wanted = {item_step(item, keys, schema): item for item in config}
    shared, remaining = (step for step in wanted if step in present), iter(wanted.items())
    result: list[Any] = []

    def take_until(last: str | None) -> None:
        for step, item in remaining:
            result.append(merged(present.get(step), item, schema.items))
            if step == last:
                return

    next_shared = next(shared, None)
    for item in live:
        step = item_step(item, keys, schema)
        if step not in wanted:
            result.append(item)
        elif step == next_shared:
            take_until(step)
            next_shared = next(shared, None)
    take_until(None)
    return result


def without(value: Any, fields: Fields, schema: Schema | None) -> Any:
    """Remove fields from a value. A mapping or list that loses all its content becomes null."""
    return _without(value, schema, (), fields, _parents(fields)) if fields else value


def _parents(fields: Iterable[Path]) -> set[Path]:
    found: set[Path] = set()
    for path in fields:
        while path and (path := path[:-1]) not in found:
            found.add(path)
    return found


def _without(value: Any, schema: Schema | None, path: Path, fields: Fields, parents: set[Path]) -> Any:
    if path not in parents:
        return value
    let_others_run()
    if isinstance(value, dict) and not is_atomic(schema):
        kept = ((name, inner, at) for name, inner in value.items() if (at := (*path, f"f:{name}")) not in fields)
        return {name: _without(inner, _below(schema, at[-1]), at, fields, parents) for name, inner, at in kept} or None
    if isinstance(value, list) and schema is not None and (keys := list_keys(schema)) is not None:
        items = ((item, (*path, item_step(item, keys, schema))) for item in value)
        return [_without(item, schema.items, at, fields, parents) for item, at in items if at not in fields] or None
    return value


def schema_errors(value: Any, schema: Schema | None, path: Path = (), *, is_open: bool = False) -> Iterator[str]:
    """Yield the reasons why a configuration cannot be merged: unknown fields, wrong types, and list items that cannot
    be told apart. ``is_open`` tells that a schema above preserves unknown fields."""
    if schema is None or value is None:
        return
    let_others_run()
    is_open = is_open or schema.preserves_unknown
    if schema.type in _TYPES and type(value) not in _TYPES[schema.type]:
        yield f"{shown(path)}: expected {schema.type}, got {step_text(value):.100}"
    elif isinstance(value, dict):
        for name, inner in value.items():
            field, at = schema.field(name), (*path, f"f:{name}")
            if field is None and not is_open and schema.node.get("properties"):
                yield f"{shown(at)}: field not declared in schema"
            yield from schema_errors(inner, field, at, is_open=is_open)
    elif isinstance(value, list):
        keys, seen = list_keys(schema), set[str]()
        for index, item in enumerate(value):
            step = f"i:{index}" if keys is None else item_step(item, keys, schema)
            if step in seen:
                yield f"{shown(path)}: duplicate entries for key {shown((step,))}"
            elif keys is not None and (item is None or step == "k:{}"):
                yield f"{shown(path)}: element {index} is null, or has none of the keys of its list"
            seen.add(step)
            yield from schema_errors(item, schema.items, (*path, step), is_open=is_open)
