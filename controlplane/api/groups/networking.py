"""Kinds of the group ``networking.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import AGE, Column, field, selector, some_of
from controlplane.api.kind import Kind
from controlplane.api.rules import networking as rules
from controlplane.api.rules.addresses import load_balancer_warnings
from controlplane.kube.kinds import names_of
from controlplane.kube.validation import immutable_fields
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressClass, IPAddress

__all__ = ["KINDS"]


def _address(obj: Ingress) -> str:
    return ",".join(sorted({one.ip or one.hostname for one in obj.status.loadBalancer.ingress} - {""}))


def _parameters(obj: IngressClass) -> str:
    found = obj.spec.parameters
    return f"{'.'.join(filter(None, (found.kind, found.aPIGroup)))}/{found.name}" if found.kind else "<none>"


def _parent(obj: IPAddress) -> str:
    found = obj.spec.parentRef
    resource = ".".join(filter(None, (found.resource, found.group)))
    return "/".join(filter(None, (resource, found.namespace, found.name))) or "<none>"


KINDS: Final = (
    Kind(
        *names_of("networking.k8s.io/v1", "IPAddress"),
        check_name=rules.check_address_name,
        validate=rules.validate_ip_address,
        validate_update=immutable_fields("spec.parentRef"),
        acted_on=False,
        columns=(Column("ParentRef", _parent),),
    ),
    Kind(
        *names_of("networking.k8s.io/v1", "Ingress"),
        validate=rules.validate_ingress,
        validate_create=rules.validate_new_ingress,
        validate_status=rules.validate_ingress_status,
        warnings=rules.ingress_warnings,
        status_warnings=load_balancer_warnings,
        desired=("spec",),
        prefix="ingress",
        readers="view", writers="edit",
        columns=(
            field("Class", "spec", "ingressClassName", absent="<none>"),
            Column("Hosts", lambda o: some_of([rule.host for rule in o.spec.rules if rule.host]) or "*"),
            Column("Address", _address),
            Column("Ports", lambda o: "80, 443" if o.spec.tls else "80"),
            AGE,
        ),
    ),
    Kind(
        *names_of("networking.k8s.io/v1", "IngressClass"),
        default=rules.default_ingress_class,
        fill=rules.default_ingress_class,
        validate=rules.validate_ingress_class,
        validate_update=immutable_fields("spec.controller"),
        desired=("spec",),
        columns=(field("Controller", "spec", "controller"), Column("Parameters", _parameters), AGE),
    ),
    Kind(
        *names_of("networking.k8s.io/v1", "NetworkPolicy"),
        default=rules.default_network_policy,
        fill=rules.default_network_policy,
        validate=rules.validate_network_policy,
        warnings=rules.network_policy_warnings,
        desired=("spec",),
        acted_on=False,
        readers="view", writers="edit",
        columns=(Column("Pod-Selector", selector("spec", "podSelector")), AGE),
    ),
    Kind(
        *names_of("networking.k8s.io/v1", "ServiceCIDR"),
        validate_create=rules.validate_service_cidr,
        validate_update=rules.validate_service_cidr_update,
        status_metadata=(),
        acted_on=False,
        columns=(Column("CIDRs", lambda o: ",".join(o.spec.cidrs)), AGE),
    ),
)  # fmt: skip
