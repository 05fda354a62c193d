"""Kinds of the group ``apps``."""

from __future__ import annotations

from typing import Any, Final

from controlplane.api import columns
from controlplane.api.columns import AGE, NAME, TEMPLATE, Values, containers, field, labels, selector, text, typed, wide
from controlplane.api.kind import Kind, ScalePaths
from controlplane.api.rules import apps as rules
from controlplane.api.rules.template_requests import carry_over_requests
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_name_label
from controlplane.pb.k8s import apps_v1_pb2 as apps

__all__ = ["KINDS"]


def _controller(values: Values) -> str:
    for owner in at(values, "metadata", "ownerReferences") or ():
        if owner.get("controller"):
            group = str(owner.get("apiVersion", "")).rpartition("/")[0]
            return f"{'.'.join(filter(None, (owner.get('kind'), group))).lower()}/{owner.get('name')}"
    return "<none>"


def _ready(values: Values) -> str:
    wanted = at(values, "spec", "replicas")
    return f"{at(values, 'status', 'readyReplicas') or 0}/{1 if wanted is None else wanted}"


def _selector(obj: Any) -> str:
    found = obj.spec.selector
    expressions = [(one.key, one.operator, one.values) for one in found.matchExpressions]
    return columns.selector_text(found.matchLabels, expressions)


#: The scale paths of kinds whose selector is a LabelSelector, which has ``matchLabels``.
_SELECTED: Final = ScalePaths(selector=("spec", "selector"))
_OF_TEMPLATES: Final = (
    typed("Containers", lambda o: ",".join(one.name for one in o.spec.template.spec.containers), wide=True),
    typed("Images", lambda o: ",".join(one.image for one in o.spec.template.spec.containers), wide=True),
    typed("Selector", _selector, wide=True),
)

KINDS: Final = (
    Kind(
        *names_of("apps/v1", "ControllerRevision"),
        model=apps.ControllerRevision,
        validate=rules.validate_revision,
        validate_create=rules.validate_new_revision,
        validate_update=rules.validate_revision_update,
        readers="view",
        columns=(text("Controller", _controller), field("Revision", "revision", absent=0), AGE),
    ),
    Kind(
        *names_of("apps/v1", "DaemonSet"),
        desired=("spec",),
        with_status=True, categories=("all",),
        model=apps.DaemonSet,
        default=rules.default_daemon_set,
        on_create=rules.prepare_new_daemon_set,
        on_update=rules.prepare_daemon_set_update,
        on_status=rules.keep_template_generation,
        validate=rules.validate_daemon_set,
        validate_update=rules.validate_selector_update,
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
            text("Node Selector", labels(*TEMPLATE, "nodeSelector")),
            AGE,
            *containers(*TEMPLATE),
            wide("Selector", selector("spec", "selector")),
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
        validate_update=rules.validate_selector_update,
        validate_status=rules.validate_status,
        validate_status_update=rules.validate_collision_count,
        warnings=rules.deployment_warnings,
        status_metadata=("annotations", "finalizers", "ownerReferences"),
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            NAME,
            typed("Ready", lambda o: f"{o.status.readyReplicas}/{o.spec.replicas}"),
            typed("Up-to-date", lambda o: o.status.updatedReplicas),
            typed("Available", lambda o: o.status.availableReplicas),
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
        validate_update=rules.validate_selector_update,
        validate_status=rules.validate_status,
        warnings=rules.replica_set_warnings,
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            NAME,
            typed("Desired", lambda o: o.spec.replicas, type="integer"),
            typed("Current", lambda o: o.status.replicas, type="integer"),
            typed("Ready", lambda o: o.status.readyReplicas, type="integer"),
            AGE,
            *_OF_TEMPLATES,
        ),
    ),
    Kind(
        *names_of("apps/v1", "StatefulSet"),
        desired=("spec",),
        with_status=True, scale=_SELECTED, categories=("all",),
        model=apps.StatefulSet,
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
        columns=(text("Ready", _ready), AGE, *containers(*TEMPLATE)),
    ),
)  # fmt: skip
