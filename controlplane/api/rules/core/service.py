"""Rules for Services. ``service_addresses`` has those for their cluster IPs and IP families."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from controlplane.api.rules.addresses import check_cidr, check_ip, form_warnings
from controlplane.api.rules.core.endpoints import PROTOCOLS, check_ordinary_ip, validate_host_name
from controlplane.api.rules.core.service_addresses import cluster_ips, is_headless
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.load_balancers import SOURCE_RANGES
from controlplane.kube.names import check_label_key, check_name_label, check_name_subdomain, check_port_name
from controlplane.kube.validation import validate_labels
from controlplane.pb.k8s.core_v1_pb2 import Service, ServiceSpec
from controlplane.pb.k8s.intstr_pb2 import IntOrString

__all__ = [
    "allocates_node_ports",
    "carry_over_node_ports",
    "default_service",
    "has_health_check",
    "has_node_ports",
    "prepare_new_service",
    "prepare_service_status",
    "prepare_service_update",
    "service_warnings",
    "validate_service",
    "validate_service_status",
    "validate_service_update",
]

_TYPES: Final = ("ClusterIP", "ExternalName", "LoadBalancer", "NodePort")
_TRAFFIC_POLICIES: Final = ("Cluster", "Local")
_DISTRIBUTIONS: Final = ("PreferClose", "PreferSameZone", "PreferSameNode")
_TOPOLOGY_MODE: Final = "service.kubernetes.io/topology-mode"
_TOPOLOGY_HINTS: Final = "service.kubernetes.io/topology-aware-hints"
_ONLY_BALANCERS: Final = "may only be used when `type` is 'LoadBalancer'"
_AFFINITY_S_DEFAULT: Final = 10_800
_AFFINITY_S_MAX: Final = 86_400


def has_node_ports(service: Service) -> bool:
    """Whether the type of a Service allows node ports."""
    return service.spec.type in ("NodePort", "LoadBalancer")


def allocates_node_ports(service: Service) -> bool:
    """Whether each port of a Service gets a node port, even if it names none."""
    spec = service.spec
    return spec.type == "NodePort" or (spec.type == "LoadBalancer" and spec.allocateLoadBalancerNodePorts)


def has_health_check(service: Service) -> bool:
    """Whether load balancers ask each node if it has local endpoints."""
    return service.spec.type == "LoadBalancer" and service.spec.externalTrafficPolicy == "Local"


def _is_external(service: Service) -> bool:
    """Whether a Service has addresses for clients outside the cluster."""
    return has_node_ports(service) or (service.spec.type == "ClusterIP" and bool(service.spec.externalIPs))


# -- defaults ---------------------------------------------------------------------------------------------------------


def default_service(service: Service) -> None:
    spec = service.spec
    spec.type = spec.type or "ClusterIP"
    spec.sessionAffinity = spec.sessionAffinity or "None"
    if spec.sessionAffinity == "None":
        spec.ClearField("sessionAffinityConfig")
    elif spec.sessionAffinity == "ClientIP" and not spec.sessionAffinityConfig.clientIP.HasField("timeoutSeconds"):
        spec.sessionAffinityConfig.clientIP.timeoutSeconds = _AFFINITY_S_DEFAULT
    for port in spec.ports:
        port.protocol = port.protocol or "TCP"
        if not port.targetPort.intVal and not port.targetPort.strVal:
            port.targetPort.CopyFrom(IntOrString(type=0, intVal=port.port))
    if _is_external(service):
        spec.externalTrafficPolicy = spec.externalTrafficPolicy or "Cluster"
    if (spec.type == "ClusterIP" or has_node_ports(service)) and not spec.HasField("internalTrafficPolicy"):
        spec.internalTrafficPolicy = "Cluster"
    if spec.type == "LoadBalancer" and not spec.HasField("allocateLoadBalancerNodePorts"):
        spec.allocateLoadBalancerNodePorts = True


def carry_over_node_ports(new: Service, old: Service) -> None:
    """Keep the node ports that an update leaves out, unless it gives them to other ports. Ports match by name."""
    if has_health_check(new) and has_health_check(old) and not new.spec.healthCheckNodePort:
        new.spec.healthCheckNodePort = old.spec.healthCheckNodePort
    if not allocates_node_ports(new) or not has_node_ports(old):
        return
    taken = {port.nodePort for port in new.spec.ports}
    unused = {port.name: port.nodePort for port in old.spec.ports if port.nodePort and port.nodePort not in taken}
    for port in new.spec.ports:
        if not port.nodePort and port.name in unused:
            port.nodePort = unused[port.name]


def prepare_new_service(service: Service) -> None:
    if service.spec.type == "ExternalName" and service.spec.internalTrafficPolicy in _TRAFFIC_POLICIES:
        service.spec.ClearField("internalTrafficPolicy")


def prepare_service_update(new: Service, old: Service) -> None:
    """Drop the fields that only the old type allows, unless the client has changed them.

    Clients often change only the type, and send back the fields that the server filled in.
    """
    prepare_new_service(new)
    spec, stored = new.spec, old.spec
    if spec.type == "ExternalName" != stored.type:
        _drop_unchanged(spec, stored, "clusterIP", "clusterIPs")
        _drop_unchanged(spec, stored, "ipFamilies")
        _drop_unchanged(spec, stored, "ipFamilyPolicy")
    had = {0, *(port.nodePort for port in stored.ports)}
    if has_node_ports(old) and not has_node_ports(new) and all(port.nodePort in had for port in spec.ports):
        for port in spec.ports:
            port.ClearField("nodePort")
    if has_health_check(old) and not has_health_check(new):
        _drop_unchanged(spec, stored, "healthCheckNodePort")
    if _is_external(old) and not _is_external(new):
        _drop_unchanged(spec, stored, "externalTrafficPolicy")
    if stored.type == "LoadBalancer" != spec.type:
        _drop_unchanged(spec, stored, "allocateLoadBalancerNodePorts")
        _drop_unchanged(spec, stored, "loadBalancerClass")
    if spec.type != "LoadBalancer" and new.status.loadBalancer.ingress:
        new.status.ClearField("loadBalancer")


def _drop_unchanged(spec: ServiceSpec, stored: ServiceSpec, *fields: str) -> None:
    if all(getattr(spec, name) == getattr(stored, name) for name in fields):
        for name in fields:
            spec.ClearField(name)  # type: ignore[arg-type]


def prepare_service_status(new: Service, _old: Service) -> None:
    for ingress in new.status.loadBalancer.ingress:
        if ingress.ip and not ingress.HasField("ipMode"):
            ingress.ipMode = "VIP"


# -- validation -------------------------------------------------------------------------------------------------------


def validate_service(service: Service, faults: FieldErrors) -> None:
    spec, annotations = service.spec, service.metadata.annotations
    if len({annotations[key] for key in (_TOPOLOGY_MODE, _TOPOLOGY_HINTS) if key in annotations}) > 1:
        why = f"must match annotations[{_TOPOLOGY_HINTS}] when both are specified"
        faults.invalid(f"metadata.annotations[{_TOPOLOGY_MODE}]", annotations[_TOPOLOGY_MODE], why)
    _validate_ports(service, faults)
    validate_labels(spec.selector, "spec.selector", faults)
    if is_headless(service) and has_node_ports(service):
        faults.invalid("spec.clusterIPs[0]", "None", f"may not be set to 'None' for {spec.type} services")
    faults.one_of("spec.type", spec.type, _TYPES)
    for index, address in enumerate(spec.externalIPs):
        faults.check(f"spec.externalIPs[{index}]", address, check_ip(address) or check_ordinary_ip(address))
    faults.one_of("spec.sessionAffinity", spec.sessionAffinity, ("ClientIP", "None"))
    if spec.sessionAffinity == "ClientIP":
        timeout_s = spec.sessionAffinityConfig.clientIP.timeoutSeconds
        faults.between("spec.sessionAffinityConfig.clientIP.timeoutSeconds", timeout_s, 1, _AFFINITY_S_MAX)
    if spec.type == "ExternalName":
        _validate_external_name(spec, faults)
    _validate_load_balancer(service, faults)
    _validate_traffic(service, faults)


def _validate_ports(service: Service, faults: FieldErrors) -> None:
    spec = service.spec
    if not is_headless(service) and spec.type != "ExternalName":
        faults.present("spec.ports", spec.ports)
    names: set[str] = set()
    numbers: set[str] = set()
    node_ports: set[str] = set()
    for index, port in enumerate(spec.ports):
        at = f"spec.ports[{index}]"
        if port.name or len(spec.ports) > 1:
            faults.required_name(f"{at}.name", port.name, check_name_label)
        if port.name:
            faults.unique(f"{at}.name", port.name, names)
        faults.one_of(f"{at}.protocol", port.protocol, PROTOCOLS)
        faults.between(f"{at}.port", port.port, 1, 65_535)
        faults.unique(at, f"{port.port}/{port.protocol}", numbers)
        if port.targetPort.type:
            faults.check(f"{at}.targetPort", port.targetPort.strVal, check_port_name(port.targetPort.strVal))
        else:
            faults.between(f"{at}.targetPort", port.targetPort.intVal, 1, 65_535)
        if port.nodePort:
            if spec.type == "ClusterIP":
                faults.forbidden(f"{at}.nodePort", "may not be used when `type` is 'ClusterIP'")
            faults.unique(f"{at}.nodePort", f"{port.nodePort}/{port.protocol}", node_ports)
        if port.HasField("appProtocol"):
            faults.check(f"{at}.appProtocol", port.appProtocol, check_label_key(port.appProtocol))


def _validate_external_name(spec: ServiceSpec, faults: FieldErrors) -> None:
    faults.required_name("spec.externalName", spec.externalName.removesuffix("."), check_name_subdomain)
    for field, _ in spec.ListFields():
        if field.name in ("clusterIPs", "ipFamilies", "ipFamilyPolicy"):
            faults.forbidden(f"spec.{field.name}", "may not be set for ExternalName services")


def _validate_load_balancer(service: Service, faults: FieldErrors) -> None:
    spec, annotations = service.spec, service.metadata.annotations
    ranges: list[tuple[str, str]] = []
    if spec.loadBalancerSourceRanges:
        at = "spec.LoadBalancerSourceRanges"  # Kubernetes names the field of its Go type
        ranges = [(f"{at}[{index}]", text) for index, text in enumerate(spec.loadBalancerSourceRanges)]
    else:
        at = f"metadata.annotations[{SOURCE_RANGES}]"
        if listed := annotations.get(SOURCE_RANGES, "").strip():
            ranges = [(at, text) for text in listed.split(",")]
    for path, text in ranges:
        faults.check(path, text.strip(), check_cidr(text.strip()))
    if spec.type == "LoadBalancer":
        if spec.HasField("loadBalancerClass"):
            faults.check("spec.loadBalancerClass", spec.loadBalancerClass, check_label_key(spec.loadBalancerClass))
        return
    if ranges or SOURCE_RANGES in annotations:
        faults.forbidden(at, _ONLY_BALANCERS)
    for name in ("allocateLoadBalancerNodePorts", "loadBalancerClass"):
        if spec.HasField(name):
            faults.forbidden(f"spec.{name}", _ONLY_BALANCERS)


def _validate_traffic(service: Service, faults: FieldErrors) -> None:
    spec = service.spec
    if _is_external(service):
        faults.one_of("spec.externalTrafficPolicy", spec.externalTrafficPolicy, _TRAFFIC_POLICIES)
    elif spec.externalTrafficPolicy:
        why = "may only be set for externally-accessible services"
        faults.invalid("spec.externalTrafficPolicy", spec.externalTrafficPolicy, why)
    if spec.healthCheckNodePort and has_health_check(service):
        faults.between("spec.healthCheckNodePort", spec.healthCheckNodePort, 1, 65_535)
    elif spec.healthCheckNodePort:
        why = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'"
        faults.invalid("spec.healthCheckNodePort", spec.healthCheckNodePort, why)
    if spec.HasField("internalTrafficPolicy"):
        faults.one_of("spec.internalTrafficPolicy", spec.internalTrafficPolicy, _TRAFFIC_POLICIES)
    if spec.HasField("trafficDistribution"):
        faults.one_of("spec.trafficDistribution", spec.trafficDistribution, _DISTRIBUTIONS)


def validate_service_update(new: Service, old: Service, faults: FieldErrors) -> None:
    """The cluster IP, the class and the port for health checks are immutable as long as the type needs them."""
    spec, stored = new.spec, old.spec
    if "ExternalName" not in (spec.type, stored.type) and _differ(spec.clusterIP, stored.clusterIP):
        faults.invalid("spec.clusterIPs[0]", spec.clusterIP, "may not change once set")
    if spec.type == stored.type == "LoadBalancer" and spec.loadBalancerClass != stored.loadBalancerClass:
        faults.invalid("spec.loadBalancerClass", spec.loadBalancerClass, "may not change once set")
    if (
        has_health_check(new)
        and has_health_check(old)
        and _differ(spec.healthCheckNodePort, stored.healthCheckNodePort)
    ):
        faults.forbidden("spec.healthCheckNodePort", "field is immutable")


def _differ(allocated: str | int, stored: str | int) -> bool:
    """Whether two values are both set, and not equal."""
    return bool(allocated and stored and allocated != stored)


def validate_service_status(service: Service, faults: FieldErrors) -> None:
    path, ingresses = "status.loadBalancer.ingress", service.status.loadBalancer.ingress
    if ingresses and service.spec.type != "LoadBalancer":
        faults.forbidden(path, "may only be used when `spec.type` is 'LoadBalancer'")
        return
    for index, ingress in enumerate(ingresses):
        at = f"{path}[{index}]"
        if ingress.ip:
            faults.check(f"{at}.ip", ingress.ip, check_ip(ingress.ip))
            faults.one_of(f"{at}.ipMode", ingress.ipMode, ("Proxy", "VIP"))
        elif ingress.HasField("ipMode"):
            faults.forbidden(f"{at}.ipMode", "may not be specified when `ip` is not set")
        if ingress.hostname:
            validate_host_name(ingress.hostname, f"{at}.hostname", faults)


# -- warnings ---------------------------------------------------------------------------------------------------------


def service_warnings(service: Service, _old: Service | None) -> Iterator[str]:
    spec = service.spec
    if _TOPOLOGY_HINTS in service.metadata.annotations:
        yield f"annotation {_TOPOLOGY_HINTS} is deprecated, please use {_TOPOLOGY_MODE} instead"
    for field, texts in (
        ("clusterIPs", cluster_ips(service)),
        ("externalIPs", spec.externalIPs),
        ("loadBalancerSourceRanges", spec.loadBalancerSourceRanges),
    ):
        for index, text in enumerate(texts):
            yield from form_warnings(f"spec.{field}[{index}]", text)
    yield from form_warnings("spec.loadBalancerIP", spec.loadBalancerIP)
    if is_headless(service):
        has_affinity = spec.sessionAffinity != "None"
        used = {"loadBalancerIP": spec.loadBalancerIP, "externalIPs": spec.externalIPs, "SessionAffinity": has_affinity}
        yield from (f"spec.{name} is ignored for headless services" for name, value in used.items() if value)
    elif spec.externalIPs and spec.type == "ExternalName":
        yield 'spec.externalIPs is ignored when spec.type is "ExternalName"'
    elif spec.externalIPs:
        yield "spec.externalIPs is deprecated and may no longer be implemented in some clusters"
    if spec.externalName and spec.type != "ExternalName":
        yield 'spec.externalName is ignored when spec.type is not "ExternalName"'
    if spec.trafficDistribution == "PreferClose":
        yield 'spec.trafficDistribution: "PreferClose" is deprecated; use "PreferSameZone"'
