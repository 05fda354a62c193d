"""Nodes and a Deployment for the tests of rebalancing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import yaml

from controlplane.api.codec import from_dict
from controlplane.controllers.workloads.deployment_decide import new_replica_set
from controlplane.controllers.workloads.replicaset_decide import new_pod
from controlplane.pb.k8s.core_v1_pb2 import Node
from controlplane.rebalance.plan import Workload


def nodes(count: int) -> list[Node]:
    """Nodes n0, n1 and so on. Only n0 is in zone a."""
    made = []
    for number in range(count):
        node = Node(metadata={"name": f"n{number}", "labels": {"host": f"n{number}", "zone": "b" if number else "a"}})
        for resource, amount in (("cpu", "4"), ("memory", "8Gi"), ("pods", "110")):
            node.status.allocatable[resource].string = amount
        node.status.conditions.add(type="Ready", status="True")
        made.append(node)
    return made


def workload(counts: Sequence[int], pod_spec: str = "", spec: str = "", budgets: Sequence[Any] = ()) -> Workload:
    """A Deployment with this number of ready pods on each node."""
    containers = [{"name": "web", "image": "host"}]
    template = {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": containers}}
    template["spec"] |= yaml.safe_load(f"{{{pod_spec}}}")
    values = {"replicas": sum(counts), "template": template, **yaml.safe_load(f"{{{spec}}}")}
    metadata = {"name": "web", "namespace": "default"}
    deployment: Any = from_dict({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": values})
    replica_set = new_replica_set(deployment, sum(counts), 1, {})
    replica_set.metadata.uid = "set"
    pods = []
    for node, count in enumerate(counts):
        for number in range(count):
            pod = new_pod(replica_set, f"web-{node}-{number}")
            pod.metadata.uid, pod.spec.nodeName, pod.status.phase = pod.metadata.name, f"n{node}", "Running"
            pod.status.conditions.add(type="Ready", status="True")
            pods.append(pod)
    return Workload(deployment, replica_set, [], pods, budgets)
