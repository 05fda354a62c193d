"""Defaults, validation and warnings of the kind PodTemplate."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.api.rules.core.pod import validate_template
from controlplane.api.rules.core.pod_defaults import default_pod_spec, default_pod_template
from controlplane.api.rules.core.pod_warnings import template_warnings
from controlplane.kube.encoding.answers import answer_json
from controlplane.kube.encoding.jsonpb import MessageReader
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.core_v1_pb2 import PodSpec, PodTemplate

__all__ = ["default", "fill", "validate", "warnings"]


def default(obj: PodTemplate) -> None:
    default_pod_template(obj.template)


def fill(obj: PodTemplate) -> None:
    """Fill in the defaults of the pod's spec, which is stored in the form of answers."""
    if obj.HasField("template"):
        default_pod_spec(obj.template.spec)
        MessageReader(as_stored=True).read(answer_json(obj.template.spec), spec := PodSpec())
        obj.template.spec.CopyFrom(spec)


def validate(obj: PodTemplate, faults: FieldErrors) -> None:
    validate_template(obj.template, "template", faults)


def warnings(new: PodTemplate, old: PodTemplate | None) -> Iterator[str]:
    if old is None or not same(new.template, old.template):
        yield from template_warnings(new.template, "template")
