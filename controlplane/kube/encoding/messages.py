"""Convert objects that are stored as JSON to and from Kubernetes' messages.

Clients get most kinds as ``Unstructured``, and read them as messages, which have typed fields.
"""

from __future__ import annotations

from typing import Any, TypeVar

from google.protobuf.message import Message

from controlplane.kube.encoding.jsonpb import VALUES_MAX, MessageReader, to_json
from controlplane.kube.encoding.originals import copy_of, type_errors
from controlplane.kube.encoding.presence import leave_out_empty
from controlplane.kube.encoding.unstructured import fields_of, set_fields
from controlplane.kube.errors import FieldCause
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["as_message", "as_unstructured", "read_message"]

MessageT = TypeVar("MessageT", bound=Message)


def as_message(obj: Any, message: type[MessageT]) -> MessageT:
    """Convert an object to a new message.

    Raises:
        ValueError: the fields do not fit the message. This happens only to objects that were written directly to the
            store.
    """
    made, causes = read_message(obj, message)
    if causes:
        raise ValueError(f"{causes[0].field}: {causes[0].message}")
    return made


def read_message(obj: Any, message: type[MessageT]) -> tuple[MessageT, tuple[FieldCause, ...]]:
    """Convert an object to a new message, and return it with the errors of the values that do not fit. An object that
    is such a message already is copied."""
    if isinstance(obj, message):
        return copy_of(obj), tuple(type_errors(obj))
    made: Any = message()
    reader = MessageReader(unknown=[])
    reader.read(fields_of(obj), made)
    made.metadata.CopyFrom(obj.metadata)
    return made, tuple(reader.faults)


def as_unstructured(obj: Any, api_version: str) -> Unstructured:
    """Convert a message to an object that can be written. Empty status fields that mean the same as absent ones are
    left out."""
    made = Unstructured(api_version=api_version, kind=obj.DESCRIPTOR.name)
    made.metadata.CopyFrom(obj.metadata)
    if "status" in obj.DESCRIPTOR.fields_by_name:
        leave_out_empty(obj.status, VALUES_MAX)
    set_fields(made, to_json(obj))
    return made
