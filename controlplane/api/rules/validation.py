"""Validate objects of all typed kinds except pods (see ``validation_pod``). This module does no I/O and reads no clock.

Every function adds its errors to a :class:`FieldErrors`. Each error names the field and says what is allowed. The
``*_update`` functions also get the stored object, and refuse changes of immutable fields.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Any, Final

from controlplane.api.errors import FieldCause
from controlplane.api.field_errors import FieldErrors
from controlplane.api.rules.defaults import externally_accessible, has_health_check
from controlplane.api.rules.names import (
    check_config_key,
    check_label_key,
    check_label_value,
    check_name_label,
    check_name_subdomain,
    check_port_name,
)
from controlplane.api.rules.validation_pod import forgive_stored, validate_pod_template
from controlplane.api.rules.validation_served import is_made_by_controller
from controlplane.base.limits import ANNOTATIONS_BYTES_MAX, MIB
from controlplane.pb.k8s.apps_v1_pb2 import Deployment, ReplicaSet
from controlplane.pb.k8s.core_v1_pb2 import ConfigMap, Event, Namespace, Node, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.k8s.intstr_pb2 import IntOrString
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector, LabelSelectorRequirement, ObjectMeta

__all__ = [
    "int_or_percent",
    "selector_matches_labels",
    "validate_config_map",
    "validate_config_map_update",
    "validate_deployment",
    "validate_deployment_update",
    "validate_endpoint_slice",
    "validate_endpoint_slice_update",
    "validate_event",
    "validate_label_selector",
    "validate_meta",
    "validate_namespace",
    "validate_new_addresses",
    "validate_node",
    "validate_replica_set",
    "validate_replica_set_update",
    "validate_selected_template",
    "validate_service",
    "validate_service_update",
]

_OPERATORS: Final = ("In", "NotIn", "Exists", "DoesNotExist")
_PROTOCOLS: Final = ("TCP", "UDP", "SCTP")
_LINK_LOCAL_MULTICAST: Final = ipaddress.IPv4Network("224.0.0.0/24")
_TAINT_EFFECTS: Final = ("NoSchedule", "PreferNoSchedule", "NoExecute")


# -- metadata -------------------------------------------------------------------------------------------------------


def validate_meta(meta: ObjectMeta, faults: FieldErrors, path: str = "metadata") -> None:
    """Validate labels, annotations, owners and finalizers. The rules for names depend on the kind."""
    validate_labels(meta.labels, f"{path}.labels", faults)
    size = 0
    for key, value in meta.annotations.items():
        faults.check(f"{path}.annotations", key, check_label_key(key.lower()))
        size += len(key) + len(value)
    if size > ANNOTATIONS_BYTES_MAX:
        faults.invalid(f"{path}.annotations", f"{size} bytes", f"must have at most {ANNOTATIONS_BYTES_MAX} bytes")
    controllers = 0
    for index, owner in enumerate(meta.ownerReferences):
        at = f"{path}.ownerReferences[{index}]"
        for name in ("apiVersion", "kind", "name", "uid"):
            if not getattr(owner, name):
                faults.required(f"{at}.{name}")
        controllers += owner.controller
    if controllers > 1:
        faults.invalid(f"{path}.ownerReferences", f"{controllers} controllers", "only one owner may be the controller")
    for index, finalizer in enumerate(meta.finalizers):
        faults.check(f"{path}.finalizers[{index}]", finalizer, check_label_key(finalizer))


def validate_labels(labels: Mapping[str, str], path: str, faults: FieldErrors) -> None:
    for key, value in labels.items():
        faults.check(path, key, check_label_key(key))
        faults.check(f"{path}.{key}", value, check_label_value(value))


def validate_label_selector(selector: LabelSelector, path: str, faults: FieldErrors) -> None:
    validate_labels(selector.matchLabels, f"{path}.matchLabels", faults)
    for index, requirement in enumerate(selector.matchExpressions):
        at = f"{path}.matchExpressions[{index}]"
        faults.check(f"{at}.key", requirement.key, check_label_key(requirement.key))
        if requirement.operator not in _OPERATORS:
            faults.invalid(f"{at}.operator", requirement.operator, "not a valid selector operator")
        if requirement.operator in ("In", "NotIn") and not requirement.values:
            faults.required(f"{at}.values", "must be specified when `operator` is 'In' or 'NotIn'")
        if requirement.operator in ("Exists", "DoesNotExist") and requirement.values:
            faults.forbidden(f"{at}.values", "may not be specified when `operator` is 'Exists' or 'DoesNotExist'")
        for number, value in enumerate(requirement.values):
            faults.check(f"{at}.values[{number}]", value, check_label_value(value))


def selector_matches_labels(selector: LabelSelector, labels: Mapping[str, str]) -> bool:
    """Whether the labels meet all requirements of the selector. An empty selector matches everything."""
    return all(labels.get(key) == value for key, value in selector.matchLabels.items()) and all(
        _holds(requirement, labels.get(requirement.key)) for requirement in selector.matchExpressions
    )


def _holds(requirement: LabelSelectorRequirement, value: str | None) -> bool:
    match requirement.operator:
        case "In":
            return value is not None and value in requirement.values
        case "NotIn":
            return value is None or value not in requirement.values
        case "Exists":
            return value is not None
        case "DoesNotExist":
            return value is None
    return False  # an unknown operator, which a client wrote directly to the store


# -- cluster-scoped kinds -------------------------------------------------------------------------------------------


def validate_namespace(namespace: Namespace, faults: FieldErrors) -> None:
    """Validate a namespace. Its name must be a DNS label, because it becomes part of DNS names."""
    faults.check("metadata.name", namespace.metadata.name, check_name_label(namespace.metadata.name))
    for index, finalizer in enumerate(namespace.spec.finalizers):
        faults.check(f"spec.finalizers[{index}]", finalizer, check_label_key(finalizer))


def validate_node(node: Node, faults: FieldErrors) -> None:
    faults.check("metadata.name", node.metadata.name, check_name_subdomain(node.metadata.name))
    seen: set[tuple[str, str]] = set()
    for index, taint in enumerate(node.spec.taints):
        at = f"spec.taints[{index}]"
        faults.check(f"{at}.key", taint.key, check_label_key(taint.key))
        faults.check(f"{at}.value", taint.value, check_label_value(taint.value))
        faults.one_of(f"{at}.effect", taint.effect, _TAINT_EFFECTS)
        if (taint.key, taint.effect) in seen:
            faults.duplicate(at, f"{taint.key}:{taint.effect}")
        seen.add((taint.key, taint.effect))
    for at, cidr in (
        ("spec.podCIDR", node.spec.podCIDR),
        *((f"spec.podCIDRs[{i}]", c) for i, c in enumerate(node.spec.podCIDRs)),
    ):
        if cidr:
            _check_cidr(cidr, at, faults)


# -- workloads ------------------------------------------------------------------------------------------------------


def validate_deployment(deployment: Deployment, faults: FieldErrors) -> None:
    spec = deployment.spec
    faults.check("metadata.name", deployment.metadata.name, check_name_subdomain(deployment.metadata.name))
    _validate_replicated(spec, faults, served=True)
    for name in ("minReadySeconds", "revisionHistoryLimit", "progressDeadlineSeconds"):
        faults.at_least(f"spec.{name}", getattr(spec, name), 0)
    if spec.HasField("progressDeadlineSeconds") and spec.progressDeadlineSeconds <= spec.minReadySeconds:
        faults.invalid(
            "spec.progressDeadlineSeconds", spec.progressDeadlineSeconds, "must be greater than minReadySeconds"
        )
    strategy = spec.strategy
    faults.one_of("spec.strategy.type", strategy.type, ("Recreate", "RollingUpdate"))
    if strategy.type == "Recreate" and strategy.HasField("rollingUpdate"):
        faults.forbidden("spec.strategy.rollingUpdate", "may not be specified when strategy `type` is 'Recreate'")
    if strategy.type == "RollingUpdate":
        rolling = strategy.rollingUpdate
        unavailable = int_or_percent(rolling.maxUnavailable, "spec.strategy.rollingUpdate.maxUnavailable", faults)
        surge = int_or_percent(rolling.maxSurge, "spec.strategy.rollingUpdate.maxSurge", faults)
        if unavailable == 0 and surge == 0:
            faults.invalid("spec.strategy.rollingUpdate.maxUnavailable", 0, "may not be 0 when `maxSurge` is 0")
        if rolling.maxUnavailable.type == 1 and unavailable > 100:
            faults.invalid(
                "spec.strategy.rollingUpdate.maxUnavailable",
                rolling.maxUnavailable.strVal,
                "must not be greater than 100%",
            )


def validate_deployment_update(new: Deployment, old: Deployment, faults: FieldErrors) -> None:
    """The selector is immutable, because it determines which pods belong to the Deployment."""
    forgive_stored(faults, lambda before: validate_deployment(old, before))
    _immutable("spec.selector", new.spec.selector, old.spec.selector, faults)


def validate_replica_set(replica_set: ReplicaSet, faults: FieldErrors) -> None:
    faults.check("metadata.name", replica_set.metadata.name, check_name_subdomain(replica_set.metadata.name))
    faults.at_least("spec.minReadySeconds", replica_set.spec.minReadySeconds, 0)
    _validate_replicated(replica_set.spec, faults, served=not is_made_by_controller(replica_set.metadata))


def validate_replica_set_update(new: ReplicaSet, old: ReplicaSet, faults: FieldErrors) -> None:
    """The selector is immutable."""
    forgive_stored(faults, lambda before: validate_replica_set(old, before))
    _immutable("spec.selector", new.spec.selector, old.spec.selector, faults)


def _validate_replicated(spec: Any, faults: FieldErrors, *, served: bool) -> None:
    faults.at_least("spec.replicas", spec.replicas, 0)
    validate_selected_template(spec, faults, served=served)


def validate_selected_template(spec: Any, faults: FieldErrors, *, served: bool = True) -> None:
    """Validate the selector and the pod template of a workload whose pods run forever. The selector must match the
    template."""
    if not spec.HasField("selector"):
        faults.required("spec.selector")
    elif not spec.selector.matchLabels and not spec.selector.matchExpressions:
        faults.invalid("spec.selector", "", "empty selector is invalid: give matchLabels or matchExpressions")
    else:
        validate_label_selector(spec.selector, "spec.selector", faults)
        if not selector_matches_labels(spec.selector, spec.template.metadata.labels):
            faults.invalid(
                "spec.template.metadata.labels",
                dict(spec.template.metadata.labels),
                "`selector` does not match template `labels`",
            )
    validate_meta(spec.template.metadata, faults, "spec.template.metadata")
    validate_pod_template(spec.template.spec, "spec.template.spec", faults, served=served)


def int_or_percent(value: IntOrString, path: str, faults: FieldErrors) -> int:
    """The number in a count or percentage, for comparisons with 0 and 100. Adds an error if the value is neither."""
    if value.type == 0:
        faults.at_least(path, value.intVal, 0)
        return value.intVal
    digits = value.strVal.removesuffix("%")
    if not value.strVal.endswith("%") or not (digits.isascii() and digits.isdigit()):
        faults.invalid(path, value.strVal, "a valid percent string must be digits followed by '%' (e.g. '25%')")
        return -1
    return int(digits[:9])


# -- services and endpoints -----------------------------------------------------------------------------------------


def validate_service(service: Service, faults: FieldErrors) -> None:
    spec = service.spec
    faults.check("metadata.name", service.metadata.name, check_name_label(service.metadata.name))
    faults.one_of("spec.type", spec.type, ("ClusterIP", "NodePort", "LoadBalancer", "ExternalName"))
    faults.one_of("spec.sessionAffinity", spec.sessionAffinity, ("ClientIP", "None"))
    if spec.sessionAffinity == "ClientIP":
        path = "spec.sessionAffinityConfig.clientIP.timeoutSeconds"
        faults.between(path, spec.sessionAffinityConfig.clientIP.timeoutSeconds, 1, 86_400)
    validate_labels(spec.selector, "spec.selector", faults)
    headless = spec.clusterIP == "None"
    if spec.type == "ExternalName":
        faults.check(
            "spec.externalName", spec.externalName, check_name_subdomain(spec.externalName.rstrip(".").lower())
        )
        if spec.clusterIP:
            faults.forbidden("spec.clusterIP", "may not be set for ExternalName services")
    elif not spec.ports and not headless:
        faults.required("spec.ports")
    if headless and spec.type in ("NodePort", "LoadBalancer"):
        faults.invalid("spec.clusterIP", "None", f"may not be set to 'None' for {spec.type} services")
    elif spec.clusterIP and not headless:
        _check_ip(spec.clusterIP, "spec.clusterIP", faults)
    if spec.clusterIPs and (len(spec.clusterIPs) > 1 or spec.clusterIPs[0] != spec.clusterIP):
        faults.invalid(
            "spec.clusterIPs",
            ", ".join(spec.clusterIPs),
            "must be exactly [spec.clusterIP]: services here have one address",
        )
    if spec.internalTrafficPolicy:
        faults.one_of("spec.internalTrafficPolicy", spec.internalTrafficPolicy, ("Cluster", "Local"))
    for index, address in enumerate(spec.externalIPs):
        _check_ip(address, f"spec.externalIPs[{index}]", faults)
    if spec.trafficDistribution:
        near = ("PreferClose", "PreferSameNode", "PreferSameZone")
        faults.one_of("spec.trafficDistribution", spec.trafficDistribution, near)
    _validate_outside(service, faults)
    _validate_service_ports(service, faults)


def validate_new_addresses(new: Service, old: Service | None, faults: FieldErrors) -> None:
    """Refuse external IPs that have a special meaning on every machine, such as loopback addresses. Addresses that an
    earlier release stored are accepted."""
    stored = set() if old is None else set(old.spec.externalIPs)
    for index, text in enumerate(new.spec.externalIPs):
        try:
            address = ipaddress.IPv4Address(text)
        except ValueError:
            continue  # :func:`validate_service` reports this
        if text not in stored:
            faults.check(f"spec.externalIPs[{index}]", text, _special(address))


def _special(address: ipaddress.IPv4Address) -> str | None:
    if address.is_unspecified:
        return f"may not be unspecified ({address})"
    if address.is_loopback:
        return "may not be in the loopback range (127.0.0.0/8, ::1/128)"
    if address.is_link_local:
        return "may not be in the link-local range (169.254.0.0/16, fe80::/10)"
    if address in _LINK_LOCAL_MULTICAST:
        return "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)"
    return "may not be in the multicast range (224.0.0.0/4, ff00::/8)" if address.is_multicast else None


def _validate_outside(service: Service, faults: FieldErrors) -> None:
    """Validate the fields for clients outside the cluster."""
    spec = service.spec
    if spec.externalTrafficPolicy:
        at = "spec.externalTrafficPolicy"
        if externally_accessible(service):
            faults.one_of(at, spec.externalTrafficPolicy, ("Cluster", "Local"))
        else:
            faults.invalid(at, spec.externalTrafficPolicy, "may only be set for externally-accessible services")
    if spec.healthCheckNodePort and not has_health_check(service):
        why = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'"
        faults.invalid("spec.healthCheckNodePort", spec.healthCheckNodePort, why)
    if spec.type != "LoadBalancer":
        for name in ("loadBalancerSourceRanges", "allocateLoadBalancerNodePorts", "loadBalancerClass"):
            if any(field.name == name for field, _ in spec.ListFields()):
                faults.forbidden(f"spec.{name}", "may only be used when `type` is 'LoadBalancer'")
    for index, network in enumerate(spec.loadBalancerSourceRanges):
        _check_cidr(network.strip(), f"spec.loadBalancerSourceRanges[{index}]", faults, host_bits=True)


def _validate_service_ports(service: Service, faults: FieldErrors) -> None:
    names: set[str] = set()
    numbers: set[tuple[str, int]] = set()
    for index, port in enumerate(service.spec.ports):
        at = f"spec.ports[{index}]"
        if not port.name and len(service.spec.ports) > 1:
            faults.required(f"{at}.name", "services with several ports must name each")
        elif port.name:
            faults.check(f"{at}.name", port.name, check_name_label(port.name))
            if port.name in names:
                faults.duplicate(f"{at}.name", port.name)
            names.add(port.name)
        faults.between(f"{at}.port", port.port, 1, 65_535)
        faults.one_of(f"{at}.protocol", port.protocol, _PROTOCOLS)
        if port.targetPort.type == 1:
            faults.check(f"{at}.targetPort", port.targetPort.strVal, check_port_name(port.targetPort.strVal))
        else:
            faults.between(f"{at}.targetPort", port.targetPort.intVal, 1, 65_535)
        if port.nodePort:
            faults.between(f"{at}.nodePort", port.nodePort, 1, 65_535)
            if service.spec.type not in ("NodePort", "LoadBalancer"):
                faults.forbidden(f"{at}.nodePort", f"may not be used when `type` is '{service.spec.type}'")
        if (port.protocol, port.port) in numbers:
            faults.duplicate(at, f"{port.protocol}/{port.port}")
        numbers.add((port.protocol, port.port))


def validate_service_update(new: Service, old: Service, faults: FieldErrors) -> None:
    """The cluster IP is immutable, unless the type changes to or from ExternalName. The load balancer class and the
    health check port are immutable while the Service still needs them."""
    if "ExternalName" not in (new.spec.type, old.spec.type) and old.spec.clusterIP:
        _immutable("spec.clusterIP", new.spec.clusterIP, old.spec.clusterIP, faults)
    if new.spec.type == old.spec.type == "LoadBalancer":
        _immutable("spec.loadBalancerClass", new.spec.loadBalancerClass, old.spec.loadBalancerClass, faults)
    if has_health_check(new) and old.spec.healthCheckNodePort:
        at = "spec.healthCheckNodePort"
        _immutable(at, new.spec.healthCheckNodePort, old.spec.healthCheckNodePort, faults)


def validate_endpoint_slice(endpoint_slice: EndpointSlice, faults: FieldErrors) -> None:
    faults.check("metadata.name", endpoint_slice.metadata.name, check_name_subdomain(endpoint_slice.metadata.name))
    faults.one_of("addressType", endpoint_slice.addressType, ("IPv4", "IPv6", "FQDN"))
    if len(endpoint_slice.endpoints) > 1000:
        faults.invalid("endpoints", f"{len(endpoint_slice.endpoints)} endpoints", "must have at most 1000 items")
    for index, endpoint in enumerate(endpoint_slice.endpoints):
        at = f"endpoints[{index}]"
        if not 1 <= len(endpoint.addresses) <= 100:
            faults.invalid(f"{at}.addresses", f"{len(endpoint.addresses)} addresses", "must have 1 to 100 items")
        for number, address in enumerate(endpoint.addresses):
            where = f"{at}.addresses[{number}]"
            if endpoint_slice.addressType == "FQDN":
                faults.check(where, address, check_name_subdomain(address))
            else:
                _check_ip(address, where, faults, version=6 if endpoint_slice.addressType == "IPv6" else 4)
        if endpoint.nodeName:
            faults.check(f"{at}.nodeName", endpoint.nodeName, check_name_subdomain(endpoint.nodeName))
    names: set[str] = set()
    for index, port in enumerate(endpoint_slice.ports):
        at = f"ports[{index}]"
        if port.name in names:
            faults.duplicate(f"{at}.name", port.name)
        names.add(port.name)
        if port.name:
            faults.check(f"{at}.name", port.name, check_name_label(port.name))
        faults.one_of(f"{at}.protocol", port.protocol, _PROTOCOLS)
        if port.HasField("port"):
            faults.between(f"{at}.port", port.port, 1, 65_535)


def validate_endpoint_slice_update(new: EndpointSlice, old: EndpointSlice, faults: FieldErrors) -> None:
    """The address type is immutable."""
    _immutable("addressType", new.addressType, old.addressType, faults)


# -- data and events ------------------------------------------------------------------------------------------------


def validate_config_map(config_map: ConfigMap, faults: FieldErrors) -> None:
    """Validate a ConfigMap. Its keys must be valid file names, and a key may not be in both ``data`` and
    ``binaryData``."""
    faults.check("metadata.name", config_map.metadata.name, check_name_subdomain(config_map.metadata.name))
    for path, keys in (("data", config_map.data), ("binaryData", config_map.binaryData)):
        for key in keys:
            faults.check(f"{path}[{key}]", key, check_config_key(key))
    for key in set(config_map.data) & set(config_map.binaryData):
        faults.invalid(f"data.{key}", key, "a key may not be in both data and binaryData")
    data = (*(text.encode() for text in config_map.data.values()), *config_map.binaryData.values())
    if sum(map(len, data)) > MIB:
        faults.causes.append(FieldCause("[]", f"Too long: may not be more than {MIB} bytes", "FieldValueTooLong"))


def validate_config_map_update(new: ConfigMap, old: ConfigMap, faults: FieldErrors) -> None:
    """If ``immutable`` is set, the data and ``immutable`` itself cannot change."""
    if not old.immutable:
        return
    if not new.immutable:
        faults.forbidden("immutable", "field is immutable when `immutable` is set")
    for name in ("data", "binaryData"):
        if dict(getattr(new, name)) != dict(getattr(old, name)):
            faults.forbidden(name, "field is immutable when `immutable` is set")


def validate_event(event: Event, faults: FieldErrors) -> None:
    """Validate an event. It must be in the namespace of the object that it is about, or in `default` for cluster-scoped
    objects."""
    faults.check("metadata.name", event.metadata.name, check_name_subdomain(event.metadata.name))
    faults.one_of("type", event.type, ("Normal", "Warning"))
    involved = event.involvedObject.namespace
    if involved and involved != event.metadata.namespace:
        faults.invalid(
            "involvedObject.namespace", involved, f"must be the event's own namespace, {event.metadata.namespace}"
        )
    if len(event.message) > 16_384:
        faults.invalid("message", f"{len(event.message)} characters", "must have at most 16384 characters")


# -- shared ---------------------------------------------------------------------------------------------------------


def _immutable(path: str, new: object, old: object, faults: FieldErrors) -> None:
    if new != old:
        faults.invalid(path, new if isinstance(new, str) else "(changed)", "field is immutable")


def _check_ip(text: str, path: str, faults: FieldErrors, *, version: int = 4) -> None:
    try:
        if ipaddress.ip_address(text).version == version:
            return
    except ValueError:
        pass  # the error below also covers addresses of the other family
    faults.invalid(
        path, text, f"must be a valid IPv{version} address (e.g. {'10.9.8.7' if version == 4 else '2001:db8::ffff'})"
    )


def _check_cidr(text: str, path: str, faults: FieldErrors, *, host_bits: bool = False) -> None:
    """Check a network in CIDR notation. With ``host_bits``, it may be given by any address within it."""
    try:
        ipaddress.ip_network(text, strict=not host_bits)
    except ValueError as error:
        faults.invalid(path, text, f"must be a network such as 10.9.8.0/24: {error}")
