"""Convert between manifests (JSON or YAML with ``apiVersion`` and ``kind``) and Kubernetes' messages. This module does
no I/O and reads no clock.

``kube.encoding.jsonpb`` reads the fields of a message. This module determines the kind, and turns problems into errors.
:func:`read_inner` returns an object as the API server holds it, and the other functions as a gRPC client sends it.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from controlplane.api.registry import Kind, built_in, invalid, kind_of, kind_of_manifest
from controlplane.base.event_loop.cooperative import let_others_run
from controlplane.kube.encoding.answer_messages import answer_bytes
from controlplane.kube.encoding.answer_texts import answer_text
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.documents import DocumentError, dump_yaml, load_json, load_yaml_documents
from controlplane.kube.encoding.envelope import wire_message_of
from controlplane.kube.encoding.field_sets import is_compact_field_set
from controlplane.kube.encoding.jsonpb import EMBEDDED_KIND, MessageReader, fields_v1_values, to_json
from controlplane.kube.encoding.originals import copy_of, fits, with_empty_lists
from controlplane.kube.encoding.structural import with_defaults
from controlplane.kube.encoding.unstructured import fields_of, fill, set_fields, to_values
from controlplane.kube.encoding.values import at
from controlplane.kube.errors import DecodingError, FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.meta_v1_pb2 import PartialObjectMetadata
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "DecodedManifest",
    "DocumentError",
    "as_answered",
    "as_answered_message",
    "as_answered_text",
    "decode",
    "dump_yaml",
    "filled",
    "from_dict",
    "load_json",
    "load_manifests",
    "message_class",
    "read_inner",
    "read_object",
    "to_dict",
]


#: The API versions of the kinds that are answered and never stored.
_OF_REVIEWS: Final = ("authentication.k8s.io/v1", "authorization.k8s.io/v1")
_TYPE_META: Final = ("apiVersion", "kind")
_JSON: Final = json.JSONEncoder(separators=(",", ":"), check_circular=False)


@dataclass(frozen=True, slots=True)
class DecodedManifest:
    """A manifest as a message."""

    kind: Kind
    message: Any


def message_class(kind: Kind) -> type[Any] | None:
    """Kubernetes' message of a kind. None for custom kinds, which exist only as JSON."""
    return _message_class(kind.api_version, kind.kind)


def _message_class(api_version: str, kind: str) -> type[Any] | None:
    descriptor = (
        wire_message_of(api_version, kind) if built_in(api_version, kind) or api_version in _OF_REVIEWS else None
    )
    return None if descriptor is None else GetMessageClass(descriptor)


def to_dict(obj: Message) -> dict[str, Any]:
    """The object as plain values, starting with ``apiVersion`` and ``kind``. Unset and empty fields are left out.

    Raises:
        KeyError: the message belongs to no kind of this API.
    """
    if isinstance(obj, Unstructured) or (kind := kind_of(obj)).is_json:
        return to_values(obj)
    return {"apiVersion": kind.api_version, "kind": kind.kind, **to_json(obj)}


def as_answered(obj: Any) -> dict[str, Any]:
    """The object as plain values in exactly the form of Kubernetes' answers; see ``kube.encoding.answers``."""
    if not isinstance(obj := _inner(obj), Unstructured):
        kind = kind_of(obj)
        if kind.is_json and not fits(obj):  # the client sees the stored values, so that it can repair them
            return {**to_values(obj), "metadata": answer_json(obj.metadata)}
        values = {"apiVersion": kind.api_version, "kind": kind.kind, **answer_json(filled(kind, obj))}
        if isinstance(obj, Pod):
            values["spec"].setdefault("enableServiceLinks", True)  # earlier releases did not store it
        return values
    head, fields = {"apiVersion": obj.api_version, "kind": obj.kind}, _completed_fields(obj)
    if (known := _message_class(obj.api_version, obj.kind)) is not None:
        message, reader = known(metadata=obj.metadata), MessageReader(unknown=[])
        reader.read(fields, message)
        if not reader.faults:  # otherwise the client sees the stored values, so that it can repair them
            return {**head, **answer_json(message)}
    return {**head, "metadata": answer_json(obj.metadata), **fields}


def as_answered_text(obj: Any) -> bytes:
    """Serialize an object as JSON, with the same content as in :func:`as_answered`. This changes ``obj``."""
    if isinstance(obj := _inner(obj), Unstructured) or ((kind := kind_of(obj)).is_json and not fits(obj)):
        values = as_answered(obj)
        let_others_run()
        return _JSON.encode(values).encode()
    if isinstance(obj, Pod) and not obj.spec.HasField("enableServiceLinks"):
        obj.spec.enableServiceLinks = True
    text = answer_text(filled(kind, obj))
    if obj.DESCRIPTOR.full_name == EMBEDDED_KIND:  # its text names the kind near its end, but lists need it first
        head, _, tail = text.rpartition(b',"apiVersion":"v1","kind":"%b"' % kind.kind.encode())
        text = head + tail
    return b'{"apiVersion":"%b","kind":"%b",%b' % (kind.api_version.encode(), kind.kind.encode(), text[1:])


def as_answered_message(obj: Any) -> bytes:
    """Serialize an object as protobuf, with the same content as in :func:`as_answered`. This changes ``obj``. Its kind
    must have a :func:`message_class`."""
    if isinstance(obj := _inner(obj), Unstructured):
        known = _message_class(obj.api_version, obj.kind)
        assert known is not None
        fields, obj = _completed_fields(obj), known(metadata=obj.metadata)
        MessageReader(unknown=[]).read(fields, obj)
    elif not isinstance(obj, PartialObjectMetadata):
        obj = filled(kind_of(obj), obj)
    if isinstance(obj, Pod):
        spec = obj.spec
        spec.securityContext.SetInParent()  # most pods lack no other value, so they are encoded only once
        if not spec.HasField("enableServiceLinks"):
            spec.enableServiceLinks = True
    for entry in obj.metadata.managedFields[:]:
        # Go clients could not convert an object with invalid JSON, which a client of the etcd API may have stored.
        raw = entry.fieldsV1.Raw
        if not is_compact_field_set(raw) and entry.HasField("fieldsV1") and fields_v1_values(raw) == {}:
            entry.fieldsV1.Raw = b"{}"
    return answer_bytes(obj)  # without values of a wrong type, for which Go clients would refuse a whole list


def _inner(obj: Any) -> Any:
    """Convert an object of a gRPC message to its form inside the API server."""
    kind = built_in(obj.api_version, obj.kind) if isinstance(obj, Unstructured) else None
    return kind.from_wire(obj) if kind is not None and kind.is_json else obj


def filled(kind: Kind, obj: Any) -> Any:
    """Return a typed object with the defaults that earlier releases did not store. ``obj`` does not change."""
    if kind.fill is not None:
        kind.fill(obj := copy_of(obj))
    return obj


def _completed_fields(obj: Unstructured) -> dict[str, Any]:
    """The fields of an object, with the defaults that earlier releases did not store."""
    fields, kind = fields_of(obj), built_in(obj.api_version, obj.kind)
    if kind is not None and kind.fill is not None:
        kind.fill(fields)
    return fields


def from_dict(manifest: Mapping[str, Any]) -> Any:
    """Convert a manifest to its message.

    Raises:
        InvalidError: fields are unknown or have the wrong type. The error lists their paths and what is allowed.
        ApiError: the kind is unknown.
    """
    return decode(manifest).message


def decode(
    manifest: Any,
    of_manifest: Callable[[object, object], Kind] = kind_of_manifest,
    unknown: list[str] | None = None,
) -> DecodedManifest:
    """Convert a manifest as :func:`from_dict` does, and return its kind too.

    Args:
        of_manifest: finds the kind for an ``apiVersion`` and a ``kind``.
        unknown: collects the paths of unknown fields. With None, unknown fields are refused.
    """
    if not isinstance(manifest, Mapping):
        raise DocumentError("a manifest must be a mapping with apiVersion, kind and metadata")
    kind = of_manifest(manifest.get("apiVersion"), manifest.get("kind"))
    return DecodedManifest(kind, read_object(kind, manifest, unknown))


def read_object(
    kind: Kind, manifest: Mapping[str, Any], unknown: list[str] | None = None, *, like_go: bool = False
) -> Any:
    """Read an object as :func:`read_inner` does, and return it in its form on gRPC."""
    return kind.to_wire(read_inner(kind, manifest, unknown, like_go=like_go))


def read_inner(
    kind: Kind, manifest: Mapping[str, Any], unknown: list[str] | None = None, *, like_go: bool = False
) -> Any:
    """Read an object whose kind is known. ``apiVersion`` and ``kind`` are ignored.

    Args:
        unknown: as in :func:`decode`.
        like_go: as in :class:`MessageReader`.

    Raises:
        DecodingError: fields are unknown or have the wrong type.
    """
    reader, obj = MessageReader(unknown=unknown, like_go=like_go), kind.new_object()
    fields = {name: value for name, value in manifest.items() if name not in _TYPE_META}
    if kind.is_typed:
        reader.as_stored = kind.is_json
        reader.read(fields, obj)
        if not reader.faults and (empty := [path for path in kind.empty_lists if at(fields, *path) == []]):
            obj = with_empty_lists(obj, empty)
    elif (known := message_class(kind)) is not None:
        reader.read(fields, message := known())
        obj.metadata.CopyFrom(message.metadata)
        message.ClearField("metadata")
        set_fields(obj, to_json(message))
    else:
        fill(obj, _known(kind, fields, reader), reader)
    if reader.faults:
        if kind.qualified == "secrets":  # errors get into logs, so they must not show the values
            reader.faults = [replace(one, message=one.message.partition(", not ")[0]) for one in reader.faults]
        error = invalid(kind, _name(manifest), FieldErrors(reader.faults))
        raise DecodingError(error.code, error.message, reason=error.reason, causes=error.causes)
    # Kubernetes drops an empty list of a custom object.
    if kind.has_go_type and (manifest.get("metadata") or {}).get("managedFields") == []:
        # An empty entry stands for an empty list, which clears the managed fields; a message cannot hold an empty list.
        obj.metadata.managedFields.add()
    return obj


def _known(kind: Kind, manifest: Mapping[str, Any], reader: MessageReader) -> Mapping[str, Any]:
    """The fields that the schema of a custom kind knows. ``reader`` collects the unknown ones."""
    schema = kind.schema() if kind.schema is not None else None
    if schema is None:
        return manifest
    unknown: list[str] = []
    fields = {name: value for name, value in manifest.items() if name != "metadata"}
    known = with_defaults(schema, fields, unknown)
    if reader.unknown is None:
        reader.faults += [FieldCause(path, "unknown field", "FieldValueUnknown") for path in unknown]
    else:
        reader.unknown += unknown
    return {**known, "metadata": manifest.get("metadata")}


def load_manifests(text: str | bytes) -> list[dict[str, Any]]:
    """All manifests of a YAML or JSON stream. The items of a List are returned one by one.

    Raises:
        DocumentError: the text cannot be parsed, or a document is not a mapping.
    """
    found: list[dict[str, Any]] = []
    for document in load_yaml_documents(text):
        if not isinstance(document, dict):
            raise DocumentError("every document must be a mapping with apiVersion, kind and metadata")
        kind, items = document.get("kind"), document.get("items")
        if kind == "List" or (isinstance(kind, str) and kind.endswith("List") and isinstance(items, list)):
            if not isinstance(items, list) or not all(isinstance(item, dict) for item in items):
                raise DocumentError("a List must have `items`, a list of manifests")
            # The items of a typed list, such as a RoleBindingList, may lack apiVersion and kind.
            of_list = {"apiVersion": document.get("apiVersion"), "kind": kind.removesuffix("List")}
            found.extend(items if kind == "List" else ({**of_list, **item} for item in items))
        else:
            found.append(document)
    return found


def _name(manifest: Mapping[str, Any]) -> str:
    metadata = manifest.get("metadata")
    name = metadata.get("name") or metadata.get("generateName") if isinstance(metadata, Mapping) else ""
    return name if isinstance(name, str) else ""
