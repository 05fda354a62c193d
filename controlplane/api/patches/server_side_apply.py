"""Server-side apply on plain values: merge a configuration into an object, based on the owners of its fields.

A client always applies its complete configuration. The fields of the configuration are set, and the client owns them. A
field that the client applied earlier and that is now missing is removed, unless it has another owner. All other fields
stay. If the configuration changes a field that another manager owns, this is a conflict, unless the apply is forced. If
both have the same value, they share the field.

Values are compared as the client wrote them, before defaults. So ``1024Mi`` conflicts with ``1Gi``, as in Kubernetes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from controlplane.api.ownership.entries import NEVER_OWNED, OwnerEntry, taken_from
from controlplane.api.ownership.fields import (
    Fields,
    Path,
    applied_fields,
    compare,
    in_order,
    merged,
    shown,
    with_declared_parents,
    without,
)
from controlplane.api.ownership.reset_fields import outside, ownable
from controlplane.base.errors import Code
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.errors import ConflictError, ErrorSubject, FieldCause

__all__ = ["check_conflicts", "server_side_apply"]

_NONE: Final = frozenset[Path]()
#: Limits for the conflicts in an error. Each path repeats the keys above it, so the text could far exceed the object.
_SHOWN_CONFLICTS_MAX: Final = 1_000
_SHOWN_PATH_CHARS_MAX: Final = 1_000

Values = dict[str, Any]


def server_side_apply(
    live: Values,
    config: Values,
    entries: Sequence[OwnerEntry],
    applier: OwnerEntry,
    schema: Schema | None,
    *,
    reset: Sequence[Path] = (),
    force: bool = False,
    forced_fields: Fields = _NONE,
) -> tuple[Values, list[OwnerEntry]]:
    """Merge a configuration into an object. Returns the new object and its entries. No argument is changed.

    Args:
        config: a configuration without ``schema_errors``.
        applier: the entry of the client that applies, without fields.
        reset: the fields that this write cannot change.
        forced_fields: fields that the client takes from their owners even without ``force``.

    Raises:
        ConflictError: other managers own fields that would change. ``causes`` lists the fields.
    """
    wanted = outside(applied_fields(config, schema), reset)
    others = [entry for entry in entries if entry.identity != applier.identity]
    earlier = next((entry for entry in entries if entry.identity == applier.identity), applier._replace(time_s=0))
    new = merged(live, config, schema)
    if not earlier.fields <= wanted:
        new = _pruned(new, earlier.fields, wanted.union(*(entry.fields for entry in others)), schema)
    difference = ownable(compare(live, new, schema), reset)
    if not force:
        check_conflicts(others, difference.changed - forced_fields)
    own = applier._replace(fields=wanted - NEVER_OWNED, time_s=earlier.time_s if new == live else applier.time_s)
    return new, [*taken_from(others, difference), *([own] if own.fields else ())]


def _pruned(values: Values, earlier: Fields, owned: Fields, schema: Schema | None) -> Values:
    """Remove the fields that the client applied ``earlier`` and that have no owner now. A mapping or list around them
    is removed too if nothing in it has an owner, so that its defaults do not stay behind."""

    def fields_in(value: Any) -> Fields:
        return with_declared_parents(applied_fields(value, schema), schema)

    present, earlier = fields_in(values), with_declared_parents(earlier, schema)
    kept = fields_in(without(values, earlier, schema)) | with_declared_parents(owned, schema)
    left = fields_in(without(values, present - kept, schema))
    return without(values, (present - left) & earlier, schema) or {}


def check_conflicts(entries: Iterable[OwnerEntry], changed: Fields) -> None:
    """Raise ConflictError if one of the entries has a changed field."""
    found = [
        (entry, path)
        for entry in sorted(entries, key=lambda entry: entry.identity)
        for path in sorted(entry.fields & changed, key=in_order)
    ]
    conflicts: dict[OwnerEntry, list[str]] = {}
    for entry, path in found[:_SHOWN_CONFLICTS_MAX]:
        conflicts.setdefault(entry, []).append(shown(path)[:_SHOWN_PATH_CHARS_MAX])
    causes = [
        FieldCause(path, f"conflict with {entry}", "FieldManagerConflict")
        for entry, paths in conflicts.items()
        for path in paths
    ]
    if not causes:
        return
    if len(causes) == 1:
        text = f"1 conflict: {causes[0].message}: {causes[0].field}"
    else:
        parts = ("\n- ".join((f"conflicts with {entry}:", *paths)) for entry, paths in conflicts.items())
        text = f"{len(found)} conflicts: " + "\n".join(parts)
    raise ConflictError(
        Code.ABORTED, f"Apply failed with {text}", reason="Conflict", causes=causes, subject=ErrorSubject()
    )
