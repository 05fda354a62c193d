"""Write a message as JSON values in exactly the form that Kubernetes' Go types give it.

Go leaves out empty strings, zeros and ``false``, unless the field is a pointer. It always writes nested structs, such
as ``resources: {}`` of a container, and it writes some absent lists, pointers and times as ``null``. JSON patches, CEL
expressions and scripts see these differences. The options in ``proto/k8s/go.proto`` describe each field.

Stored objects have the shorter form of ``jsonpb.to_json``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message_factory import GetMessageClass

from controlplane.kube.encoding.jsonpb import EMBEDDED_KIND, scalar_to_json, special_writer
from controlplane.kube.encoding.presence import has_presence, implied, is_inlined, is_written_empty

__all__ = ["absent_fields", "answer_json", "present_fields"]

#: The only struct that Go leaves out if it is empty.
_CREATION_TIMESTAMP: Final = "k8s.io.apimachinery.pkg.apis.meta.v1.ObjectMeta.creationTimestamp"

_Convert = Callable[[Any], Any]


@dataclass(frozen=True, slots=True)
class _Form:
    """The JSON form of a message.

    Attributes:
        fields: for each field its JSON name, the function that converts its value, and whether an empty value is
            written. The name of an inlined message is empty. Strings, numbers and booleans need no function.
        absent: the fields that are written although they are absent, with functions that return their values.
    """

    fields: dict[FieldDescriptor, tuple[str, _Convert | None, bool]]
    absent: tuple[tuple[str, Callable[[], Any]], ...]


def answer_json(message: Any) -> dict[str, Any]:
    """Return the plain values that Kubernetes writes for a message. The result shares nothing with other results."""
    form = _form(message.DESCRIPTOR)
    values = _present(message, form)
    for name, make in form.absent:
        if name not in values:
            values[name] = make()
    return values


def present_fields(message: Any) -> dict[str, Any]:
    """Return the part of :func:`answer_json` for the fields that the message has."""
    return _present(message, _form(message.DESCRIPTOR))


def absent_fields(descriptor: Descriptor) -> dict[str, Any]:
    """Return the values that :func:`answer_json` adds if the message lacks them."""
    return {name: make() for name, make in _form(descriptor).absent}


def _present(message: Any, form: _Form) -> dict[str, Any]:
    fields, values = form.fields, {}
    for field, value in message.ListFields():
        name, convert, writes_empty = fields[field]
        if convert is None:
            if value or writes_empty:
                values[name] = scalar_to_json(value) if type(value) in (bytes, float) else value
        elif not name:
            values.update(convert(value))
        elif (plain := convert(value)) is not None:
            values[name] = plain
    return values


@cache
def _form(descriptor: Descriptor) -> _Form:
    fields = {
        field: ("" if is_inlined(field) else field.json_name, _converter(field), has_presence(field))
        for field in descriptor.fields
    }
    return _Form(fields, tuple(_absent(descriptor)))


def _converter(field: FieldDescriptor) -> _Convert | None:
    message = field.message_type
    if message is not None and message.GetOptions().map_entry:
        of_value = _writer(message.fields_by_name["value"].message_type)
        return lambda items: {key: of_value(items[key]) for key in sorted(items)}
    of_item = _writer(message)
    if field.is_repeated:
        return lambda items: [of_item(item) for item in items[:]]  # a slice is faster than an iterator
    return None if message is None else of_item


def _writer(message: Descriptor | None) -> _Convert:
    return scalar_to_json if message is None else special_writer(message, answer_json) or answer_json


def _absent(descriptor: Descriptor) -> Iterator[tuple[str, Callable[[], Any]]]:
    if descriptor.full_name == EMBEDDED_KIND:
        yield from (("apiVersion", lambda: "v1"), ("kind", lambda: descriptor.name))
    for field in descriptor.fields:
        name, message = field.json_name, field.message_type
        if (default := implied(field)) is not None:
            yield name, partial(str, default)
        elif field.is_repeated or has_presence(field):
            if is_written_empty(field):
                yield name, lambda: None
        elif message is None:
            if is_written_empty(field):
                is_bytes = field.type == FieldDescriptor.TYPE_BYTES
                yield name, (lambda: None) if is_bytes else type(field.default_value)
        elif is_inlined(field):
            yield from _absent(message)
        elif field.full_name != _CREATION_TIMESTAMP:
            yield name, partial(_writer(message), GetMessageClass(message)())
