"""Measure how long pods have been ready, with the monotonic clock of this process.

Every replica measures this. So neither skewed clocks nor a change of leader make a pod available too early.
"""

from __future__ import annotations

from controlplane.base.clock import Clock
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["ReadyTimes"]


class ReadyTimes:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._since: dict[str, float] = {}

    def note(self, old: Pod | None, new: Pod | None) -> None:
        """Update the times after a change in the pod cache."""
        if new is not None and pod_is_ready(new):
            self._since.setdefault(new.metadata.uid, self._clock.monotonic())
            return
        gone = new if new is not None else old
        if gone is not None:
            self._since.pop(gone.metadata.uid, None)

    def for_s(self, pod: Pod) -> float:
        """For how many seconds the pod has been ready, or 0 if it is not ready."""
        since = self._since.get(pod.metadata.uid)
        return 0.0 if since is None else self._clock.monotonic() - since
