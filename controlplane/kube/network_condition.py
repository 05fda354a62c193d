"""The Node condition ``PodNetworkDegraded``, whose message has the cause and the remedy."""

from __future__ import annotations

import re
from typing import Final

from controlplane.pb.k8s.core_v1_pb2 import NodeStatus

__all__ = ["UNHEARD_HOLDER", "UNREACHABLE_PODS", "accused_in", "set_network_condition"]

#: Kubernetes' NetworkUnavailable would keep new pods away. That is wrong here, because one node behind a firewall makes
#: all other nodes report a problem.
_TYPE: Final = "PodNetworkDegraded"
#: The problems that are about other machines. A message joins its problems with semicolons.
UNREACHABLE_PODS: Final = "the pods of {} are unreachable: {}"
UNHEARD_HOLDER: Final = "{} has the address {}"


def accused_in(message: str) -> str:
    """Return the machine that all problems of a message are about. Empty if there is no such machine."""
    pattern = "|".join(one.format(r"(\S+)", ".*") for one in (UNREACHABLE_PODS, UNHEARD_HOLDER))
    matches = (re.fullmatch(pattern, problem) for problem in message.split("; "))
    names = {match[1] or match[2] if match else "" for match in matches}
    return names.pop() if len(names) == 1 else ""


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
