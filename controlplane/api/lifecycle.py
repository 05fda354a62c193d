"""How an object changes from its creation to its deletion. The functions compute the new state from the old one. They
do no I/O and read no clock.

They cover an object's identity (uid, times, generation), which part of an update takes effect (spec or status),
graceful deletion and finalizers. Source: Kubernetes API conventions, and "Finalizers", "Garbage Collection", "Pod
Lifecycle" of its documentation.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Any, Final

from controlplane.api.ephemeral_containers import EPHEMERAL_CONTAINERS, with_ephemeral_containers
from controlplane.api.kind import EVERYTHING, Kind, Warn, invalid
from controlplane.api.namespace_finalizers import FINALIZE, with_finalizers
from controlplane.api.ownership.entries import read_entries
from controlplane.api.ownership.recording import record_accepted_definition
from controlplane.api.ownership.upgrade import new_uid
from controlplane.api.pod_resize import RESIZE, with_new_size
from controlplane.api.request import ANY_VERSION
from controlplane.api.rules import apiextensions
from controlplane.api.rules.batch import JOB_NAME
from controlplane.api.signing_requests import APPROVAL, for_approval
from controlplane.base.errors import Code
from controlplane.base.rand import Rand
from controlplane.kube.encoding.originals import copy_of
from controlplane.kube.encoding.presence import keep_form, same
from controlplane.kube.encoding.unstructured import fields_of
from controlplane.kube.encoding.utf8 import is_utf8
from controlplane.kube.errors import (
    ApiError,
    ConflictError,
    ErrorSubject,
    FieldCause,
    InvalidError,
    UidConflictError,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import GENERATED_SUFFIX_CHARS
from controlplane.kube.pod_mobility import is_one_copy
from controlplane.pb.quarterdeck.v1 import api_pb2

__all__ = [
    "NODE_LEASE_NAMESPACE",
    "POD_PARTS",
    "PROTECTED_NAMESPACES",
    "begin_deletion",
    "conflict",
    "finish_create",
    "finish_update",
    "has_ordinal",
    "has_stopped",
    "is_gone",
    "keep_admitted",
    "merge_status",
    "merge_subresource",
    "merge_update",
    "prepare_create",
    "random_suffix",
    "refuse_patched_uid",
    "tell_disruption",
]

#: The subresources that change a part of a pod's spec, with the functions that compute the pod's next state.
POD_PARTS: Final = {EPHEMERAL_CONTAINERS: with_ephemeral_containers, RESIZE: with_new_size}
NODE_LEASE_NAMESPACE: Final = "kube-node-lease"
#: Namespaces that cannot be deleted.
PROTECTED_NAMESPACES: Final = ("default", "kube-system", "kube-public", NODE_LEASE_NAMESPACE)
_DEFINITIONS: Final = "customresourcedefinitions.apiextensions.k8s.io"
_FOREGROUND: Final = "foregroundDeletion"
_ORPHAN: Final = "orphan"
_POLICY_FINALIZERS: Final = {"": None, "Background": None, "Foreground": _FOREGROUND, "Orphan": _ORPHAN}
_REPEATED_OWNERS: Final = (
    ".metadata.ownerReferences contains duplicate entries; API server dedups owner references in 1.20+, and may reject "
    "such requests as early as 1.24; please fix your requests; duplicate UID(s) observed"
)
#: Characters of generated names. Vowels are left out to avoid words, and 0, 1 and 3 because they look like letters.
_SUFFIX_ALPHABET: Final = "bcdfghjklmnpqrstvwxz2456789"
_GENERATED_NAME_MAX: Final = 63
#: A longer grace period ends at this time too, which keeps the deletion timestamp inside the calendar.
_GRACE_S_MAX: Final = 200 * 365 * 86_400


def prepare_create(kind: Kind, obj: Any, *, now_s: int, rand: Rand, by_control_plane: bool = False) -> None:
    """Turn a client's object into a new object, in place: set identity, times and defaults. Most
    validation comes later, because admission webhooks may still complete the object.

    Raises:
        InvalidError: the namespace is missing, or a string is not UTF-8.
    """
    if not by_control_plane:  # a controller copies its strings from a stored object, so they need no check
        _check_text(kind, obj)
    meta = obj.metadata
    faults = FieldErrors()
    if not meta.name and meta.generateName:
        meta.name = meta.generateName[: _GENERATED_NAME_MAX - GENERATED_SUFFIX_CHARS] + random_suffix(rand)
    if kind.namespaced and not meta.namespace:
        faults.required("metadata.namespace", f"a {kind.kind} lives in a namespace")
        raise invalid(kind, meta.name, faults)
    if not kind.namespaced:
        meta.ClearField("namespace")
    for name in ("selfLink", "resourceVersion", "deletionTimestamp", "deletionGracePeriodSeconds"):
        meta.ClearField(name)
    meta.uid = new_uid(rand)
    meta.creationTimestamp.seconds = now_s
    meta.creationTimestamp.ClearField("nanos")
    if kind.has_generation:
        meta.generation = 1
    _begin(kind, obj)


def random_suffix(rand: Rand) -> str:
    """The random part of a generated name."""
    return "".join(_SUFFIX_ALPHABET[rand.randint(0, len(_SUFFIX_ALPHABET) - 1)] for _ in range(GENERATED_SUFFIX_CHARS))


def _begin(kind: Kind, obj: Any) -> None:
    if kind.has_status and not kind.status_on_create:
        obj.ClearField("status")
    kind.default(obj)


def finish_create(
    kind: Kind, obj: Any, warn: Warn, *, by_control_plane: bool = False, keeps_labels: bool = False
) -> None:
    """Give an admitted new object its first status, and validate it. Raises InvalidError. ``warn`` gets the
    warnings. With ``keeps_labels``, a Job that has labels does not get the generated labels of its pods."""
    _drop_repeated_owners(obj.metadata, warn)
    labels = dict(obj.metadata.labels) if keeps_labels and kind.qualified == "jobs.batch" else None
    warn(kind.on_create(obj) or ())
    if labels and JOB_NAME not in labels:  # a restored Job gets back the labels with its uid
        obj.metadata.labels.clear()
        obj.metadata.labels.update(labels)
    if kind.qualified == _DEFINITIONS:
        record_accepted_definition(kind, obj, kind.message())
    kind.check(obj, warn, by_control_plane=by_control_plane)


def _drop_repeated_owners(meta: Any, warn: Warn) -> None:
    if len(meta.ownerReferences) < 2:
        return
    kept: dict[bytes, None] = {}
    repeated = []
    for owner in meta.ownerReferences:
        if (encoded := owner.SerializeToString(deterministic=True)) in kept:
            repeated.append(owner.uid)
        kept[encoded] = None
    if repeated:
        del meta.ownerReferences[:]
        for encoded in kept:
            meta.ownerReferences.add().MergeFromString(encoded)
        warn([f"{_REPEATED_OWNERS}: {', '.join(repeated)}"])


def merge_update(kind: Kind, new: Any, old: Any) -> None:
    """Turn a client's object into the next state of ``old``, in place. Everything but the status comes from the client.
    :func:`finish_update` validates the content later.

    Raises:
        InvalidError: the update changes a field that clients may not change, or lacks a required resource version.
        ConflictError: the uid is that of another object.
    """
    _check_version(kind, new)
    _check_text(kind, new, old)
    _check_uid(kind, new, old)
    _check_deletion_marks(kind, new.metadata, old.metadata, FieldErrors())
    _keep_identity(new, old)
    if kind.has_status:
        if old.HasField("status"):
            new.status.CopyFrom(old.status)
        else:
            new.ClearField("status")
    kind.carry_over(new, old)
    kind.default(new)
    if not kind.is_json:
        keep_form(new, old)
    if not kind.namespaced:
        new.metadata.ClearField("namespace")


def refuse_patched_uid(kind: Kind, new: Any, old: Any) -> None:
    """Raise InvalidError for a patch that changes the uid, with the other errors in the object's identity."""
    _check_version(kind, new)
    faults = FieldErrors()
    faults.invalid("metadata.uid", new.metadata.uid, "field is immutable")
    _check_deletion_marks(kind, new.metadata, old.metadata, faults)


def _check_deletion_marks(kind: Kind, new: Any, old: Any, faults: FieldErrors) -> None:
    """Refuse an update that begins a deletion or changes its grace period, or that has ``faults`` already. An update
    may leave these fields out."""
    if new.deletionTimestamp.seconds and not old.HasField("deletionTimestamp"):
        faults.invalid("metadata.deletionTimestamp", new.deletionTimestamp.seconds, "field is immutable")
    grace = "deletionGracePeriodSeconds"
    if new.HasField(grace) and not (old.HasField(grace) and getattr(old, grace) == getattr(new, grace)):
        faults.invalid(f"metadata.{grace}", getattr(new, grace), "field is immutable")
    if faults.causes:
        raise invalid(kind, old.name, faults)


def finish_update(kind: Kind, new: Any, old: Any, warn: Warn, *, by_control_plane: bool = False) -> None:
    """Validate the next state of ``old``, and increment its generation if the desired state changed. Raises
    InvalidError. ``warn`` gets the warnings."""
    _drop_repeated_owners(new.metadata, warn)
    kind.on_update(new, old)
    if kind.qualified == _DEFINITIONS and new.status != old.status:
        record_accepted_definition(kind, new, old)
    kind.check_update(new, old, warn, by_control_plane=by_control_plane)
    if kind.has_generation and any(_differs(kind, name, new, old) for name in kind.desired):
        new.metadata.generation = old.metadata.generation + 1


def merge_status(kind: Kind, new: Any, old: Any, warn: Warn) -> Any:
    """Compute the next state of ``old`` when a client sets its status. The spec does not change. For most kinds, the
    client may also change labels, annotations and finalizers. ``warn`` gets the warnings.

    Raises:
        ApiError: the kind has no status.
        InvalidError: the status is invalid, or the object lacks a required resource version.
        ConflictError: the uid is that of another object.
    """
    if not kind.has_status:
        raise ApiError(Code.INVALID_ARGUMENT, f"{kind.qualified} have no status to update", reason="MethodNotAllowed")
    _check_version(kind, new)
    _check_text(kind, new, old)
    _check_uid(kind, new, old)
    merged = kind.message()
    merged.CopyFrom(old)
    # Without a version, a client of our own API may not have read the metadata, and would remove it. The HTTP API
    # sets ANY_VERSION instead.
    if new.metadata.resourceVersion and new.metadata != old.metadata:
        _take_metadata(kind, merged, new, old)
    if new.status != old.status and (kind.is_json or not same(new.status, old.status)):
        merged.status.CopyFrom(new.status)
    if merged != old:
        kind.on_status(merged, old)
        kind.check_status(merged, old, warn)
    return merged


def merge_subresource(kind: Kind, subresource: str, new: Any, old: Any, warn: Warn) -> Any:
    """Compute the next state of ``old`` when a client writes ``new`` to a subresource other than ``scale``.
    Raises ApiError and its subclasses."""
    _check_uid(kind, new, old)
    if subresource in POD_PARTS:
        return POD_PARTS[subresource](kind, new, old)
    if subresource == FINALIZE:
        return with_finalizers(kind, new, old)
    if subresource == APPROVAL:
        kind, new.metadata.resourceVersion = for_approval(kind), new.metadata.resourceVersion or ANY_VERSION
    return merge_status(kind, new, old, warn)


def _take_metadata(kind: Kind, merged: Any, new: Any, old: Any) -> None:
    """Copy the metadata fields that a write of the status may change."""
    changed = [name for name in kind.status_metadata if getattr(new.metadata, name) != getattr(old.metadata, name)]
    for name in changed:
        merged.metadata.ClearField(name)
        getattr(merged.metadata, name).MergeFrom(getattr(new.metadata, name))


def keep_admitted(kind: Kind, made: Any, shown: Any, old: Any, subresource: str, warn: Warn) -> Any:
    """Compute the next state of ``old`` after webhooks changed ``shown`` into ``made``. ``old`` is None for a new
    object. Webhooks, like clients, may not change every field.

    Raises:
        ApiError: the webhooks changed the object's identity, or the result is invalid.
    """
    faults = FieldErrors()
    for name in ("name", "namespace", "uid"):
        if getattr(made.metadata, name) != getattr(shown.metadata, name):
            faults.invalid(f"metadata.{name}", getattr(made.metadata, name), "field is immutable")
    if faults.causes:
        raise invalid(kind, shown.metadata.name, faults)
    if old is None:
        _check_text(kind, made)
        _keep_identity(made, shown)
        _begin(kind, made)
    elif subresource in ("status", APPROVAL, FINALIZE, *POD_PARTS):
        made = merge_subresource(kind, subresource, made, old, warn)
    else:
        merge_update(kind, made, old)
    made.metadata.resourceVersion = shown.metadata.resourceVersion
    if subresource or (made.metadata.managedFields and not read_entries(made.metadata)):
        del made.metadata.managedFields[:]
        made.metadata.managedFields.extend(shown.metadata.managedFields)
    return made


def _check_version(kind: Kind, new: Any) -> None:
    """Refuse an update without a resource version, if its kind requires one. Otherwise two clients that elect a leader
    by a Lease could both win."""
    if not kind.versioned_updates or new.metadata.resourceVersion not in ("", ANY_VERSION):
        return
    cause = FieldCause(
        "metadata.resourceVersion", "Invalid value: 0x0: must be specified for an update", "FieldValueInvalid"
    )
    text = f'{kind.qualified} "{new.metadata.name}" is invalid: {cause.field}: {cause.message}'
    subject = ErrorSubject(kind.resource, new.metadata.name, kind.group)
    raise InvalidError(Code.INVALID_ARGUMENT, text, reason="Invalid", causes=[cause], subject=subject)


def _check_text(kind: Kind, new: Any, old: Any = None) -> None:
    """Refuse strings that are not UTF-8. If the stored object already has such strings, the update is allowed."""
    if kind.is_json:  # the other fields come from JSON, which is valid text
        new, old = new.metadata, old and old.metadata
    if is_utf8(new) or (old is not None and not is_utf8(old)):
        return
    faults = FieldErrors()
    faults.invalid(kind.field, "(text)", "a string in it is not UTF-8; other bytes belong in binaryData, or in base64")
    raise invalid(kind, str(new.name if kind.is_json else new.metadata.name), faults)


def _differs(kind: Kind, name: str, new: Any, old: Any) -> bool:
    """Whether an update changes one of the fields of ``Kind.desired``."""
    if kind.is_typed or name.startswith("metadata."):
        if kind.is_json and attrgetter(name)(new) != attrgetter(name)(old):
            keep_form(new := copy_of(new), old)  # the defaults may have changed the form
        return bool(attrgetter(name)(new) != attrgetter(name)(old))
    if name == EVERYTHING:
        return bool(new.fields != old.fields or new.status != old.status)
    return new.fields != old.fields and fields_of(new).get(name) != fields_of(old).get(name)


def _keep_identity(new: Any, old: Any) -> None:
    for name in ("uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds", "generation"):
        if old.metadata.HasField(name):
            if name.endswith("Timestamp"):
                getattr(new.metadata, name).CopyFrom(getattr(old.metadata, name))
            else:
                setattr(new.metadata, name, getattr(old.metadata, name))
        else:
            new.metadata.ClearField(name)


def _check_uid(kind: Kind, new: Any, old: Any) -> None:
    if new.metadata.uid and new.metadata.uid != old.metadata.uid:
        why = f"Precondition failed: UID in precondition: {new.metadata.uid}, UID in object meta: {old.metadata.uid}"
        raise UidConflictError(conflict(kind, old.metadata.name, why).message, new.metadata.uid)


def conflict(kind: Kind, name: str, why: str = "") -> ConflictError:
    """A conflict as in Kubernetes: the client must read the object again and repeat its change."""
    why = why or "the object has been modified; please apply your changes to the latest version and try again"
    return ConflictError(
        Code.ABORTED, f'Operation cannot be fulfilled on {kind.qualified} "{name}": {why}', reason="Conflict"
    )


# -- deletion -------------------------------------------------------------------------------------------------------


def begin_deletion(
    kind: Kind, old: Any, *, grace_s: int | None, policy: str, now_s: int, default_policy: str = ""
) -> Any:
    """Compute the object's state after a delete request: it gets a deletion timestamp, and may be :func:`is_gone` at
    once.

    A pod on a node keeps its grace period until the node's agent deletes it with grace period 0. A repeated request can
    only shorten the grace period. An object with finalizers stays until they are removed. A StatefulSet's pod waits for
    its node even with ``terminationGracePeriodSeconds: 0``, unless the request itself has grace period 0.

    Args:
        grace_s: the grace period; None: the pod's own ``terminationGracePeriodSeconds``. A negative one counts as 1.
        policy: the propagation policy: Background, Foreground or Orphan. Empty: the policy of an earlier request, else
            ``default_policy``.
        default_policy: as ``policy``; empty means Background.

    Raises:
        ApiError: the policy is not allowed, or the namespace is protected.
    """
    if policy not in _POLICY_FINALIZERS:
        allowed = ", ".join(p for p in _POLICY_FINALIZERS if p)
        raise ApiError(
            Code.INVALID_ARGUMENT,
            f'propagation_policy: Unsupported value: "{policy}": supported values: {allowed}',
            reason="Invalid",
        )
    if kind.qualified == "namespaces" and old.metadata.name in PROTECTED_NAMESPACES:
        raise ApiError(
            Code.PERMISSION_DENIED,
            f'namespaces "{old.metadata.name}" is forbidden: this namespace may not be deleted',
            reason="Forbidden",
        )
    new = kind.message()
    new.CopyFrom(old)
    meta = new.metadata
    grace_s = _grace_s(kind, new, grace_s)
    is_terminating_namespace = kind.qualified == "namespaces" and meta.HasField("deletionTimestamp")
    if is_terminating_namespace or 0 < meta.deletionGracePeriodSeconds <= grace_s:
        return new  # the earlier request's grace period and policy stay
    if (kind.stored_kind or kind).qualified == "events":  # the garbage collector would never remove its finalizers
        policy = "Background"
    earlier = next((name for name, one in _POLICY_FINALIZERS.items() if one and one in meta.finalizers), "")
    _set_policy(meta.finalizers, policy or earlier or default_policy)
    if not meta.HasField("deletionTimestamp"):
        meta.deletionTimestamp.seconds = now_s + min(grace_s, _GRACE_S_MAX)
        meta.deletionGracePeriodSeconds = grace_s
        if meta.generation:
            meta.generation += 1
        if kind.qualified == "namespaces":
            new.status.phase = "Terminating"
            meta.ClearField("deletionGracePeriodSeconds")
        elif kind.qualified == _DEFINITIONS:
            apiextensions.begin_deletion(new, now_s)
    elif grace_s < meta.deletionGracePeriodSeconds:
        began_s = meta.deletionTimestamp.seconds - min(meta.deletionGracePeriodSeconds, _GRACE_S_MAX)
        end_s = began_s + min(grace_s, _GRACE_S_MAX)
        meta.deletionTimestamp.seconds = max(end_s, now_s)
        meta.deletionGracePeriodSeconds = grace_s if end_s >= now_s else min(grace_s, 1)
    return new


def tell_disruption(pod: Any, disruption: api_pb2.Disruption, now_s: int) -> None:
    """Add the condition DisruptionTarget to a pod's status. It tells that the pod is deleted because of a disruption,
    not because of a failure of its own; Jobs may ignore such failures. Pods that have already ended do not get it."""
    if pod.status.phase in ("Succeeded", "Failed"):
        return
    condition = next((c for c in pod.status.conditions if c.type == "DisruptionTarget"), None)
    if condition is None:
        condition = pod.status.conditions.add(type="DisruptionTarget")
    if condition.status != "True":
        condition.lastTransitionTime.seconds = now_s
    condition.status, condition.reason, condition.message = "True", disruption.reason, disruption.message


def _set_policy(finalizers: Any, policy: str) -> None:
    if not policy:
        return
    wanted = _POLICY_FINALIZERS[policy]
    kept = [f for f in finalizers if f not in (_FOREGROUND, _ORPHAN)]
    if wanted is not None:
        kept.append(wanted)
    if set(kept) != set(finalizers):
        del finalizers[:]
        finalizers.extend(kept)


def _grace_s(kind: Kind, obj: Any, requested_s: int | None) -> int:
    if kind.qualified != "pods" or not obj.spec.nodeName or has_stopped(obj):
        return 0
    if requested_s is not None:
        return 1 if requested_s < 0 else requested_s
    if obj.metadata.HasField("deletionTimestamp"):
        return int(obj.metadata.deletionGracePeriodSeconds)
    own_s = int(obj.spec.terminationGracePeriodSeconds) if obj.spec.HasField("terminationGracePeriodSeconds") else 30
    # As soon as the object of such a pod is gone, its successor starts. So only the pod's node may confirm the end, or
    # a client that forces the deletion.
    return max(1, own_s) if own_s < 0 or has_ordinal(obj) or is_one_copy(obj) else own_s


def has_ordinal(pod: Any) -> bool:
    """Whether a StatefulSet owns the pod."""
    return any(
        owner.controller and owner.kind == "StatefulSet" and owner.apiVersion.startswith("apps/")
        for owner in pod.metadata.ownerReferences
    )


def has_stopped(pod: Any) -> bool:
    """Whether no container of the pod runs any more. When a node shuts down or evicts a pod, the phase is Failed at
    once, while its containers still have their grace period."""
    ended = pod.status.phase in ("Succeeded", "Failed")
    return ended and not any(container.state.HasField("running") for container in pod.status.containerStatuses)


def is_gone(kind: Kind, obj: Any) -> bool:
    """Whether a deleted object can be removed from the store: no grace period and no finalizers are left."""
    meta = obj.metadata
    if not meta.HasField("deletionTimestamp") or meta.finalizers or meta.deletionGracePeriodSeconds:
        return False
    return kind.qualified != "namespaces" or not obj.spec.finalizers
