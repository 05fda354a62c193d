"""Measure how long pods have been ready, with the monotonic clock of this process.

Every manager measures this, so a change of leader does not make it depend on the clocks of nodes. Their timestamps
count only for a pod that was ready before this process saw it. Otherwise a new manager would find all pods unavailable,
and a rollout would replace them all at once.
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
            if new.metadata.uid not in self._since:
                earlier_s = self._stated_s(new) if old is None or pod_is_ready(old) else 0.0
                self._since[new.metadata.uid] = self._clock.monotonic() - earlier_s
            return
        gone = new if new is not None else old
        if gone is not None:
            self._since.pop(gone.metadata.uid, None)

    def _stated_s(self, pod: Pod) -> float:
        """For how long a ready pod has been ready according to its node, but at most its age. Timestamps lack the
        fraction of their second."""
        ready_s = next(one.lastTransitionTime.seconds for one in pod.status.conditions if one.type == "Ready")
        since_s = max(ready_s, pod.metadata.creationTimestamp.seconds) + 1
        return max(0.0, self._clock.wall_ms() / 1000 - since_s) if ready_s else 0.0

    def for_s(self, pod: Pod) -> float:
        """For how many seconds the pod has been ready, or 0 if it is not ready."""
        since = self._since.get(pod.metadata.uid)
        return 0.0 if since is None else self._clock.monotonic() - since
