"""Kinds of the core group, ``v1``."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, Final

from controlplane.api import columns
from controlplane.api.columns import Column, Columns, some_of
from controlplane.api.encoding.unstructured import text_at
from controlplane.api.kind import Kind, ScalePaths, Subresource
from controlplane.api.rules import (
    defaults,
    limit_rules,
    plain_defaults,
    quota_rules,
    replication_controller_rules,
    secret,
    validation,
    validation_pod,
    validation_status,
    volume_rules,
)
from controlplane.api.stored_columns import (
    AGE,
    CREATED,
    TEMPLATE,
    Values,
    at,
    containers,
    count,
    field,
    labels,
    text,
    wide,
)
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = ["KINDS"]


def _new_namespace(namespace: core.Namespace) -> None:
    namespace.status.phase = "Active"


def _carry_over_pod(new: core.Pod, old: core.Pod) -> None:
    defaults.carry_over_affinity(new, old)
    defaults.carry_over_account(new, old)
    defaults.carry_over_host_ports(new, old)
    defaults.carry_over_pod_requests(new, old)
    defaults.carry_over_priority(new, old)
    defaults.carry_over_service_links(new, old)
    defaults.carry_over_tolerations(new, old)


def _new_pod(pod: core.Pod) -> None:
    pod.status.phase = "Pending"
    pod.status.qosClass = defaults.qos_class(pod.spec)


_INVOLVED: Final[dict[str, Callable[[Any], str]]] = {
    f"involvedObject.{name}": lambda event, name=name: str(getattr(event.involvedObject, name))  # type: ignore[misc]
    for name in ("kind", "namespace", "name", "uid", "apiVersion", "resourceVersion", "fieldPath")
}


def _endpoints(values: Values) -> str:
    found = []
    for subset in at(values, "subsets") or ():
        for port in subset.get("ports") or [{}]:
            for address in subset.get("addresses") or ():
                ip = str(address.get("ip", ""))
                host = f"[{ip}]" if ":" in ip and port else ip
                found.append(f"{host}:{port['port']}" if port else host)
    return some_of(found) or "<none>"


_MODES: Final = {
    "ReadOnlyMany": "ROX", "ReadWriteMany": "RWX", "ReadWriteOnce": "RWO", "ReadWriteOncePod": "RWOP",
}  # fmt: skip


def _modes(said: Any) -> str:
    return ",".join(_MODES.get(mode, str(mode)) for mode in said or ())


def _phase(values: Values) -> str:
    return "Terminating" if at(values, "metadata", "deletionTimestamp") else at(values, "status", "phase") or "Pending"


def _claim(values: Values) -> str:
    claim = at(values, "spec", "claimRef")
    return f"{claim.get('namespace', '')}/{claim.get('name', '')}" if claim else ""


def _amounts(name: str, *, limits: bool) -> Column:
    """Return a column with the used amounts of a quota, either for its limits or for all other resources."""

    def read(values: Values) -> str:
        used, hard = (at(values, "status", part) or {} for part in ("used", "hard"))
        chosen = [resource for resource in sorted(hard) if resource.startswith("limits.") is limits]
        return ", ".join(f"{resource}: {used.get(resource, 0)}/{hard[resource]}" for resource in chosen)

    return text(name, read)


_CONNECT: Final = ("create", "get")
_PROXY: Final = ("create", "delete", "get", "patch", "update")

KINDS: Final = (
    Kind(
        "v1", "Namespace", "namespaces", ("ns",), False, core.Namespace, "namespace",
        default=defaults.default_namespace,
        validate=validation.validate_namespace,
        on_create=_new_namespace,
        selectable={"status.phase": lambda o: o.status.phase},
        subresources=(Subresource("finalize", ("update",)),),
        readers="view",
        table=Columns(("Name", "Status", "Age"), columns.namespace_row),
    ),
    Kind(
        "v1", "Node", "nodes", ("no",), False, core.Node, "node", prefix="minions", old_prefix="nodes",
        validate=validation.validate_node,
        validate_status=validation_status.validate_node_status,
        status_on_create=True,
        selectable={"spec.unschedulable": lambda o: str(o.spec.unschedulable).lower()},
        subresources=(Subresource("proxy", _PROXY, kind="NodeProxyOptions"),),
        table=Columns(
            (
                "Name", "Status", "Roles", "Age", "Version", "Internal-IP", "External-IP", "OS-Image",
                "Kernel-Version", "Container-Runtime",
            ),
            columns.node_row,
            wide=("Internal-IP", "External-IP", "OS-Image", "Kernel-Version", "Container-Runtime"),
        ),
    ),
    Kind(
        "v1", "Pod", "pods", ("po",), True, core.Pod, "pod", categories=("all",),
        default=defaults.default_pod,
        carry_over=_carry_over_pod,
        validate=validation_pod.validate_pod,
        validate_update=validation_pod.validate_pod_update,
        validate_status=validation_status.validate_pod_status,
        on_create=_new_pod,
        selectable={
            "spec.hostNetwork": lambda o: str(o.spec.hostNetwork).lower(),
            "spec.nodeName": lambda o: o.spec.nodeName,
            "spec.restartPolicy": lambda o: o.spec.restartPolicy,
            "spec.schedulerName": lambda o: o.spec.schedulerName,
            "spec.serviceAccountName": lambda o: o.spec.serviceAccountName,
            "status.nominatedNodeName": lambda o: o.status.nominatedNodeName,
            "status.phase": lambda o: o.status.phase,
            "status.podIP": lambda o: o.status.podIP,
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
            Subresource("proxy", _PROXY, kind="PodProxyOptions"),
        ),
        readers="view", writers="edit",
        table=Columns(
            ("Name", "Ready", "Status", "Restarts", "Age", "IP", "Node", "Nominated Node", "Readiness Gates"),
            columns.pod_row,
            wide=("IP", "Node", "Nominated Node", "Readiness Gates"),
        ),
    ),
    Kind(
        "v1", "Service", "services", ("svc",), True, core.Service, "service", categories=("all",),
        prefix="services/specs", old_prefix="services",
        default=defaults.default_service,
        carry_over=defaults.carry_over_service,
        validate=validation.validate_service,
        validate_update=validation.validate_service_update,
        ask_rules=validation.validate_new_addresses,
        selectable={"spec.clusterIP": lambda o: o.spec.clusterIP, "spec.type": lambda o: o.spec.type},
        subresources=(Subresource("proxy", _PROXY, kind="ServiceProxyOptions"),),
        readers="view", writers="edit",
        table=Columns(
            ("Name", "Type", "Cluster-IP", "External-IP", "Port(s)", "Age", "Selector"),
            columns.service_row,
            wide=("Selector",),
        ),
    ),
    Kind(
        "v1", "ConfigMap", "configmaps", ("cm",), True, core.ConfigMap, "config_map",
        validate=validation.validate_config_map,
        validate_update=validation.validate_config_map_update,
        readers="view", writers="edit",
        table=Columns(("Name", "Data", "Age"), columns.config_map_row),
    ),
    Kind(
        "v1", "Event", "events", ("ev",), True, core.Event, "event",
        default=defaults.default_event,
        validate=validation.validate_event,
        selectable={
            **_INVOLVED,
            "reason": lambda o: o.reason,
            "reportingComponent": lambda o: o.reportingComponent,
            "source": lambda o: o.source.component,
            "type": lambda o: o.type,
        },
        readers="view", writers="edit",
        table=Columns(
            (
                "Last Seen", "Type", "Reason", "Object", "Subobject", "Source", "Message", "First Seen", "Count",
                "Name",
            ),
            columns.event_row,
            wide=("Subobject", "Source", "First Seen", "Count", "Name"),
        ),
    ),
    Kind(
        "v1", "Endpoints", "endpoints", ("ep",), prefix="services/endpoints", old_prefix="endpoints",
        model=core.Endpoints,
        rules_read_json=True,
        fill=plain_defaults.endpoints,
        readers="view",
        columns=(text("Endpoints", _endpoints), AGE),
    ),
    Kind(
        "v1", "LimitRange", "limitranges", ("limits",),
        model=core.LimitRange,
        default=limit_rules.default_limit_range,
        validate=limit_rules.validate_limit_range,
        readers="view",
        columns=(CREATED,),
    ),
    Kind(
        "v1", "PersistentVolume", "persistentvolumes", ("pv",), False, with_status=True,
        model=core.PersistentVolume,
        rules_read_json=True,
        default=volume_rules.default_volume,
        validate=volume_rules.validate_volume,
        validate_update=volume_rules.validate_volume_update,
        on_create=volume_rules.new_volume,
        columns=(
            field("Capacity", "spec", "capacity", "storage"),
            text("Access Modes", lambda values: _modes(at(values, "spec", "accessModes"))),
            field("Reclaim Policy", "spec", "persistentVolumeReclaimPolicy"),
            text("Status", _phase),
            text("Claim", _claim),
            field("StorageClass", "spec", "storageClassName"),
            field("VolumeAttributesClass", "spec", "volumeAttributesClassName", absent="<unset>"),
            field("Reason", "status", "reason"),
            AGE,
            wide("VolumeMode", lambda values: at(values, "spec", "volumeMode") or "<unset>"),
        ),
    ),
    Kind(
        "v1", "PersistentVolumeClaim", "persistentvolumeclaims", ("pvc",), with_status=True,
        model=core.PersistentVolumeClaim,
        default=volume_rules.default_claim,
        validate=volume_rules.validate_claim,
        validate_update=volume_rules.validate_claim_update,
        on_create=volume_rules.new_claim,
        readers="view", writers="edit",
        columns=(
            text("Status", _phase),
            field("Volume", "spec", "volumeName"),
            field("Capacity", "status", "capacity", "storage"),
            text("Access Modes", lambda values: _modes(at(values, "status", "accessModes"))),
            field("StorageClass", "spec", "storageClassName"),
            field("VolumeAttributesClass", "spec", "volumeAttributesClassName", absent="<unset>"),
            AGE,
            wide("VolumeMode", lambda values: at(values, "spec", "volumeMode") or "<unset>"),
        ),
    ),
    Kind(
        "v1", "PodTemplate", "podtemplates",
        fill=plain_defaults.pod_template,
        template=("template",),
        acted_on=False,
        columns=(
            *(dataclasses.replace(column, priority=0) for column in containers("template", "spec")),
            text("Pod Labels", labels("template", "metadata", "labels")),
        ),
    ),
    Kind(
        "v1", "ReplicationController", "replicationcontrollers", ("rc",), with_status=True,
        scale=ScalePaths(selector=("spec", "selector")),
        categories=("all",), prefix="controllers", orphans_by_default=True,
        model=core.ReplicationController,
        default=replication_controller_rules.default_replication_controller,
        validate=replication_controller_rules.validate_replication_controller,
        selectable={"status.replicas": text_at("status", "replicas", absent="0")},
        template=("spec", "template"),
        readers="view", writers="edit",
        columns=(
            field("Desired", "spec", "replicas", absent=1, type="integer"),
            field("Current", "status", "replicas", absent=0, type="integer"),
            field("Ready", "status", "readyReplicas", absent=0, type="integer"),
            AGE,
            *containers(*TEMPLATE),
            wide("Selector", labels("spec", "selector")),
        ),
    ),
    Kind(
        "v1", "ResourceQuota", "resourcequotas", ("quota",), with_status=True,
        model=core.ResourceQuota,
        validate=quota_rules.validate_resource_quota,
        validate_update=quota_rules.validate_resource_quota_update,
        readers="view",
        columns=(_amounts("Request", limits=False), _amounts("Limit", limits=True), AGE),
    ),
    Kind(
        "v1", "Secret", "secrets",
        fill=plain_defaults.secret,
        default=secret.complete,
        carry_over=secret.carry_over,
        validate=secret.validate,
        validate_update=secret.validate_update,
        selectable={"type": text_at("type", absent="Opaque")},
        readers="edit", writers="edit",
        columns=(field("Type", "type", absent="Opaque"), count("Data", "data", type="string"), AGE),
    ),
    Kind(
        "v1", "ServiceAccount", "serviceaccounts", ("sa",),
        subresources=(Subresource("token", ("create",), "authentication.k8s.io/v1", "TokenRequest"),),
        readers="view", writers="edit",
        columns=(count("Secrets", "secrets", type="string"), AGE),
    ),
)  # fmt: skip
