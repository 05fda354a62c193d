"""The Node condition ``PodNetworkDegraded``, whose message has the cause and the remedy."""

from __future__ import annotations

from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import NodeStatus

__all__ = ["set_network_condition"]

#: Kubernetes' NetworkUnavailable would keep new pods away. That is wrong here, because one node behind a firewall makes
#: all other nodes report a problem.
_TYPE: Final = "PodNetworkDegraded"


def set_network_condition(status: NodeStatus, problem: str, wall_ms: int) -> None:
    """Show the problem of the node's pod network. A node that never had a problem has no such condition."""
    condition = next((one for one in status.conditions if one.type == _TYPE), None)
    if condition is None:
        if not problem:
            return
        condition = status.conditions.add(type=_TYPE)
    value = "True" if problem else "False"
    if condition.status != value:
        condition.lastHeartbeatTime.seconds = condition.lastTransitionTime.seconds = wall_ms // 1000
    condition.status = value
    condition.reason = "PodsUnreachable" if problem else "NoProblemFound"
    condition.message = problem or "the agent has found no problem in the pod network"
