"""Compile the selectors of ``LabelSelector`` and node-selector messages to predicates. All functions are pure.

An empty selector matches everything. The caller must handle a missing selector, because its meaning depends on the
field.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import NodeSelectorRequirement, TopologySpreadConstraint
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector, LabelSelectorRequirement

__all__ = [
    "Labels",
    "Predicate",
    "Requirement",
    "compile_requirement",
    "compile_selector",
    "compile_spread_selector",
    "selector_matches_labels",
    "selector_text",
]


_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,18}")

Labels = Mapping[str, str]
Predicate = Callable[[Labels], bool]
Requirement = LabelSelectorRequirement | NodeSelectorRequirement


def _as_int(text: str | None) -> int | None:
    """Parse an integer as Go does. Python would also accept ``1_000``, which is a valid label value."""
    return int(text) if text is not None and _NUMBER.fullmatch(text) else None


def compile_requirement(requirement: Requirement) -> Predicate:
    """Compile a requirement with the operator In, NotIn, Exists, DoesNotExist, Gt or Lt. As in Kubernetes, NotIn also
    matches if the label is missing.

    Any other operator matches nothing; validation refuses it earlier.
    """
    key, operator = requirement.key, requirement.operator
    values: Final = frozenset(requirement.values)
    if operator == "In":
        return lambda labels: labels.get(key) in values
    if operator == "NotIn":
        return lambda labels: labels.get(key) not in values
    if operator == "Exists":
        return lambda labels: key in labels
    if operator == "DoesNotExist":
        return lambda labels: key not in labels
    bound = _as_int(next(iter(values), None))
    if operator in ("Gt", "Lt") and bound is not None:
        sign = 1 if operator == "Gt" else -1

        def beyond(labels: Labels) -> bool:
            number = _as_int(labels.get(key))
            return number is not None and sign * (number - bound) > 0

        return beyond
    return lambda labels: False


def compile_selector(selector: LabelSelector) -> Predicate:
    """Compile a label selector. All of matchLabels and matchExpressions must match."""
    wanted = dict(selector.matchLabels)
    expressions = [compile_requirement(r) for r in selector.matchExpressions]

    def matches(labels: Labels) -> bool:
        for key, value in wanted.items():
            if labels.get(key) != value:
                return False
        return not expressions or all(e(labels) for e in expressions)

    return matches


def selector_text(labels: Labels) -> str:
    """Format labels as the ``label_selector`` of a list request, such as ``a=b,c=d``."""
    return ",".join(f"{k}={v}" for k, v in sorted(labels.items()))


def compile_spread_selector(constraint: TopologySpreadConstraint, labels: Labels) -> Predicate:
    """Compile the selector of a topology spread constraint of a pod with these labels. As in kube-scheduler, and unlike
    in pod affinity, an empty selector matches no pod."""
    keys = [key for key in constraint.matchLabelKeys if key in labels]
    if not constraint.HasField("labelSelector") or not (keys or constraint.labelSelector.ByteSize()):
        return lambda other: False
    selects = compile_selector(constraint.labelSelector)
    return lambda other: selects(other) and all(other.get(key) == labels[key] for key in keys)


def selector_matches_labels(selector: LabelSelector, labels: Mapping[str, str]) -> bool:
    """Whether the labels meet all requirements of the selector. Gt and Lt, which only node selectors may use, match
    nothing."""
    return all(labels.get(key) == value for key, value in selector.matchLabels.items()) and all(
        one.operator not in ("Gt", "Lt") and compile_requirement(one)(labels) for one in selector.matchExpressions
    )
