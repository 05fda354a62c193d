"""Compute the next state of an object from a patch or a manifest. This module does no I/O and reads no clock.

The last-applied annotation stores the applied manifest. A later apply uses it to find the fields that have been removed
from the manifest. A manifest that is too long for an annotation is not stored, and the client gets a warning.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from typing import Any, Final

from controlplane.api.ephemeral_containers import EPHEMERAL_CONTAINERS
from controlplane.api.lifecycle import POD_PARTS, conflict
from controlplane.api.patches.codec import as_answered, decode, fields_from_dict, load_json, to_dict
from controlplane.api.patches.managed_fields import (
    APPLY,
    UPDATE,
    FieldManager,
    fields_of,
    read_owners,
    updated,
    write_owners,
)
from controlplane.api.patches.patch import json_patch, merge_patch, three_way_merge
from controlplane.api.patches.server_side_apply import FIELDS_MAX, LAST_APPLIED, server_side_apply
from controlplane.api.patches.strategic import strategic_merge
from controlplane.api.pod_resize import RESIZE, applied_sizes
from controlplane.api.registry import Kind
from controlplane.api.request_warnings import RequestWarnings
from controlplane.base.errors import Code
from controlplane.base.limits import ANNOTATIONS_BYTES_MAX
from controlplane.kube.encoding.documents import load_yaml_documents
from controlplane.kube.encoding.schema import Schema, published
from controlplane.kube.errors import ApiError, bad_request
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = ["LAST_APPLIED", "Manifest", "applied", "check_subresource", "keep_owners", "patched", "server_side_applied"]

#: Half of the limit for all annotations; the other half is for the object's own annotations.
_REMEMBERED_BYTES_MAX: Final = ANNOTATIONS_BYTES_MAX // 2
#: Limit for the name of a field manager in ``metadata.managedFields``.
_MANAGER_BYTES_MAX: Final = 128
_NAMELESS: Final = "quarterdeck"
_IDENTITY: Final = ("name", "namespace", "resourceVersion", "uid")
#: Fields that only the server sets. They are ignored in a manifest, because it may be a copy of a stored object.
_SERVER_SET: Final = (
    "creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "generation", "managedFields",
    "resourceVersion", "selfLink", "uid",
)  # fmt: skip


def patched(kind: Kind, old: Any, request: api_pb2.PatchRequest, warnings: RequestWarnings) -> Any:
    """Apply a patch to ``old``. Admission comes later.

    Raises:
        ApiError: the patch is malformed, or changes the object's kind, name or namespace.
        InvalidError: the result has unknown fields or fields of the wrong type.
    """
    if request.force:
        raise _options_invalid("force: Forbidden: may not be specified for non-apply patch")
    patch = load_json(request.patch, warnings.repeated)
    rest = kind.message()
    # Most patches change only metadata or the status. The other fields need no conversion to JSON and back.
    names = _patched_fields(request, patch) if kind.is_typed else None
    if names is not None:
        old, rest = _parted(old, names)
    # Patches of other types may refer to fields that must exist.
    before = to_dict(old) if request.type == api_pb2.PatchRequest.MERGE else as_answered(old)
    if names is not None:
        before = {name: value for name, value in before.items() if name in names}
    if request.type == api_pb2.PatchRequest.JSON:
        after = json_patch(before, patch)
    elif request.type == api_pb2.PatchRequest.MERGE:
        if not isinstance(patch, dict):
            raise bad_request("a merge patch must be a JSON object")
        after = merge_patch(before, patch)
    elif request.type == api_pb2.PatchRequest.STRATEGIC:
        after = strategic_merge(before, patch, _schema(kind))
    else:
        raise bad_request("type: Required value: MERGE (RFC 7386), JSON (RFC 6902), STRATEGIC or APPLY")
    if not isinstance(after, dict) or not isinstance(after.get("metadata"), dict):
        raise bad_request("a patch may not remove the object or its metadata")
    for name, was, now in (
        ("apiVersion", before["apiVersion"], after.get("apiVersion")),
        ("kind", before["kind"], after.get("kind")),
        ("metadata.name", old.metadata.name, after["metadata"].get("name")),
        ("metadata.namespace", old.metadata.namespace, after["metadata"].get("namespace", "")),
    ):
        if was != now:
            raise bad_request(f"a patch may not change {name} from {was!r} to {now!r}")
    new, _ = fields_from_dict(kind, after, warnings.unknown)
    warnings.check(kind)
    new.MergeFrom(rest)
    return _checked_version(kind, new, old)


def _patched_fields(request: api_pb2.PatchRequest, patch: Any) -> Container[str] | None:
    """The top-level fields that are needed to apply a patch. None: the patch may concern any field."""
    if request.type == api_pb2.PatchRequest.JSON or not isinstance(patch, dict):
        return None
    has_directive = any(name.startswith("$") for name in patch)
    return None if has_directive else {"apiVersion", "kind", "metadata", *patch}


def _parted(obj: Any, names: Container[str]) -> tuple[Any, Any]:
    """Split an object into the fields with these names and all others."""
    parts = type(obj)(), type(obj)()
    for part in parts:
        part.CopyFrom(obj)
    for field, _ in obj.ListFields():
        parts[field.name in names].ClearField(field.name)
    return parts


def check_subresource(request: api_pb2.PatchRequest) -> None:
    """Raise ApiError if the requested subresource cannot be patched."""
    supported = ("", "status", *(POD_PARTS if request.resource == "pods" else ()))
    if request.subresource not in supported:
        texts = " and ".join(f'"{name}"' for name in supported)
        raise bad_request(f'subresource: Unsupported value: "{request.subresource}": supported values: {texts}')
    if request.subresource == EPHEMERAL_CONTAINERS and request.type == api_pb2.PatchRequest.APPLY:
        raise bad_request("ephemeral containers are added by another patch, or by an update, not by apply")


def _options_invalid(text: str) -> ApiError:
    return ApiError(Code.INVALID_ARGUMENT, f'PatchOptions.meta.k8s.io "" is invalid: {text}', reason="Invalid")


def _schema(kind: Kind) -> Schema | None:
    return published(kind.api_version, kind.kind) if kind.schema is None else kind.schema()


def _checked_version(kind: Kind, new: Any, old: Any) -> Any:
    wanted = new.metadata.resourceVersion
    if wanted and wanted != old.metadata.resourceVersion:
        raise conflict(kind, old.metadata.name)
    return new


# -- server-side apply ----------------------------------------------------------------------------------------------


def server_side_applied(
    kind: Kind, old: Any, request: api_pb2.PatchRequest, now_s: int, warnings: RequestWarnings
) -> Any:
    """Apply a configuration to ``old``, which is None if the object does not exist. Admission comes later.

    Raises:
        ConflictError: other managers own fields that would change.
        ApiError: the configuration cannot be read, or describes another object.
    """
    manager = request.options.field_manager
    if not manager:
        raise _options_invalid("fieldManager: Required value: is required for apply patch")
    if len(manager.encode()) > _MANAGER_BYTES_MAX:
        raise _options_invalid(f"fieldManager: Too long: may not be more than {_MANAGER_BYTES_MAX} bytes")
    config = _configuration(kind, request, warnings)
    live = {} if old is None else _unrecorded(old)
    owners = () if old is None else read_owners(old.metadata)
    new: Any = None

    def normal(values: dict[str, Any]) -> dict[str, Any]:
        nonlocal new  # the last call gets the resulting object
        new, _ = fields_from_dict(kind, values, [])
        return as_answered(new)

    _, owners = server_side_apply(
        live,
        config,
        owners,
        FieldManager(manager, APPLY, frozenset(), kind.api_version, now_s, request.subresource),
        _schema(kind),
        force=request.force,
        normal=normal,
    )
    annotations = new.metadata.annotations
    # Keep the annotation current, so that client-side apply can be used again later.
    if manager == "kubectl" and not request.subresource and LAST_APPLIED in annotations:
        config["metadata"].get("annotations", {}).pop(LAST_APPLIED, None)
        text = _canonical(config)
        annotations[LAST_APPLIED] = text if len(text) <= _REMEMBERED_BYTES_MAX else ""
    write_owners(new.metadata, owners)
    return new if old is None else _checked_version(kind, new, old)


def _configuration(kind: Kind, request: api_pb2.PatchRequest, warnings: RequestWarnings) -> dict[str, Any]:
    """Read and check the configuration in a request. Returns it without the parts that apply ignores."""
    if request.patch.lstrip().startswith(b"{"):
        documents = [load_json(request.patch, warnings.repeated)]
    else:
        documents = load_yaml_documents(request.patch)
    if len(documents) != 1 or not isinstance(documents[0], dict):
        raise bad_request("a configuration to apply is one object, in YAML or JSON")
    (config,) = documents
    for name, wanted in (("version", kind.api_version), ("kind", kind.kind)):
        given = config.get("apiVersion" if name == "version" else name, "")
        if given != wanted:
            raise bad_request(
                f"Incorrect {name} specified in apply patch. Specified patch {name}: {given}, expected: {wanted}"
            )
    _, found = fields_from_dict(kind, config, warnings.unknown)
    warnings.check(kind)
    warnings.warnings[:] = found
    meta = {name: value for name, value in (config.get("metadata") or {}).items() if value is not None}
    if meta.get("managedFields") is not None:
        raise bad_request("metadata.managedFields must be nil")
    for name, wanted in (("name", request.name), ("namespace", request.namespace)):
        if meta.get(name) not in (None, "", wanted):
            raise bad_request(
                f"the {name} of the object ({meta[name]}) does not match the {name} on the URL ({wanted})"
            )
        if wanted:
            meta[name] = wanted
    for name in _SERVER_SET:
        if name not in ("resourceVersion", "uid"):  # resource version and uid are preconditions of the request
            meta.pop(name, None)
    if request.subresource == RESIZE:
        meta = {name: value for name, value in meta.items() if name in _IDENTITY}
        config = {"apiVersion": kind.api_version, "kind": kind.kind, "spec": applied_sizes(config.get("spec") or {})}
    elif request.subresource:
        taken = (*_IDENTITY, *kind.status_metadata)
        meta = {name: value for name, value in meta.items() if name in taken}
        config = {name: value for name, value in config.items() if name in ("apiVersion", "kind", "status")}
    else:
        config.pop("status", None)
    return {**config, "metadata": meta}


def _unrecorded(obj: Any) -> dict[str, Any]:
    """The object as plain values, without ``managedFields``."""
    values = as_answered(obj)
    values["metadata"].pop("managedFields", None)
    return values


def keep_owners(kind: Kind, new: Any, old: Any, manager: str, subresource: str, now_s: int) -> None:
    """Update the managed fields in ``new``, the next state of ``old``: ``manager`` gets the fields that it changed. An
    object without managed fields gets none."""
    given = new.metadata.managedFields
    if not given and not old.metadata.managedFields:
        return
    # Clients that do not know managed fields leave them out. A single empty entry is a request to clear them.
    forget = len(given) == 1 and not given[0].ListFields()
    owners = () if forget else read_owners(new.metadata) or read_owners(old.metadata)
    if owners:
        writer = FieldManager(
            manager[:_MANAGER_BYTES_MAX] or _NAMELESS, UPDATE, frozenset(), kind.api_version, now_s, subresource
        )
        schema = _schema(kind)
        after = fields_of(_unrecorded(new), schema)
        # An object that has grown too large for server-side apply loses its managed fields. Otherwise each write would
        # block the replica while it computes them.
        before = fields_of(_unrecorded(old), schema)
        owners = () if len(after) > FIELDS_MAX else updated(owners, writer, before, after)
    write_owners(new.metadata, owners)


# -- client-side apply ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Manifest:
    """A manifest to apply. ``message`` has its fields, and its resource version if the client requires a certain
    one."""

    kind: Kind
    message: Any
    values: Mapping[str, Any]
    warnings: tuple[str, ...]

    def new(self) -> Any:
        """The object to create from the manifest."""
        obj = self.kind.message()
        obj.CopyFrom(self.message)
        obj.metadata.ClearField("resourceVersion")
        self._remember(obj)
        return obj

    def merged_into(self, old: Any) -> Any:
        """The stored object with the manifest merged into it. Admission comes later."""
        live = to_dict(old)
        annotations = live["metadata"].get("annotations", {})
        try:
            original = json.loads(annotations.pop(LAST_APPLIED, "{}"))
        except ValueError:  # the annotation is damaged, so the last applied manifest is unknown
            original = {}
        merged = three_way_merge(original, dict(self.values), live, _schema(self.kind))
        message, _ = fields_from_dict(self.kind, merged)
        self._remember(message)
        return message

    def _remember(self, obj: Any) -> None:
        text = _canonical(self.values)
        if len(text) <= _REMEMBERED_BYTES_MAX:
            obj.metadata.annotations[LAST_APPLIED] = text


def _canonical(values: Mapping[str, Any]) -> str:
    return json.dumps(values, separators=(",", ":"), sort_keys=True) + "\n"


def applied(text: bytes, default_namespace: str, of_manifest: Callable[[object, object], Kind]) -> Manifest:
    """Decode and check a JSON manifest. ``of_manifest`` is as in ``codec.decode``.

    Raises:
        DocumentError, InvalidError, ApiError: the manifest cannot be parsed, has an unknown kind or unknown fields, or
            has no name.
    """
    values = load_json(text)
    decoded = decode(values, of_manifest)
    kind, message = decoded.kind, decoded.message
    meta = message.metadata
    if not meta.name:
        hint = " (apply cannot generate one: use create)" if meta.generateName else ""
        raise bad_request(f"metadata.name: Required value: a manifest to apply needs a name{hint}")
    values = copy.deepcopy(values)
    values.pop("status", None)
    for name in _SERVER_SET:
        values["metadata"].pop(name, None)
        if name != "resourceVersion":
            meta.ClearField(name)
    annotations = values["metadata"].get("annotations")
    if isinstance(annotations, dict):
        annotations.pop(LAST_APPLIED, None)
    meta.annotations.pop(LAST_APPLIED, None)
    if kind.namespaced and not meta.namespace:
        meta.namespace = values["metadata"]["namespace"] = default_namespace or "default"
    warnings = decoded.warnings
    size_bytes = len(_canonical(values))
    if size_bytes > _REMEMBERED_BYTES_MAX:
        warning = (
            f"the manifest is {size_bytes} bytes, more than the {_REMEMBERED_BYTES_MAX} that are remembered in an "
            "annotation: fields that a later manifest no longer has will not be removed from the object"
        )
        warnings = (*warnings, warning)
    return Manifest(kind, message, values, warnings)
