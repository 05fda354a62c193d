"""Merge the ApplyConfiguration of a MutatingAdmissionPolicy into an object. This module does no I/O and reads no clock.

The merge is that of server-side apply, but fields have no owners, and no field is removed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from controlplane.api.ownership.fields import Path, item_step, list_keys, merged, schema_errors, shown
from controlplane.kube.encoding.schema import Schema

__all__ = ["with_configuration"]


def with_configuration(live: dict[str, Any], config: dict[str, Any], schema: Schema | None) -> dict[str, Any]:
    """Return the object with the configuration merged into it. Neither argument is changed.

    As in Kubernetes, the configuration must not contain atomic lists, maps or structs. It would replace them as a
    whole, which removes entries that its author did not think of.

    Raises:
        ValueError: the configuration has an atomic value, an unknown field, or the same list item twice.
    """
    if error := next(schema_errors(config, schema), ""):
        raise ValueError(f"{error:.1000}")
    if schema is not None and (atomic := list(_atomic_paths(config, schema, ()))):
        paths = ", ".join(map(shown, atomic))
        raise ValueError(f"may not mutate atomic arrays, maps or structs: {paths:.1000}; use a JSONPatch for them")
    return {**merged(live, config, schema), "apiVersion": live["apiVersion"], "kind": live["kind"]}


def _atomic_paths(value: Any, schema: Schema, path: Path) -> Iterator[Path]:
    keys = list_keys(schema)
    if (isinstance(value, dict) and schema.atomic) or (isinstance(value, list) and keys is None):
        yield path
    elif isinstance(value, dict):
        for name, inner in value.items():
            if name in schema.node.get("properties", ()) and (field := schema.field(name)) is not None:
                yield from _atomic_paths(inner, field, (*path, f"f:{name}"))
    elif isinstance(value, list) and keys and schema.items is not None:
        for item in value:
            yield from _atomic_paths(item, schema.items, (*path, item_step(item, keys, schema)))
