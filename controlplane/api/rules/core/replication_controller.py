"""Defaults and validation of ReplicationControllers. They are like ReplicaSets, but select pods only by label values.
This module does no I/O and reads no clock."""

from __future__ import annotations

from controlplane.api.rules.apps import validate_replica_set
from controlplane.api.rules.core.pod_defaults import default_pod_spec
from controlplane.kube.field_errors import FieldErrors
from controlplane.pb.k8s.apps_v1_pb2 import ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import ReplicationController

__all__ = ["default_replication_controller", "validate_replication_controller"]


def default_replication_controller(controller: ReplicationController) -> None:
    """Defaults: one replica. The selector and the object's own labels default to the labels of the template."""
    spec = controller.spec
    if not spec.HasField("replicas"):
        spec.replicas = 1
    for labels in (spec.selector, controller.metadata.labels):
        if not labels:
            labels.update(spec.template.metadata.labels)
    default_pod_spec(spec.template.spec)


def validate_replication_controller(controller: ReplicationController, faults: FieldErrors) -> None:
    """Apply the rules of a ReplicaSet with the same pods."""
    alike = ReplicaSet()
    alike.metadata.CopyFrom(controller.metadata)
    alike.spec.replicas, alike.spec.minReadySeconds = controller.spec.replicas, controller.spec.minReadySeconds
    alike.spec.selector.matchLabels.update(controller.spec.selector)
    alike.spec.template.CopyFrom(controller.spec.template)
    validate_replica_set(alike, faults)
