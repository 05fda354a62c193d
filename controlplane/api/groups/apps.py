"""Kinds of the group ``apps``."""

from __future__ import annotations

from typing import Final

from controlplane.api import columns
from controlplane.api.columns import Columns
from controlplane.api.kind import Kind, ScalePaths
from controlplane.api.rules import apps as apps_rules
from controlplane.api.rules import apps as set_rules
from controlplane.api.stored_columns import AGE, TEMPLATE, Values, containers, field, labels, selector, text, wide
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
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


#: The scale paths of kinds whose selector is a LabelSelector, which has ``matchLabels``.
_SELECTED: Final = ScalePaths(selector=("spec", "selector"))
_OF_TEMPLATES: Final = ("Containers", "Images", "Selector")

KINDS: Final = (
    Kind(
        *names_of("apps/v1", "ControllerRevision"),
        readers="view",
        columns=(text("Controller", _controller), field("Revision", "revision", absent=0), AGE),
    ),
    Kind(
        *names_of("apps/v1", "DaemonSet"),
        desired=("spec",),
        with_status=True, categories=("all",),
        model=apps.DaemonSet,
        default=set_rules.default_daemon_set,
        validate=set_rules.validate_daemon_set,
        validate_update=set_rules.validate_daemon_set_update,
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
        default=apps_rules.default_deployment,
        carry_over=apps_rules.carry_over_requests,
        validate_status=apps_rules.validate_replicas,
        validate=apps_rules.validate_deployment,
        validate_update=apps_rules.validate_deployment_update,
        status_metadata=("annotations", "finalizers", "ownerReferences"),
        template=("spec", "template"),
        readers="view", writers="edit",
        table=Columns(
            ("Name", "Ready", "Up-to-date", "Available", "Age", *_OF_TEMPLATES),
            columns.deployment_row,
            wide=_OF_TEMPLATES,
        ),
    ),
    Kind(
        *names_of("apps/v1", "ReplicaSet"),
        desired=("spec",),
        categories=("all",), scale=_SELECTED,
        default=apps_rules.default_replica_set,
        carry_over=apps_rules.carry_over_requests,
        validate_status=apps_rules.validate_replicas,
        validate=apps_rules.validate_replica_set,
        validate_update=apps_rules.validate_replica_set_update,
        selectable={"status.replicas": lambda o: str(o.status.replicas)},
        template=("spec", "template"),
        readers="view", writers="edit",
        table=Columns(
            ("Name", "Desired", "Current", "Ready", "Age", *_OF_TEMPLATES),
            columns.replica_set_row,
            wide=_OF_TEMPLATES,
            integers=("Desired", "Current", "Ready"),
        ),
    ),
    Kind(
        *names_of("apps/v1", "StatefulSet"),
        desired=("spec",),
        with_status=True, scale=_SELECTED, categories=("all",),
        model=apps.StatefulSet,
        default=set_rules.default_stateful_set,
        validate=set_rules.validate_stateful_set,
        validate_status=apps_rules.validate_replicas,
        validate_update=set_rules.validate_stateful_set_update,
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(text("Ready", _ready), AGE, *containers(*TEMPLATE)),
    ),
)  # fmt: skip
