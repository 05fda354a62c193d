"""Pods and NetworkPolicies for tests."""

from __future__ import annotations

from typing import Any

from controlplane.api.codec import decode
from controlplane.api.kinds import ServedKinds
from controlplane.kube.network_policies import as_network_policy
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.pb.k8s.networking_v1_pb2 import NetworkPolicy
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
