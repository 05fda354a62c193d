"""Rules for Ingresses, IngressClasses, NetworkPolicies, IPAddresses and ServiceCIDRs."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from controlplane.api.rules.addresses import check_cidr, check_ip, form_warnings, parse_cidr
from controlplane.api.rules.core.endpoints import PROTOCOLS, validate_host_name
from controlplane.kube.encoding.presence import set_absent
from controlplane.kube.field_errors import FieldErrors
from controlplane.kube.ingress_annotations import REDIRECT, TRUSTED_PROXIES, parse_proxies
from controlplane.kube.ingresses import OLD_CLASS
from controlplane.kube.names import check_name_label, check_name_subdomain, check_path_segment, check_port_name
from controlplane.kube.validation import immutable, validate_label_selector
from controlplane.pb.k8s.networking_v1_pb2 import (
    HTTPIngressPath,
    Ingress,
    IngressBackend,
    IngressClass,
    IPAddress,
    IPBlock,
    NetworkPolicy,
    NetworkPolicyPeer,
    NetworkPolicyPort,
    ServiceCIDR,
)

__all__ = [
    "check_address_name",
    "default_ingress_class",
    "default_network_policy",
    "ingress_warnings",
    "network_policy_warnings",
    "validate_ingress",
    "validate_ingress_class",
    "validate_ingress_status",
    "validate_ip_address",
    "validate_network_policy",
    "validate_new_ingress",
    "validate_service_cidr",
    "validate_service_cidr_update",
]

_PATH_TYPES: Final = ("Exact", "ImplementationSpecific", "Prefix")
#: Parts of a URL path that proxies normalize in different ways.
_AMBIGUOUS_PATH: Final = re.compile(r"//|/\.\.?(/|\Z)|%2[fF]")
_URL_PATH: Final = re.compile(r"[A-Za-z0-9/\-._~%!$&'()*+,;=:]+")
_CONTROLLER_BYTES_MAX: Final = 250


# -- Ingress ----------------------------------------------------------------------------------------------------------


def validate_ingress(ingress: Ingress, faults: FieldErrors) -> None:
    _validate_settings(ingress.metadata.annotations, faults)
    spec = ingress.spec
    if spec.HasField("ingressClassName"):
        faults.check("spec.ingressClassName", spec.ingressClassName, check_name_subdomain(spec.ingressClassName))
    if spec.HasField("defaultBackend"):
        _validate_backend(spec.defaultBackend, "spec.defaultBackend", faults)
    elif not spec.rules:
        faults.invalid("spec", "", "either `defaultBackend` or `rules` must be specified")
    for index, tls in enumerate(spec.tls):
        for number, host in enumerate(tls.hosts):
            faults.check(f"spec.tls[{index}].hosts[{number}]", host, _check_wildcard_host(host))
        if tls.secretName:
            faults.check(f"spec.tls[{index}].secretName", tls.secretName, check_name_subdomain(tls.secretName))
    for index, rule in enumerate(spec.rules):
        at = f"spec.rules[{index}]"
        if "*" in rule.host:
            faults.check(f"{at}.host", rule.host, _check_wildcard_host(rule.host))
        elif rule.host:
            validate_host_name(rule.host, f"{at}.host", faults)
        if rule.ingressRuleValue.HasField("http"):
            faults.present(f"{at}.http.paths", rule.ingressRuleValue.http.paths)
        for number, route in enumerate(rule.ingressRuleValue.http.paths):
            _validate_route(route, f"{at}.http.paths[{number}]", faults)


def _check_wildcard_host(host: str) -> str | None:
    """Check a DNS name whose first label may be ``*``."""
    return check_name_subdomain(f"a{host[1:]}" if host.startswith("*.") else host)


def _validate_route(route: HTTPIngressPath, path: str, faults: FieldErrors) -> None:
    if not faults.present(f"{path}.pathType", route.HasField("pathType"), "pathType must be specified"):
        return
    faults.one_of(f"{path}.pathType", route.pathType, _PATH_TYPES)
    is_standard = route.pathType in ("Exact", "Prefix")
    if route.pathType in _PATH_TYPES and (is_standard or route.path) and not route.path.startswith("/"):
        faults.invalid(f"{path}.path", route.path, "must be an absolute path")
    if is_standard and _AMBIGUOUS_PATH.search(route.path):
        faults.invalid(f"{path}.path", route.path, "must not contain '//', '%2F', or the segments '.' and '..'")
    _validate_backend(route.backend, f"{path}.backend", faults)


def _validate_backend(backend: IngressBackend, path: str, faults: FieldErrors) -> None:
    if backend.HasField("resource") == backend.HasField("service"):
        faults.invalid(path, "", "must specify either `resource` or `service`")
        return
    if backend.HasField("resource"):
        _validate_reference(backend.resource, "apiGroup", f"{path}.resource", faults)
        return
    faults.required_name(f"{path}.service.name", backend.service.name, check_name_label)
    port = backend.service.port
    if port.name and port.number:
        faults.invalid(path, "", "cannot set both port name & port number")
    elif port.name:
        faults.check(f"{path}.service.port.name", port.name, check_port_name(port.name))
    elif faults.present(path, port.number, "port name or number is required"):
        faults.between(f"{path}.service.port.number", port.number, 1, 65_535)


def _validate_reference(reference: Any, group_field: str, path: str, faults: FieldErrors) -> None:
    if reference.HasField(group_field):
        group = getattr(reference, group_field)
        faults.check(f"{path}.apiGroup", group, check_name_subdomain(group))
    faults.required_name(f"{path}.kind", reference.kind, check_path_segment)
    faults.required_name(f"{path}.name", reference.name, check_path_segment)


def validate_new_ingress(ingress: Ingress, faults: FieldErrors) -> None:
    annotated = ingress.metadata.annotations.get(OLD_CLASS)
    if ingress.spec.HasField("ingressClassName") and annotated not in (None, ingress.spec.ingressClassName):
        faults.invalid(f"annotations.{OLD_CLASS}", annotated, "must match `ingressClassName` when both are specified")


def validate_ingress_status(ingress: Ingress, faults: FieldErrors) -> None:
    for index, entry in enumerate(ingress.status.loadBalancer.ingress):
        at = f"status.loadBalancer.ingress[{index}]"
        if entry.ip:
            faults.check(f"{at}.ip", entry.ip, check_ip(entry.ip))
        if entry.hostname:
            validate_host_name(entry.hostname, f"{at}.hostname", faults)


def ingress_warnings(new: Ingress, old: Ingress | None) -> Iterator[str]:
    if old is None and OLD_CLASS in new.metadata.annotations and not new.spec.HasField("ingressClassName"):
        yield f"annotation \"{OLD_CLASS}\" is deprecated, please use 'spec.ingressClassName' instead"


# -- IngressClass -----------------------------------------------------------------------------------------------------


def default_ingress_class(ingress_class: IngressClass) -> None:
    spec = ingress_class.spec
    if spec.HasField("parameters") and not spec.parameters.HasField("scope"):
        spec.parameters.scope = "Cluster"


def validate_ingress_class(ingress_class: IngressClass, faults: FieldErrors) -> None:
    spec = ingress_class.spec
    faults.at_most_bytes("spec.controller", spec.controller, _CONTROLLER_BYTES_MAX)
    faults.required_name("spec.controller", spec.controller, _check_controller)
    _validate_settings(ingress_class.metadata.annotations, faults)
    if not spec.HasField("parameters"):
        return
    parameters, at = spec.parameters, "spec.parameters.namespace"
    _validate_reference(parameters, "aPIGroup", "spec.parameters", faults)
    faults.one_of("spec.parameters.scope", parameters.scope, ("Cluster", "Namespace"))
    if parameters.scope == "Cluster" and parameters.HasField("namespace"):
        faults.forbidden(at, "`parameters.scope` is set to 'Cluster'")
    if parameters.scope == "Namespace" and faults.present(at, parameters.HasField("namespace")):
        faults.check(at, parameters.namespace, check_name_label(parameters.namespace))


def _validate_settings(annotations: Mapping[str, str], faults: FieldErrors) -> None:
    """Validate the annotations that configure the built-in controller."""
    if REDIRECT in annotations:
        faults.one_of(f"metadata.annotations[{REDIRECT}]", annotations[REDIRECT], ("false", "true"))
    try:
        parse_proxies(proxies := annotations.get(TRUSTED_PROXIES, ""))
    except ValueError as error:
        why = f"must be IP addresses or CIDRs, separated by commas: {error}"
        faults.check(f"metadata.annotations[{TRUSTED_PROXIES}]", proxies, why)


def _check_controller(name: str) -> str | None:
    domain, _, path = name.partition("/")
    if not _URL_PATH.fullmatch(path):
        return 'must be a domain-prefixed path (such as "example.com/ingress")'
    return check_name_subdomain(domain)


# -- NetworkPolicy ----------------------------------------------------------------------------------------------------


def default_network_policy(policy: NetworkPolicy) -> None:
    spec = policy.spec
    spec.podSelector.SetInParent()
    for _, port in _rule_parts(policy, "ports", "ports"):
        set_absent(port, protocol="TCP")
    if not spec.policyTypes:
        spec.policyTypes[:] = ["Ingress", "Egress"] if spec.egress else ["Ingress"]


def _rule_parts(policy: NetworkPolicy, of_ingress: str, of_egress: str) -> Iterator[tuple[str, Any]]:
    """Yield the items of one list in each rule, with their paths."""
    for direction, field in (("ingress", of_ingress), ("egress", of_egress)):
        for index, rule in enumerate(getattr(policy.spec, direction)):
            for number, item in enumerate(getattr(rule, field)):
                yield f"spec.{direction}[{index}].{field}[{number}]", item


def validate_network_policy(policy: NetworkPolicy, faults: FieldErrors) -> None:
    spec = policy.spec
    validate_label_selector(spec.podSelector, "spec.podSelector", faults)
    for path, port in _rule_parts(policy, "ports", "ports"):
        _validate_policy_port(port, path, faults)
    for path, peer in _rule_parts(policy, "from", "to"):
        _validate_peer(peer, path, faults)
    if len(spec.policyTypes) > 2:
        faults.invalid("spec.policyTypes", ", ".join(spec.policyTypes), "may not specify more than two policyTypes")
        return
    for index, direction in enumerate(spec.policyTypes):
        faults.one_of(f"spec.policyTypes[{index}]", direction, ("Ingress", "Egress"))


def _validate_policy_port(port: NetworkPolicyPort, path: str, faults: FieldErrors) -> None:
    faults.one_of(f"{path}.protocol", port.protocol, PROTOCOLS)
    is_number = port.HasField("port") and not port.port.type
    if is_number:
        faults.between(f"{path}.port", port.port.intVal, 1, 65_535)
    elif port.HasField("port"):
        faults.check(f"{path}.port", port.port.strVal, check_port_name(port.port.strVal))
    if port.HasField("endPort") and is_number:
        faults.between(f"{path}.endPort", port.endPort, max(port.port.intVal, 1), 65_535)
    elif port.HasField("endPort"):
        faults.invalid(f"{path}.endPort", port.endPort, "may only be specified when `port` is a number")


def _validate_peer(peer: NetworkPolicyPeer, path: str, faults: FieldErrors) -> None:
    faults.present(path, peer.ListFields(), "must specify a peer")
    validate_label_selector(peer.podSelector, f"{path}.podSelector", faults)
    validate_label_selector(peer.namespaceSelector, f"{path}.namespaceSelector", faults)
    if peer.HasField("ipBlock"):
        _validate_block(peer.ipBlock, f"{path}.ipBlock", faults)
        if len(peer.ListFields()) > 1:
            faults.forbidden(path, "may not specify both ipBlock and another peer")


def _validate_block(block: IPBlock, path: str, faults: FieldErrors) -> None:
    faults.required_name(f"{path}.cidr", block.cidr, check_cidr)
    if (whole := parse_cidr(block.cidr)) is None:
        return
    for index, text in enumerate(getattr(block, "except")):
        faults.check(f"{path}.except[{index}]", text, check_cidr(text))
        part = parse_cidr(text)
        if part is not None and (part.network_address not in whole or part.prefixlen <= whole.prefixlen):
            faults.invalid(f"{path}.except[{index}]", text, "must be a strict subset of `cidr`")


def network_policy_warnings(policy: NetworkPolicy, _old: NetworkPolicy | None) -> Iterator[str]:
    for path, peer in _rule_parts(policy, "from", "to"):
        yield from form_warnings(f"{path}.ipBlock.cidr", peer.ipBlock.cidr)
        for index, text in enumerate(getattr(peer.ipBlock, "except")):
            yield from form_warnings(f"{path}.ipBlock.except[{index}]", text)


# -- IPAddress and ServiceCIDR ----------------------------------------------------------------------------------------


def check_address_name(name: str) -> str | None:
    return check_ip(name, canonical=True)


def validate_ip_address(address: IPAddress, faults: FieldErrors) -> None:
    parent = address.spec.parentRef
    if not faults.present("spec.parentRef", address.spec.HasField("parentRef")):
        return
    if parent.group:
        faults.check("spec.parentRef.group", parent.group, check_name_subdomain(parent.group))
    faults.required_name("spec.parentRef.resource", parent.resource, check_path_segment)
    if parent.namespace:
        faults.check("spec.parentRef.namespace", parent.namespace, check_path_segment(parent.namespace))
    faults.required_name("spec.parentRef.name", parent.name, check_path_segment)


def validate_service_cidr(service_cidr: ServiceCIDR, faults: FieldErrors) -> None:
    ranges = service_cidr.spec.cidrs
    faults.present("spec.cidrs", ranges, "at least one CIDR required")
    if len(ranges) <= 2:
        for index, text in enumerate(ranges):
            faults.check(f"spec.cidrs[{index}]", text, check_cidr(text, canonical=True))
    families = [network.version for network in map(parse_cidr, ranges[:2]) if network is not None]
    if len(ranges) > 2 or len(set(families)) < len(families):
        faults.invalid("spec.cidrs", ", ".join(ranges), "may specify no more than one CIDR for each IP family")


def validate_service_cidr_update(new: ServiceCIDR, old: ServiceCIDR, faults: FieldErrors) -> None:
    """The only allowed change adds a range of the other IP family."""
    ranges, stored = new.spec.cidrs, old.spec.cidrs
    if (len(stored), len(ranges)) == (1, 2):
        validate_service_cidr(new, faults)
    elif len(ranges) != len(stored):
        faults.invalid("spec.cidrs", ", ".join(ranges), "field is immutable")
        return
    for index, text in enumerate(stored):
        immutable(f"spec.cidrs[{index}]", ranges[index], text, faults)
