"""Defaults and validation of Services."""

from __future__ import annotations

import ipaddress
from typing import Final

from controlplane.api.rules.meta import (
    PROTOCOLS,
    check_address,
    check_network,
    immutable,
    validate_labels,
)
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.names import (
    check_name_label,
    check_name_subdomain,
    check_port_name,
)
from controlplane.pb.k8s.core_v1_pb2 import (
    Service,
)
from controlplane.pb.k8s.intstr_pb2 import IntOrString

__all__ = [
    "carry_over_service",
    "default_service",
    "externally_accessible",
    "has_health_check",
    "validate_new_addresses",
    "validate_service",
    "validate_service_update",
]

_LINK_LOCAL_MULTICAST: Final = ipaddress.IPv4Network("224.0.0.0/24")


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
        check_address(spec.clusterIP, "spec.clusterIP", faults)
    if spec.clusterIPs and (len(spec.clusterIPs) > 1 or spec.clusterIPs[0] != spec.clusterIP):
        faults.invalid(
            "spec.clusterIPs",
            ", ".join(spec.clusterIPs),
            "must be exactly [spec.clusterIP]: services here have one address",
        )
    if spec.internalTrafficPolicy:
        faults.one_of("spec.internalTrafficPolicy", spec.internalTrafficPolicy, ("Cluster", "Local"))
    for index, address in enumerate(spec.externalIPs):
        check_address(address, f"spec.externalIPs[{index}]", faults)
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
        check_network(network.strip(), f"spec.loadBalancerSourceRanges[{index}]", faults, host_bits=True)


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
        faults.one_of(f"{at}.protocol", port.protocol, PROTOCOLS)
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
        immutable("spec.clusterIP", new.spec.clusterIP, old.spec.clusterIP, faults)
    if new.spec.type == old.spec.type == "LoadBalancer":
        immutable("spec.loadBalancerClass", new.spec.loadBalancerClass, old.spec.loadBalancerClass, faults)
    if has_health_check(new) and old.spec.healthCheckNodePort:
        at = "spec.healthCheckNodePort"
        immutable(at, new.spec.healthCheckNodePort, old.spec.healthCheckNodePort, faults)


_AFFINITY_TIMEOUT_S: Final = 10_800


def default_service(service: Service) -> None:
    """Defaults: type ClusterIP, protocol TCP, the same target port, and no session affinity."""
    spec = service.spec
    spec.type = spec.type or "ClusterIP"
    spec.sessionAffinity = spec.sessionAffinity or "None"
    if spec.sessionAffinity == "ClientIP" and not spec.sessionAffinityConfig.clientIP.HasField("timeoutSeconds"):
        spec.sessionAffinityConfig.clientIP.timeoutSeconds = _AFFINITY_TIMEOUT_S
    for port in spec.ports:
        port.protocol = port.protocol or "TCP"
        unset = not port.HasField("targetPort") or (port.targetPort.type == 0 and port.targetPort.intVal == 0)
        if unset:
            port.targetPort.CopyFrom(IntOrString(type=0, intVal=port.port))
    if spec.type == "ExternalName":
        return
    spec.internalTrafficPolicy = spec.internalTrafficPolicy or "Cluster"
    spec.ipFamilyPolicy = spec.ipFamilyPolicy or "SingleStack"
    if not spec.ipFamilies:
        spec.ipFamilies.append("IPv4")
    if externally_accessible(service):
        spec.externalTrafficPolicy = spec.externalTrafficPolicy or "Cluster"
    if spec.type == "LoadBalancer" and not spec.HasField("allocateLoadBalancerNodePorts"):
        spec.allocateLoadBalancerNodePorts = True
    if spec.clusterIP and not spec.clusterIPs:
        spec.clusterIPs.append(spec.clusterIP)


def externally_accessible(service: Service) -> bool:
    """Whether the Service has addresses for clients outside the cluster."""
    spec = service.spec
    return spec.type in ("NodePort", "LoadBalancer") or (spec.type == "ClusterIP" and bool(spec.externalIPs))


def _has_node_ports(service: Service) -> bool:
    return service.spec.type in ("NodePort", "LoadBalancer")


def has_health_check(service: Service) -> bool:
    """Whether load balancers ask each node if it has local endpoints."""
    return service.spec.type == "LoadBalancer" and service.spec.externalTrafficPolicy == "Local"


def carry_over_service(new: Service, old: Service) -> None:
    """Keep the address if the update has none, and remove unchanged fields that the new type does not allow.

    Clients often change only the type: ``kubectl apply`` sends the fields that the server filled in for the old type.
    """
    if not externally_accessible(new) and new.spec.externalTrafficPolicy == old.spec.externalTrafficPolicy:
        new.spec.ClearField("externalTrafficPolicy")
    if has_health_check(new):
        new.spec.healthCheckNodePort = new.spec.healthCheckNodePort or old.spec.healthCheckNodePort
    elif new.spec.healthCheckNodePort == old.spec.healthCheckNodePort:
        new.spec.ClearField("healthCheckNodePort")
    if _has_node_ports(old) and not _has_node_ports(new):
        given = {port.nodePort for port in old.spec.ports}
        if all(port.nodePort in given for port in new.spec.ports if port.nodePort):
            for port in new.spec.ports:
                port.ClearField("nodePort")
    if old.spec.type == "LoadBalancer" and new.spec.type != "LoadBalancer":
        for balancers in ("allocateLoadBalancerNodePorts", "loadBalancerClass"):
            if getattr(new.spec, balancers) == getattr(old.spec, balancers):
                new.spec.ClearField(balancers)
    if new.spec.type == "ExternalName":
        if old.spec.type != "ExternalName" and new.spec.clusterIP == old.spec.clusterIP:
            for name in ("clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "internalTrafficPolicy"):
                new.spec.ClearField(name)
    elif not new.spec.clusterIP and old.spec.clusterIP:
        new.spec.clusterIP = old.spec.clusterIP
    if len(new.spec.clusterIPs) <= 1:
        del new.spec.clusterIPs[:]
        new.spec.clusterIPs.extend([new.spec.clusterIP] if new.spec.clusterIP else [])
