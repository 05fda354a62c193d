"""Convert between manifests (JSON or YAML with ``apiVersion`` and ``kind``) and Kubernetes' messages. This module does
no I/O and reads no clock.

``kube.encoding.jsonpb`` reads the fields of a message. This module determines the kind, turns problems into errors, and
adds warnings for fields that are stored but have no effect here.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from google.protobuf.message import Message

from controlplane.api.registry import Kind, built_in, invalid, kind_of, kind_of_manifest
from controlplane.api.rules.core.pod_warnings import warnings_of
from controlplane.api.rules.ignored import IGNORED_FIELDS, NEEDS_IMAGES, SERVED_WITH_IMAGE
from controlplane.kube.encoding.documents import DocumentError, dump_yaml, load_json, load_yaml_documents
from controlplane.kube.encoding.envelope import message_of
from controlplane.kube.encoding.jsonpb import MessageReader, to_json, write_out
from controlplane.kube.encoding.presence import fill_implied
from controlplane.kube.encoding.schema import published
from controlplane.kube.encoding.structural import with_defaults
from controlplane.kube.encoding.unstructured import fill, to_values
from controlplane.kube.errors import FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "DecodedManifest",
    "DocumentError",
    "as_answered",
    "as_answered_message",
    "decode",
    "dump_yaml",
    "fields_from_dict",
    "from_dict",
    "load_json",
    "load_manifests",
    "to_dict",
]


#: Top-level fields that do not describe the desired state.
_NOT_WANTED: Final = frozenset({"apiVersion", "kind", "metadata", "status"})
#: The values that Kubernetes writes for required fields without a value, by their type in the schema.
_EMPTY: Final = {"boolean": False, "integer": 0}


@dataclass(frozen=True, slots=True)
class DecodedManifest:
    """A manifest as a message. ``warnings`` name the fields that are stored but have no effect here."""

    kind: Kind
    message: Any
    warnings: tuple[str, ...]


def to_dict(obj: Message) -> dict[str, Any]:
    """The object as plain values, starting with ``apiVersion`` and ``kind``. Unset and empty fields are left out.

    Raises:
        KeyError: the message belongs to no kind of this API.
    """
    if isinstance(obj, Unstructured):
        return to_values(obj)
    kind = kind_of(obj)
    return {"apiVersion": kind.api_version, "kind": kind.kind, **to_json(obj)}


def as_answered(obj: Message) -> dict[str, Any]:
    """The object as in :func:`to_dict`, with the empty fields and the defaults that Kubernetes writes into every
    answer."""
    values = to_dict(obj)
    kind = built_in(values["apiVersion"], values["kind"])
    if kind is not None and kind.fill is not None:
        kind.fill(values)
    message = message_of(values["apiVersion"], values["kind"])
    if message is not None:
        write_out(values, message)
    elif (schema := published(values["apiVersion"], values["kind"])) and (status := schema.field("status")):
        required = {name: status.field(name) for name in status.node.get("required", ())}
        values.setdefault("status", {name: _EMPTY[field.type] for name, field in required.items() if field})
    if isinstance(obj, Pod):
        values["spec"].setdefault("enableServiceLinks", True)  # earlier releases did not store it
    return values


def as_answered_message(obj: Message) -> bytes:
    """Serialize an object as protobuf, with the same defaults as in :func:`as_answered`. This changes ``obj``."""
    obj.DiscardUnknownFields()  # they include values of a wrong type, for which Go clients would refuse a whole list
    fill_implied(obj)
    if isinstance(obj, Pod) and not obj.spec.HasField("enableServiceLinks"):
        obj.spec.enableServiceLinks = True
    return obj.SerializeToString(deterministic=True)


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
    """Convert a manifest as :func:`from_dict` does, and return its kind and warnings too.

    Args:
        of_manifest: finds the kind for an ``apiVersion`` and a ``kind``.
        unknown: collects the paths of unknown fields. With None, unknown fields are refused.
    """
    if not isinstance(manifest, Mapping):
        raise DocumentError("a manifest must be a mapping with apiVersion, kind and metadata")
    kind = of_manifest(manifest.get("apiVersion"), manifest.get("kind"))
    message, warnings = fields_from_dict(kind, manifest, unknown)
    return DecodedManifest(kind, message, warnings)


def fields_from_dict(
    kind: Kind, manifest: Mapping[str, Any], unknown: list[str] | None = None
) -> tuple[Any, tuple[str, ...]]:
    """Read the fields of an object whose kind is known. Returns the message and the warnings. ``apiVersion`` and
    ``kind`` are ignored. ``unknown`` is as in :func:`decode`."""
    reader = MessageReader(IGNORED_FIELDS, unknown=unknown)
    message = model = kind.new_object()
    if kind.is_typed:
        reader.read({key: value for key, value in manifest.items() if key not in ("apiVersion", "kind")}, message)
    else:
        known = _known(kind, manifest, reader)
        fill(message, known, reader)
        if kind.model is not None:
            closer, model = MessageReader(IGNORED_FIELDS, unknown=[]), kind.model()
            closer.read({name: said for name, said in known.items() if name not in _NOT_WANTED}, model)
            reader.warnings += closer.warnings
    if reader.faults:
        raise invalid(kind, _name(manifest), FieldErrors(reader.faults))
    if (manifest.get("metadata") or {}).get("managedFields") == []:
        # An empty entry stands for an empty list, which clears the managed fields; a message cannot hold an empty list.
        message.metadata.managedFields.add()
    ignored = (
        f"{path}: {_why_ignored(path)}" for path in dict.fromkeys(reader.warnings) if not _is_served(path, manifest)
    )
    warnings = (*ignored, *warnings_of(model))
    if not kind.acted_on:
        warnings = (f"{kind.resource} are stored, but nothing in this control plane acts on them", *warnings)
    return message, warnings


def _is_served(path: str, manifest: Mapping[str, Any]) -> bool:
    """Whether a field has an effect because its container has an image."""
    container, found, _ = path.rpartition("].")
    if not found or path.rpartition(".")[2] not in SERVED_WITH_IMAGE:
        return False
    value: Any = manifest
    try:
        for step in container.replace("[", ".").split("."):
            value = value[int(step) if step.isdecimal() else step]
        return bool(value["image"] != "host")
    except (LookupError, TypeError):  # for example, the container of a partial configuration has no image
        return False


def _why_ignored(path: str) -> str:
    name = path.rpartition(".")[2]
    if name in SERVED_WITH_IMAGE:
        return "acted on only in containers with an image, not with `image: host`"
    if name == "medium":
        return "acted on only by nodes whose agent runs as root"
    if name == "sysctls":
        return "acted on only in pods that have their own network, not with `image: host`"
    if name in NEEDS_IMAGES:
        return "acted on only by nodes that run containers of images (--runtime cri)"
    return "kept, but not acted on by this control plane"


def _known(kind: Kind, manifest: Mapping[str, Any], reader: MessageReader) -> Mapping[str, Any]:
    """The fields that the schema of an untyped kind knows. ``reader`` collects the unknown ones."""
    schema = kind.schema() if kind.schema is not None else None
    if schema is None:
        return manifest
    unknown: list[str] = []
    fields = {name: value for name, value in manifest.items() if name not in ("apiVersion", "kind", "metadata")}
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
