"""Kinds of the group ``networking.k8s.io``."""

from __future__ import annotations

from typing import Final

from controlplane.api.columns import some_of
from controlplane.api.kind import Kind
from controlplane.api.rules import network_policy_rules, plain_defaults
from controlplane.api.stored_columns import AGE, Values, at, field, listed, selector, text
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IngressClass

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
        "networking.k8s.io/v1", "IPAddress", "ipaddresses", ("ip",), False, free_names=True,
        acted_on=False,
        columns=(text("ParentRef", _parent),),
    ),
    Kind(
        "networking.k8s.io/v1", "Ingress", "ingresses", ("ing",), with_status=True, prefix="ingress",
        model=Ingress, rules_read_json=True,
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
        "networking.k8s.io/v1", "IngressClass", "ingressclasses", (), False,
        fill=plain_defaults.ingress_class,
        model=IngressClass, rules_read_json=True,
        columns=(field("Controller", "spec", "controller"), text("Parameters", _parameters), AGE),
    ),
    Kind(
        "networking.k8s.io/v1", "NetworkPolicy", "networkpolicies", ("netpol",),
        fill=plain_defaults.network_policy,
        validate=network_policy_rules.validate,
        acted_on=False,
        why_unused="only network plugins and agents with --proxy-mode nftables enforce them, and agents filter only "
        "incoming connections from other machines for pods that run as processes",
        readers="view", writers="edit",
        columns=(text("Pod-Selector", selector("spec", "podSelector")), AGE),
    ),
    Kind(
        "networking.k8s.io/v1", "ServiceCIDR", "servicecidrs", (), False, with_status=True,
        status_metadata=(),
        acted_on=False,
        columns=(text("CIDRs", listed("spec", "cidrs", absent="")), AGE),
    ),
)  # fmt: skip
