"""Pure functions that convert between plain JSON values, ``Unstructured`` messages and stored bytes.

``Unstructured`` represents custom kinds, and on gRPC also the built-in kinds that have no member in ``Object``. It
contains the fields as JSON text with sorted keys, so that equal objects have equal bytes. Inside the API server, those
built-in kinds are Kubernetes' messages, which the functions that only read an object accept too.

The objects are stored as JSON, like custom resources in Kubernetes.
kube-apiserver can also read its own kinds in this format. Objects that kube-apiserver stored in protobuf can be read
here, too.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.base.formats.json_limits import STORED_DEPTH_MAX, parse_json
from controlplane.kube.encoding.documents import load_json, sorted_json
from controlplane.kube.encoding.envelope import ENVELOPE, unpacked
from controlplane.kube.encoding.jsonpb import MessageReader, escaped_as_by_go, to_json
from controlplane.kube.encoding.originals import message_fields, message_from
from controlplane.kube.encoding.schema import Schema, published
from controlplane.kube.encoding.structural import with_defaults
from controlplane.kube.errors import ApiError, bad_request
from controlplane.kube.kinds import info_of
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "COMPARED_AS_BYTES",
    "check_text",
    "complete",
    "fields_of",
    "fill",
    "from_stored",
    "from_values",
    "go_json",
    "set_fields",
    "to_stored",
    "to_values",
]

_OWN: Final = frozenset({"apiVersion", "kind", "metadata", "status"})
#: API version and name of the kind whose JSON the controllers of Kubernetes compare byte by byte with their own. If a
#: byte differs, they replace all pods of the StatefulSet or DaemonSet.
COMPARED_AS_BYTES: Final = ("apps/v1", "ControllerRevision")


def go_json(values: Mapping[str, Any]) -> bytes:
    """Return exactly the bytes that Go's ``json.Marshal`` writes for a map of these values."""
    return escaped_as_by_go(sorted_json(values))


def fields_of(obj: Any) -> dict[str, Any]:
    """Return all fields except apiVersion, kind and metadata, as plain values."""
    let_others_run()
    if not isinstance(obj, api_pb2.Unstructured):
        return message_fields(obj)
    values: dict[str, Any] = json.loads(obj.fields.text or b"{}")
    if obj.HasField("status"):
        values["status"] = json.loads(obj.status.text or b"{}")
    return values


def set_fields(obj: api_pb2.Unstructured, values: Mapping[str, Any]) -> None:
    """Set all fields except apiVersion, kind and metadata."""
    obj.fields.text = sorted_json({name: value for name, value in values.items() if name not in _OWN})
    if _is_status_of(obj, values.get("status")):
        obj.status.text = sorted_json(values["status"])
    else:
        obj.ClearField("status")


def _is_status_of(obj: api_pb2.Unstructured, value: Any) -> bool:
    """Return whether an object can have a value as its status. A custom object can have any value except null."""
    return isinstance(value, Mapping) or (value is not None and published(obj.api_version, obj.kind) is None)


def check_text(obj: api_pb2.Unstructured) -> None:
    """Validate and normalize the JSON text in a message from a client. All other functions rely on the normalized form.

    Raises:
        ApiError: the fields, or the status of a built-in kind, are not JSON objects.
    """
    fields, status = (load_json(text or b"{}") for text in (obj.fields.text, obj.status.text))
    if not isinstance(fields, dict) or not _is_status_of(obj, status):
        raise bad_request(f"the fields and the status of a {obj.kind} must be JSON objects")
    set_fields(obj, {**fields, "status": status} if obj.HasField("status") else fields)


def to_values(obj: Any) -> dict[str, Any]:
    """Return the whole object as plain values."""
    named = obj if isinstance(obj, api_pb2.Unstructured) else info_of(type(obj))
    return {"apiVersion": named.api_version, "kind": named.kind, "metadata": to_json(obj.metadata), **fields_of(obj)}


def fill(obj: api_pb2.Unstructured, values: Mapping[str, Any], reader: MessageReader) -> None:
    """Set the metadata and fields of an object from a manifest. Errors in the metadata are added to ``reader``."""
    meta = values.get("metadata")
    reader.read({} if meta is None else meta, obj.metadata, "metadata")
    set_fields(obj, values)


def complete(schema: Schema, obj: api_pb2.Unstructured) -> api_pb2.Unstructured:
    """Add the defaults of its schema to a custom object, and remove the fields that the schema does not have. Return
    the same object."""
    head = {"apiVersion": obj.api_version, "kind": obj.kind, "metadata": {"name": obj.metadata.name}}
    set_fields(obj, with_defaults(schema, {**head, **fields_of(obj)}))
    return obj


def to_stored(obj: Any, api_version: str) -> bytes:
    """Encode an object for the store."""
    values = {**to_values(obj), "apiVersion": api_version}
    return (go_json if (api_version, values["kind"]) == COMPARED_AS_BYTES else sorted_json)(values) + b"\n"


def from_stored(value: bytes, api_version: str, kind: str, message: type[Any] = api_pb2.Unstructured) -> Any:
    """Decode a stored object as a ``message`` of ``api_version``.

    Raises:
        ValueError: the value is not an object of that kind. The message contains the reason.
    """
    let_others_run()
    try:
        values = unpacked(value) if value.startswith(ENVELOPE) else parse_json(value, depth_max=STORED_DEPTH_MAX)
    except ApiError as error:
        raise ValueError(error.message) from error
    return from_values(values, api_version, kind, message)


def from_values(values: Any, api_version: str, kind: str, message: type[Any] = api_pb2.Unstructured) -> Any:
    """Convert plain values to an object of ``api_version``. Raises ValueError as :func:`from_stored` does."""
    if not isinstance(values, dict) or values.get("kind") != kind or not isinstance(values.get("metadata"), dict):
        raise ValueError("the JSON value is not an object of this kind with metadata")
    reader = MessageReader()
    try:
        if message is api_pb2.Unstructured:
            fill(obj := message(api_version=api_version, kind=kind), values, reader)
        else:
            obj = message_from(message, values)
            reader.read(values["metadata"], obj.metadata, "metadata")
    except ApiError as error:
        raise ValueError(error.message) from error
    if reader.faults:
        raise ValueError(f"{reader.faults[0].field}: {reader.faults[0].message}")
    return obj
