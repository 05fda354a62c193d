"""No field or annotation of a Service or an Ingress that restricts something is ignored."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.descriptor import Descriptor

import node
from controlplane.kube.load_balancers import ON_NODES, SOURCE_RANGES, why_refused
from controlplane.pb.k8s.core_v1_pb2 import Service, ServiceSpec
from controlplane.pb.k8s.networking_v1_pb2 import IngressClassSpec, IngressSpec
from node.proxy.table import Frontend, ProxyLocation, ServicePort, ServiceTable
from tests.unit.node.proxy.table_support import service

ROOT = Path(node.__file__).parents[1]
#: The fields that a module implements or refuses.
HANDLED = {
    "node/proxy/table.py": """
        ServiceSpec.ports ServiceSpec.clusterIP ServiceSpec.type ServiceSpec.externalIPs ServiceSpec.sessionAffinity
        ServiceSpec.externalTrafficPolicy ServiceSpec.internalTrafficPolicy ServiceSpec.publishNotReadyAddresses
        ServiceSpec.sessionAffinityConfig SessionAffinityConfig.clientIP ClientIPConfig.timeoutSeconds
        ServicePort.name ServicePort.protocol ServicePort.port ServicePort.nodePort
    """,
    "controlplane/kube/load_balancers.py": "ServiceSpec.loadBalancerSourceRanges",
    "controlplane/controllers/network/load_balancer.py": "ServiceSpec.loadBalancerIP ServiceSpec.loadBalancerClass",
    "controlplane/controllers/network/endpointslice_decide.py": "ServiceSpec.selector ServicePort.targetPort",
    "controlplane/api/rules/core/service.py": """
        ServiceSpec.allocateLoadBalancerNodePorts ServiceSpec.ipFamilies ServiceSpec.ipFamilyPolicy
        ServiceSpec.clusterIPs
    """,
    "controlplane/kube/ingresses.py": "IngressSpec.ingressClassName IngressClassSpec.controller",
    "node/ingress/routes.py": """
        IngressSpec.defaultBackend IngressSpec.tls IngressSpec.rules IngressTLS.hosts IngressTLS.secretName
        IngressRule.host IngressRule.ingressRuleValue IngressRuleValue.http HTTPIngressRuleValue.paths
        HTTPIngressPath.path HTTPIngressPath.pathType HTTPIngressPath.backend
    """,
    "node/ingress/backends.py": """
        IngressBackend.service IngressServiceBackend.name IngressServiceBackend.port ServiceBackendPort.name
        ServiceBackendPort.number
    """,
}
#: The fields that restrict nobody, and the reasons. Their parts are not walked.
HARMLESS = {
    "ServiceSpec.externalName": "an alias in DNS",
    "ServiceSpec.healthCheckNodePort": "tells only the number of local endpoints",
    "ServiceSpec.trafficDistribution": "a preference",
    "ServicePort.appProtocol": "a hint",
    "IngressBackend.resource": "no request is served by such a backend",
    "IngressClassSpec.parameters": "the built-in controller defines none",
}

BETA = "service.beta.kubernetes.io/"
RESTRICTING = f"""
    {BETA}aws-load-balancer-internal=true {BETA}aws-load-balancer-internal=0.0.0.0/0
    {BETA}aws-load-balancer-scheme=internal {BETA}aws-load-balancer-security-groups=sg
    {BETA}aws-load-balancer-ssl-cert=arn {BETA}azure-load-balancer-internal=true
    {BETA}azure-allowed-ip-ranges=10.0.0.0/8 {BETA}azure-allowed-service-tags=a {BETA}oci-load-balancer-internal=true
    {BETA}do-loadbalancer-allow-rules=cidr {BETA}do-loadbalancer-network=INTERNAL {BETA}scw-loadbalancer-private=true
    {BETA}do-loadbalancer-certificate-id=1 {BETA}openstack-internal-load-balancer=true
    {BETA}alibaba-cloud-loadbalancer-address-type=intranet {BETA}alibaba-cloud-loadbalancer-acl-id=1
    {BETA}linode-loadbalancer-firewall-acl=list networking.gke.io/load-balancer-type=Internal
    cloud.google.com/load-balancer-type=Internal load-balancer.hetzner.cloud/disable-public-network=true
    service.kubernetes.io/ibm-load-balancer-cloud-provider-ip-type=private yandex.cloud/load-balancer-type=internal
    service.cilium.io/src-ranges-policy=deny oci-network-load-balancer.oraclecloud.com/internal=true
    kubernetes.io/elb.acl-id=1 kubernetes.civo.com/firewall-id=1
"""
OPEN = f"""
    {SOURCE_RANGES}=10.0.0.0/8 {BETA}aws-load-balancer-internal=false {BETA}aws-load-balancer-scheme=internet-facing
    {BETA}aws-load-balancer-type=nlb {BETA}azure-load-balancer-health-probe-request-path=/healthz
    load-balancer.hetzner.cloud/use-private-ip=true external-dns.alpha.kubernetes.io/internal-hostname=a.example
    service.kubernetes.io/topology-mode=Auto prometheus.io/scrape=true meta.helm.sh/release-name=internal
    service.cilium.io/src-ranges-policy=allow cloud.google.com/neg=on
"""


def fields_below(message: Descriptor) -> Iterator[str]:
    for field in message.fields:
        name = f"{message.name}.{field.name}"
        yield name
        inner = field.message_type
        if inner and name not in HARMLESS and inner.name != "IntOrString" and not inner.GetOptions().map_entry:
            yield from fields_below(inner)


def names_used_by(module: Path) -> set[object]:
    """Return the attributes and the whole strings of a module. A comment or a message does not implement a field."""
    parts = list(ast.walk(ast.parse(module.read_text())))
    attributes = {one.attr for one in parts if isinstance(one, ast.Attribute)}
    return {*attributes, *(one.value for one in parts if isinstance(one, ast.Constant))}


def test_every_field_is_implemented_refused_or_harmless() -> None:
    fields = {name for spec in (ServiceSpec, IngressSpec, IngressClassSpec) for name in fields_below(spec.DESCRIPTOR)}
    assert fields == {*HARMLESS, *" ".join(HANDLED.values()).split()}
    for path, names in HANDLED.items():
        used = names_used_by(ROOT / path)
        assert [name for name in names.split() if name.partition(".")[2] not in used] == [], path


def balanced(*annotations: str) -> Service:
    made = service(type="LoadBalancer")
    made.metadata.annotations.update(one.split("=") for one in annotations)
    made.status.loadBalancer.ingress.add(ip="127.98.0.1")
    return made


def served(made: Service) -> ServicePort | None:
    """Return what both proxy modes serve at the load balancer's address."""
    table = ServiceTable(ProxyLocation("127.98.0.1", "n1"))
    table.put("default/web", made)
    return table.get(Frontend("127.98.0.1", 80, "TCP"))


def test_annotations_of_other_providers_that_protect_a_load_balancer_are_recognised() -> None:
    assert [one for one in RESTRICTING.split() if not why_refused(balanced(one))] == []
    assert [one for one in OPEN.split() if why_refused(balanced(one))] == []


@pytest.mark.parametrize(("field", "sources"), [([], ("10.0.0.0/8", " 10.1.0.0/16")), (["1.0.0.0/8"], ("1.0.0.0/8",))])
def test_the_annotation_with_source_ranges_applies_unless_the_field_is_set(
    field: list[str], sources: tuple[str, ...]
) -> None:
    made = balanced(f"{SOURCE_RANGES}=10.0.0.0/8, 10.1.0.0/16")
    made.spec.loadBalancerSourceRanges.extend(field)
    port = served(made)
    assert port is not None
    assert port.sources == sources


def test_nodes_serve_an_internal_load_balancer_only_at_the_address_of_another_controller() -> None:
    made = balanced(f"{BETA}azure-load-balancer-internal=true")
    assert served(made) is not None
    made.status.conditions.add(type=ON_NODES, status="True", message="127.98.0.1")
    assert served(made) is None
