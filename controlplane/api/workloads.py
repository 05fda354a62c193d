"""Convert objects that are stored as JSON to and from Kubernetes' messages, and apply the rules of their kinds. This
module does no I/O and reads no clock.

Code that validates or acts on such an object reads it as its message, which has typed fields and the same pod template
as a Deployment. The object is ``Unstructured`` on its way to and from the store.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

from google.protobuf.message import Message

from controlplane.api.encoding.envelope import message_of
from controlplane.api.encoding.jsonpb import VALUES_MAX, MessageReader, to_json, write_out
from controlplane.api.encoding.presence import keep_form, leave_out_empty, same
from controlplane.api.encoding.schema import published
from controlplane.api.encoding.unstructured import by_schema, fields_of, set_fields
from controlplane.api.errors import FieldCause
from controlplane.api.field_errors import FieldErrors
from controlplane.api.kind import Kind
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["as_message", "as_unstructured", "immutable_spec", "stored_as_json"]

#: Maximum number of values that are read from one object. Schema validation already refuses more, so a larger object
#: need not be read completely.
_VALUES_MAX: Final = 20_000

MessageT = TypeVar("MessageT", bound=Message)


def as_message(obj: Unstructured, message: type[MessageT]) -> MessageT:
    """Convert an object to a new message.

    Raises:
        ValueError: the fields do not fit the message. This happens only to objects that were written directly to the
            store.
    """
    made, causes = _read(obj, message)
    if causes:
        raise ValueError(f"{causes[0].field}: {causes[0].message}")
    return made


def _read(obj: Unstructured, message: type[MessageT]) -> tuple[MessageT, list[FieldCause]]:
    made: Any = message()
    made.metadata.CopyFrom(obj.metadata)
    reader = MessageReader(unknown=[], _values_left=_VALUES_MAX)
    reader.read(fields_of(obj), made)
    return made, reader.faults


def _write(obj: Unstructured, made: Any) -> None:
    """Copy the metadata and the fields of a message into the object, but not the status."""
    obj.metadata.CopyFrom(made.metadata)
    status = obj.status.text if obj.HasField("status") else None
    if "status" in made.DESCRIPTOR.fields_by_name:
        made.ClearField("status")
    set_fields(obj, to_json(made))
    if status is not None:
        obj.status.text = status


def as_unstructured(obj: Any, api_version: str) -> Unstructured:
    """Convert a message to an object that can be written. Empty status fields that mean the same as absent ones are
    left out."""
    made = Unstructured(api_version=api_version, kind=obj.DESCRIPTOR.name)
    made.metadata.CopyFrom(obj.metadata)
    if "status" in obj.DESCRIPTOR.fields_by_name:
        leave_out_empty(obj.status, VALUES_MAX)
    set_fields(made, to_json(obj))
    return made


def immutable_spec(message: type[Any]) -> Callable[[Unstructured, Unstructured, FieldErrors], None]:
    """Return the function ``validate_update`` for a kind whose spec never changes and whose rules read JSON."""

    def validate_update(new: Unstructured, old: Unstructured, faults: FieldErrors) -> None:
        if not same(_read(new, message)[0].spec, _read(old, message)[0].spec):
            faults.invalid("spec", "<value omitted>", "field is immutable")

    return validate_update


def stored_as_json(row: Kind) -> Kind:
    """Complete the declaration of a kind whose objects are stored as JSON.

    The published schema of the kind sets defaults and finds errors first. The rules of the declaration follow, and get
    the object as ``row.model``, if there is one.
    """
    schema = partial(published, row.api_version, row.kind)
    complete, check = by_schema(schema)
    rules = row if row.model is None or row.rules_read_json else _by_message(row, row.model)

    def default(obj: Unstructured) -> None:
        complete(obj)
        if row.fill is not None:
            values = fields_of(obj)
            row.fill(values)
            set_fields(obj, values)
        rules.default(obj)

    def validate(obj: Unstructured, faults: FieldErrors) -> None:
        check(obj, faults)
        if not faults.causes:
            rules.validate(obj, faults)

    def carry_over(new: Unstructured, old: Unstructured) -> None:
        if old.fields.text == b"{}" and _is_absent_spec(new):
            new.fields.CopyFrom(old.fields)
        rules.carry_over(new, old)

    return dataclasses.replace(rules, schema=schema, default=default, carry_over=carry_over, validate=validate)


def _is_absent_spec(obj: Unstructured) -> bool:
    """Whether an object has only the empty spec that answers show in place of an absent one. A client that sends it
    back has not changed the object."""
    shown: dict[str, Any] = {}
    if (message := message_of(obj.api_version, obj.kind)) is not None:
        write_out(shown, message)
    return "spec" in shown and json.loads(obj.fields.text or b"{}") == {"spec": shown["spec"]}


def _by_message(row: Kind, message: type[Message]) -> Kind:
    """Convert objects to a message for the rules of a kind."""

    def default(obj: Unstructured) -> None:
        made, causes = _read(obj, message)
        if not causes:  # if there are causes, validation reports them
            row.default(made)
            _write(obj, made)

    def carry_over(new: Unstructured, old: Unstructured) -> None:
        """Keep the stored form of everything that has not changed; see ``presence``."""
        if new.fields.text == old.fields.text:
            return
        (wanted, causes), (stored, known) = _read(new, message), _read(old, message)
        if not causes and not known:
            row.carry_over(wanted, stored)
            keep_form(wanted, stored)
            _write(new, wanted)

    def validate(obj: Unstructured, faults: FieldErrors) -> None:
        made, causes = _read(obj, message)
        faults.causes += causes
        if not causes:
            row.validate(made, faults)

    def validate_update(new: Unstructured, old: Unstructured, faults: FieldErrors) -> None:
        (wanted, causes), (stored, known) = _read(new, message), _read(old, message)
        if not causes and not known:
            row.default(stored)  # an older release may have stored it with fewer defaults
            row.validate_update(wanted, stored, faults)

    return dataclasses.replace(
        row, default=default, carry_over=carry_over, validate=validate, validate_update=validate_update
    )
