"""Compute the object that a server-side apply makes of a stored object. ``server_side_apply`` has the rules."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import Any, Final

from controlplane.api.codec import load_json, read_inner
from controlplane.api.kind import Kind, invalid
from controlplane.api.lifecycle import conflict
from controlplane.api.options import Patch
from controlplane.api.ownership import upgrade
from controlplane.api.ownership.entries import (
    APPLY,
    BEFORE_FIRST_APPLY,
    OwnerEntry,
    after_update,
    read_entries,
    write_entries,
)
from controlplane.api.ownership.fields import Fields, Path, applied_fields, compare, merged, schema_errors
from controlplane.api.ownership.go_values import empty_values, go_values, schema_of
from controlplane.api.ownership.recording import FieldWriter, in_current_schema
from controlplane.api.ownership.reset_fields import ownable, reset_fields
from controlplane.api.ownership.upgrade import LAST_APPLIED
from controlplane.api.patches.patching import check_identity
from controlplane.api.patches.server_side_apply import server_side_apply
from controlplane.api.request_warnings import RequestWarnings
from controlplane.base.limits import ANNOTATIONS_BYTES_MAX
from controlplane.kube.encoding.documents import load_yaml_documents
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.encoding.unstructured import go_json
from controlplane.kube.errors import ApiError, bad_request
from controlplane.kube.field_errors import FieldErrors

__all__ = ["first_entries", "read_configuration", "server_side_applied"]

#: This manager takes over from client-side apply, and keeps its annotation up to date.
_KUBECTL: Final = "kubectl"
_SHOWN_ERRORS_MAX: Final = 20
_SHOWN_ERROR_CHARS_MAX: Final = 1_000

Values = dict[str, Any]


def server_side_applied(kind: Kind, old: Any, patch: Patch, writer: FieldWriter, warnings: RequestWarnings) -> Any:
    """Apply a configuration to ``old``, which is None if the object does not exist. The result has its entries in
    ``managedFields``, but no defaults yet.

    Raises:
        ConflictError: other managers own fields that would change, or the configuration is for another state.
        InvalidError: the configuration of a custom object has a null that its schema does not allow.
        ApiError: the configuration cannot be read, or describes another object.
    """
    schema, reset = schema_of(kind), reset_fields(kind, writer.subresource)
    sent = read_configuration(patch, kind.api_version, kind.kind, schema, warnings)
    warnings.check(kind)
    live, entries = empty_values(kind), []
    if old is not None:
        live = go_values(old)
        entries = upgrade.before_apply(kind, old, read_entries(old.metadata), writer.manager, sent)
        entries = in_current_schema(kind, entries) or first_entries(
            empty_values(kind), live, writer, kind.api_version, schema, reset
        )
    # As the applier owns the name, the metadata is never removed as a whole.
    meta = {name: value for name, value in (sent.get("metadata") or {}).items() if name != "managedFields"}
    config = {**sent, "metadata": meta if old is None else {"name": patch.name, **meta}}
    values, entries = server_side_apply(
        live,
        config,
        entries,
        writer.entry(kind.api_version, APPLY),
        schema,
        reset=reset,
        force=patch.force,
        forced_fields=_client_side_fields(kind, live) if writer.manager == _KUBECTL else frozenset(),
    )
    new = read_inner(kind, values, [], like_go=True)
    if old is None:
        _check_new(kind, new, patch)
    else:
        check_identity(kind, new, old)
    _check_nulls(kind, live, config, patch.name, writer.subresource)
    if writer.manager == _KUBECTL and new.metadata.annotations.get(LAST_APPLIED):
        _remember(new.metadata.annotations, sent)
    write_entries(new.metadata, entries)
    return new


def read_configuration(
    patch: Patch, api_version: str, kind: str, schema: Schema | None, warnings: RequestWarnings
) -> Values:
    """Read the configuration in a patch. Unknown fields are refused, whatever ``fieldValidation`` says.

    Raises:
        ApiError: the configuration is not an object of this kind (BadRequest).
    """
    if patch.body.lstrip().startswith(b'{"'):
        documents = [load_json(patch.body, warnings.repeated)]
    else:
        documents = load_yaml_documents(patch.body, repeated=warnings.repeated_in_yaml)
    if len(documents) != 1 or not isinstance(config := documents[0], dict):
        raise bad_request("error decoding YAML: a configuration to apply must be one object, in YAML or JSON")
    given = f"{config.get('apiVersion') or ''}, Kind={config.get('kind') or ''}"
    if given != f"{api_version}, Kind={kind}":
        raise bad_request(f"invalid object type: {given:.200}; expected {api_version}, Kind={kind}")
    if isinstance(config.get("metadata"), dict) and config["metadata"].get("managedFields") is not None:
        raise bad_request("metadata.managedFields must be nil")
    if errors := [error[:_SHOWN_ERROR_CHARS_MAX] for error in islice(schema_errors(config, schema), _SHOWN_ERRORS_MAX)]:
        text = errors[0] if len(errors) == 1 else "\n  ".join(("errors:", *errors))
        raise bad_request(f"failed to create typed patch object ({patch.namespace}/{patch.name}; {given}): {text}")
    return config


def first_entries(
    empty: Values,
    live: Values,
    writer: FieldWriter,
    api_version: str,
    schema: Schema | None,
    reset: Sequence[Path] = (),
) -> list[OwnerEntry]:
    """The entries for an object that has none: one manager stands for all earlier writers."""
    earlier = writer._replace(manager=BEFORE_FIRST_APPLY).entry(api_version)
    return after_update((), earlier, ownable(compare(empty, live, schema), reset))


def _check_nulls(kind: Kind, live: Values, config: Values, name: str, subresource: str) -> None:
    """Refuse the nulls that a configuration puts into the part of a custom object that this write can change.

    The nulls that remain of a mapping or list whose content the apply removes are dropped later. Kubernetes refuses
    these too, although no client has sent them.
    """
    if kind.validate_applied is None:
        return
    if subresource:
        fields = {"status": config["status"]} if config.get("status") else {}
    else:
        fields = {top: value for top, value in config.items() if top != "status" or not kind.has_status}
    kind.validate_applied(fields, faults := FieldErrors())
    if faults.causes:  # a null may still have no effect, because it does not replace a mapping or list with content
        values = merged({top: live[top] for top in fields if top in live}, fields, schema_of(kind))
        kind.validate_applied(values, faults := FieldErrors())
    if faults.causes:
        raise invalid(kind, name, faults)


def _check_new(kind: Kind, new: Any, patch: Patch) -> None:
    meta = new.metadata
    if meta.uid:
        why = f"uid mismatch: the provided object specified uid {meta.uid}, and no existing object was found"
        raise conflict(kind, patch.name, why)
    meta.ClearField("resourceVersion")
    check_identity(kind, new, kind.new_object(patch.namespace, patch.name))


# -- the annotation of client-side apply ----------------------------------------------------------------------------


def _client_side_fields(kind: Kind, live: Values) -> Fields:
    """The fields that still have the value from the last client-side ``kubectl apply``."""
    schema = schema_of(kind)
    text = live["metadata"].get("annotations", {}).get(LAST_APPLIED)
    try:
        manifest = load_json(text.encode()) if text else None
    except ApiError:  # any client may write this annotation
        return frozenset()
    if not isinstance(manifest, dict) or manifest.get("apiVersion") != kind.api_version:
        return frozenset()
    if manifest.get("kind") != kind.kind or any(schema_errors(manifest, schema)):
        return frozenset()
    changed, removed = compare(manifest, live, schema)
    return applied_fields(manifest, schema) - changed - removed


def _remember(annotations: Any, config: Values) -> None:
    """Store the configuration, so that client-side apply can be used again. If it is too long, store none."""
    meta = dict(config.get("metadata") or {})
    if meta.get("annotations") is None:
        meta.pop("annotations", None)
    else:
        meta["annotations"] = {name: value for name, value in meta["annotations"].items() if name != LAST_APPLIED}
    annotations[LAST_APPLIED] = go_json({**config, "metadata": meta}).decode() + "\n"
    if sum(len(name.encode()) + len(value.encode()) for name, value in annotations.items()) > ANNOTATIONS_BYTES_MAX:
        del annotations[LAST_APPLIED]
