"""Finds the Ingresses and pods that work only because a NetworkPolicy is not enforced on every path."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import IPv4Network
from typing import Any

from controlplane.kube.encoding.jsonpb import to_json
from controlplane.kube.ingress_annotations import settings_by_class
from controlplane.kube.ingresses import OLD_CLASS, PROXY_ANNOTATION
from controlplane.kube.labels import selector_matches_labels
from controlplane.kube.movable_addresses import SUPPORT_ANNOTATION
from controlplane.kube.network_policies import (
    INGRESS_NAMESPACE,
    INGRESS_PEER,
    PeerGroup,
    directions_of,
    ingress_pod,
    numbers_of_port,
    peer_groups,
)
from controlplane.kube.node_kinds import HOST_IMAGE
from controlplane.kube.objects import queue_key
from controlplane.network.allowances import INGRESS, NetworkFlow
from controlplane.network.isolation import excludes_pods, isolate_pods, ranges_of
from controlplane.pb.k8s.core_v1_pb2 import Namespace, Node, NodeSpec, Pod, PodStatus, Service, ServicePort
from controlplane.pb.k8s.intstr_pb2 import IntOrString
from controlplane.pb.k8s.meta_v1_pb2 import ObjectMeta
from controlplane.pb.k8s.networking_v1_pb2 import Ingress, IPBlock, NetworkPolicy, NetworkPolicyPort
from controlplane.qd.old_access.grants import Grant, create
from controlplane.qd.old_access.old_cluster import OldCluster, PodSource
from controlplane.qd.old_access.reliance import Reliance

__all__ = ["find_blocked_ingresses", "find_policies_that_missed_pods", "find_unenforced_policies"]

#: Stands for the address of a workload's pods.
_POD_ADDRESS = "192.0.2.1"
#: Stands for the nodes if only one namespace is reviewed.
_SOME_NODE = Node(metadata=ObjectMeta(annotations={PROXY_ANNOTATION: "true"}), spec=NodeSpec(podCIDR="10.42.1.0/24"))
_PEERS_FIELD = {"Ingress": "from", "Egress": "to"}


def find_blocked_ingresses(cluster: OldCluster) -> Iterator[Reliance]:
    """Yield the Ingresses whose backends have policies that do not allow the Ingress. Such policies have let it pass on
    the backend's own node."""
    policies = cluster.all(NetworkPolicy)
    senders = [pod for node in cluster.all(Node) or [_SOME_NODE] if (pod := ingress_pod(node)) is not None]
    sources = list(cluster.pod_sources())
    labels = {one.metadata.name: dict(one.metadata.labels) for one in cluster.all(Namespace)}
    system = {"kubernetes.io/metadata.name": INGRESS_NAMESPACE} | labels.get(INGRESS_NAMESPACE, {})
    groups = {
        group.name: [key for pod in senders if _has_ingress(group, system, pod) for key in group.keys_of(pod)]
        for policy in policies
        for group in peer_groups(policy)
    }
    # Agents and replicas of 0.9.0 do not know the selector, so the addresses serve during a rolling upgrade.
    blocks = [{"ipBlock": {"cidr": f"{pod.status.podIP}/32"}} for pod in senders]
    peers = [INGRESS_PEER, *(blocks if cluster.all(Node) and not cluster.is_local else [])]
    for ingress, service, port in _backends(cluster):
        for pod in (_pod_of(one) for one in sources if _is_behind(service, one)):
            isolation = isolate_pods(policies, [pod], groups).isolation
            target = NetworkPolicyPort(
                port=port.targetPort if port.HasField("targetPort") else IntOrString(intVal=port.port)
            )
            numbers = numbers_of_port(pod, target) if target.port.strVal else [target.port.intVal]
            flows = (
                NetworkFlow(one.status.podIP, _POD_ADDRESS, number, "tcp") for number in numbers for one in senders
            )
            if all(isolation.allows(INGRESS, flow) for flow in flows):
                continue
            policy = next(one for one in policies if _selects(one, pod) and INGRESS in dict(directions_of(one.spec)))
            # The grant selects no pod that is open now, because it would isolate that pod.
            selector = to_json(policy.spec.podSelector)
            selector["matchLabels"] = selector.get("matchLabels", {}) | dict(service.spec.selector)
            rule = {"from": peers, "ports": [{"port": target.port.strVal or target.port.intVal}]}
            spec = {"podSelector": selector, "policyTypes": [INGRESS], "ingress": [rule]}
            grant = _further_policy(policy, f"ingress-to-{service.metadata.name}-{port.port}", spec)
            effect = f"its requests to the Service {service.metadata.name} fail, because the NetworkPolicy "
            yield Reliance(f"ingress {queue_key(ingress)}", f"{effect}{policy.metadata.name} blocks them", grant)


def find_unenforced_policies(cluster: OldCluster) -> Iterator[Reliance]:
    """Yield the policies that the userspace proxy has ignored, and the workloads whose pods no node can filter."""
    nodes = cluster.all(Node)
    pods = [(source, _pod_of(source)) for source in cluster.pod_sources()]
    # Only the userspace proxy has its Services on loopback addresses.
    was_ignored = cluster.is_local or any(one.spec.clusterIP.startswith("127.") for one in cluster.all(Service))
    shares_network = cluster.is_local or any(map(_lacks_routed_networks, nodes))
    for policy in cluster.all(NetworkPolicy):
        selected = [source for source, pod in pods if _selects(policy, pod)]
        closed = [direction for direction, rules in directions_of(policy.spec) if not _allows_all(rules)]
        if was_ignored and selected and closed:
            spec = _spec_beside(policy, {direction: [{}] for direction in closed})
            effect = "it had no effect, and will now block the connections that it does not allow"
            yield Reliance(f"networkpolicy {queue_key(policy)}", effect, _further_policy(policy, "allow-all", spec))
        for source in selected if shares_network else ():
            if any(one.image == HOST_IMAGE for one in (*source.spec.initContainers, *source.spec.containers)):
                effect = (
                    f"its new pods do not start where `image: {HOST_IMAGE}` shares the host's network, because the "
                    f"NetworkPolicy {policy.metadata.name} selects them; give them images, or change the policy"
                )
                yield Reliance(str(source), effect)


def find_policies_that_missed_pods(cluster: OldCluster) -> Iterator[Reliance]:
    """Yield the policies that exclude the private ranges, but have allowed all pods because those are in 240/4."""
    ranges = {IPv4Network(one.spec.podCIDR) for one in cluster.all(Node) if one.spec.podCIDR.startswith("240.")}
    if cluster.is_local or not ranges:
        return
    pods = sorted({one.supernet(new_prefix=min(16, one.prefixlen)) for one in ranges})
    peers = [{"ipBlock": {"cidr": str(one)}} for one in pods]
    for policy in cluster.all(NetworkPolicy):
        rules = {
            direction: [
                {_PEERS_FIELD[direction]: peers, "ports": [to_json(port) for port in ports]}
                for old_peers, ports in of_direction
                if any(_has_allowed(peer.ipBlock, one) for peer in old_peers for one in ranges)
            ]
            for direction, of_direction in directions_of(policy.spec)
        }
        if any(rules.values()):
            spec = _spec_beside(policy, {direction: some for direction, some in rules.items() if some})
            effect = f"it excludes the private ranges, and will now also exclude the pods in {pods[0]}"
            yield Reliance(f"networkpolicy {queue_key(policy)}", effect, _further_policy(policy, "allow-pods", spec))


def _has_allowed(block: IPBlock, pods: IPv4Network) -> bool:
    """Return whether a block contains pods as it is written, but not as it is enforced."""
    return excludes_pods(block) and any(
        first <= int(pods[-1]) and int(pods[0]) <= last for first, last in ranges_of(block)
    )


def _backends(cluster: OldCluster) -> Iterator[tuple[Ingress, Service, ServicePort]]:
    classes = settings_by_class(cluster.objects.get("IngressClass", ()))
    services = {queue_key(one): one for one in cluster.all(Service)}
    for ingress in cluster.all(Ingress):
        if (ingress.spec.ingressClassName or ingress.metadata.annotations.get(OLD_CLASS, "")) not in classes:
            continue
        paths = (path for rule in ingress.spec.rules for path in rule.ingressRuleValue.http.paths)
        wanted = [ingress.spec.defaultBackend.service, *(path.backend.service for path in paths)]
        for name in dict.fromkeys(one.name for one in wanted):
            service = services.get(f"{ingress.metadata.namespace}/{name}", Service())
            ports = {one.port.name or one.port.number for one in wanted if one.name == name}
            yield from ((ingress, service, port) for port in service.spec.ports if ports & {port.name, port.port})


def _has_ingress(group: PeerGroup, system_labels: dict[str, str], ingress: Pod) -> bool:
    if group.namespaces is None:
        has_namespace = group.namespace == INGRESS_NAMESPACE
    else:
        has_namespace = selector_matches_labels(group.namespaces, system_labels)
    return has_namespace and selector_matches_labels(group.pods, ingress.metadata.labels)


def _is_behind(service: Service, source: PodSource) -> bool:
    selector = service.spec.selector.items()
    is_selected = bool(selector) and set(selector) <= set(source.pod.metadata.labels.items())
    return is_selected and source.namespace == service.metadata.namespace


def _pod_of(source: PodSource) -> Pod:
    metadata = ObjectMeta(namespace=source.namespace, labels=source.pod.metadata.labels)
    return Pod(metadata=metadata, spec=source.spec, status=PodStatus(podIP=_POD_ADDRESS))


def _selects(policy: NetworkPolicy, pod: Pod) -> bool:
    is_covered = policy.metadata.namespace == pod.metadata.namespace and not pod.spec.hostNetwork
    return is_covered and selector_matches_labels(policy.spec.podSelector, pod.metadata.labels)


def _allows_all(rules: Sequence[tuple[Sequence[object], Sequence[object]]]) -> bool:
    return any(not peers and not ports for peers, ports in rules)


def _lacks_routed_networks(node: Node) -> bool:
    """An agent without the pod network or without nftables supports no movable addresses either."""
    return node.spec.podCIDR.startswith("127.") or node.metadata.annotations.get(SUPPORT_ANNOTATION) == "none"


def _spec_beside(policy: NetworkPolicy, rules: dict[str, list[dict[str, Any]]]) -> dict[str, Any]:
    """Return the spec of a policy for the same pods, with these rules for each direction."""
    spec = {"podSelector": to_json(policy.spec.podSelector), "policyTypes": list(rules)}
    return spec | {direction.lower(): some for direction, some in rules.items()}


def _further_policy(policy: NetworkPolicy, suffix: str, spec: dict[str, Any]) -> Grant:
    metadata = {"name": f"{policy.metadata.name[:160].rstrip('.')}-{suffix}", "namespace": policy.metadata.namespace}
    return create({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec})
