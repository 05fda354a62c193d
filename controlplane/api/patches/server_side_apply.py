"""Server-side apply: merge a configuration into an object, based on the owners of its fields. This module does no I/O
and reads no clock.

A client always applies its complete configuration. The fields of the configuration are set, and the client owns them. A
field that the client applied earlier and that is now missing is removed, unless it has another owner. All other fields
stay. If the configuration changes a field that another manager owns, this is a conflict, unless the apply is forced. If
both have the same value, they share the field.

Kubernetes computes the same result with trees of paths (structured-merge-diff). There are two differences. When a field
is removed here, the mappings around it are removed too if they contain no other owned field. And all versions of a kind
are assumed to have the same fields; ``api.apply_across_versions`` finds the conflicts that this misses.
Source: "Server-Side Apply", in Kubernetes' documentation.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from controlplane.api.patches.managed_fields import (
    UPDATE,
    FieldManager,
    Path,
    applied_fields,
    difference,
    fields_of,
    in_order,
    items_by_step,
    shown,
)
from controlplane.base.errors import Code
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.errors import ApiError, ConflictError, FieldCause, bad_request

__all__ = ["FIELDS_MAX", "LAST_APPLIED", "conflict_error", "merged", "server_side_apply"]

#: The annotation in which ``kubectl apply`` without ``--server-side`` stores the applied manifest.
LAST_APPLIED: Final = "kubectl.kubernetes.io/last-applied-configuration"
_LAST_APPLIED_PATH: Final = ("f:metadata", "f:annotations", f"f:{LAST_APPLIED}")
#: Maximum number of fields in one configuration. So many take a fifth of a second, during which the replica does
#: nothing else.
FIELDS_MAX: Final = 10_000
_CLIENT_SIDE: Final = "kubectl-client-side-apply"
_BEFORE: Final = "before-first-apply"

Values = dict[str, Any]


def server_side_apply(
    live: Values,
    config: Values,
    owners: Sequence[FieldManager],
    applier: FieldManager,
    schema: Schema | None,
    *,
    force: bool = False,
    normal: Callable[[Values], Values] = dict,
) -> tuple[Values, tuple[FieldManager, ...]]:
    """Merge a configuration into an object. Returns the new object and its owners.

    Args:
        live: the stored object; empty if there is none.
        owners: the current owners. If there are none, all existing fields get an owner that stands for earlier writers.
        applier: the client that applies, and the time. Its ``fields`` are ignored.
        normal: converts an object to the form in which it is stored, so that ``1024Mi`` equals ``1Gi``.

    Raises:
        ConflictError: other managers own fields that would change. ``causes`` lists the fields.
        ApiError: the configuration has a list item twice, or is too large.
    """
    wanted = applied_fields(config, schema)
    if len(wanted) > FIELDS_MAX:
        raise bad_request(f"the configuration has {len(wanted)} fields; at most {FIELDS_MAX} can be applied")
    _check_unique(config, wanted)
    before = fields_of(live, schema)
    client_side = _client_side_applied(live, before, schema, normal)
    if not owners and live:
        owners = _first_owners(before, client_side, applier)
    others = [owner for owner in owners if owner.identity != applier.identity]
    earlier = next((owner for owner in owners if owner.identity == applier.identity), applier)

    kept = frozenset(fields_of(config, schema)).union(*(owner.fields for owner in others))
    new = normal(_without(merged(live, config, schema), earlier.fields - kept, kept, schema))

    there = fields_of(new, schema)
    changed, gone = difference(before, there)
    conflicts = [(owner, path) for owner in others for path in sorted(owner.fields & changed, key=in_order)]
    # A client that switches from client-side apply has no conflicts about the fields that it applied itself.
    if applier.manager == "kubectl":
        conflicts = [(owner, path) for owner, path in conflicts if path not in client_side]
    if conflicts and not force:
        raise conflict_error(conflicts)

    after = [replace(owner, fields=owner.fields - changed - gone) for owner in others]
    # If a configured field is missing in the result, the kind has no such field, and it gets no owner. But an empty
    # value may be stored as a missing one, so it does get an owner.
    fields = frozenset(path for path, value in wanted.items() if path in there or value in (None, "", {}, []))
    untouched = not changed and not gone and fields == earlier.fields
    after.append(replace(applier, fields=fields, time_s=earlier.time_s if untouched else applier.time_s))
    return new, tuple(owner for owner in after if owner.fields)


# -- the first owners -----------------------------------------------------------------------------------------------


def _first_owners(
    before: Mapping[Path, Any], client_side: frozenset[Path], applier: FieldManager
) -> tuple[FieldManager, ...]:
    """The owners for an object that has no managed fields yet.

    The fields from client-side apply get an owner of their own. kubectl takes over exactly these fields when it first
    uses server-side apply, so that fields which are missing in the new manifest are removed. Fields that others have
    changed since, such as the number of replicas, stay.
    """
    rest = frozenset(path for path in before if path[0] != "f:status") - client_side
    return tuple(
        FieldManager(manager, UPDATE, fields, applier.api_version, applier.time_s)
        for manager, fields in ((_CLIENT_SIDE, client_side), (_BEFORE, rest))
        if fields
    )


def _client_side_applied(
    live: Values, before: Mapping[Path, Any], schema: Schema | None, normal: Callable[[Values], Values]
) -> frozenset[Path]:
    """The fields that still have the value from the last client-side ``kubectl apply``."""
    remembered = before.get(_LAST_APPLIED_PATH)
    if not remembered:
        return frozenset()
    try:
        applied = json.loads(remembered)
        applied.pop("status", None)
        fields = applied_fields(normal(applied), schema)
    except (ValueError, TypeError, AttributeError, RecursionError, ApiError):  # any client may write this annotation
        return frozenset()
    same = {path for path, value in fields.items() if path in before and before[path] == value}
    return frozenset({*same, _LAST_APPLIED_PATH})


# -- values ---------------------------------------------------------------------------------------------------------


def merged(live: Any, config: Any, schema: Schema | None) -> Any:
    """Merge the configuration into the live value. Neither argument is changed."""
    if (
        isinstance(live, dict)
        and not (schema is not None and schema.atomic)
        and (config is None or isinstance(config, dict))
    ):
        inner = {name: schema.field(name) if schema is not None else None for name in config or ()}
        return {**live, **{name: merged(live.get(name), value, inner[name]) for name, value in (config or {}).items()}}
    if (
        isinstance(live, list)
        and schema is not None
        and schema.list_type != "atomic"
        and isinstance(config, list | None)
    ):
        return _merged_items(live, config or [], schema)
    return config


def _merged_items(live: list[Any], config: list[Any], schema: Schema) -> list[Any]:
    """Merge the items of a list. They get the order of the configuration. Items of other owners keep their place
    between them."""
    present, wanted = items_by_step(live, schema), items_by_step(config, schema)
    order = [step for step in wanted if step in present]
    ours = iter(wanted.items())
    result: list[Any] = []

    def take(last: str | None) -> None:
        for step, (item,) in ours:
            alone = present.get(step, ())
            result.append(merged(alone[0], item, schema.items) if len(alone) == 1 else item)
            if step == last:
                return

    taken = 0
    for step, items in present.items():
        if step not in wanted:
            result.extend(items)
        elif taken < len(order) and step == order[taken]:
            take(step)
            taken += 1
    take(None)
    return result


def _without(value: Any, gone: frozenset[Path], kept: frozenset[Path], schema: Schema | None) -> Any:
    """Remove the fields ``gone`` from a value. Mappings and lists that contained them are removed too, unless they
    contain another owned field. A list item is removed as a whole, unless another manager owns the item itself."""
    if not gone:
        return value
    above_gone = {path[:length] for path in gone for length in range(1, len(path))}
    above_kept = {path[:length] for path in kept for length in range(1, len(path) + 1)} | {("f:metadata",)}

    def pruned(value: Any, path: Path, schema: Schema | None) -> Any:
        if isinstance(value, dict) and not (schema is not None and schema.atomic):
            fields: dict[str, Any] = {}
            for name, inner in value.items():
                at = (*path, f"f:{name}")
                if at not in above_kept and (at in gone or at in above_gone):
                    continue
                if at in above_gone:
                    below = pruned(inner, at, schema.field(name) if schema is not None else None)
                    if below or at in kept:
                        fields[name] = below
                else:
                    fields[name] = inner
            return fields
        if isinstance(value, list) and schema is not None and schema.list_type != "atomic":
            items: list[Any] = []
            for step, same in items_by_step(value, schema).items():
                at = (*path, step)
                if at not in gone:
                    items += [pruned(item, at, schema.items) if at in above_gone else item for item in same]
            return items
        return value

    return pruned(value, (), schema)


# -- errors ---------------------------------------------------------------------------------------------------------


def _check_unique(config: Values, wanted: Mapping[Path, Any]) -> None:
    for path, value in wanted.items():
        if path[-1][:2] in ("k:", "v:") and isinstance(value, list) and len(value) > 1:
            metadata = config.get("metadata", {})
            raise bad_request(
                f"failed to create typed patch object ({metadata.get('namespace', '')}/{metadata.get('name', '')}; "
                f"{config.get('apiVersion')}, Kind={config.get('kind')}): {shown(path[:-1])}: duplicate entries for "
                f"key {shown(path[-1:])}"
            )


def conflict_error(conflicts: Sequence[tuple[FieldManager, Path]]) -> ConflictError:
    """The error for an apply that changes these fields of other managers."""
    if len(conflicts) == 1:
        ((owner, path),) = conflicts
        text = f"1 conflict: conflict with {owner}: {shown(path)}"
    else:
        by_owner: dict[str, list[str]] = {}
        for owner, path in conflicts:
            by_owner.setdefault(str(owner), []).append(f"- {shown(path)}")
        said = "\n".join(line for owner in sorted(by_owner) for line in (f"conflicts with {owner}:", *by_owner[owner]))
        text = f"{len(conflicts)} conflicts: {said}"
    causes = [FieldCause(shown(path), f"conflict with {owner}", "FieldManagerConflict") for owner, path in conflicts]
    return ConflictError(Code.ABORTED, f"Apply failed with {text}", reason="Conflict", causes=causes)
