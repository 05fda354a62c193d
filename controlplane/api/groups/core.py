"""Kinds of the core group, ``v1``, except those of ``core_pods``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from controlplane.api import columns
from controlplane.api.columns import Column, Columns, some_of
from controlplane.api.kind import PROXY_VERBS, Kind, Subresource
from controlplane.api.rules.core import (
    claim,
    config_map,
    endpoints,
    event,
    limit_range,
    namespace,
    node,
    persistent_volume,
    resource_quota,
    secret,
    service,
    service_account,
)
from controlplane.api.stored_columns import AGE, CREATED, Values, count, field, text, wide
from controlplane.kube.encoding.unstructured import text_at
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_name_label, check_path_segment
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = ["KINDS"]


_INVOLVED: Final[dict[str, Callable[[Any], str]]] = {
    f"involvedObject.{name}": lambda obj, name=name: str(getattr(obj.involvedObject, name))  # type: ignore[misc]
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
    found = at(values, "spec", "claimRef")
    return f"{found.get('namespace', '')}/{found.get('name', '')}" if found else ""


def _amounts(name: str, *, limits: bool) -> Column:
    """Return a column with the used amounts of a quota, either for its limits or for all other resources."""

    def read(values: Values) -> str:
        used, hard = (at(values, "status", part) or {} for part in ("used", "hard"))
        chosen = [resource for resource in sorted(hard) if resource.startswith("limits.") is limits]
        return ", ".join(f"{resource}: {used.get(resource, 0)}/{hard[resource]}" for resource in chosen)

    return text(name, read)


KINDS: Final = (
    Kind(
        *names_of("v1", "Namespace"),
        check_name=check_name_label,
        default=namespace.default_namespace,
        carry_over=namespace.carry_over_finalizers,
        on_create=namespace.prepare_new_namespace,
        on_status=namespace.prepare_namespace_status,
        validate_create=namespace.validate_new_namespace,
        validate_status=namespace.validate_namespace_status,
        returns_deleted=True,
        selectable={"status.phase": lambda o: o.status.phase},
        subresources=(Subresource("finalize", ("update",)),),
        readers="view",
        table=Columns(("Name", "Status", "Age"), columns.namespace_row),
    ),
    Kind(
        *names_of("v1", "Node"),
        default=node.default_node,
        on_create=node.prepare_new_node,
        on_update=node.prepare_node_update,
        on_status=node.prepare_node_status,
        validate=node.validate_node,
        validate_create=node.validate_new_node,
        validate_update=node.validate_node_update,
        validate_status=node.validate_node_status,
        validate_status_update=node.validate_node_status_update,
        warnings=node.node_warnings,
        prefix="minions", old_prefix="nodes",
        status_on_create=True,
        selectable={"spec.unschedulable": lambda o: str(o.spec.unschedulable).lower()},
        subresources=(Subresource("proxy", PROXY_VERBS, kind="NodeProxyOptions"),),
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
        *names_of("v1", "Service"),
        check_name=check_name_label,
        default=service.default_service,
        on_create=service.prepare_new_service,
        on_update=service.prepare_service_update,
        on_status=service.prepare_service_status,
        validate=service.validate_service,
        validate_update=service.validate_service_update,
        validate_status=service.validate_service_status,
        warnings=service.service_warnings,
        status_warnings=service.service_status_warnings,
        returns_deleted=True, creates_on_update=True,
        categories=("all",),
        prefix="services/specs", old_prefix="services",
        selectable={"spec.clusterIP": lambda o: o.spec.clusterIP, "spec.type": lambda o: o.spec.type},
        subresources=(Subresource("proxy", PROXY_VERBS, kind="ServiceProxyOptions"),),
        readers="view", writers="edit",
        table=Columns(
            ("Name", "Type", "Cluster-IP", "External-IP", "Port(s)", "Age", "Selector"),
            columns.service_row,
            wide=("Selector",),
        ),
    ),
    Kind(
        *names_of("v1", "ConfigMap"),
        validate=config_map.validate_config_map,
        validate_update=config_map.validate_config_map_update,
        readers="view", writers="edit",
        table=Columns(("Name", "Data", "Age"), columns.config_map_row),
    ),
    Kind(
        *names_of("v1", "Event"),
        check_name=check_path_segment,
        any_finalizers=True,
        validate=event.validate_event,
        creates_on_update=True,
        selectable={
            **_INVOLVED,
            "reason": lambda o: o.reason,
            "reportingComponent": lambda o: o.reportingComponent,
            "source": lambda o: o.source.component or o.reportingComponent,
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
        *names_of("v1", "Endpoints"),
        model=core.Endpoints,
        fill=endpoints.fill_endpoints,
        validate=endpoints.validate_endpoints,
        warnings=endpoints.endpoints_warnings,
        creates_on_update=True,
        deprecation="v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
        prefix="services/endpoints", old_prefix="endpoints",
        readers="view",
        columns=(text("Endpoints", _endpoints), AGE),
    ),
    Kind(
        *names_of("v1", "LimitRange"),
        model=core.LimitRange,
        default=limit_range.default_limit_range,
        validate=limit_range.validate_limit_range,
        creates_on_update=True,
        readers="view",
        columns=(CREATED,),
    ),
    Kind(
        *names_of("v1", "PersistentVolume"),
        model=core.PersistentVolume,
        default=persistent_volume.default_volume,
        on_create=persistent_volume.prepare_new_volume,
        on_status=persistent_volume.prepare_volume_status,
        set_times=persistent_volume.set_phase_time,
        validate=persistent_volume.validate_volume,
        validate_update=persistent_volume.validate_volume_update,
        warnings=persistent_volume.volume_warnings,
        returns_deleted=True,
        with_status=True,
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
        *names_of("v1", "PersistentVolumeClaim"),
        model=core.PersistentVolumeClaim,
        default=claim.default_claim,
        on_create=claim.prepare_new_claim,
        on_update=claim.prepare_claim_update,
        on_status=claim.prepare_claim_status,
        validate=claim.validate_claim,
        validate_update=claim.validate_claim_update,
        validate_status=claim.validate_claim_status,
        warnings=claim.claim_warnings,
        returns_deleted=True,
        with_status=True,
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
        *names_of("v1", "ResourceQuota"),
        model=core.ResourceQuota,
        default=resource_quota.default_resource_quota,
        on_status=resource_quota.prepare_resource_quota_status,
        validate=resource_quota.validate_resource_quota,
        validate_update=resource_quota.validate_resource_quota_update,
        validate_status=resource_quota.validate_resource_quota_status,
        returns_deleted=True,
        with_status=True,
        readers="view",
        columns=(_amounts("Request", limits=False), _amounts("Limit", limits=True), AGE),
    ),
    Kind(
        *names_of("v1", "Secret"),
        model=core.Secret,
        fill=secret.fill_secret,
        default=secret.default_secret,
        validate=secret.validate_secret,
        validate_update=secret.validate_secret_update,
        warnings=secret.secret_warnings,
        selectable={"type": text_at("type", absent="Opaque")},
        readers="edit", writers="edit",
        columns=(field("Type", "type", absent="Opaque"), count("Data", "data", type="string"), AGE),
    ),
    Kind(
        *names_of("v1", "ServiceAccount"),
        model=core.ServiceAccount,
        on_create=service_account.prepare_service_account,
        on_update=service_account.prepare_service_account,
        warnings=service_account.service_account_warnings,
        returns_deleted=True,
        subresources=(Subresource("token", ("create",), "authentication.k8s.io/v1", "TokenRequest"),),
        readers="view", writers="edit",
        columns=(count("Secrets", "secrets", type="string"), AGE),
    ),
)  # fmt: skip
