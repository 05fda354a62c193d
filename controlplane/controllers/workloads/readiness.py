"""Measure how long pods have been ready, with the monotonic clock of this process.

Every manager measures this, so a change of leader does not make it depend on the clocks of nodes. Their timestamps
count only for a pod that was ready before this process saw it. Otherwise a new manager would find all pods unavailable,
and a rollout would replace them all at once.
"""

from __future__ import annotations

from controlplane.base.clock import Clock
from controlplane.controllers.cluster_time import Age
from controlplane.kube.objects import pod_is_ready
from controlplane.pb.k8s.core_v1_pb2 import Pod

__all__ = ["ReadyTimes"]


class ReadyTimes:
    def __init__(self, clock: Clock, age_s: Age) -> None:
        self._clock = clock
        self._age_s = age_s
        self._since: dict[str, float] = {}
        #: The pods that were ready before this process saw them. Their timestamps are read only in a term, because a
        #: standby may not know the cluster's time yet.
        self._inherited: set[str] = set()

    def note(self, old: Pod | None, new: Pod | None) -> None:
        """Update the times after a change in the pod cache."""
        if new is not None and pod_is_ready(new):
            if new.metadata.uid not in self._since:
                self._since[new.metadata.uid] = self._clock.monotonic()
                if old is None or pod_is_ready(old):
                    self._inherited.add(new.metadata.uid)
            return
        gone = new if new is not None else old
        if gone is not None:
            self._since.pop(gone.metadata.uid, None)
            self._inherited.discard(gone.metadata.uid)

    def _stated_s(self, pod: Pod) -> float:
        """For how long a ready pod has been ready according to its node, but at most its age. Timestamps lack the
        fraction of their second."""
        ready_s = next((one.lastTransitionTime.seconds for one in pod.status.conditions if one.type == "Ready"), 0)
        if not ready_s:
            return 0.0
        return min(self._age_s(ready_s), self._age_s(pod.metadata.creationTimestamp.seconds)) - 1

    def for_s(self, pod: Pod) -> float:
        """For how many seconds the pod has been ready, or 0 if it is not ready."""
        uid = pod.metadata.uid
        now_s = self._clock.monotonic()
        if uid in self._inherited:
            self._inherited.remove(uid)
            self._since[uid] = min(self._since[uid], now_s - self._stated_s(pod))
        return now_s - self._since.get(uid, now_s)
