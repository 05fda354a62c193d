"""Kinds of the group ``networking.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Values, field, listed, selector, some_of, text
from controlplane.api.kind import Kind
from controlplane.api.rules import networking as rules
from controlplane.api.rules.stored_defaults import fill_spec
from controlplane.kube.encoding.values import at
from controlplane.kube.kinds import names_of
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressClass, IPAddress, NetworkPolicy, ServiceCIDR

__all__ = ["KINDS"]


def _hosts(values: Values) -> str:
    return some_of([rule["host"] for rule in at(values, "spec", "rules") or () if rule.get("host")]) or "*"


def _address(values: Values) -> str:
    found = at(values, "status", "loadBalancer", "ingress") or ()
    return ",".join(sorted({one.get("ip") or one.get("hostname") or "" for one in found} - {""}))


def _parameters(values: Values) -> str:
    found = at(values, "spec", "parameters")
    kind = ".".join(filter(None, (found.get("kind"), found.get("apiGroup")))) if found else ""
    return f"{kind}/{found.get('name')}" if found else "<none>"


def _parent(values: Values) -> str:
    found = at(values, "spec", "parentRef") or {}
    resource = ".".join(filter(None, (found.get("resource"), found.get("group"))))
    return "/".join(filter(None, (resource, found.get("namespace"), found.get("name")))) or "<none>"


KINDS: Final = (
    Kind(
        *names_of("networking.k8s.io/v1", "IPAddress"),
        model=IPAddress,
        check_name=rules.check_address_name,
        validate=rules.validate_ip_address,
        validate_update=rules.validate_ip_address_update,
        acted_on=False,
        columns=(text("ParentRef", _parent),),
    ),
    Kind(
        *names_of("networking.k8s.io/v1", "Ingress"),
        model=Ingress,
        validate=rules.validate_ingress,
        validate_create=rules.validate_new_ingress,
        validate_status=rules.validate_ingress_status,
        warnings=rules.ingress_warnings,
        status_warnings=rules.ingress_status_warnings,
        desired=("spec",),
        with_status=True, prefix="ingress",
        readers="view", writers="edit",
        columns=(
            field("Class", "spec", "ingressClassName", absent="<none>"),
            text("Hosts", _hosts),
            text("Address", _address),
            text("Ports", lambda values: "80, 443" if at(values, "spec", "tls") else "80"),
            AGE,
        ),
    ),
    Kind(
        *names_of("networking.k8s.io/v1", "IngressClass"),
        model=IngressClass,
        default=rules.default_ingress_class,
        fill=fill_spec(IngressClass, rules.default_ingress_class),
        validate=rules.validate_ingress_class,
        validate_update=rules.validate_ingress_class_update,
        desired=("spec",),
        columns=(field("Controller", "spec", "controller"), text("Parameters", _parameters), AGE),
    ),
    Kind(
        *names_of("networking.k8s.io/v1", "NetworkPolicy"),
        model=NetworkPolicy,
        default=rules.default_network_policy,
        fill=fill_spec(NetworkPolicy, rules.default_network_policy),
        validate=rules.validate_network_policy,
        warnings=rules.network_policy_warnings,
        desired=("spec",),
        acted_on=False,
        readers="view", writers="edit",
        columns=(text("Pod-Selector", selector("spec", "podSelector")), AGE),
    ),
    Kind(
        *names_of("networking.k8s.io/v1", "ServiceCIDR"),
        model=ServiceCIDR,
        validate_create=rules.validate_service_cidr,
        validate_update=rules.validate_service_cidr_update,
        with_status=True,
        status_metadata=(),
        acted_on=False,
        columns=(text("CIDRs", listed("spec", "cidrs", absent="")), AGE),
    ),
)  # fmt: skip
