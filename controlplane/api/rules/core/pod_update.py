"""Validation of changes to the spec of a pod. Most of its fields are immutable."""

from __future__ import annotations

from typing import Any, Final

from controlplane.kube.encoding.presence import keep_form, same
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.core_v1_pb2 import Affinity, NodeSelectorTerm, Pod, PodSpec, Toleration

__all__ = ["validate_pod_update"]

_GROUPS: Final = ("containers", "initContainers")
_DEADLINE_S_MAX: Final = (1 << 31) - 1
_TERMS: Final = "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms"


def validate_pod_update(new: Pod, old: Pod, faults: FieldErrors) -> None:
    """Validate a change of a pod's spec.

    Images may change, the deadline may shrink, tolerations may be added, and scheduling gates removed. While a pod has
    gates, the choice of its nodes may be narrowed. Only a binding sets the node.
    """
    spec, stored = new.spec, old.spec
    if spec == stored:
        return
    for group in _GROUPS:
        if len(getattr(spec, group)) != len(getattr(stored, group)):
            faults.forbidden(f"spec.{group}", "pod updates may not add or remove containers")
            return
    if not _validate_deadline(spec, stored, faults):
        return
    if not set(map(_tolerated, stored.tolerations)) <= set(map(_tolerated, spec.tolerations)):
        faults.forbidden("spec.tolerations", "existing toleration can not be modified except its tolerationSeconds")
    known_gates = {gate.name for gate in stored.schedulingGates}
    for name, index in {gate.name: index for index, gate in enumerate(spec.schedulingGates)}.items():
        if name not in known_gates:
            why = f"only deletion is allowed, but found new scheduling gate '{name}'"
            faults.forbidden(f"spec.schedulingGates[{index}].name", why)
    if stored.schedulingGates:
        _validate_narrowed(spec, stored, faults)
    if changed := _changed_immutable_fields(spec, stored):
        faults.forbidden(
            "spec",
            "pod updates may not change fields other than `spec.containers[*].image`, `spec.initContainers[*].image`, "
            "`spec.activeDeadlineSeconds`, additions to `spec.tolerations` and removals from `spec.schedulingGates`; "
            f"changed: {', '.join(f'spec.{name}' for name in changed)}",
        )


def _validate_deadline(spec: PodSpec, stored: PodSpec, faults: FieldErrors) -> bool:
    """Validate the change of the deadline. Return whether Kubernetes goes on with the other fields."""
    at, seconds = "spec.activeDeadlineSeconds", spec.activeDeadlineSeconds
    if stored.HasField("activeDeadlineSeconds"):
        if not spec.HasField("activeDeadlineSeconds"):
            faults.invalid(at, "null", "may not be removed")
        elif seconds > stored.activeDeadlineSeconds:
            faults.invalid(at, seconds, "must be less than or equal to previous value")
            return False
    return 0 <= seconds <= _DEADLINE_S_MAX


def _tolerated(toleration: Toleration) -> tuple[str, ...]:
    return toleration.key, toleration.operator, toleration.value, toleration.effect


def _validate_narrowed(spec: PodSpec, stored: PodSpec, faults: FieldErrors) -> None:
    """Require that the pod accepts no node that it did not accept before."""
    if any(spec.nodeSelector.get(key) != value for key, value in stored.nodeSelector.items()):
        why = "only additions to spec.nodeSelector are allowed (no mutations or deletions)"
        faults.invalid("spec.nodeSelector", dict(spec.nodeSelector), why)
    terms, stored_terms = (
        one.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms
        for one in (spec, stored)
    )
    if stored_terms and len(terms) != len(stored_terms):
        faults.invalid(_TERMS, len(terms), "no additions/deletions to non-empty NodeSelectorTerms list are allowed")
        return
    for index, (term, before) in enumerate(zip(terms, stored_terms, strict=False)):
        if not _is_narrower(term, before):
            faults.invalid(f"{_TERMS}[{index}]", "(changed)", "only additions are allowed (no mutations or deletions)")


def _is_narrower(term: NodeSelectorTerm, before: NodeSelectorTerm) -> bool:
    if not before.ListFields():  # an empty term matches no node
        return not term.ListFields()
    start = NodeSelectorTerm(
        matchExpressions=term.matchExpressions[: len(before.matchExpressions)],
        matchFields=term.matchFields[: len(before.matchFields)],
    )
    return same(start, before)


def _changed_immutable_fields(spec: PodSpec, stored: PodSpec) -> list[str]:
    is_gated = bool(stored.schedulingGates)
    new, old = (_immutable_part(one, is_gated=is_gated) for one in (spec, stored))
    if is_gated and spec.affinity.nodeAffinity != stored.affinity.nodeAffinity:
        for part in (new, old):
            if part.affinity == Affinity():
                part.ClearField("affinity")
    keep_form(new, old)
    values: list[dict[str, Any]] = [{field.name: value for field, value in one.ListFields()} for one in (new, old)]
    return [name for name in {**values[1], **values[0]} if values[0].get(name) != values[1].get(name)]


def _immutable_part(spec: PodSpec, *, is_gated: bool) -> PodSpec:
    part = PodSpec()
    part.CopyFrom(spec)
    for container in (*part.initContainers, *part.containers):
        container.ClearField("image")
    part.ClearField("activeDeadlineSeconds")
    part.ClearField("tolerations")
    part.ClearField("schedulingGates")
    if is_gated:
        part.ClearField("nodeSelector")
        if part.HasField("affinity"):
            part.affinity.ClearField("nodeAffinity")
    return part
