"""Convert objects that are stored as JSON to and from Kubernetes' messages.

Clients get most kinds as ``Unstructured``, and read them as messages, which have typed fields.
"""

from __future__ import annotations

import json
from functools import lru_cache
from typing import Any, Final, cast

from google.protobuf.message import Message

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.jsonpb import VALUES_MAX, MessageReader, to_json
from controlplane.kube.encoding.originals import copy_of, type_errors
from controlplane.kube.encoding.presence import leave_out_empty
from controlplane.kube.encoding.unstructured import set_fields
from controlplane.kube.errors import FieldCause
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = ["as_message", "as_unstructured", "read_message"]


#: Longer JSON texts are not cached, so that the cache stays small.
_CACHED_BYTES_MAX: Final = 32 * 1024


def as_message[MessageT: Message](obj: Any, message: type[MessageT]) -> MessageT:
    """Convert an object to a new message.

    Raises:
        ValueError: the fields do not fit the message. This happens only to objects that were written directly to the
            store.
    """
    made, causes = read_message(obj, message)
    if causes:
        raise ValueError(f"{causes[0].field}: {causes[0].message}")
    return made


def read_message[MessageT: Message](obj: Any, message: type[MessageT]) -> tuple[MessageT, tuple[FieldCause, ...]]:
    """Convert an object to a new message, and return it with the errors of the values that do not fit. An object that
    is such a message already is copied."""
    if isinstance(obj, message):
        return copy_of(obj), tuple(type_errors(obj))
    fields, status = obj.fields.text, (obj.status.text or b"{}") if obj.HasField("status") else b""
    read = _encoded_once if len(fields) + len(status) <= _CACHED_BYTES_MAX else _encoded
    raw, causes = read(cast(Any, message), fields, status)
    made: Any = message.FromString(raw)
    made.metadata.CopyFrom(obj.metadata)
    return made, causes


def _encoded(message: Any, fields: bytes, status: bytes) -> tuple[bytes, tuple[FieldCause, ...]]:
    let_others_run()
    values = json.loads(fields or b"{}")
    if status:
        values["status"] = json.loads(status)
    made, reader = message(), MessageReader(unknown=[])
    reader.read(values, made)
    return made.SerializeToString(), tuple(reader.faults)


#: A controller reads the same object in each pass.
_encoded_once: Final = lru_cache(64)(_encoded)


def as_unstructured(obj: Any, api_version: str) -> Unstructured:
    """Convert a message to an object that can be written. Empty status fields that mean the same as absent ones are
    left out."""
    made = Unstructured(api_version=api_version, kind=obj.DESCRIPTOR.name)
    made.metadata.CopyFrom(obj.metadata)
    if "status" in obj.DESCRIPTOR.fields_by_name:
        leave_out_empty(obj.status, VALUES_MAX)
    set_fields(made, to_json(obj))
    return made
