"""Delay reconciles that are not urgent, so that each one handles many changes of pods.

Such a reconcile examines all pods of its object and usually ends with a write. One reconcile for each changed pod would
cost more than the changes themselves. So there are three delays, and the longest one applies:

- An object with many pods waits in proportion to their number.
- All objects of a controller share a rate. It has a large burst, so it has no effect in a quiet cluster.
- While writes are slow, an object waits in proportion to its ready pods. A saturated leader then spends its time on
  starting pods, and an object with few ready pods still hardly waits.
"""

from __future__ import annotations

from typing import Final

from controlplane.base.clock import Clock
from controlplane.kube.objects import K8sObject

__all__ = ["Gathering", "delay_for_size_s", "keeps_spec"]

_S_PER_POD: Final = 0.0002
_PODS_MIN: Final = 50
_RECONCILES_PER_S: Final = 20
_BURST: Final = 100
#: The longest delay by the shared rate grows with an object's ready pods, from 2 s to 10 s. Otherwise the reconciles of
#: a thousand large objects would leave the leader no time to store the statuses of their pods.
_SHARED_DELAY_S_MAX, _LARGE_SHARED_DELAY_S_MAX = 2.0, 10.0
_SHARED_DELAY_S_PER_READY_POD: Final = 0.2
#: After a slower write, each ready pod delays the next reconciles by that write's time, within the limits above.
_SLOW_WRITE_S: Final = 0.05
_SLOW_WRITE_COUNTS_FOR_S: Final = 10.0


def delay_for_size_s(pods: int) -> float:
    """The delay for an object with this number of pods."""
    return _S_PER_POD * pods if pods > _PODS_MIN else 0.0


def keeps_spec(old: K8sObject | None, new: K8sObject) -> bool:
    """Whether a change of an object asks for nothing new. Usually it is the status that the previous reconcile wrote.
    If that started the next reconcile at once, the controller would never pause while pods change."""
    if old is None or new.metadata.HasField("deletionTimestamp"):
        return False
    return old.metadata.generation == new.metadata.generation


class Gathering:
    """The delays of one controller's keys."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: When the shared rate allows the next reconcile.
        self._free_s = float("-inf")
        self._s_per_ready_pod = 0.0
        self._slowed_until_s = float("-inf")
        self._waiting: set[str] = set()

    def is_waiting(self, key: str) -> bool:
        """Whether a reconcile of the key is planned and has not begun. It will see all changes until then."""
        return key in self._waiting

    def plan(self, key: str, pods: int, ready: int = 0) -> float:
        """Plan a reconcile of an object with these numbers of pods and of ready pods, and return its delay. The caller
        enqueues the key."""
        now_s = self._clock.monotonic()
        self._free_s = max(self._free_s, now_s - _BURST / _RECONCILES_PER_S) + 1 / _RECONCILES_PER_S
        self._free_s = min(self._free_s, now_s + _LARGE_SHARED_DELAY_S_MAX)
        self._waiting.add(key)
        shared_s = min(self._free_s - now_s, max(_SHARED_DELAY_S_MAX, _SHARED_DELAY_S_PER_READY_POD * ready))
        is_slowed = now_s < self._slowed_until_s
        slowed_s = min(self._s_per_ready_pod * ready, _LARGE_SHARED_DELAY_S_MAX) if is_slowed else 0.0
        return max(shared_s, slowed_s, delay_for_size_s(pods))

    def begin(self, key: str) -> None:
        """Note that a reconcile of the key begins."""
        self._waiting.discard(key)

    def note_write(self, took_s: float) -> None:
        """Note how long the writes of a reconcile have taken."""
        self._s_per_ready_pod = min(took_s, _SHARED_DELAY_S_PER_READY_POD) if took_s > _SLOW_WRITE_S else 0.0
        self._slowed_until_s = self._clock.monotonic() + _SLOW_WRITE_COUNTS_FOR_S

    def clear(self) -> None:
        """Start a new term: the plans from before it were not enqueued."""
        self._free_s = float("-inf")
        self._s_per_ready_pod = 0.0
        self._waiting.clear()
