"""Merge the ApplyConfiguration of a MutatingAdmissionPolicy into an object. This module does no I/O and reads no clock.

The merge is that of server-side apply, but fields have no owners, and no field is removed.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from controlplane.api.patches.managed_fields import Path, items_by_step, shown
from controlplane.api.patches.server_side_apply import merged
from controlplane.kube.encoding.schema import Schema

__all__ = ["with_configuration"]


def with_configuration(live: dict[str, Any], config: dict[str, Any], schema: Schema | None) -> dict[str, Any]:
    """Return the object with the configuration merged into it. Neither argument is changed.

    As in Kubernetes, the configuration must not contain atomic lists, maps or structs. It would replace them as a
    whole, which removes entries that its author did not think of.

    Raises:
        ValueError: the configuration has an atomic value, an unknown field, or the same list item twice.
    """
    if schema is not None and (atomic := list(_atomic_paths(config, schema, ()))):
        paths = ", ".join(map(shown, atomic))
        raise ValueError(f"may not mutate atomic arrays, maps or structs: {paths:.1000}; use a JSONPatch for them")
    return {**merged(live, config, schema), "apiVersion": live["apiVersion"], "kind": live["kind"]}


def _atomic_paths(value: Any, schema: Schema, path: Path) -> Iterator[Path]:
    """Yield the paths of atomic values. Raises ValueError for unknown fields and duplicate items."""
    if (isinstance(value, dict) and schema.atomic) or (isinstance(value, list) and schema.list_type == "atomic"):
        yield path
    elif isinstance(value, dict):
        declared = schema.node.get("properties") or {}
        for name, inner in value.items():
            at, field = (*path, f"f:{name}"), schema.field(name)
            if field is None and declared and not schema.preserves_unknown:
                raise ValueError(f"{shown(at):.1000}: field not declared in schema")
            if field is not None and name in declared:
                yield from _atomic_paths(inner, field, at)
    elif isinstance(value, list):
        for step, items in items_by_step(value, schema).items():
            if len(items) > 1:
                raise ValueError(f"{shown(path)}: duplicate entries for key {shown((step,)):.1000}")
            if schema.items is not None:
                yield from _atomic_paths(items[0], schema.items, (*path, step))
