"""Rules for Nodes."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import Any, Final

from controlplane.api.rules.addresses import check_cidr, form_warnings
from controlplane.api.rules.core.quantities import round_up, validate_amount
from controlplane.base.formats.json_limits import parse_json
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.encoding.values import at, items_at
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_label_key, check_label_value
from controlplane.kube.validation import forgive_stored
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeSpec, Taint

__all__ = [
    "default_node",
    "node_warnings",
    "prepare_new_node",
    "prepare_node_status",
    "prepare_node_update",
    "validate_new_node",
    "validate_node",
    "validate_node_status",
    "validate_node_status_update",
    "validate_node_update",
]

_EFFECTS: Final = ("NoSchedule", "PreferNoSchedule", "NoExecute")
_TAINTS: Final = "scheduler.alpha.kubernetes.io/taints"
_AVOIDED_PODS: Final = "scheduler.alpha.kubernetes.io/preferAvoidPods"
_FEATURE: Final = re.compile(r"[A-Z][a-zA-Z0-9]*(/[a-zA-Z][a-zA-Z0-9]*)*")
_FEATURE_CHARS_MAX: Final = 253


def default_node(node: Node) -> None:
    if ranges := _pod_ranges(node.spec):
        node.spec.podCIDR, node.spec.podCIDRs[:] = ranges[0], ranges


def _pod_ranges(spec: NodeSpec) -> list[str]:
    """The ranges of a node's pods. If the two fields disagree, the older one counts, because older clients change only
    that one."""
    return [spec.podCIDR] if spec.podCIDR and spec.podCIDRs[:1] != [spec.podCIDR] else spec.podCIDRs[:]


def prepare_new_node(node: Node) -> None:
    prepare_node_update(node, Node())
    prepare_node_status(node, Node())


def prepare_node_update(new: Node, old: Node) -> None:
    """Drop the fields of features that are removed or switched off, unless the stored Node has them."""
    for name in ("configSource", "podPreemptionPolicy"):
        if new.spec.HasField(name) and not old.spec.HasField(name):
            new.spec.ClearField(name)


def prepare_node_status(new: Node, old: Node) -> None:
    status = new.status
    if status.HasField("config") and not old.status.HasField("config"):
        status.ClearField("config")
    if status.capacity and not status.allocatable:
        status.allocatable.MergeFrom(status.capacity)
    round_up(status.capacity)
    round_up(status.allocatable)


def validate_node(node: Node, faults: FieldErrors) -> None:
    _validate_annotations(node, faults)
    _validate_taints(node.spec.taints, "metadata.taints", faults)  # Kubernetes reports them there
    ranges = _pod_ranges(node.spec)
    for index, text in enumerate(ranges):
        faults.check(f"spec.podCIDRs[{index}]", text, check_cidr(text))
    if len({":" in text for text in ranges}) < len(ranges) or (len(ranges) > 1 and any(map(check_cidr, ranges))):
        faults.invalid("spec.podCIDRs", ", ".join(ranges), "may specify no more than one CIDR for each IP family")


def _validate_taints(taints: Iterable[Taint], path: str, faults: FieldErrors) -> None:
    seen: set[str] = set()
    for index, taint in enumerate(taints):
        faults.check(f"{path}[{index}].key", taint.key, check_label_key(taint.key))
        faults.check(f"{path}[{index}].value", taint.value, check_label_value(taint.value))
        faults.required_one_of(f"{path}[{index}].effect", taint.effect, _EFFECTS)
        faults.unique(f"{path}[{index}]", f"{taint.key}:{taint.effect}", seen)


def _validate_annotations(node: Node, faults: FieldErrors) -> None:
    """Validate the JSON in two annotations of early releases of Kubernetes."""
    if text := node.metadata.annotations.get(_TAINTS):
        spec, reader = NodeSpec(), MessageReader(unknown=[])
        reader.read({"taints": _json_or_text(text)}, spec)
        if reader.faults:
            faults.invalid("metadata.annotations", _TAINTS, "must be a list of taints in JSON")
        else:
            _validate_taints(spec.taints, f"metadata.annotations.{_TAINTS}", faults)
    if text := node.metadata.annotations.get(_AVOIDED_PODS):
        if not isinstance(avoided := _json_or_text(text), dict | None):
            faults.invalid("metadata.annotations.AvoidPods", _AVOIDED_PODS, "must be a JSON object")
        for index, entry in enumerate(items_at(avoided, "preferAvoidPods")):
            path = f"metadata.annotations.{_AVOIDED_PODS}[{index}].PodSignature"
            owner = at(entry, "podSignature", "podController")
            if faults.present(path, owner is not None) and at(owner, "controller") is not True:
                faults.invalid(f"{path}.PodController.Controller", "false", "must point to a controller")


def _json_or_text(text: str) -> Any:
    try:
        return parse_json(text)
    except ValueError:
        return text


def validate_new_node(node: Node, faults: FieldErrors) -> None:
    swap = node.status.nodeInfo.swap
    if swap.HasField("capacity"):
        faults.at_least("metadata.nodeSwapStatus.capacity", swap.capacity, 1)


def validate_node_update(new: Node, old: Node, faults: FieldErrors) -> None:
    if (ranges := _pod_ranges(old.spec)) and _pod_ranges(new.spec) != ranges:
        faults.forbidden("spec.podCIDRs", 'node updates may not change podCIDR except from "" to valid')
    if old.spec.providerID not in ("", new.spec.providerID):
        faults.invalid("spec.providerID", new.spec.providerID, "field cannot be modified once set")
    if new.spec.externalID != old.spec.externalID:
        faults.forbidden("spec.externalID", "may not be updated")


def validate_node_status(node: Node, faults: FieldErrors) -> None:
    status = node.status
    for field in ("capacity", "allocatable"):
        for name, quantity in getattr(status, field).items():
            validate_amount(name, quantity, f"status.{field}.{name}", faults)
    for index, name in enumerate(status.declaredFeatures):
        if len(name) > _FEATURE_CHARS_MAX or not _FEATURE.fullmatch(name):
            why = f"must be up to {_FEATURE_CHARS_MAX} letters and digits, such as 'MyFeature' or 'MyFeature/part'"
            faults.invalid(f"status.declaredFeatures[{index}]", name, why)
    for index, (before, name) in enumerate(pairwise(status.declaredFeatures), 1):
        if name == before:
            faults.duplicate(f"status.declaredFeatures[{index}]", name)
        elif name < before:
            faults.invalid(f"status.declaredFeatures[{index}]", name, "list must be sorted alphabetically")


def validate_node_status_update(new: Node, old: Node, faults: FieldErrors) -> None:
    found = FieldErrors()
    _validate_reported(new, found)
    forgive_stored(found, lambda before: _validate_reported(old, before))
    faults.causes += found.causes


def _validate_reported(node: Node, faults: FieldErrors) -> None:
    """Validate the parts that a write of the status can change, and that :func:`validate_node_status` leaves out."""
    _validate_annotations(node, faults)
    seen: set[str] = set()
    for index, address in enumerate(node.status.addresses):
        faults.unique(f"status.addresses[{index}]", f"{address.type} {address.address}", seen)


def node_warnings(node: Node, _old: Node | None) -> Iterator[str]:
    if node.spec.HasField("configSource"):
        yield "spec.configSource: the feature is removed"
    if node.spec.externalID:
        yield "spec.externalID: this field is deprecated and has no effect"
    for index, text in enumerate(node.spec.podCIDRs):
        yield from form_warnings(f"spec.podCIDRs[{index}]", text)
