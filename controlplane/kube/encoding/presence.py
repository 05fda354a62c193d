"""Pure functions that compare messages by meaning, because an absent field usually means the same as an empty one.

The two differ only if the field is a pointer in the Go types of Kubernetes, or has a default. Options of the fields
tell which ones do (``proto/k8s/go.proto``). Protobuf, however, distinguishes them for every field. Clients written in
Go write every string and number, including empty ones, and our clients leave empty ones out. Both forms represent the
same object. An object that arrives in the other form must not cause a rollout, a new generation, or an error about an
immutable field.

Stored objects keep their form. Replicas of the first release compare templates byte by byte, and such a replica may
lead during an upgrade. Therefore a new version of an object takes over the old form wherever both mean the same
(:func:`keep_form`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import cache
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from controlplane.kube.quantity import QuantityError, to_nano
from controlplane.pb.k8s import go_pb2
from controlplane.pb.k8s.resource_pb2 import Quantity

__all__ = [
    "has_presence", "implied", "is_inlined", "is_kept_empty", "is_written_empty", "keep_form",
    "leave_out_empty", "same", "set_absent",
]  # fmt: skip


def same(one: Message, other: Message) -> bool:
    """Return whether two messages of the same type have the same meaning."""
    if one == other:
        return True
    copy = type(one)()
    copy.CopyFrom(one)
    keep_form(copy, other)
    return copy == other


def keep_form(new: Any, old: Any) -> None:
    """Change ``new`` in place: fields that mean the same as in ``old`` get the form that they have in ``old``.

    Both messages have the same type.
    """
    if new == old:
        return
    if isinstance(new, Quantity):
        if _amount(new) == _amount(old):
            new.CopyFrom(old)
        return
    in_new, in_old = dict(new.ListFields()), dict(old.ListFields())
    for field, ours in in_new.items():
        if field not in in_old:
            if not field.is_repeated and _says_nothing(field, ours):
                new.ClearField(field.name)
        elif field.message_type is None:
            continue
        elif field.is_repeated:
            _keep_items(field.message_type, ours, in_old[field])
        else:
            keep_form(ours, in_old[field])
    for field, theirs in in_old.items():
        if field not in in_new and not field.is_repeated and _says_nothing(field, theirs):
            if field.message_type is None:
                setattr(new, field.name, theirs)
            else:
                getattr(new, field.name).CopyFrom(theirs)


def _says_nothing(field: FieldDescriptor, value: Any) -> bool:
    """Return whether a field with this value means the same as an absent field."""
    if field.message_type is not None:
        return not has_presence(field) and same(value, type(value)())
    return value == implied(field) or (not has_presence(field) and not value)


def set_absent(message: Any, **defaults: Any) -> None:
    """Give each named field its default if the field is absent. A field that is present and empty stays empty."""
    for name, value in defaults.items():
        if not message.HasField(name):
            setattr(message, name, value)


def leave_out_empty(message: Any, values_max: int) -> int:
    """Clear all fields whose empty value means the same as an absent field.

    Clients that send JSON also leave these fields out.

    Returns:
        ``values_max`` minus the number of values in the message. If there are more values than that, the function stops
        early and returns a negative number.
    """
    left = values_max
    for field, value in message.ListFields():
        messages_in, is_kept = _ways(field)
        left -= len(value) if field.is_repeated else 1
        for inner in messages_in(value):
            if left < 0:
                return left
            left = leave_out_empty(inner, left)
        if not is_kept and not (value if field.message_type is None else value.ListFields()):
            message.ClearField(field.name)
    return left


def is_kept_empty(field: FieldDescriptor) -> bool:
    """Return whether :func:`leave_out_empty` keeps the field although it is empty."""
    is_text = field.cpp_type == FieldDescriptor.CPPTYPE_STRING
    return field.is_repeated or has_presence(field) or (is_written_empty(field) and not is_text)


@cache
def _ways(field: FieldDescriptor) -> tuple[Callable[[Any], Iterable[Any]], bool]:
    """Return a function that yields the messages in a field's value, and whether an empty field must be kept."""
    is_kept = is_kept_empty(field)
    if field.message_type is None:
        return (lambda _value: ()), is_kept
    if not field.message_type.GetOptions().map_entry:
        return (lambda value: value if field.is_repeated else (value,)), is_kept
    if field.message_type.fields_by_name["value"].message_type is None:
        return (lambda _value: ()), is_kept
    return (lambda value: value.values()), is_kept


def _keep_items(kind: Descriptor, new: Any, old: Any) -> None:
    if kind.GetOptions().map_entry:
        if kind.fields_by_name["value"].message_type is not None:
            for key in new:
                if key in old:
                    keep_form(new[key], old[key])
    elif len(new) == len(old):  # otherwise the items cannot be matched, and the list has changed anyway
        for ours, theirs in zip(new, old, strict=True):
            keep_form(ours, theirs)


@cache
def has_presence(field: FieldDescriptor) -> bool:
    """Return whether an empty value of the field differs in meaning from an absent field."""
    options = field.GetOptions().Extensions
    if field.message_type is None:
        return bool(options[go_pb2.pointer])
    return not options[go_pb2.value] and not options[go_pb2.inlined]


@cache
def is_written_empty(field: FieldDescriptor) -> bool:
    """Return whether clients written in Go include the field in JSON even if it is zero, false or empty."""
    return bool(field.GetOptions().Extensions[go_pb2.written])


@cache
def is_inlined(field: FieldDescriptor) -> bool:
    """Return whether the fields of the message in this field are part of the parent's JSON object."""
    return bool(field.GetOptions().Extensions[go_pb2.inlined])


@cache
def implied(field: FieldDescriptor) -> str | None:
    """Return the default that an absent field has without being stored, or None."""
    options = field.GetOptions()
    return str(options.Extensions[go_pb2.implied]) if options.HasExtension(go_pb2.implied) else None


def _amount(quantity: Quantity) -> int | str:
    try:
        return to_nano(quantity.string or "0")
    except QuantityError:
        return quantity.string
