"""Helpers that ``test_node_groups`` shares with other test files."""

from __future__ import annotations

from controlplane.cloud.node_groups import REMOVAL_TAINT
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod
from tests.unit.controllers.objects import node, pod


def machine(name: str, *, ready: bool = True, closed: bool = False) -> Node:
    made = node(name, ready=ready)
    made.status.allocatable["cpu"].string = "4"
    made.metadata.labels["disk"] = "fast"
    if closed:
        made.spec.taints.add(key=REMOVAL_TAINT, effect="NoSchedule")
    return made


def waiting(cpu: str = "2", **selector: str) -> Pod:
    made = pod("waiting", node="", phase="Pending")
    made.spec.containers.add().resources.requests["cpu"].string = cpu
    made.spec.nodeSelector.update(selector)
    made.status.conditions.add(type="PodScheduled", status="False", reason="Unschedulable")
    return made
