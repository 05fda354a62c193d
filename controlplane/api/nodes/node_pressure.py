"""Resource shortages in the Node object: conditions that inform users, and taints that keep new pods away. This module
does no I/O and reads no clock.

The agent measures the resources, and sends the types of the conditions that are true.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final

from controlplane.kube.objects import SLOW_DISK
from controlplane.pb.k8s.core_v1_pb2 import Node, NodeSpec, NodeStatus

__all__ = ["pressures_of", "set_pressure_conditions", "set_pressure_taints"]

#: Condition type → its taint, and the reason and message when it is true and when it is false.
_PRESSURES: Final = {
    "MemoryPressure": (
        "node.kubernetes.io/memory-pressure",
        ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
        ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
    ),
    "DiskPressure": (
        "node.kubernetes.io/disk-pressure",
        ("KubeletHasDiskPressure", "kubelet has disk pressure"),
        ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
    ),
    "PIDPressure": (
        "node.kubernetes.io/pid-pressure",
        ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
        ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
    ),
}


def pressures_of(said: Node) -> list[str]:
    """The types of the pressure conditions that are true in an agent's Node message."""
    return [one.type for one in said.status.conditions if one.type in _PRESSURES or one.type == SLOW_DISK]


def set_pressure_conditions(status: NodeStatus, pressures: Container[str], wall_ms: int) -> None:
    """Set the pressure conditions. The times of a condition change only with its status."""
    for type_, (_, pressed, relaxed) in _PRESSURES.items():
        condition = next((one for one in status.conditions if one.type == type_), None) or status.conditions.add()
        value = "True" if type_ in pressures else "False"
        if condition.status == value:
            continue
        condition.type, condition.status = type_, value
        condition.reason, condition.message = pressed if type_ in pressures else relaxed
        for time in (condition.lastHeartbeatTime, condition.lastTransitionTime):
            time.seconds = wall_ms // 1000
    slow = next((one for one in status.conditions if one.type == SLOW_DISK), None)
    if slow is not None and SLOW_DISK not in pressures:
        status.conditions.remove(slow)
    elif slow is None and SLOW_DISK in pressures:
        slow = status.conditions.add(
            type=SLOW_DISK, status="True", reason="SlowTests", message="the disk answers slowly"
        )
        slow.lastHeartbeatTime.seconds = slow.lastTransitionTime.seconds = wall_ms // 1000


def set_pressure_taints(spec: NodeSpec, pressures: Iterable[str]) -> None:
    """Set the pressure taints. Other taints are not changed."""
    wanted = {_PRESSURES[type_][0] for type_ in pressures if type_ in _PRESSURES}
    ours = {taint for taint, *_ in _PRESSURES.values()}
    kept = [one for one in spec.taints if one.key not in ours or one.key in wanted]
    if len(kept) < len(spec.taints):
        del spec.taints[:]
        spec.taints.extend(kept)
    for key in sorted(wanted - {one.key for one in kept}):
        spec.taints.add(key=key, effect="NoSchedule")
