"""Kinds of the core group that contain the spec of a pod."""

from __future__ import annotations

import dataclasses
from typing import Final

from controlplane.api import columns
from controlplane.api.columns import AGE, TEMPLATE, Column, containers, field, wide
from controlplane.api.kind import PROXY_VERBS, Kind, ScalePaths, Subresource, text_fields
from controlplane.api.rules.core import (
    pod,
    pod_annotations,
    pod_defaults,
    pod_status,
    pod_template,
    pod_update,
    pod_warnings,
    replication_controller,
)
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = ["KINDS"]


_CONNECT: Final = ("create", "get")


def _readiness_gates(obj: core.Pod) -> str:
    if not (gates := [gate.conditionType for gate in obj.spec.readinessGates[:]]):
        return "<none>"
    passed = sum(1 for c in obj.status.conditions if c.type in gates and c.status == "True")
    return f"{passed}/{len(gates)}"


KINDS: Final = (
    Kind(
        *names_of("v1", "Pod"),
        desired=("spec",), returns_deleted=True,
        categories=("all",),
        default=pod_defaults.default_pod,
        carry_over=pod_defaults.carry_over_pod,
        on_create=pod_defaults.prepare_new_pod,
        on_update=pod_defaults.prepare_pod_update,
        on_status=pod_status.complete_pod_status,
        validate=pod.validate_pod,
        validate_create=pod.validate_new_pod,
        validate_update=pod_update.validate_pod_update,
        validate_status=pod_status.validate_pod_status,
        validate_status_update=pod_status.validate_pod_status_update,
        ask_rules=pod_annotations.validate_annotation_changes,
        warnings=pod_warnings.pod_warnings,
        selectable={
            "spec.hostNetwork": lambda o: str(o.spec.hostNetwork).lower(),
            **text_fields("spec.nodeName", "spec.restartPolicy", "spec.schedulerName", "spec.serviceAccountName"),
            **text_fields("status.nominatedNodeName", "status.phase", "status.podIP"),
        },
        status_metadata=("labels", "annotations", "finalizers"),
        subresources=(
            Subresource("ephemeralcontainers", ("get", "patch", "update")),
            Subresource("resize", ("get", "patch", "update")),
            Subresource("binding", ("create",), kind="Binding"),
            Subresource("eviction", ("create",), "policy/v1", "Eviction"),
            Subresource("log", ("get",)),
            Subresource("exec", _CONNECT, kind="PodExecOptions"),
            Subresource("attach", _CONNECT, kind="PodAttachOptions"),
            Subresource("portforward", _CONNECT, kind="PodPortForwardOptions"),
            Subresource("proxy", PROXY_VERBS, kind="PodProxyOptions"),
        ),
        readers="view", writers="edit",
        columns=(
            Column("Ready", columns.pod_ready),
            Column("Status", columns.pod_status),
            Column("Restarts", columns.pod_restarts),
            AGE,
            wide("IP", lambda o: o.status.podIP or "<none>"),
            wide("Node", lambda o: o.spec.nodeName or "<none>"),
            wide("Nominated Node", lambda o: o.status.nominatedNodeName or "<none>"),
            wide("Readiness Gates", _readiness_gates),
        ),
    ),
    Kind(
        *names_of("v1", "PodTemplate"),
        desired=("template",), returns_deleted=True,
        fill=pod_template.fill,
        default=pod_template.default,
        validate=pod_template.validate,
        warnings=pod_template.warnings,
        template=("template",),
        acted_on=False,
        columns=(
            *(dataclasses.replace(column, priority=0) for column in containers("template", "spec")),
            Column("Pod Labels", lambda o: columns.selector_text(o.template.metadata.labels)),
        ),
    ),
    Kind(
        *names_of("v1", "ReplicationController"),
        desired=("spec",),
        scale=ScalePaths(selector=("spec", "selector")),
        categories=("all",), prefix="controllers", orphans_by_default=True,
        default=replication_controller.default_replication_controller,
        validate=replication_controller.validate,
        validate_status=replication_controller.validate_status,
        warnings=replication_controller.warnings,
        selectable={"status.replicas": lambda o: str(o.status.replicas)},
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            field("Desired", "spec", "replicas", absent=1, type="integer"),
            field("Current", "status", "replicas", absent=0, type="integer"),
            field("Ready", "status", "readyReplicas", absent=0, type="integer"),
            AGE,
            *containers(*TEMPLATE),
            wide("Selector", lambda o: columns.selector_text(o.spec.selector)),
        ),
    ),
)  # fmt: skip
