"""Client-side apply for ``qd apply``: compute the next state of an object from a manifest. This module does no I/O and
reads no clock.

The last-applied annotation stores the applied manifest. A later apply uses it to find the fields that have been removed
from the manifest. A manifest that is too long for an annotation is not stored, and the client gets a warning.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from controlplane.api.codec import decode, load_json, read_inner, to_dict
from controlplane.api.ownership.go_values import schema_of
from controlplane.api.ownership.upgrade import LAST_APPLIED
from controlplane.api.patches.patch import three_way_merge
from controlplane.api.registry import Kind
from controlplane.base.formats.json_limits import parse_json
from controlplane.base.limits import ANNOTATIONS_BYTES_MAX
from controlplane.kube.errors import bad_request

__all__ = ["LAST_APPLIED", "Manifest", "applied"]

#: Half of the limit for all annotations; the other half is for the object's own annotations.
_REMEMBERED_BYTES_MAX: Final = ANNOTATIONS_BYTES_MAX // 2
#: Fields that only the server sets. They are ignored in a manifest, because it may be a copy of a stored object.
_SERVER_SET: Final = (
    "creationTimestamp", "deletionGracePeriodSeconds", "deletionTimestamp", "generation", "managedFields",
    "resourceVersion", "selfLink", "uid",
)  # fmt: skip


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
            original = parse_json(annotations.pop(LAST_APPLIED, "{}"))
        except ValueError:  # the annotation is damaged, so the last applied manifest is unknown
            original = {}
        merged = three_way_merge(original, dict(self.values), live, schema_of(self.kind))
        message = read_inner(self.kind, merged)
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
    kind, message = decoded.kind, decoded.kind.from_wire(decoded.message)
    meta = message.metadata
    if not meta.name:
        hint = " (apply cannot generate one: use create)" if meta.generateName else ""
        raise bad_request(f"metadata.name: Required value: a manifest to apply needs a name{hint}")
    values = copy.deepcopy(values)
    if kind.has_status:  # without the subresource, the status is an ordinary field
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
    warnings: tuple[str, ...] = ()
    size_bytes = len(_canonical(values))
    if size_bytes > _REMEMBERED_BYTES_MAX:
        warning = (
            f"the manifest is {size_bytes} bytes, more than the {_REMEMBERED_BYTES_MAX} that are remembered in an "
            "annotation: fields that a later manifest no longer has will not be removed from the object"
        )
        warnings = (*warnings, warning)
    return Manifest(kind, message, values, warnings)
