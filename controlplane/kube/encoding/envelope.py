"""Read and write Kubernetes' protobuf format.

``kubectl create``, Helm and controllers written in Go send protobuf, and do not retry with JSON if it is refused.
kube-apiserver also stores its objects in this format.

The envelope contains apiVersion, kind and the Kubernetes message of that kind. The message is converted to equivalent
JSON values, or to the message that these would give, so that all later steps are the same for both formats.
"""

from __future__ import annotations

import importlib
import pkgutil
from functools import cache, lru_cache
from typing import Any, Final

from google.protobuf.descriptor import Descriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.unknown_fields import UnknownFieldSet

from controlplane.base.errors import Code
from controlplane.base.formats.encoding import varint
from controlplane.kube.encoding.jsonpb import VALUES_MAX, normalize, to_json
from controlplane.kube.encoding.presence import leave_out_empty
from controlplane.kube.encoding.utf8 import parse_utf8
from controlplane.kube.errors import ApiError, bad_request
from controlplane.pb import k8s
from controlplane.pb.k8s import apiextensions_v1_pb2, go_pb2, meta_v1_pb2
from controlplane.pb.k8s.runtime_pb2 import TypeMeta, Unknown

__all__ = ["ENVELOPE", "envelope_head", "message_of", "packed", "unpacked", "unpacked_message", "wire_message_of"]

#: Every envelope starts with these bytes.
ENVELOPE: Final = b"k8s\0"
_RAW_TAG: Final = bytes((Unknown.RAW_FIELD_NUMBER << 3 | 2,))

#: The modules with Kubernetes' messages. A module is imported when its first message arrives, so that a replica starts
#: faster.
_MODULES: Final = frozenset(module.name for module in pkgutil.iter_modules(k8s.__path__))


def packed(api_version: str, kind: str, *parts: bytes) -> bytes:
    """Wrap the parts of an encoded message in an envelope."""
    return b"".join((envelope_head(api_version, kind, sum(map(len, parts))), *parts))


def envelope_head(api_version: str, kind: str, size_bytes: int) -> bytes:
    """Return the bytes that precede an encoded message of this size in its envelope."""
    head = Unknown(typeMeta=TypeMeta(apiVersion=api_version, kind=kind)).SerializeToString()
    return b"".join((ENVELOPE, head, _RAW_TAG, varint(size_bytes)))


def unpacked(data: bytes, *, drops_unknown: bool = False) -> dict[str, Any]:
    """Decode an object to plain JSON values. Empty fields are left out, as in JSON from clients.

    Raises:
        ApiError: the data has no envelope, or the message of its kind is unknown or damaged. Without
            ``drops_unknown``, unknown fields are an error too.
    """
    envelope = parse_utf8(Unknown, data[len(ENVELOPE) :]) if data.startswith(ENVELOPE) else None
    if envelope is None:
        raise bad_request("the body is not a protobuf object: Kubernetes' envelope is missing")
    said = envelope.typeMeta
    found = wire_message_of(said.apiVersion, said.kind)
    if found is None:
        text = f'"{said.kind[:64]}" in version "{said.apiVersion[:64]}" is not supported in protobuf: send JSON'
        raise ApiError(Code.INVALID_ARGUMENT, text, reason="UnsupportedMediaType")
    known: type[Message] = GetMessageClass(found)
    message = parse_utf8(known, envelope.raw)
    if message is None:
        raise bad_request(f"the body is not a valid {said.kind} in protobuf: it is damaged, or its text is not UTF-8")
    size = message.ByteSize()
    message.DiscardUnknownFields()
    if not drops_unknown and message.ByteSize() != size:
        unknown = _unknown(parse_utf8(known, envelope.raw))
        if unknown:
            raise bad_request(f"the {said.kind} has {unknown}, which this server does not know")
    if leave_out_empty(message, VALUES_MAX) < 0:
        raise bad_request(f"the object has more than {VALUES_MAX} values")
    return {"apiVersion": said.apiVersion, "kind": said.kind, **to_json(message)}


def unpacked_message(data: bytes, api_version: str, message: type[Any]) -> Any:
    """Decode an object to the message that a reader would make of the result of :func:`unpacked`, without unknown
    fields. Return None if the object is large, invalid or of another kind; :func:`unpacked` then reports the errors."""
    is_small = len(data) < VALUES_MAX  # each value has at least one byte
    envelope = parse_utf8(Unknown, data[len(ENVELOPE) :]) if is_small and data.startswith(ENVELOPE) else None
    if envelope is None or (envelope.typeMeta.apiVersion, envelope.typeMeta.kind) != (api_version, message.__name__):
        return None
    if parse_utf8(message, raw := envelope.raw) is None:
        return None
    made = message.FromString(raw)
    made.DiscardUnknownFields()
    try:
        normalize(made)
    except ValueError:
        return None
    return made


def wire_message_of(api_version: str, kind: str) -> Descriptor | None:
    """Return the descriptor of the message in which clients send and receive a kind, or None if there is none.

    These are the messages of :func:`message_of` and a few more. DeleteOptions are the same in every API version.
    """
    if kind == "DeleteOptions":
        return meta_v1_pb2.DeleteOptions.DESCRIPTOR
    if (api_version, kind) == ("v1", "Status"):
        return meta_v1_pb2.Status.DESCRIPTOR
    if (api_version, kind) == ("apiextensions.k8s.io/v1", "CustomResourceDefinition"):
        return apiextensions_v1_pb2.CustomResourceDefinition.DESCRIPTOR
    return message_of(api_version, kind)


@lru_cache(1_024)
def message_of(api_version: str, kind: str) -> Descriptor | None:
    """Return the descriptor of the Kubernetes message of a kind, or None if the kind is handled only as JSON."""
    group, _, version = api_version.rpartition("/")
    module = f"{group.partition('.')[0] or 'core'}_{version}_pb2"
    found = _messages(module) if module in _MODULES else {}
    return found.get((api_version, kind))


@cache
def _messages(module: str) -> dict[tuple[str, str], Descriptor]:
    """Return the messages of a module that represent kinds, by API version and name."""
    file = importlib.import_module(f"{k8s.__name__}.{module}").DESCRIPTOR
    version = file.GetOptions().Extensions[go_pb2.api_version]
    kinds = file.message_types_by_name.items()
    return {(version, name): message for name, message in kinds if "metadata" in message.fields_by_name}


def _unknown(message: Any) -> str:
    """Name the first unknown field that is not empty.

    Newer clients also send empty values for fields that they do not use.
    """
    for field in UnknownFieldSet(message):  # type: ignore[attr-defined]  # its stub has no __iter__
        if field.data:
            return f"field {field.field_number} of {message.DESCRIPTOR.name}"
    for descriptor, value in message.ListFields():
        if descriptor.message_type is None or descriptor.message_type.GetOptions().map_entry:
            continue
        for inner in value if descriptor.is_repeated else (value,):
            found = _unknown(inner)
            if found:
                return found
    return ""
