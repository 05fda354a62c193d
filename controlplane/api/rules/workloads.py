"""Rules that the kinds of the groups ``apps``, ``batch`` and ``policy`` share."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.labels import compile_selector
from controlplane.kube.names import check_name_label
from controlplane.kube.validation import validate_label_selector
from controlplane.pb.k8s.intstr_pb2 import IntOrString

__all__ = [
    "name_warnings",
    "validate_count",
    "validate_not_negative",
    "validate_selects_template",
]

_PERCENT: Final = re.compile(r"([0-9]+)%")
_INTEGER: Final = re.compile(r"[+-]?[0-9]{1,18}")


def validate_not_negative(message: Any, path: str, names: Iterable[str], faults: FieldErrors) -> None:
    """Validate fields of a message that are counts or durations."""
    for name in names:
        faults.at_least(f"{path}.{name}", getattr(message, name), 0)


def validate_count(value: IntOrString, path: str, faults: FieldErrors, *, may_exceed_all: bool = False) -> int:
    """Validate a number of pods, which may be a percentage. Return its number, or 0 if it has none."""
    if value.type == 0:
        faults.at_least(path, value.intVal, 0)
        return value.intVal
    text = value.strVal
    if (match := _PERCENT.fullmatch(text)) is None:
        faults.invalid(path, text, "a valid percent string must be digits followed by '%' (e.g. '25%')")
        return int(text) if _INTEGER.fullmatch(text) else 0
    percent = int(match[1].lstrip("0")[:18] or 0)
    if percent > 100 and not may_exceed_all:
        faults.invalid(path, text, "must not be greater than 100%")
    return percent


def validate_selects_template(spec: Any, faults: FieldErrors) -> bool:
    """Validate that the selector of a workload is well-formed, and if so, that it matches the pod template. An absent
    selector matches nothing. Return whether it is well-formed."""
    known = len(faults.causes)
    validate_label_selector(spec.selector, "spec.selector", faults)
    if len(faults.causes) > known:
        return False
    labels = spec.template.metadata.labels
    if not spec.HasField("selector") or not compile_selector(spec.selector)(labels):
        faults.invalid("spec.template.metadata.labels", dict(labels), "`selector` does not match template `labels`")
    return True


def name_warnings(name: str) -> Iterator[str]:
    """Warn about the name of a new workload that does not fit into the host names of its pods."""
    if problem := check_name_label(name):
        yield f"metadata.name: it is a part of the host names of pods, so it should be a DNS label: {problem}"
