"""Defaults, validation and warnings of ReplicationControllers. They are like ReplicaSets, but select pods only by label
values, and their selector may change."""

from __future__ import annotations

from collections.abc import Iterator

from controlplane.api.rules.core.pod import validate_replica_template
from controlplane.api.rules.core.pod_defaults import default_pod_template
from controlplane.api.rules.core.pod_warnings import template_warnings
from controlplane.kube.encoding.presence import same
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import check_name_label
from controlplane.pb.k8s.core_v1_pb2 import ReplicationController

__all__ = ["default_replication_controller", "validate", "validate_status", "warnings"]


def default_replication_controller(controller: ReplicationController) -> None:
    """Defaults: one replica. The selector and the object's own labels default to the labels of the template."""
    spec = controller.spec
    if not spec.HasField("replicas"):
        spec.replicas = 1
    if spec.HasField("template"):
        for labels in (spec.selector, controller.metadata.labels):
            if not labels:
                labels.update(spec.template.metadata.labels)
        default_pod_template(spec.template)


def validate(controller: ReplicationController, faults: FieldErrors) -> None:
    spec = controller.spec
    faults.at_least("spec.replicas", spec.replicas, 0)
    faults.present("spec.selector", spec.selector)
    if faults.present("spec.template", spec.HasField("template")):
        labels = spec.template.metadata.labels
        if any(labels.get(key) != value for key, value in spec.selector.items()):
            faults.invalid("spec.template.metadata.labels", dict(labels), "`selector` does not match template `labels`")
        validate_replica_template(spec.template, "spec.template", faults)
    faults.at_least("spec.minReadySeconds", spec.minReadySeconds, 0)


def validate_status(controller: ReplicationController, faults: FieldErrors) -> None:
    status, parts = controller.status, ("fullyLabeledReplicas", "readyReplicas", "availableReplicas")
    for name in ("replicas", *parts, "observedGeneration"):
        faults.at_least(f"status.{name}", getattr(status, name), 0)
    for name in parts:
        if getattr(status, name) > status.replicas:
            faults.invalid(f"status.{name}", getattr(status, name), "cannot be greater than status.replicas")
    if status.availableReplicas > status.readyReplicas:
        faults.invalid("status.availableReplicas", status.availableReplicas, "cannot be greater than readyReplicas")


def warnings(new: ReplicationController, old: ReplicationController | None) -> Iterator[str]:
    if old is None and (problem := check_name_label(new.metadata.name)):
        yield f"metadata.name: the name becomes part of the pods' hostnames, so a DNS label is recommended: {problem}"
    if old is None or not same(new.spec, old.spec):
        # For this kind, Kubernetes warns about the template that an update replaces, not about the new one.
        yield from template_warnings((old or new).spec.template, "spec.template")
