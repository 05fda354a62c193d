"""NetworkPolicies: their kind, their message, and the groups of pods that their rules name. The functions are pure."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from ipaddress import IPv4Network
from typing import Any, Final

from controlplane.kube.encoding.messages import as_message
from controlplane.kube.ingresses import PROXY_ANNOTATION
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod, PodStatus
from controlplane.pb.k8s.meta_v1_pb2 import LabelSelector, ObjectMeta
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec
from controlplane.pb.quarterdeck.v1.api_pb2 import Unstructured

__all__ = [
    "INGRESS_MEMBER", "INGRESS_NAMESPACE", "INGRESS_PEER", "NETWORK_POLICIES", "PeerGroup", "PolicyRule",
    "as_network_policy", "directions_of", "groups_of", "ingress_pod", "numbers_of_port", "peer_groups",
    "policy_part_of",
]  # fmt: skip

#: The kind to pass to clients and caches. Its objects are ``Unstructured``.
NETWORK_POLICIES: Final[Any] = info_of(NetworkPolicy)

#: For policies, the Ingress of each node is a pod with these labels in this namespace.
INGRESS_NAMESPACE: Final = "kube-system"
_INGRESS_LABELS: Final = {"app.kubernetes.io/name": "quarterdeck-ingress"}
#: The peer with which a policy allows the Ingress.
INGRESS_PEER: Final = {
    "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": INGRESS_NAMESPACE}},
    "podSelector": {"matchLabels": _INGRESS_LABELS},
}
#: Precedes the address of an Ingress in a group. Agents up to 0.9.0 ignore such members.
INGRESS_MEMBER: Final = "ingress "

PolicyRule = tuple[Sequence[NetworkPolicyPeer], Sequence[NetworkPolicyPort]]


def as_network_policy(obj: Unstructured) -> NetworkPolicy:
    """Convert a NetworkPolicy to its message. Raises ValueError if it is malformed or too large."""
    return as_message(obj, NetworkPolicy)


@dataclass(frozen=True)
class PeerGroup:
    """The pods that ``pods`` selects in ``namespace``, or else in the namespaces that ``namespaces`` selects. With a
    ``port``, the group consists of the ports that have this name in these pods."""

    pods: LabelSelector
    namespace: str = ""
    namespaces: LabelSelector | None = None
    port: NetworkPolicyPort | None = None

    @cached_property
    def name(self) -> str:
        """A name that equal groups share. Nodes and replicas of all releases must compute the same one."""
        port = self.port and (self.port.protocol or "TCP", self.port.port.strVal)
        facts = _terms_of(self.pods), self.namespace, self.namespaces and _terms_of(self.namespaces), port
        return f"peers {sha256(json.dumps(facts).encode()).hexdigest()[:32]}"

    def keys_of(self, pod: Pod) -> tuple[str, ...]:
        """Return the address of a selected pod, or ``ADDRESS PORT`` for each of its ports in the group."""
        if pod.spec.hostNetwork or not (address := pod.status.podIP):
            return ()
        if pod.metadata.uid.startswith(INGRESS_MEMBER):
            address = INGRESS_MEMBER + address
        return (address,) if self.port is None else tuple(f"{address} {n}" for n in numbers_of_port(pod, self.port))


def _terms_of(selector: LabelSelector) -> list[object]:
    expressions = [(one.key, one.operator, list(one.values)) for one in selector.matchExpressions]
    return [sorted(selector.matchLabels.items()), expressions]


def numbers_of_port(pod: Pod, port: NetworkPolicyPort) -> Iterator[int]:
    """Yield the numbers that a named port has in a pod."""
    for container in (*pod.spec.containers, *pod.spec.initContainers):
        for one in container.ports:
            if (one.name, one.protocol or "TCP") == (port.port.strVal, port.protocol or "TCP"):
                yield one.containerPort


def directions_of(spec: NetworkPolicySpec) -> Iterator[tuple[str, list[PolicyRule]]]:
    """Yield the directions in which a policy isolates pods, each with its rules."""
    types = spec.policyTypes or (["Ingress", "Egress"] if spec.egress else ["Ingress"])
    if "Ingress" in types:
        yield "Ingress", [(getattr(rule, "from"), rule.ports) for rule in spec.ingress]
    if "Egress" in types:
        yield "Egress", [(rule.to, rule.ports) for rule in spec.egress]


def groups_of(
    peers: Sequence[NetworkPolicyPeer], namespace: str, port: NetworkPolicyPort | None = None
) -> Iterator[PeerGroup]:
    """Yield the groups of pods that the peers of a rule in ``namespace`` select, or those of a named ``port``."""
    if port is not None and (not peers or any(peer.HasField("ipBlock") for peer in peers)):
        yield PeerGroup(LabelSelector(), namespaces=LabelSelector(), port=port)
        return
    for peer in (one for one in peers if not one.HasField("ipBlock")):
        if peer.HasField("namespaceSelector"):
            yield PeerGroup(peer.podSelector, namespaces=peer.namespaceSelector, port=port)
        elif peer.HasField("podSelector"):
            yield PeerGroup(peer.podSelector, namespace, port=port)


def peer_groups(policy: NetworkPolicy) -> Iterator[PeerGroup]:
    """Yield all groups that a node needs for a policy. The named ports of ingress rules are those of its own pods."""
    for direction, rules in directions_of(policy.spec):
        for peers, ports in rules:
            for port in (None, *(one for one in ports if one.port.strVal and direction == "Egress")):
                yield from groups_of(peers, policy.metadata.namespace, port)


def ingress_pod(node: Node) -> Pod | None:
    """Return the pod that stands for a node's Ingress, or None if the node can have no Ingress. Its address is the
    first host address of the node's range, which no pod gets."""
    try:
        address = IPv4Network(node.spec.podCIDR)[1]
    except ValueError, IndexError:
        return None
    if node.metadata.annotations.get(PROXY_ANNOTATION) != "true":
        return None
    metadata = ObjectMeta(namespace=INGRESS_NAMESPACE, uid=INGRESS_MEMBER + node.metadata.name, labels=_INGRESS_LABELS)
    return Pod(metadata=metadata, status=PodStatus(podIP=str(address)))


def policy_part_of(pod: Pod) -> Pod:
    """Return what policies need of a pod: its names, labels, address and ports."""
    part, meta = Pod(), pod.metadata
    part.metadata.name, part.metadata.namespace = meta.name, meta.namespace
    part.metadata.uid, part.metadata.resourceVersion = meta.uid, meta.resourceVersion
    part.metadata.labels.update(meta.labels)
    part.spec.nodeName, part.spec.hostNetwork = pod.spec.nodeName, pod.spec.hostNetwork
    part.spec.containers.extend(type(one)(ports=one.ports) for one in pod.spec.containers)
    part.spec.initContainers.extend(type(one)(ports=one.ports) for one in pod.spec.initContainers)
    part.status.podIP = pod.status.podIP
    return part
