"""Kinds of the core group, ``v1``, except those of ``core_pods``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from controlplane.api import columns
from controlplane.api.columns import Column, Columns, some_of
from controlplane.api.kind import PROXY_VERBS, Kind, Subresource
from controlplane.api.rules.core import config_map, secret
from controlplane.api.rules.core import endpoints as endpoints_rules
from controlplane.api.rules.core import event as event_rules
from controlplane.api.rules.core import limit_range as limit_rules
from controlplane.api.rules.core import namespace as namespace_rules
from controlplane.api.rules.core import node as node_rules
from controlplane.api.rules.core import resource_quota as quota_rules
from controlplane.api.rules.core import service as service_rules
from controlplane.api.rules.core import volumes as volume_rules
from controlplane.api.stored_columns import AGE, CREATED, Values, count, field, text, wide
from controlplane.kube import volumes
from controlplane.kube.encoding.unstructured import text_at
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_name_label
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = ["KINDS"]


def _new_namespace(namespace: core.Namespace) -> None:
    namespace.status.phase = "Active"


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


KINDS: Final = (
    Kind(
        *names_of("v1", "Namespace"),
        returns_deleted=True, check_name=check_name_label,
        default=namespace_rules.default_namespace,
        validate=namespace_rules.validate_namespace,
        on_create=_new_namespace,
        selectable={"status.phase": lambda o: o.status.phase},
        subresources=(Subresource("finalize", ("update",)),),
        readers="view",
        table=Columns(("Name", "Status", "Age"), columns.namespace_row),
    ),
    Kind(
        *names_of("v1", "Node"),
        prefix="minions", old_prefix="nodes",
        validate=node_rules.validate_node,
        validate_status=node_rules.validate_node_status,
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
        returns_deleted=True, creates_on_update=True,
        categories=("all",),
        prefix="services/specs", old_prefix="services",
        default=service_rules.default_service,
        carry_over=service_rules.carry_over_service,
        validate=service_rules.validate_service,
        validate_update=service_rules.validate_service_update,
        ask_rules=service_rules.validate_new_addresses,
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
        creates_on_update=True,
        default=event_rules.default_event,
        validate=event_rules.validate_event,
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
        *names_of("v1", "Endpoints"),
        creates_on_update=True,
        prefix="services/endpoints", old_prefix="endpoints",
        model=core.Endpoints,
        rules_read_json=True,
        fill=endpoints_rules.fill_endpoints,
        readers="view",
        columns=(text("Endpoints", _endpoints), AGE),
    ),
    Kind(
        *names_of("v1", "LimitRange"),
        creates_on_update=True,
        model=core.LimitRange,
        default=limit_rules.default_limit_range,
        validate=limit_rules.validate_limit_range,
        readers="view",
        columns=(CREATED,),
    ),
    Kind(
        *names_of("v1", "PersistentVolume"),
        returns_deleted=True,
        with_status=True,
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
        *names_of("v1", "PersistentVolumeClaim"),
        returns_deleted=True,
        with_status=True,
        model=core.PersistentVolumeClaim,
        default=volumes.default_claim,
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
        *names_of("v1", "ResourceQuota"),
        returns_deleted=True,
        with_status=True,
        model=core.ResourceQuota,
        validate=quota_rules.validate_resource_quota,
        validate_update=quota_rules.validate_resource_quota_update,
        readers="view",
        columns=(_amounts("Request", limits=False), _amounts("Limit", limits=True), AGE),
    ),
    Kind(
        *names_of("v1", "Secret"),
        fill=secret.fill_secret,
        default=secret.complete,
        carry_over=secret.carry_over,
        validate=secret.validate,
        validate_update=secret.validate_update,
        selectable={"type": text_at("type", absent="Opaque")},
        readers="edit", writers="edit",
        columns=(field("Type", "type", absent="Opaque"), count("Data", "data", type="string"), AGE),
    ),
    Kind(
        *names_of("v1", "ServiceAccount"),
        returns_deleted=True,
        subresources=(Subresource("token", ("create",), "authentication.k8s.io/v1", "TokenRequest"),),
        readers="view", writers="edit",
        columns=(count("Secrets", "secrets", type="string"), AGE),
    ),
)  # fmt: skip
