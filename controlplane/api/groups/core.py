"""Kinds of the core group, ``v1``, except those of ``core_pods``."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

from controlplane.api import columns
from controlplane.api.columns import AGE, CREATED, NAME, Column, ago, count, field, some_of, wide
from controlplane.api.kind import PROXY_VERBS, Kind, Subresource, text_fields
from controlplane.api.rules.addresses import load_balancer_warnings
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
from controlplane.kube.kinds import names_of
from controlplane.kube.names import check_name_label, check_path_segment
from controlplane.pb.k8s import core_v1_pb2 as core

__all__ = ["KINDS", "REFERENCE_FIELDS"]


#: The fields of the object that an Event is about, by which Events can be selected.
REFERENCE_FIELDS: Final = ("kind", "namespace", "name", "uid", "apiVersion", "resourceVersion", "fieldPath")


def _endpoints(obj: core.Endpoints) -> str:
    found = []
    for subset in obj.subsets:
        hosts = [address.ip for address in subset.addresses]
        with_ports = [f"{f'[{ip}]' if ':' in ip else ip}:{port.port}" for port in subset.ports for ip in hosts]
        found += with_ports or hosts
    return some_of(found) or "<none>"


_MODES: Final = {
    "ReadOnlyMany": "ROX", "ReadWriteMany": "RWX", "ReadWriteOnce": "RWO", "ReadWriteOncePod": "RWOP",
}  # fmt: skip


def _modes(said: Iterable[str]) -> str:
    return ",".join(_MODES.get(mode, mode) for mode in said)


def _storage(capacity: Any) -> str:
    return str(capacity["storage"].string) if "storage" in capacity else ""


def _phase(obj: Any) -> str:
    return "Terminating" if obj.metadata.HasField("deletionTimestamp") else obj.status.phase or "Pending"


def _claim(obj: core.PersistentVolume) -> str:
    return f"{obj.spec.claimRef.namespace}/{obj.spec.claimRef.name}" if obj.spec.HasField("claimRef") else ""


def _amounts(name: str, *, limits: bool) -> Column:
    """Return a column with the used amounts of a quota, either for its limits or for all other resources."""

    def read(obj: core.ResourceQuota) -> str:
        used, hard = ({key: one.string for key, one in part.items()} for part in (obj.status.used, obj.status.hard))
        chosen = [resource for resource in sorted(hard) if resource.startswith("limits.") is limits]
        return ", ".join(f"{resource}: {used.get(resource, 0)}/{hard[resource]}" for resource in chosen)

    return Column(name, read)


#: Prefix of the labels that name a node's roles.
_ROLE: Final = "node-role.kubernetes.io/"


def _roles(obj: core.Node) -> str:
    roles = {label.removeprefix(_ROLE) for label in obj.metadata.labels if label.startswith(_ROLE)}
    roles.add(obj.metadata.labels.get("kubernetes.io/role", ""))
    return ",".join(sorted(roles - {""})) or "<none>"


def _address(name: str, type: str) -> Column:
    return wide(name, lambda o: {one.type: one.address for one in o.status.addresses}.get(type, "<none>"))


def _external(obj: core.Service) -> str:
    if obj.spec.type == "ExternalName":
        return obj.spec.externalName
    given = [*(i.ip or i.hostname for i in obj.status.loadBalancer.ingress), *obj.spec.externalIPs]
    return ",".join(given) or ("<pending>" if obj.spec.type == "LoadBalancer" else "<none>")


def _ports(obj: core.Service) -> str:
    ports = [f"{p.port}{f':{p.nodePort}' if p.nodePort else ''}/{p.protocol or 'TCP'}" for p in obj.spec.ports]
    return ",".join(ports) or "<none>"


def _first_seen_s(obj: core.Event) -> int:
    return obj.firstTimestamp.seconds or obj.eventTime.seconds or obj.metadata.creationTimestamp.seconds


def _last_seen_s(obj: core.Event) -> int:
    if obj.HasField("series"):
        return obj.series.lastObservedTime.seconds
    return obj.lastTimestamp.seconds or _first_seen_s(obj)


def _source(obj: core.Event) -> str:
    parts = obj.source.component or obj.reportingComponent, obj.source.host or obj.reportingInstance
    return ", ".join(filter(None, parts))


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
        selectable=text_fields("status.phase"),
        subresources=(Subresource("finalize", ("update",)),),
        readers="view",
        columns=(Column("Status", lambda o: o.status.phase or "Active"), AGE),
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
        columns=(
            Column("Status", columns.node_status),
            Column("Roles", _roles),
            AGE,
            Column("Version", lambda o: o.status.nodeInfo.kubeletVersion),
            _address("Internal-IP", "InternalIP"),
            _address("External-IP", "ExternalIP"),
            wide("OS-Image", lambda o: o.status.nodeInfo.osImage or "<unknown>"),
            wide("Kernel-Version", lambda o: o.status.nodeInfo.kernelVersion or "<unknown>"),
            wide("Container-Runtime", lambda o: o.status.nodeInfo.containerRuntimeVersion or "<unknown>"),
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
        status_warnings=load_balancer_warnings,
        returns_deleted=True, creates_on_update=True,
        categories=("all",),
        prefix="services/specs", old_prefix="services",
        selectable=text_fields("spec.clusterIP", "spec.type"),
        subresources=(Subresource("proxy", PROXY_VERBS, kind="ServiceProxyOptions"),),
        readers="view", writers="edit",
        columns=(
            Column("Type", lambda o: o.spec.type or "ClusterIP"),
            Column("Cluster-IP", lambda o: o.spec.clusterIP or "<none>"),
            Column("External-IP", _external),
            Column("Port(s)", _ports),
            AGE,
            wide("Selector", lambda o: columns.selector_text(o.spec.selector)),
        ),
    ),
    Kind(
        *names_of("v1", "ConfigMap"),
        validate=config_map.validate_config_map,
        validate_update=config_map.validate_config_map_update,
        readers="view", writers="edit",
        columns=(Column("Data", lambda o: len(o.data) + len(o.binaryData)), AGE),
    ),
    Kind(
        *names_of("v1", "Event"),
        check_name=check_path_segment,
        any_finalizers=True,
        validate=event.validate_event,
        creates_on_update=True,
        selectable={
            **text_fields(*(f"involvedObject.{name}" for name in REFERENCE_FIELDS), "reason", "reportingComponent"),
            "source": lambda o: o.source.component or o.reportingComponent,
            "type": lambda o: o.type,
        },
        readers="view", writers="edit",
        columns=(
            Column("Last Seen", lambda o: ago(_last_seen_s(o))),
            Column("Type", lambda o: o.type),
            Column("Reason", lambda o: o.reason),
            Column("Object", lambda o: "/".join(filter(None, (o.involvedObject.kind.lower(), o.involvedObject.name)))),
            wide("Subobject", lambda o: o.involvedObject.fieldPath),
            wide("Source", _source),
            Column("Message", lambda o: " ".join(o.message.split())),
            wide("First Seen", lambda o: ago(_first_seen_s(o))),
            wide("Count", lambda o: o.series.count if o.HasField("series") else o.count or 1),
            replace(NAME, priority=1),
        ),
    ),
    Kind(
        *names_of("v1", "Endpoints"),
        fill=endpoints.fill_endpoints,
        validate=endpoints.validate_endpoints,
        warnings=endpoints.endpoints_warnings,
        creates_on_update=True,
        deprecation="v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice",
        prefix="services/endpoints", old_prefix="endpoints",
        readers="view",
        columns=(Column("Endpoints", _endpoints), AGE),
    ),
    Kind(
        *names_of("v1", "LimitRange"),
        default=limit_range.default_limit_range,
        validate=limit_range.validate_limit_range,
        creates_on_update=True,
        readers="view",
        columns=(CREATED,),
    ),
    Kind(
        *names_of("v1", "PersistentVolume"),
        default=persistent_volume.default_volume,
        on_create=persistent_volume.prepare_new_volume,
        on_status=persistent_volume.prepare_volume_status,
        set_times=persistent_volume.set_phase_time,
        validate=persistent_volume.validate_volume,
        validate_update=persistent_volume.validate_volume_update,
        warnings=persistent_volume.volume_warnings,
        returns_deleted=True,
        columns=(
            Column("Capacity", lambda o: _storage(o.spec.capacity)),
            Column("Access Modes", lambda o: _modes(o.spec.accessModes)),
            field("Reclaim Policy", "spec", "persistentVolumeReclaimPolicy"),
            Column("Status", _phase),
            Column("Claim", _claim),
            field("StorageClass", "spec", "storageClassName"),
            field("VolumeAttributesClass", "spec", "volumeAttributesClassName", absent="<unset>"),
            field("Reason", "status", "reason"),
            AGE,
            wide("VolumeMode", lambda o: o.spec.volumeMode or "<unset>"),
        ),
    ),
    Kind(
        *names_of("v1", "PersistentVolumeClaim"),
        default=claim.default_claim,
        on_create=claim.prepare_new_claim,
        on_update=claim.prepare_claim_update,
        on_status=claim.prepare_claim_status,
        validate=claim.validate_claim,
        validate_update=claim.validate_claim_update,
        validate_status=claim.validate_claim_status,
        warnings=claim.claim_warnings,
        returns_deleted=True,
        readers="view", writers="edit",
        columns=(
            Column("Status", _phase),
            field("Volume", "spec", "volumeName"),
            Column("Capacity", lambda o: _storage(o.status.capacity)),
            Column("Access Modes", lambda o: _modes(o.status.accessModes)),
            field("StorageClass", "spec", "storageClassName"),
            field("VolumeAttributesClass", "spec", "volumeAttributesClassName", absent="<unset>"),
            AGE,
            wide("VolumeMode", lambda o: o.spec.volumeMode or "<unset>"),
        ),
    ),
    Kind(
        *names_of("v1", "ResourceQuota"),
        default=resource_quota.default_resource_quota,
        on_status=resource_quota.prepare_resource_quota_status,
        validate=resource_quota.validate_resource_quota,
        validate_update=resource_quota.validate_resource_quota_update,
        validate_status=resource_quota.validate_resource_quota_status,
        returns_deleted=True,
        readers="view",
        columns=(_amounts("Request", limits=False), _amounts("Limit", limits=True), AGE),
    ),
    Kind(
        *names_of("v1", "Secret"),
        default=secret.default_secret,
        validate=secret.validate_secret,
        validate_update=secret.validate_secret_update,
        warnings=secret.secret_warnings,
        selectable={"type": lambda o: o.type or "Opaque"},
        readers="edit", writers="edit",
        columns=(field("Type", "type", absent="Opaque"), count("Data", "data", type="string"), AGE),
    ),
    Kind(
        *names_of("v1", "ServiceAccount"),
        on_create=service_account.prepare_service_account,
        on_update=service_account.prepare_service_account,
        warnings=service_account.service_account_warnings,
        returns_deleted=True,
        subresources=(Subresource("token", ("create",), "authentication.k8s.io/v1", "TokenRequest"),),
        readers="view", writers="edit",
        columns=(count("Secrets", "secrets", type="string"), AGE),
    ),
)  # fmt: skip
