"""Moves pods back to the nodes that the scheduler first chose, so that an earlier trial does not crowd them.

Invariant: a pod is deleted only if its node has more pods of its workload than at the start, and only in the temporary
cluster. The scheduler places the new pod, so the manifest's rules stay in force. No node stays cordoned.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from chaos.cluster.cluster import TestCluster, run_in_thread
from chaos.cluster.observe import ObservedPod
from chaos.run.steady_state import SteadyState
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.client import ConflictError, NotFoundError
from controlplane.pb.k8s.core_v1_pb2 import Node, Pod

__all__ = ["Placement", "move_address_from", "moves_to", "placement_of", "restore_placement"]

#: (workload, node) -> number of pods.
Placement = Counter[tuple[str, str]]

_GRACE_S: Final = 2
_SCHEDULED_S: Final = 6.0
#: The time in which the scheduler sees a changed node.
_SEEN_S: Final = 0.1


def placement_of(pods: Sequence[ObservedPod]) -> Placement:
    """Count the pods of each workload on each node."""
    return Counter((pod.workload, pod.node) for pod in pods if pod.node and not pod.deleting)


def moves_to(node: str, first: Placement, pods: Sequence[ObservedPod]) -> list[ObservedPod]:
    """Return the pods to move to a node now: one of each workload that lacks pods there, so that the others keep its
    data. The pods of a workload that had only this node move together, because an affinity may demand that."""
    now, moves = placement_of(pods), []
    for workload in sorted(workload for workload, place in first - now if place == node):
        surplus = now - first
        is_together = all(place == node for other, place in first if other == workload)
        chosen: list[ObservedPod] = []
        for pod in (pod for pod in pods if pod.workload == workload and not pod.deleting):
            if surplus[workload, pod.node] > 0:
                surplus[workload, pod.node] -= 1
                chosen.append(pod)
        moves += chosen[: first[workload, node] - now[workload, node] if is_together else 1]
    return moves


async def restore_placement(cluster: TestCluster, steady_state: SteadyState, first: Placement) -> bool:
    """Move pods back to their first nodes, as far as the scheduler allows it. Return whether pods were deleted.

    Raises:
        QuarterdeckError: the steady state did not return.
    """
    has_moved = False
    for node in cluster.seen.nodes:
        while moves := moves_to(node, first, cluster.pods.views()):
            cluster.say(f"moving back to {node}: {', '.join(pod.name for pod in moves)}")
            has_moved, missing = True, (first - placement_of(cluster.pods.views())).total()
            await _move(cluster, node, moves)
            await steady_state.wait()
            if (first - placement_of(cluster.pods.views())).total() >= missing:
                break
    return has_moved


async def move_address_from(cluster: TestCluster, steady_state: SteadyState, node: str) -> None:
    """If a machine has the cluster's address, cordon it until another one has the address. A drain would move the
    address too, and end its connections whatever the manifests say. Raises like :func:`restore_placement`."""
    driver = cluster.driver
    if node not in await run_in_thread(driver.holders):
        return
    cluster.say(f"moving the address {driver.address} away from {node}")
    deadline_s = cluster.clock.monotonic() + _SCHEDULED_S
    try:
        await _cordon(cluster, {node}, True)
        while await run_in_thread(driver.holders) in ([], [node]) and cluster.clock.monotonic() < deadline_s:
            await cluster.clock.sleep(_SEEN_S)
        await steady_state.wait()
    finally:
        with keep_cancellation():
            await _cordon(cluster, {node}, None)


async def _cordon(cluster: TestCluster, nodes: set[str], value: bool | None) -> None:
    for node in sorted(nodes):
        await cluster.patiently(partial(cluster.client.patch, Node, node, {"spec": {"unschedulable": value}}))


async def _move(cluster: TestCluster, node: str, moves: Sequence[ObservedPod]) -> None:
    """Delete pods while only this node accepts their replacements."""
    client, known = cluster.client, {pod.uid for pod in cluster.pods.views()}
    others = set(cluster.seen.nodes) - {node}

    def are_scheduled() -> bool:
        return sum(pod.uid not in known and pod.node == node for pod in cluster.pods.views()) >= len(moves)

    try:
        await _cordon(cluster, others, True)
        await cluster.clock.sleep(_SEEN_S)
        for pod in moves:
            name = pod.name.removesuffix(f".{pod.namespace}")
            delete = partial(client.delete, Pod, name, namespace=pod.namespace, uid=pod.uid, grace_period_s=_GRACE_S)
            with suppress(NotFoundError, ConflictError):  # the pod has gone already
                await cluster.patiently(delete)
        await cluster.pods.until(are_scheduled, _SCHEDULED_S)
    finally:
        with keep_cancellation():
            await _cordon(cluster, others, None)
