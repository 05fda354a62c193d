"""Validation of the objects of a custom kind: their schema, their replicas, embedded objects, and CEL rules."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from controlplane.api.kind import ScalePaths
from controlplane.base.errors import Code
from controlplane.kube.encoding.jsonpb import FAULTS_MAX, MessageReader
from controlplane.kube.encoding.schema import Schema
from controlplane.kube.encoding.structural import WHOLE, check, nested_values, null_errors
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.errors import DecodingError, FieldCause
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label, check_name_service, check_path_segment
from controlplane.kube.validation import forgive_stored, validate_meta
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

if TYPE_CHECKING:
    from controlplane.api.extensions.custom_rules import Rules

__all__ = ["ObjectRules", "validate_embedded"]

#: Errors after which the CEL rules are not evaluated, because the object can differ from what they expect.
_BLOCKING: Final = frozenset(
    f"FieldValue{what}" for what in ("NotSupported", "Required", "TooLong", "TooMany", "TypeInvalid")
)
_NOT_CHECKED: Final = FieldCause(
    WHOLE,
    "Invalid value: null: some validation rules were not checked because the object was invalid; correct the existing "
    "errors to complete validation",
    "FieldValueInvalid",
)
_STANDARD_FINALIZERS: Final = frozenset({"foregroundDeletion", "kubernetes", "orphan"})
_REPLICAS_MAX: Final = (1 << 31) - 1


@dataclass(frozen=True, slots=True)
class ObjectRules:
    """The rules that one version of a definition sets for its objects.

    Attributes:
        expressions: the compiled CEL rules, if there are any.
        has_status: whether the status is a subresource.
        embeds: whether the schema can contain embedded objects.
    """

    schema: Schema
    scale: ScalePaths | None
    expressions: Rules | None
    has_status: bool
    embeds: bool

    def validate(self, new: Unstructured, old: Unstructured | None, faults: FieldErrors) -> None:
        """Validate a new object, an update, or an update of the status. Unchanged values may break the rules.

        Raises:
            DecodingError: the apiVersion, kind or metadata of an embedded object has the wrong type.
        """
        _warn_of_finalizers(new, old, faults)
        is_same = old is not None and new.fields == old.fields
        if old is not None and is_same and new.status == old.status and not self.expressions:
            return
        values, before = _values(new), None if old is None else _values(old)
        if not (is_same and self.has_status):
            faults.causes += check(self.schema, values, old=before)
        elif before is not None and "status" in values and (schema := self.schema.field("status")) is not None:
            faults.causes += check(schema, values["status"], "status", old=before.get("status"))
        own = FieldErrors()
        self._beyond_schema(values, own)
        if before is not None:
            forgive_stored(own, lambda stored: self._beyond_schema(before, stored))
        if wrong := next((cause for cause in own.causes if cause.reason == "FieldValueTypeInvalid"), None):
            text = f"{new.kind} cannot be read: {wrong.field}: {wrong.message}"
            raise DecodingError(Code.INVALID_ARGUMENT, text, reason="BadRequest")
        faults.causes += own.causes
        if self.expressions and (not new.metadata.name or any(map(_is_blocking, faults.causes))):
            faults.causes.append(_NOT_CHECKED)
        elif self.expressions:
            found = self.expressions.check(values, before)
            faults.causes += found.causes
            faults.warnings += found.warnings

    def validate_nulls(self, values: Mapping[str, Any], faults: FieldErrors) -> None:
        """Refuse the nulls that the schema does not allow. Only server-side apply does so; other writes drop them."""
        faults.causes += null_errors(self.schema, values)
        if self.scale is not None:
            refused = {cause.field for cause in faults.causes}
            for path in map(".".join, (self.scale.replicas, self.scale.status_replicas, self.scale.selector)):
                if path in refused:
                    faults.invalid(f".{path}", "null", "the subresource scale needs a value")
        if self.expressions and any(map(_is_blocking, faults.causes)):
            faults.causes.append(_NOT_CHECKED)

    def _beyond_schema(self, values: Mapping[str, Any], faults: FieldErrors) -> None:
        if self.scale is not None:
            _scale(self.scale, values, faults)
        if self.embeds:
            validate_embedded(self.schema, values, "", faults)


def _is_blocking(cause: FieldCause) -> bool:
    """Return whether an error prevents the CEL rules. If the check of the schema gave up, the types are unknown."""
    return cause.reason in _BLOCKING or (cause.reason == "FieldValueForbidden" and cause.field in (WHOLE, "status"))


def _values(obj: Unstructured) -> dict[str, Any]:
    """Return the parts of an object that its schema and its rules can restrict."""
    meta = {name: text for name in ("name", "generateName") if (text := getattr(obj.metadata, name))}
    return {**fields_of(obj), "apiVersion": obj.api_version, "kind": obj.kind, "metadata": meta}


def _warn_of_finalizers(new: Unstructured, old: Unstructured | None, faults: FieldErrors) -> None:
    added = set(new.metadata.finalizers).difference(
        _STANDARD_FINALIZERS, () if old is None else old.metadata.finalizers
    )
    for name in sorted(added):
        if "/" not in name:
            advice = "prefer a domain-qualified finalizer name" + " including a path (/)" * ("." in name)
            why = "to avoid accidental conflicts with other finalizer writers"
            faults.warnings.append(f'metadata.finalizers: "{name}": {advice} {why}')


def _scale(scale: ScalePaths, values: Mapping[str, Any], faults: FieldErrors) -> None:
    """Check the fields that the subresource ``scale`` shows. Their paths in errors start with a dot."""
    for names, wanted in ((scale.replicas, int), (scale.status_replicas, int), (scale.selector, str)):
        value: Any = values if names else None
        for name in names:
            value = value.get(name) if isinstance(value, dict) else None if value is None else [value]
        path = "".join(f".{name}" for name in names)
        if value is not None and type(value) is not wanted and not (wanted is int and _is_whole(value)):
            faults.invalid(path, wanted(), f"{path} must be {'an integer' if wanted is int else 'a string'}")
        elif wanted is int and value is not None and value < 0:
            faults.invalid(path, value, "should be a non-negative integer")
        elif wanted is int and value is not None and value > _REPLICAS_MAX:
            faults.invalid(path, value, f"should be less than or equal to {_REPLICAS_MAX}")


def _is_whole(value: Any) -> bool:
    return isinstance(value, float) and value.is_integer()


def validate_embedded(schema: Schema, value: Any, path: str, faults: FieldErrors) -> None:
    """Validate the apiVersion, kind and metadata of each embedded object in a value."""
    for inner, obj, at in nested_values(schema, value, path):
        if inner.is_embedded and isinstance(obj, dict) and len(faults.causes) < FAULTS_MAX:
            _head(obj, f"{at}." if at else "", faults)


def _head(obj: Mapping[str, Any], prefix: str, faults: FieldErrors) -> None:
    for name in ("apiVersion", "kind"):
        text, path = obj.get(name), prefix + name
        if name not in obj:
            faults.required(path)
        elif not isinstance(text, str):
            faults.causes.append(FieldCause(path, "must be a string", "FieldValueTypeInvalid"))
        elif not text:
            faults.invalid(path, text, "must not be empty")
        elif name == "kind":
            faults.check(path, text, check_name_service(text.lower()))
        elif text.count("/") > 1:
            faults.invalid(path, text, f"unexpected GroupVersion string: {text}")
    if obj.get("metadata") is None:
        return
    meta, reader, path = ObjectMeta(), MessageReader(unknown=[], like_go=True), f"{prefix}metadata"
    reader.read(obj["metadata"], meta, path)
    faults.causes += reader.faults
    if meta.generateName:
        faults.check(f"{path}.generateName", meta.generateName, check_path_segment(f"{meta.generateName}x"))
    if meta.name:
        faults.check(f"{path}.name", meta.name, check_path_segment(meta.name))
    if meta.namespace:
        faults.check(f"{path}.namespace", meta.namespace, check_name_label(meta.namespace))
    faults.at_least(f"{path}.generation", meta.generation, 0)
    validate_meta(meta, faults, path)
