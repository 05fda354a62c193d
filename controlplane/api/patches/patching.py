"""Compute the object that a JSON patch, a merge patch or a strategic merge patch makes of a stored object."""

from __future__ import annotations

from collections.abc import Container
from dataclasses import replace
from typing import Any, Final

from controlplane.api.codec import as_answered, load_json, read_inner
from controlplane.api.kind import Kind, invalid
from controlplane.api.lifecycle import POD_PARTS, conflict, refuse_patched_uid
from controlplane.api.options import Patch, PatchType
from controlplane.api.ownership.go_values import schema_of
from controlplane.api.ownership.managers import check_manager, invalid_options
from controlplane.api.patches.json_patch import json_patch
from controlplane.api.patches.patch import merge_patch
from controlplane.api.patches.strategic import strategic_merge
from controlplane.api.request import ANY_VERSION
from controlplane.api.request_warnings import RequestWarnings
from controlplane.api.stored.watching import parse_resource_version
from controlplane.base.errors import Code
from controlplane.kube.encoding.originals import has_original
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.errors import ApiError, DecodingError, bad_request
from controlplane.kube.field_errors import FieldErrors

__all__ = ["check_identity", "check_patch", "patched", "patched_values", "undecodable"]

#: The subresources that can be patched, besides ``status`` and ``scale``.
_PARTS: Final = {
    "namespaces": ("finalize",),
    "pods": tuple(POD_PARTS),
    "certificatesigningrequests.certificates.k8s.io": ("approval",),
}
_ENTRIES: Final = "managedFields"
_SHOWN_CHARS_MAX: Final = 100


def check_patch(kind: Kind, patch: Patch, field_manager: str) -> None:
    """Raise ApiError if the subresource, the type or the options of a patch are not supported."""
    supported = ["", "status", *_PARTS.get(kind.qualified, ()), *(("scale",) if kind.scale else ())]
    if patch.subresource not in supported:
        texts = " and ".join(f'"{name}"' for name in supported)
        raise bad_request(f'subresource: Unsupported value: "{patch.subresource}": supported values: {texts}')
    if patch.type is PatchType.STRATEGIC and not kind.has_go_type:
        text = (
            "the body of the request was in an unknown format - accepted media types include: "
            "application/json-patch+json, application/merge-patch+json, application/apply-patch+yaml"
        )
        raise ApiError(Code.INVALID_ARGUMENT, text, reason="UnsupportedMediaType")
    faults = FieldErrors()
    if patch.type is PatchType.APPLY and not field_manager:
        faults.required("fieldManager", "is required for apply patch")
    if patch.type is not PatchType.APPLY and patch.force:
        faults.forbidden("force", "may not be specified for non-apply patch")
    if faults.causes:
        raise invalid_options("PatchOptions", faults)
    check_manager(field_manager, "PatchOptions")


def patched(kind: Kind, old: Any, patch: Patch, warnings: RequestWarnings) -> Any:
    """Apply a patch to ``old``. The result has no defaults yet, and may lack the ``managedFields``.

    Raises:
        ApiError: the patch is malformed, or changes the object's name or namespace.
        DecodingError: the result is not an object of the kind.
        InvalidError: the result has another uid.
        ConflictError: the patch names another resource version.
    """
    parsed = load_json(patch.body, warnings.repeated)
    # Most patches change only metadata or the status. The other fields need no conversion to JSON and back.
    names = _patched_fields(patch, parsed) if kind.is_typed and not (kind.is_json and has_original(old)) else None
    part, rest = _parted(old, names)
    if names is not None and (in_metadata := _patched_fields(patch, parsed.get("metadata", {}))) is not None:
        for whole, meta in zip((part, rest), _parted(old.metadata, {"name", *in_metadata}), strict=True):
            whole.metadata.CopyFrom(meta)
    elif not _may_use_entries(patch, parsed):
        part.metadata.ClearField(_ENTRIES)
    before = as_answered(part)
    if names is not None:
        before = {name: value for name, value in before.items() if name in names}
    after = patched_values(before, parsed, patch, schema_of(kind))
    if patch.type is not PatchType.STRATEGIC:
        _check_type(kind, after, old.metadata.name)
    new = read_inner(kind, after, warnings.unknown, like_go=warnings.unknown is not None)
    warnings.check(kind)
    new.MergeFrom(rest)
    check_identity(kind, new, old)
    return new


def patched_values(values: dict[str, Any], parsed: Any, patch: Patch, schema: Schema | None) -> dict[str, Any]:
    """Apply a parsed patch to plain values. Raises ApiError."""
    if patch.type is PatchType.JSON:
        after = json_patch(values, parsed)
    elif patch.type is PatchType.STRATEGIC:
        after = strategic_merge(values, parsed, schema)
    elif patch.type is not PatchType.MERGE:
        raise bad_request("type: Required value: MERGE (RFC 7386), JSON (RFC 6902), STRATEGIC or APPLY")
    elif isinstance(parsed, dict):
        after = merge_patch(values, parsed)
    else:
        raise bad_request("error decoding patch: a merge patch must be a JSON object")
    if not isinstance(after, dict):
        raise undecodable("the result of the patch is not a JSON object")
    return after


def _check_type(kind: Kind, values: dict[str, Any], name: str) -> None:
    given = values.get("kind")
    if not kind.has_go_type and isinstance(given, str) and given not in ("", kind.kind):
        faults = FieldErrors()
        faults.invalid("kind", given, f"must be {kind.kind}")
        raise invalid(replace(kind, kind=given[:_SHOWN_CHARS_MAX]), name, faults)
    for field, wanted in (("apiVersion", kind.api_version), ("kind", kind.kind)):
        if values.get(field) != wanted:
            shown = repr(values.get(field))[:_SHOWN_CHARS_MAX]
            raise undecodable(f"a patch may not change {field} from {wanted!r} to {shown}")


def undecodable(message: str) -> DecodingError:
    """The error for a body, or the result of a patch, that is not an object of its kind."""
    return DecodingError(Code.INVALID_ARGUMENT, message, reason="BadRequest")


def check_identity(kind: Kind, new: Any, old: Any) -> None:
    """Check that a patched object is still the stored one. If the patch has removed the namespace, ``new`` gets
    it back. Raises as :func:`patched`."""
    meta, stored = new.metadata, old.metadata
    if meta.name != stored.name:
        raise bad_request(f"the name of the object ({meta.name}) does not match the name on the URL ({stored.name})")
    if not kind.namespaced:
        meta.ClearField("namespace")
    elif meta.namespace in ("", stored.namespace):
        meta.namespace = stored.namespace
    else:
        raise bad_request("the namespace of the provided object does not match the namespace sent on the request")
    if meta.resourceVersion not in ("", ANY_VERSION, stored.resourceVersion):
        parse_resource_version(meta.resourceVersion)  # a malformed version is no conflict: a retry cannot succeed
        raise conflict(kind, stored.name)
    if meta.uid not in ("", stored.uid):
        refuse_patched_uid(kind, new, old)


def _patched_fields(patch: Patch, parsed: Any) -> set[str] | None:
    """The fields that are needed to apply a patch or its metadata. None: the patch may concern any field."""
    if patch.type is PatchType.JSON or not isinstance(parsed, dict):
        return None
    has_directive = any(name.startswith("$") for name in parsed)
    return None if has_directive else {"apiVersion", "kind", "metadata", *parsed}


def _may_use_entries(patch: Patch, parsed: Any) -> bool:
    """Whether a patch may read or change ``managedFields``, which take long to convert."""
    if patch.type is PatchType.JSON:
        operations = [one for one in parsed if isinstance(one, dict)] if isinstance(parsed, list) else []
        return any(_reaches_entries(one.get(name)) for one in operations for name in ("path", "from"))
    meta = parsed.get("metadata") if isinstance(parsed, dict) else None
    return isinstance(meta, dict) and _ENTRIES in meta


def _reaches_entries(pointer: Any) -> bool:
    """Whether a JSON pointer names a value that contains ``managedFields``, or a part of them."""
    return isinstance(pointer, str) and pointer.split("/", 3)[1:3] in ([], ["metadata"], ["metadata", _ENTRIES])


def _parted(obj: Any, names: Container[str] | None) -> tuple[Any, Any]:
    """Split a copy of an object into the fields with these names and all others. None stands for all names."""
    named, others = type(obj)(), type(obj)()
    named.CopyFrom(obj)
    if names is not None:
        others.CopyFrom(obj)
        for field, _ in obj.ListFields():
            (others if field.json_name in names else named).ClearField(field.name)
    return named, others
