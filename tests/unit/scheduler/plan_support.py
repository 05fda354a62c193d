"""Helpers that ``test_plan`` shares with other test files."""

from __future__ import annotations

from controlplane.base.rand import SeededRand
from controlplane.pb.k8s.core_v1_pb2 import Pod
from controlplane.scheduler.plan import SchedulingPlan, Strategy, plan
from controlplane.scheduler.table import NodeTable
from tests.unit.scheduler.objects import candidates


def run(nodes: NodeTable, *pods: Pod, strategy: Strategy = Strategy.LEAST_ALLOCATED, seed: int = 1) -> SchedulingPlan:
    return plan(nodes.snapshot(), candidates(*pods), SeededRand(seed), strategy)


def where(nodes: NodeTable, *pods: Pod, strategy: Strategy = Strategy.LEAST_ALLOCATED) -> list[str]:
    decided = run(nodes, *pods, strategy=strategy)
    assert not decided.failures, decided.failures[0].message
    return [p.node_name for p in decided.placements]


def why(nodes: NodeTable, made: Pod) -> str:
    decided = run(nodes, made)
    assert not decided.placements
    return decided.failures[0].message
