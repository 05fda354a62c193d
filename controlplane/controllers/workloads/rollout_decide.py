"""Compute how far each ReplicaSet of a Deployment may grow or shrink now. All functions are pure and work only with
numbers.

Two guarantees of a rolling update hold, whenever pods become ready or fail between its steps:

- All ReplicaSets together never want more than ``desired + max_surge`` pods.
- An *available* pod is removed only if at least ``desired - max_unavailable`` available pods remain.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from controlplane.pb.k8s.apps_v1_pb2 import DeploymentSpec
from controlplane.pb.k8s.intstr_pb2 import IntOrString

__all__ = ["Bounds", "SetSize", "bounds_of", "resolve_count", "scale_in_proportion", "step_new", "step_old"]


@dataclass(frozen=True, slots=True)
class Bounds:
    """The limits of a rollout, in numbers of pods."""

    desired: int
    max_surge: int
    max_unavailable: int

    @property
    def ceiling(self) -> int:
        """The maximum number of pods that all ReplicaSets together may want."""
        return self.desired + self.max_surge

    @property
    def floor(self) -> int:
        """The minimum number of available pods."""
        return max(0, self.desired - self.max_unavailable)


@dataclass(frozen=True, slots=True)
class SetSize:
    """The size of a ReplicaSet: the desired pods, and the available pods in its last reported status."""

    wanted: int
    available: int

    @property
    def safe_available(self) -> int:
        """The number of available pods that is certain. A status from before the set was scaled down includes pods that
        are about to be deleted."""
        return min(self.wanted, self.available)


def resolve_count(value: IntOrString, total: int, *, round_up: bool) -> int:
    """Resolve a number or a percentage of ``total``. Invalid text counts as 0; validation refuses it."""
    if value.type == 0 and not value.strVal:
        return max(0, value.intVal)
    text = value.strVal.strip()
    if not text.endswith("%"):
        return 0
    try:
        percent = int(text[:-1])
    except ValueError:
        return 0
    exact = percent * total / 100
    return max(0, math.ceil(exact) if round_up else math.floor(exact))


def bounds_of(spec: DeploymentSpec) -> Bounds:
    """The limits of a Deployment.

    maxSurge is rounded up and maxUnavailable is rounded down. If both are 0, one pod may be unavailable, because the
    rollout could not progress otherwise. The strategy Recreate has no surge, and all its pods may be unavailable.
    """
    desired = spec.replicas if spec.HasField("replicas") else 1
    if spec.strategy.type == "Recreate":
        return Bounds(desired, 0, desired)
    rolling = spec.strategy.rollingUpdate
    quarter = IntOrString(type=1, strVal="25%")
    surge = resolve_count(rolling.maxSurge if rolling.HasField("maxSurge") else quarter, desired, round_up=True)
    unavailable = resolve_count(
        rolling.maxUnavailable if rolling.HasField("maxUnavailable") else quarter, desired, round_up=False
    )
    if surge == 0 and unavailable == 0:
        unavailable = 1
    return Bounds(desired, surge, min(unavailable, desired))


def step_new(bounds: Bounds, new: SetSize, old: Sequence[SetSize]) -> int:
    """The number of pods that the new ReplicaSet should want now."""
    if new.wanted >= bounds.desired:
        return bounds.desired
    room = bounds.ceiling - new.wanted - sum(o.wanted for o in old)
    return min(bounds.desired, new.wanted + max(0, room))


def step_old(bounds: Bounds, new: SetSize, old: Sequence[SetSize]) -> list[int]:
    """The number of pods that each old ReplicaSet should want now, the oldest set first.

    Unavailable pods of all old sets are removed first. Then available pods are removed, as long as ``bounds.floor``
    available pods remain. Pods that the new set is still waiting for reduce both numbers.
    """
    wanted = [o.wanted for o in old]
    total = new.wanted + sum(wanted)
    new_missing = max(0, new.wanted - new.safe_available)
    budget = total - bounds.floor - new_missing
    for i, size in enumerate(old):
        cut = min(max(0, budget), size.wanted - size.safe_available)
        wanted[i] -= cut
        budget -= cut
    spare = new.safe_available + sum(o.safe_available for o in old) - bounds.floor
    spare = min(spare, budget)
    for i, size in enumerate(old):
        cut = min(max(0, spare), min(wanted[i], size.safe_available))
        wanted[i] -= cut
        spare -= cut
    return wanted


def scale_in_proportion(sizes: Sequence[int], total: int, ceilings: Sequence[int] = ()) -> list[int]:
    """Scale ``sizes`` so that their sum is ``total``. Each size is rounded, and the largest one gets the remainder.

    This is used when a Deployment is scaled during a rollout, to keep the ratio between old and new pods. Sets of size
    0 stay at 0. If all sizes are 0, nothing changes. ``ceilings`` has the total that was allowed when each set
    got its size. Without it, a set keeps its share of the present sum.
    """
    before = sum(sizes)
    scaled = list(sizes)
    if before == 0:
        return scaled
    left = total - before
    by_size = sorted((i for i in range(len(sizes)) if sizes[i]), key=lambda i: -sizes[i])
    for i in by_size:
        if not left:
            break
        base = max(before, ceilings[i]) if ceilings else before
        change = (2 * sizes[i] * total + base) // (2 * base) - sizes[i]
        scaled[i] += min(change, left) if total > before else max(change, left)
        left = total - sum(scaled)
    scaled[by_size[0]] += max(0, left)
    for _ in range(left, 0):  # too many were rounded up: shrink the largest, but never below a smaller one
        scaled[max(by_size, key=lambda i: (scaled[i], -sizes[i]))] -= 1
    return scaled
