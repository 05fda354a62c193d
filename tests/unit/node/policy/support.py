"""Pods and NetworkPolicies for tests."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from controlplane.api.codec import decode
from controlplane.api.kinds import ServedKinds
from controlplane.base.files.atomic_files import replace_file
from controlplane.kube.labels import Labels, selector_matches_labels
from controlplane.kube.network_policies import PeerGroup, as_network_policy, peer_groups
from controlplane.network.isolation import IsolatedPods, isolate_pods
from controlplane.network.policy_gate import NodePolicies, PolicyGate
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy
from node.policy.rules import ruleset
from tests.unit.api.support import pod


def running(name: str, ip: str, node: str = "node", namespace: str = "default") -> Pod:
    made = pod(name, namespace=namespace, labels={"app": name}, node=node)
    made.spec.containers[0].ports.add(name="http", containerPort=8080, protocol="TCP")
    made.status.podIP = ip
    return made


def app(name: str) -> dict[str, Any]:
    return {"podSelector": {"matchLabels": {"app": name}}}


def manifest(selected: str, **spec: Any) -> dict[str, Any]:
    meta = {"name": selected, "namespace": "default"}
    kind = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy"}
    return {**kind, "metadata": meta, "spec": {**app(selected), **spec}}


def policy(selected: str, **spec: Any) -> NetworkPolicy:
    return as_network_policy(decode(manifest(selected, **spec), ServedKinds().of_manifest).message)


def publish(gate: PolicyGate, node: NodePolicies) -> None:
    assert gate.folder is not None
    replace_file(gate.folder / "node.json", node.encode(), durable=False)


def rules_of(policies: Sequence[NetworkPolicy], pods: Sequence[Pod], namespaces: Mapping[str, Labels]) -> str:
    return ruleset("quarterdeck_node-policy", isolated_by(policies, pods, namespaces).isolation)


def isolated_by(
    policies: Sequence[NetworkPolicy], pods: Sequence[Pod], namespaces: Mapping[str, Labels], node: str = "node"
) -> IsolatedPods:
    """Apply policies to a node. The groups of peers are computed from scratch, without the index of the replicas."""

    def is_in(group: PeerGroup, pod: Pod) -> bool:
        namespace, labels = pod.metadata.namespace, pod.metadata.labels
        if group.namespaces is None:
            return namespace == group.namespace and selector_matches_labels(group.pods, labels)
        return selector_matches_labels(group.namespaces, namespaces[namespace]) and selector_matches_labels(
            group.pods, labels
        )

    groups = (group for one in policies for group in peer_groups(one))
    members = {one.name: {key for pod in pods if is_in(one, pod) for key in one.keys_of(pod)} for one in groups}
    return isolate_pods(policies, [pod for pod in pods if pod.spec.nodeName == node], members)
