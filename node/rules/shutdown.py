"""Determines the order in which the pods of a node end at a shutdown, and their grace periods. The module has no side
effects.

The order is that of Kubernetes' graceful node shutdown. Pods with a low priority end first. The next pods end when the
previous ones have ended or their time is over. So services that other pods need, such as logs, DNS and storage, are
available until the end.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["CRITICAL_PRIORITY", "parse_periods", "shutdown_order"]

#: The priority from which pods are critical, as in ``system-cluster-critical`` and ``system-node-critical``.
CRITICAL_PRIORITY: Final = 2_000_000_000
_PRIORITY_MAX: Final = 1 << 31


def parse_periods(text: str) -> dict[int, float]:
    """Parse grace periods such as ``0=60,100000=10``. Return the longest grace period in seconds by the lowest priority
    that it applies to. Raises ConfigError."""
    periods: dict[int, float] = {}
    for part in filter(None, (one.strip() for one in text.split(","))):
        priority, separator, seconds = part.partition("=")
        try:
            number, period_s = int(priority), float(seconds)
        except ValueError:
            separator = ""
        if not separator or not -_PRIORITY_MAX < number < _PRIORITY_MAX or not 0 <= period_s < _PRIORITY_MAX:
            raise ConfigError(f"--shutdown-grace-by-priority {part!r}: want PRIORITY=SECONDS, such as 100000=30")
        periods[number] = period_s
    return periods


def shutdown_order(
    pods: Iterable[Pod], grace_s: float, periods: dict[int, float]
) -> Sequence[tuple[float, Sequence[Pod]]]:
    """Return the groups of pods that end together, in their order, each with its longest grace period.

    Args:
        grace_s: the longest grace period of pods whose priority is below all ``periods``. Without ``periods``, it
            applies to all pods, and critical pods end after the others.
    """
    bounds = sorted((periods or {CRITICAL_PRIORITY: grace_s}).items())
    groups: dict[int, tuple[float, list[Pod]]] = {}
    for pod in pods:
        reached = [bound for bound in bounds if bound[0] <= pod.spec.priority]
        lowest, period_s = reached[-1] if reached else (-_PRIORITY_MAX, grace_s)
        groups.setdefault(lowest, (period_s, []))[1].append(pod)
    return [groups[lowest] for lowest in sorted(groups)]
