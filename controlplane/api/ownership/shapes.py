"""The shape of a message: which of its fields are set, and the keys of its maps and list items, but no other values.

New objects of one shape give their creator the same fields. Computing a shape is several times cheaper than computing
those fields.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable
from enum import Enum, auto
from functools import cache
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor

from controlplane.api.ownership.fields import is_atomic, list_keys
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.presence import is_inlined
from controlplane.kube.encoding.schema import Schema

__all__ = ["shape_of"]


class _Part(Enum):
    """What a field adds to the shape."""

    WHETHER_EMPTY = auto()
    VALUE = auto()
    MEMBERS = auto()  # the keys of a map, or the items of a set
    MESSAGE = auto()
    MESSAGES = auto()


# A name in the module is found faster than a member of the class.
_WHETHER_EMPTY, _VALUE, _MEMBERS, _MESSAGE, _MESSAGES = _Part
#: Ends the fields of a message.
_END: Final = None


class _Plan(dict[FieldDescriptor, tuple[int, _Part, Any]]):
    """The number, the part and the inner plan of each field of a message. ``keys`` identify the message in its list."""

    def __init__(self, schema: Schema | None, keys: Collection[str] = ()) -> None:
        self._schema, self._keys = schema, keys

    def __missing__(self, field: FieldDescriptor) -> tuple[int, _Part, Any]:
        found = self[field] = (field.number, *self._part_of(field))
        return found

    def _part_of(self, field: FieldDescriptor) -> tuple[_Part, _Plan | None]:
        message = field.message_type
        if is_inlined(field):
            return _MESSAGE, _Plan(self._schema, self._keys)
        schema = self._schema and self._schema.field(field.json_name)
        if not field.is_repeated:
            if message is not None:
                return _MESSAGE, _Plan(schema)
            return _VALUE if field.json_name in self._keys else _WHETHER_EMPTY, None
        if message is not None and message.GetOptions().map_entry:
            return _WHETHER_EMPTY if is_atomic(schema) else _MEMBERS, None
        if schema is None or (keys := list_keys(schema)) is None:
            return _WHETHER_EMPTY, None
        return (_MEMBERS, None) if message is None else (_MESSAGES, _Plan(schema.items, keys))


def shape_of(message: Any, schema: Schema | None) -> tuple[Hashable, ...]:
    """The shape of an object of a built-in kind."""
    shape: list[Hashable] = []
    _add(message, _plan_of(schema), shape)
    return tuple(shape)


@cache
def _plan_of(schema: Schema | None) -> _Plan:
    return _Plan(schema)


def _add(message: Any, plan: _Plan, shape: list[Hashable]) -> None:
    for field, value in message.ListFields():
        number, part, inner = plan[field]
        if part is _WHETHER_EMPTY:
            shape.append(number if value else -number)
        elif part is _VALUE:
            shape.append((number, value))
        elif part is _MESSAGE:
            shape.append(number)
            _add(value, inner, shape)
        elif part is _MEMBERS:
            shape.append((number, frozenset(value)))
        else:
            let_others_run()
            for item in value[:]:  # a slice is faster than an iterator
                shape.append(number)
                _add(item, inner, shape)
    shape.append(_END)
