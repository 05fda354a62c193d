"""Complete the declarations of kinds whose objects are stored as JSON.

Such an object may have values that do not fit its message; see ``kube.encoding.originals``. No rule runs on it then,
and validation reports these values. So a stored object of that sort can still be repaired and deleted.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from google.protobuf.message_factory import GetMessageClass

from controlplane.api.kind import Kind, no_rule
from controlplane.kube.encoding.envelope import message_of
from controlplane.kube.encoding.jsonpb import VALUES_MAX
from controlplane.kube.encoding.originals import (
    copy_of,
    fits,
    has_original,
    type_errors,
    with_empty_lists,
    without_metadata,
)
from controlplane.kube.encoding.presence import keep_form, leave_out_empty
from controlplane.kube.encoding.schema import published
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.values import at
from controlplane.kube.field_errors import FieldErrors

__all__ = ["stored_as_json"]


def stored_as_json(row: Kind) -> Kind:
    """Complete the declaration of a kind that is stored as JSON. Its objects are Kubernetes' message of its name.
    If there is no such message, they stay ``Unstructured``, and the rules must check the types of their fields."""
    found = message_of(row.api_version, row.kind)
    if found is None:
        return row
    row = dataclasses.replace(row, schema=partial(published, row.api_version, row.kind), message=GetMessageClass(found))
    judges = ("validate_create", "validate_update", "validate_status_update", "ask_rules")
    rules: dict[str, Any] = {
        name: partial(wrapper, row, getattr(row, name))
        for wrapper, names in (
            (_change, ("on_create", "set_times")),
            (partial(_change, with_defaults=False), ("on_update",)),
            (_judge, judges),
            (_warn, ("warnings", "status_warnings")),
        )
        for name in names
        if getattr(row, name) is not no_rule
    }
    return dataclasses.replace(
        row,
        default=partial(_default, row),
        carry_over=partial(_carry_over, row),
        on_status=partial(_on_status, row),
        validate=partial(_validate, row.validate),
        validate_status=partial(_validate, row.validate_status),
        **rules,
    )


def _arguments(row: Kind, new: Any, *more: Any, with_defaults: bool = True) -> list[Any] | None:
    """Copy the arguments of a rule: the new object, perhaps the stored one, and other values. None if an object does
    not fit its message."""
    found: list[Any] = []
    for one in (new, *more):
        if type(one) is row.message:
            if not fits(one):
                return None
            one = copy_of(one)
            if found and with_defaults:
                row.default(one)  # an older release may have stored it with fewer defaults
        found.append(one)
    return found


def _default(row: Kind, obj: Any) -> None:
    if row.default is no_rule and row.fill is None and not has_original(obj):
        return
    if fits(obj):
        made = copy_of(obj)  # an update drops unknown fields, as in Kubernetes
        if row.fill is not None:
            row.fill(made)
        row.default(made)
        _take_fields(row, obj, made)


def _carry_over(row: Kind, new: Any, old: Any) -> None:
    """Keep the stored form of everything that has not changed; see ``presence``."""
    if row.carry_over is no_rule and without_metadata(new) == without_metadata(old):
        return
    if found := _arguments(row, new, old, with_defaults=False):
        row.carry_over(*found)
        keep_form(*found)
        _take_fields(row, new, found[0])


def _on_status(row: Kind, new: Any, old: Any) -> None:
    if found := _arguments(row, new, old):
        row.on_status(*found)
        new.metadata.CopyFrom(found[0].metadata)
        _take_status(new, found[0])


def _change(row: Kind, rule: Callable[..., Any], obj: Any, *more: Any, with_defaults: bool = True) -> None:
    if found := _arguments(row, obj, *more, with_defaults=with_defaults):
        made, before = found[0], copy_of(obj)
        rule(*found)
        if made != before:
            if hasattr(made, "status") and made.status != before.status:
                _take_status(obj, made)
            _take_fields(row, obj, made)


def _validate(rule: Callable[..., None], obj: Any, faults: FieldErrors) -> None:
    if fits(obj):
        rule(copy_of(obj), faults)
    else:
        faults.causes += type_errors(obj)


def _judge(row: Kind, rule: Callable[..., None], *arguments: Any) -> None:
    if found := _arguments(row, *arguments):
        rule(*found)


def _warn(row: Kind, rule: Callable[..., Any], new: Any, old: Any) -> Iterator[str]:
    if found := _arguments(row, new, old):
        yield from rule(*found)


def _take_fields(row: Kind, obj: Any, made: Any) -> None:
    """Copy everything but the status from ``made``, which is changed. The kind's ``empty_lists`` get no default."""
    if empty := [path for path in row.empty_lists if at(fields_of(obj), *path) == []]:
        made = with_empty_lists(made, empty)
    if hasattr(obj, "status"):
        made.ClearField("status")
        if obj.HasField("status"):
            made.status.CopyFrom(obj.status)
    obj.CopyFrom(made)


def _take_status(obj: Any, made: Any) -> None:
    leave_out_empty(made.status, VALUES_MAX)
    obj.status.CopyFrom(made.status)
