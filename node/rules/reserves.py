"""Decides whether pods are using up the disk space or memory that the agent keeps for the machine, and which pod is
the culprit. The module has no clock and no side effects.

A fixed threshold, as in ``pressure``, cannot be the default: on a laptop with a nearly full disk, it would evict all
pods and free nothing. So the rule asks who has taken the last half of the available amount. The invariant: **a pod is
chosen only if the node is below its reserve, and the pods of the node have grown by a large part of that loss.**
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.base.limits import MIB
from controlplane.pb.k8s.core_v1_pb2 import Pod
from node.rules.pressure import SIGNALS, ContainerUsage, is_critical, ranked, requested

__all__ = ["RESERVED", "RULES", "Blame", "ReserveRule", "UsageHistory", "parse_reserved", "rules_for", "why_blamed"]

#: The resources that an agent reserves by default.
RESERVED: Final = ("cpu", "memory", "disk")
#: The pods are blamed for a loss if they account for this fraction of it.
_BLAME_SHARE: Final = 2
#: If less than the first fraction of the reserve is left, the second fraction of the loss is enough. The nodes of a
#: local cluster share one machine, and each agent sees only its own pods.
_URGENT_SHARE, _URGENT_BLAME_SHARE = 4, 8
#: The pods are measured again when the available amount has changed by this fraction.
_STEP_SHARE: Final = 32
_SAMPLES_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class ReserveRule:
    """The reserve of one resource.

    Attributes:
        signal: the resource, as a key of ``pressure.SIGNALS``.
        name: the resource's word in ``--reserve``.
        share, amount_max: the reserve is this share of the capacity, but at most this amount.
        noise: a loss below this amount is never blamed on pods.
        per_s: the fastest expected loss in a second.
    """

    signal: str
    name: str
    share: float
    amount_max: int
    noise: int
    per_s: int

    def reserve(self, capacity: int) -> int:
        """Return the amount that pods must leave available."""
        return min(int(capacity * self.share), self.amount_max)


RULES: Final = {
    rule.signal: rule
    for rule in (
        ReserveRule("memory.available", "memory", 1 / 10, 512 * MIB, 64 * MIB, 4096 * MIB),
        ReserveRule("nodefs.available", "disk", 1 / 8, 1024 * MIB, 16 * MIB, 4096 * MIB),
        ReserveRule("nodefs.inodesFree", "disk", 1 / 20, 50_000, 500, 200_000),
    )
}


def parse_reserved(text: str) -> tuple[str, ...]:
    """Parse the value of ``--reserve``, such as ``cpu,disk`` or ``none``. Raises ConfigError."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    if names != ["none"] and not set(names) <= set(RESERVED):
        raise ConfigError(f"--reserve {text!r}: want none, or some of {','.join(RESERVED)}")
    return tuple(name for name in RESERVED if name in names)


def rules_for(reserved: Collection[str], own_signals: Collection[str]) -> list[ReserveRule]:
    """Return the rules of the reserved resources, except for signals that have a threshold of the user."""
    return [rule for rule in RULES.values() if rule.name in reserved and rule.signal not in own_signals]


@dataclass(frozen=True, slots=True)
class Blame:
    """The pod to evict.

    Attributes:
        used, growth: the amount that the pod uses, and the part of it that is new.
        recovered: the node stays under pressure until this amount is available.
    """

    pod: Pod
    used: int
    growth: int
    recovered: int


@dataclass(frozen=True, slots=True)
class _Sample:
    available: int
    used: Mapping[str, int]


class UsageHistory:
    """Earlier measurements of one resource: the available amount, and the usage of each pod by its UID."""

    def __init__(self, rule: ReserveRule) -> None:
        self._rule = rule
        #: The available amount falls from each sample to the next.
        self._samples: deque[_Sample] = deque(maxlen=_SAMPLES_MAX)

    def has_moved(self, before: int, available: int) -> bool:
        """Return whether the available amount has changed so much that the pods should be measured again."""
        return abs(available - before) >= max(before // _STEP_SHARE, self._rule.noise // _URGENT_BLAME_SHARE)

    def add(self, available: int, used: Mapping[str, int]) -> None:
        """Record a measurement."""
        while self._samples and self._samples[-1].available <= available:
            self._samples.pop()
        self._samples.append(_Sample(available, used))

    def blame(self, pods: Iterable[Pod], reserve: int) -> Blame | None:
        """Return the one of ``pods`` that the newest measurement blames. None: no eviction would help."""
        now = self._samples[-1]
        plenty = 2 * now.available + self._rule.noise
        before = next((one for one in reversed(self._samples) if one.available >= plenty), None)
        if now.available >= reserve or before is None:
            return None
        by_uid = {pod.metadata.uid: pod for pod in pods if pod.metadata.uid in now.used and not is_critical(pod)}
        growth = {uid: amount for uid, amount in _growth(before.used, now.used).items() if uid in by_uid}
        share = _URGENT_BLAME_SHARE if now.available < reserve // _URGENT_SHARE else _BLAME_SHARE
        if sum(growth.values()) < max((before.available - now.available) // share, self._rule.noise // 2):
            return None
        uses = [ContainerUsage(pod, {"": now.used[uid]}) for uid, pod in by_uid.items()]
        pod = self._choose(uses, growth)
        uid = pod.metadata.uid
        return Blame(pod, now.used[uid], growth[uid], min(reserve, before.available * 3 // 4))

    def _choose(self, uses: Sequence[ContainerUsage], growth: Mapping[str, int]) -> Pod:
        """Choose among the pods that have grown most, in the order of Kubernetes. A request for memory is a promise: if
        those pods stay within their requests, a pod that exceeds its request must make room."""
        resource, most = SIGNALS[self._rule.signal][2], max(growth.values())
        first = ranked((use for use in uses if 2 * growth[use.pod.metadata.uid] >= most), resource)[0]
        if resource == "memory" and first.used[""] <= requested(first.pod, resource):
            greedy = (use for use in uses if use.used[""] - requested(use.pod, resource) >= self._rule.noise)
            first = next(iter(ranked(greedy, resource)), first)
        return first.pod


def _growth(before: Mapping[str, int], now: Mapping[str, int]) -> dict[str, int]:
    """Return the growth of each pod. New pods are not charged for the amount that earlier pods have released, because a
    rollout takes nothing from the machine."""
    released = sum(max(0, amount - now.get(uid, 0)) for uid, amount in before.items())
    new = sum(amount for uid, amount in now.items() if uid not in before)
    charged = max(0, new - released) / max(1, new)
    return {
        uid: max(0, amount - before[uid]) if uid in before else round(amount * charged) for uid, amount in now.items()
    }


def why_blamed(rule: ReserveRule, blame: Blame, available: int, reserve: int) -> str:
    """Return the message of the eviction. It begins like that of Kubernetes."""
    _, what, resource = SIGNALS[rule.signal]

    def shown(amount: int) -> str:
        return f"{amount // MIB}Mi" if resource else str(amount)

    advice = (
        "Give the pod a memory request and a limit, or add memory"
        if rule.name == "memory"
        else "Make the pod write less, or free space on the node. Data in claims and hostPath volumes were kept"
    )
    return (
        f"The node was low on resource: {what}. It reserves {shown(reserve)} for the machine, and {shown(available)} "
        f"were available. This pod used {shown(blame.used)}, and had grown by {shown(blame.growth)}. {advice}"
    )
