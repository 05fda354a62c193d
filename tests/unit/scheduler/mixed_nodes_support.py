"""Helpers that ``test_mixed_nodes`` shares with other test files."""

from __future__ import annotations

from controlplane.pb.k8s.core_v1_pb2 import Node
from tests.unit.scheduler.objects import node


def with_kubelet() -> Node:
    made = node("k")
    made.metadata.annotations["volumes.kubernetes.io/controller-managed-attach-detach"] = "true"
    return made
