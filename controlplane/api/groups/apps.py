"""Kinds of the group ``apps``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, TEMPLATE, Column, containers, field, selector, selector_text, wide
from controlplane.api.kind import Kind, ScalePaths
from controlplane.api.rules import apps as rules
from controlplane.api.rules.template_requests import carry_over_requests
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_name_label
from controlplane.kube.validation import immutable_fields
from controlplane.pb.k8s import apps_v1_pb2 as apps

__all__ = ["KINDS"]


def _controller(obj: apps.ControllerRevision) -> str:
    for owner in obj.metadata.ownerReferences:
        if owner.controller:
            group = owner.apiVersion.rpartition("/")[0]
            return f"{'.'.join(filter(None, (owner.kind, group))).lower()}/{owner.name}"
    return "<none>"


def _ready(obj: apps.StatefulSet) -> str:
    return f"{obj.status.readyReplicas}/{obj.spec.replicas if obj.spec.HasField('replicas') else 1}"


#: The scale paths of kinds whose selector is a LabelSelector, which has ``matchLabels``.
_SELECTED: Final = ScalePaths(selector=("spec", "selector"))
#: The selector determines which pods belong to a workload.
_SAME_SELECTOR: Final = immutable_fields("spec.selector")
_OF_TEMPLATES: Final = (*containers(*TEMPLATE), wide("Selector", selector("spec", "selector")))

KINDS: Final = (
    Kind(
        *names_of("apps/v1", "ControllerRevision"),
        validate=rules.validate_revision,
        validate_create=rules.validate_new_revision,
        validate_update=immutable_fields("data"),
        readers="view",
        columns=(Column("Controller", _controller), field("Revision", "revision", absent=0), AGE),
    ),
    Kind(
        *names_of("apps/v1", "DaemonSet"),
        desired=("spec",),
        categories=("all",),
        default=rules.default_daemon_set,
        on_create=rules.prepare_new_daemon_set,
        on_update=rules.prepare_daemon_set_update,
        on_status=rules.keep_template_generation,
        validate=rules.validate_daemon_set,
        validate_update=_SAME_SELECTOR,
        validate_status=rules.validate_status,
        validate_status_update=rules.validate_collision_count,
        warnings=rules.daemon_set_warnings,
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            field("Desired", "status", "desiredNumberScheduled", absent=0, type="integer"),
            field("Current", "status", "currentNumberScheduled", absent=0, type="integer"),
            field("Ready", "status", "numberReady", absent=0, type="integer"),
            field("Up-to-date", "status", "updatedNumberScheduled", absent=0, type="integer"),
            field("Available", "status", "numberAvailable", absent=0, type="integer"),
            Column("Node Selector", lambda o: selector_text(o.spec.template.spec.nodeSelector)),
            AGE,
            *_OF_TEMPLATES,
        ),
    ),
    Kind(
        *names_of("apps/v1", "Deployment"),
        desired=("spec", "metadata.annotations"),
        categories=("all",), scale=_SELECTED,
        default=rules.default_deployment,
        carry_over=carry_over_requests,
        on_update=rules.keep_stored_template,
        validate=rules.validate_deployment,
        validate_update=_SAME_SELECTOR,
        validate_status=rules.validate_status,
        validate_status_update=rules.validate_collision_count,
        warnings=rules.deployment_warnings,
        status_metadata=("annotations", "finalizers", "ownerReferences"),
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            Column("Ready", lambda o: f"{o.status.readyReplicas}/{o.spec.replicas}"),
            Column("Up-to-date", lambda o: o.status.updatedReplicas),
            Column("Available", lambda o: o.status.availableReplicas),
            AGE,
            *_OF_TEMPLATES,
        ),
    ),
    Kind(
        *names_of("apps/v1", "ReplicaSet"),
        desired=("spec",),
        categories=("all",), scale=_SELECTED,
        default=rules.default_replicated,
        carry_over=carry_over_requests,
        on_update=rules.keep_stored_template,
        validate=rules.validate_replica_set,
        validate_update=_SAME_SELECTOR,
        validate_status=rules.validate_status,
        warnings=rules.replica_set_warnings,
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            Column("Desired", lambda o: o.spec.replicas, type="integer"),
            Column("Current", lambda o: o.status.replicas, type="integer"),
            Column("Ready", lambda o: o.status.readyReplicas, type="integer"),
            AGE,
            *_OF_TEMPLATES,
        ),
    ),
    Kind(
        *names_of("apps/v1", "StatefulSet"),
        desired=("spec",),
        scale=_SELECTED, categories=("all",),
        check_name=check_name_label,  # the name is a part of the host names of the pods
        default=rules.default_stateful_set,
        carry_over=rules.carry_over_stateful_set,
        on_update=rules.prepare_stateful_set_update,
        validate=rules.validate_stateful_set,
        validate_create=rules.validate_new_stateful_set,
        validate_update=rules.validate_stateful_set_update,
        validate_status=rules.validate_status,
        validate_status_update=rules.validate_collision_count,
        warnings=rules.stateful_set_warnings,
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(Column("Ready", _ready), AGE, *containers(*TEMPLATE)),
    ),
)  # fmt: skip
