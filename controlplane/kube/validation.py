"""Rules that many kinds share: metadata, label selectors, conditions and immutable fields."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sized
from operator import attrgetter
from typing import Any, Final, cast

from google.protobuf.message import Message

from controlplane.base.limits import ANNOTATIONS_BYTES_MAX
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_label_value, check_path_segment
from controlplane.pb.k8s.meta_v1_pb2 import Condition, LabelSelector, ObjectMeta

__all__ = [
    "forgive_stored",
    "immutable",
    "immutable_fields",
    "validate_annotations",
    "validate_conditions",
    "validate_finalizer_domains",
    "validate_label_selector",
    "validate_labels",
    "validate_meta",
    "validate_name",
    "validate_name_prefix",
    "validate_new_finalizers",
]

_REASON: Final = re.compile(r"[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?")
_OPERATORS: Final = ("In", "NotIn", "Exists", "DoesNotExist")
_INDEX: Final = re.compile(r"\[\d+\]")


def validate_name(
    meta: ObjectMeta, check: Callable[[str], str | None], faults: FieldErrors, path: str = "metadata"
) -> None:
    """Validate the name of a new object. ``check`` is the rule of its kind."""
    validate_name_prefix(meta, check, faults, path)
    if meta.name:
        faults.check(f"{path}.name", meta.name, check(meta.name) or check_path_segment(meta.name))
    else:
        faults.required(f"{path}.name", "name or generateName is required")


def validate_name_prefix(
    meta: ObjectMeta, check: Callable[[str], str | None], faults: FieldErrors, path: str = "metadata"
) -> None:
    """Validate ``generateName``. ``check`` is the rule for whole names."""
    if prefix := meta.generateName:
        # A suffix will follow, so a prefix may end with a dash or consist of dots.
        whole = f"{prefix[:-2]}a" if len(prefix) > 1 and prefix.endswith("-") else prefix
        problem = None if check is check_path_segment else check(whole)
        faults.check(f"{path}.generateName", prefix, problem or check_path_segment(f"{prefix}a"))


def validate_meta(meta: ObjectMeta, faults: FieldErrors, path: str = "metadata") -> None:
    """Validate labels, annotations, owners and finalizers."""
    validate_labels(meta.labels, f"{path}.labels", faults)
    validate_annotations(meta.annotations, f"{path}.annotations", faults)
    at, controllers = f"{path}.ownerReferences", 0
    for index, owner in enumerate(meta.ownerReferences):
        if owner.apiVersion.count("/") > 1 or owner.apiVersion.endswith("/"):
            faults.invalid(f"{at}[{index}].apiVersion", owner.apiVersion, "must be VERSION or GROUP/VERSION")
        for name in ("apiVersion", "kind", "name", "uid"):
            if not getattr(owner, name):
                faults.required(f"{at}[{index}].{name}", "must not be empty")
        if owner.kind == "Event" and owner.apiVersion == "v1":
            faults.invalid(f"{at}[{index}]", owner.name, "an Event may not be an owner")
        controllers += owner.controller
    if controllers > 1:
        faults.invalid(at, f"{controllers} controllers", "Only one reference can have Controller set to true")
    if finalizers := meta.finalizers[:]:
        for finalizer in finalizers:
            faults.check(f"{path}.finalizers", finalizer, check_label_key(finalizer))
        if "orphan" in finalizers and "foregroundDeletion" in finalizers:
            faults.invalid(f"{path}.finalizers", "orphan", "may not be set together with foregroundDeletion")


def validate_finalizer_domains(finalizers: Iterable[str], path: str, faults: FieldErrors) -> None:
    """Refuse finalizers without a domain, except those of Kubernetes itself."""
    for index, name in enumerate(finalizers):
        if "/" not in name and name not in ("kubernetes", "orphan", "foregroundDeletion"):
            why = "name is neither a standard finalizer name nor is it fully qualified"
            faults.invalid(f"{path}[{index}]", name, why)


def validate_new_finalizers(new: ObjectMeta, old: ObjectMeta, faults: FieldErrors) -> None:
    """Refuse to add finalizers to an object that is being deleted."""
    if old.HasField("deletionTimestamp") and (added := sorted({*new.finalizers} - {*old.finalizers})):
        why = f"no new finalizers can be added if the object is being deleted, found new finalizers {added}"
        faults.forbidden("metadata.finalizers", why)


def validate_labels(labels: Mapping[str, str], path: str, faults: FieldErrors) -> None:
    for key, value in labels.items():
        faults.check(path, key, check_label_key(key))
        faults.check(path, value, check_label_value(value))


def validate_annotations(annotations: Mapping[str, str], path: str, faults: FieldErrors) -> None:
    size = 0
    for key, value in annotations.items():
        faults.check(path, key, check_label_key(key.lower()))
        size += len(key) + len(value.encode())
    if size > ANNOTATIONS_BYTES_MAX:
        faults.too_long(path, ANNOTATIONS_BYTES_MAX)


def validate_conditions(conditions: Iterable[Condition], path: str, faults: FieldErrors) -> None:
    """Validate conditions of the standard type."""
    types: set[str] = set()
    for index, one in enumerate(conditions):
        at = f"{path}[{index}]"
        faults.unique(at, one.type, types)
        faults.required_name(f"{at}.type", one.type, check_label_key)
        faults.required_one_of(f"{at}.status", one.status, ("False", "True", "Unknown"))
        faults.at_least(f"{at}.observedGeneration", one.observedGeneration, 0)
        faults.present(f"{at}.lastTransitionTime", one.lastTransitionTime.seconds)
        if faults.present(f"{at}.reason", one.reason) and not _REASON.fullmatch(one.reason):
            why = "must start with a letter and consist of letters, digits, '_', ',' and ':' (e.g. 'MyReason')"
            faults.invalid(f"{at}.reason", one.reason, why)
        faults.at_most_bytes(f"{at}.reason", one.reason, 1024)
        faults.at_most_bytes(f"{at}.message", one.message, 32 * 1024)


def validate_label_selector(selector: LabelSelector, path: str, faults: FieldErrors) -> None:
    validate_labels(selector.matchLabels, f"{path}.matchLabels", faults)
    for index, requirement in enumerate(selector.matchExpressions):
        at = f"{path}.matchExpressions[{index}]"
        faults.check(f"{at}.key", requirement.key, check_label_key(requirement.key))
        if requirement.operator not in _OPERATORS:
            faults.invalid(f"{at}.operator", requirement.operator, "not a valid selector operator")
        if requirement.operator in ("In", "NotIn") and not requirement.values:
            faults.required(f"{at}.values", "must be specified when `operator` is 'In' or 'NotIn'")
        if requirement.operator in ("Exists", "DoesNotExist") and requirement.values:
            faults.forbidden(f"{at}.values", "may not be specified when `operator` is 'Exists' or 'DoesNotExist'")
        for number, value in enumerate(requirement.values):
            faults.check(f"{at}.values[{number}]", value, check_label_value(value))


def immutable(path: str, new: Any, old: Any, faults: FieldErrors) -> None:
    """Add an error if a field has changed. Messages and lists of messages are compared by meaning."""
    if not _equal(new, old):
        faults.invalid(path, new if isinstance(new, str | int) else "(changed)", "field is immutable")


def immutable_fields(*paths: str) -> Callable[[Any, Any, FieldErrors], None]:
    """Return a rule for updates that refuses changes of the fields at these paths, such as ``spec.selector``."""

    def validate_update(new: Any, old: Any, faults: FieldErrors) -> None:
        for path in paths:
            immutable(path, attrgetter(path)(new), attrgetter(path)(old), faults)

    return validate_update


def _equal(new: Any, old: Any) -> bool:
    if isinstance(new, Message) and isinstance(old, Message):
        return same(new, old)
    if new == old or isinstance(new, str | bytes) or not isinstance(new, Sized) or not isinstance(old, Sized):
        return bool(new == old)
    if isinstance(new, Mapping) and isinstance(old, Mapping):
        return new.keys() == old.keys() and all(_equal(new[key], old[key]) for key in new)
    return len(new) == len(old) and all(map(_equal, cast(Any, new), cast(Any, old), strict=False))


def forgive_stored(faults: FieldErrors, validate_old: Callable[[FieldErrors], None]) -> None:
    """Remove errors from an update's ``faults`` that the stored object has too. So a rule that is newer than the object
    does not prevent changes of other fields."""
    if not faults.causes:
        return
    before = FieldErrors()
    validate_old(before)
    known = {(_INDEX.sub("[]", cause.field), cause.message) for cause in before.causes}
    faults.causes = [c for c in faults.causes if (_INDEX.sub("[]", c.field), c.message) not in known]
