"""The queue of pending pods. It decides which pod is tried next, and how long the others wait.

There are three queues. *active* is sorted by priority and then by age. *backoff* has pods whose last attempt failed for
a temporary reason, such as a conflict or a missing quorum. *unschedulable* has pods that fitted no node. They wait
until the cluster changes, or for 5 min. A pod that is being scheduled is in none of them.
"""

from __future__ import annotations

import heapq
from dataclasses import dataclass

from controlplane.base.clock import Clock
from controlplane.base.rand import Rand
from controlplane.base.timing.backoff import doubled
from controlplane.scheduler import metrics
from controlplane.scheduler.plan import Candidate

__all__ = ["UNSCHEDULABLE_RETRY_S", "QueuedPod", "SchedulingQueue"]

#: An unschedulable pod is retried after this time even if nothing seems to have changed.
UNSCHEDULABLE_RETRY_S = 300.0
#: If more than this many pods wait, changes are collected before all pods are retried. The interval between two retries
#: is this long for each waiting pod.
_GATHER_PODS_MIN = 50
_GATHER_S_PER_POD = 0.001
#: Number of entries of removed pods that the active queue may keep.
_STALE_MAX = 1_000
_BACKOFF_BASE_S = 0.05
_BACKOFF_MAX_S = 10.0

_ACTIVE, _BACKOFF, _UNSCHEDULABLE, _IN_FLIGHT = "active", "backoff", "unschedulable", "in flight"


@dataclass(slots=True)
class QueuedPod:
    """A pending pod and its scheduling history."""

    candidate: Candidate
    arrived_s: float
    sequence: int
    attempts: int = 0
    where: str = _ACTIVE
    due_s: float = 0.0
    #: Whether the cluster changed during the current attempt, so that its result may be outdated.
    outdated: bool = False

    @property
    def rank(self) -> tuple[int, int, int]:
        """The order in the active queue: priority, then age, then arrival. Smaller values come first."""
        pod = self.candidate.pod
        return -pod.spec.priority, pod.metadata.creationTimestamp.seconds, self.sequence


class SchedulingQueue:
    def __init__(self, clock: Clock, rand: Rand) -> None:
        self._clock = clock
        self._rand = rand
        self._pods: dict[str, QueuedPod] = {}
        #: The pods that a change of the cluster concerns: those that are unschedulable or in flight.
        self._tried: dict[str, QueuedPod] = {}
        self._heap: list[tuple[tuple[int, int, int], str]] = []
        self._delayed: list[tuple[float, str]] = []
        self._sequence = 0
        self._retried_s = clock.monotonic() - UNSCHEDULABLE_RETRY_S
        self._retry_later: tuple[str, bool] | None = None
        self._count = {_ACTIVE: 0, _BACKOFF: 0, _UNSCHEDULABLE: 0, _IN_FLIGHT: 0}
        self._pending = {place: metrics.PENDING.labels(place) for place in (_ACTIVE, _BACKOFF, _UNSCHEDULABLE)}

    def __len__(self) -> int:
        """The number of pods that can be tried now."""
        return self._count[_ACTIVE]

    def __contains__(self, uid: str) -> bool:
        return uid in self._pods

    def add(self, candidate: Candidate, event: str = "PodAdd") -> None:
        """Add or update a pending pod. If its requirements changed, it is retried at once."""
        uid = candidate.facts.uid
        known = self._pods.get(uid)
        if known is None:
            self._sequence += 1
            queued = QueuedPod(candidate, self._clock.monotonic(), self._sequence, where="")
            self._pods[uid] = queued
            self._activate(uid, queued, event)
            return
        before, known.candidate = known.candidate, candidate
        changed = before.class_key != candidate.class_key or before.pod.spec.priority != candidate.pod.spec.priority
        if not changed:
            return
        if known.where == _IN_FLIGHT:
            known.outdated = True
        else:
            self._activate(uid, known, "PodUpdate")

    def candidate(self, uid: str) -> Candidate | None:
        """The last known state of the pod, or None."""
        queued = self._pods.get(uid)
        return None if queued is None else queued.candidate

    def remove(self, uid: str) -> None:
        """Remove a pod that is bound or deleted."""
        queued = self._pods.pop(uid, None)
        if queued is not None:
            self._enter(queued, "")

    def take(self, limit: int) -> list[QueuedPod]:
        """Take the next pods to schedule, in order. Each pod is in flight until it is put back or removed."""
        taken: list[QueuedPod] = []
        while self._heap and len(taken) < limit:
            rank, uid = heapq.heappop(self._heap)
            queued = self._pods.get(uid)
            if queued is None or queued.where != _ACTIVE or queued.rank != rank:
                continue
            self._enter(queued, _IN_FLIGHT)
            queued.attempts += 1
            queued.outdated = False
            taken.append(queued)
        return taken

    def put_back_unschedulable(self, uid: str) -> None:
        """Put back a pod that fitted no node. If the cluster changed during the attempt, the pod is retried soon."""
        queued = self._pods.get(uid)
        if queued is None or queued.where != _IN_FLIGHT:
            return
        if queued.outdated:
            self._delay(uid, queued, _BACKOFF, self._gather_s())
        else:
            self._delay(uid, queued, _UNSCHEDULABLE, UNSCHEDULABLE_RETRY_S)

    def put_back_failed(self, uid: str) -> None:
        """Put back a pod whose attempt failed for a temporary reason. It is retried after a back-off."""
        queued = self._pods.get(uid)
        if queued is None or queued.where != _IN_FLIGHT:
            return
        self._delay(uid, queued, _BACKOFF, self._backoff_s(queued))

    def put_back_waiting(self, uid: str) -> None:
        """Put back a pod that waits for its volumes. It is retried after a change of the cluster, and at the latest
        after a back-off, because the request for a volume may have failed."""
        queued = self._pods.get(uid)
        if queued is None or queued.where != _IN_FLIGHT:
            return
        if queued.outdated:
            self.put_back_unschedulable(uid)
        else:
            self._delay(uid, queued, _UNSCHEDULABLE, self._backoff_s(queued))

    def retry_after_back_off(self, uid: str) -> None:
        """Retry an unschedulable pod even if the cluster does not change."""
        if (queued := self._pods.get(uid)) is not None and queued.where == _UNSCHEDULABLE:
            self._delay(uid, queued, _UNSCHEDULABLE, self._backoff_s(queued))

    def _backoff_s(self, queued: QueuedPod) -> float:
        return doubled(_BACKOFF_BASE_S, queued.attempts, _BACKOFF_MAX_S) * (0.5 + 0.5 * self._rand.random())

    def put_back_now(self) -> None:
        """Put back all pods in flight at the end of a term. They can be retried at once."""
        for uid, queued in self._pods.items():
            if queued.where == _IN_FLIGHT:
                self._activate(uid, queued, "LeaderChange")

    def retry_unschedulable(self, event: str, *, only_related: bool = False) -> None:
        """Retry unschedulable pods soon, because a change of the cluster may have made room for them.

        With ``only_related``, only pods with constraints on other pods are retried.
        """
        if self._retry_later is not None:
            only_related = only_related and self._retry_later[1]
        self._retry_later = event, only_related
        if self._clock.monotonic() >= self._retried_s + self._gather_s():
            self._retry_now()

    def _gather_s(self) -> float:
        waiting = len(self._tried)
        return _GATHER_S_PER_POD * waiting if waiting > _GATHER_PODS_MIN else 0.0

    def _retry_now(self) -> None:
        if self._retry_later is None:
            return
        (event, only_related), self._retry_later = self._retry_later, None
        self._retried_s = self._clock.monotonic()
        for uid, queued in list(self._tried.items()):
            if only_related and not queued.candidate.related:
                continue
            if queued.where == _UNSCHEDULABLE:
                self._activate(uid, queued, event)
            else:
                queued.outdated = True

    def flush(self) -> float | None:
        """Activate pods whose delay has expired. Returns the number of seconds until the next pod is due, or None."""
        now = self._clock.monotonic()
        if self._retry_later is None:
            return self._flush_delayed(now)
        retry_in_s = self._retried_s + self._gather_s() - now
        if retry_in_s <= 0:
            self._retry_now()
            return self._flush_delayed(now)
        due_in_s = self._flush_delayed(now)
        return retry_in_s if due_in_s is None else min(retry_in_s, due_in_s)

    def _flush_delayed(self, now: float) -> float | None:
        while self._delayed:
            due, uid = self._delayed[0]
            queued = self._pods.get(uid)
            stale = queued is None or queued.due_s != due or queued.where not in (_BACKOFF, _UNSCHEDULABLE)
            if queued is None or stale:
                heapq.heappop(self._delayed)
                continue
            if due > now:
                return due - now
            heapq.heappop(self._delayed)
            self._activate(uid, queued, "BackoffComplete" if queued.where == _BACKOFF else "UnschedulableTimeout")
        return None

    # -- internals ---------------------------------------------------------------------------------------------------

    def _activate(self, uid: str, queued: QueuedPod, event: str) -> None:
        self._enter(queued, _ACTIVE)
        heapq.heappush(self._heap, (queued.rank, uid))
        if len(self._heap) > 2 * len(self._pods) + _STALE_MAX:  # a standby takes no pods, so nothing else removes these
            self._heap = sorted((one.rank, key) for key, one in self._pods.items() if one.where == _ACTIVE)
        metrics.INCOMING.labels(_ACTIVE, event).inc()

    def _delay(self, uid: str, queued: QueuedPod, where: str, delay_s: float) -> None:
        self._enter(queued, where)
        queued.due_s = self._clock.monotonic() + delay_s
        heapq.heappush(self._delayed, (queued.due_s, uid))
        metrics.INCOMING.labels(where, "ScheduleAttemptFailure").inc()

    def _enter(self, queued: QueuedPod, where: str) -> None:
        for place, step in ((queued.where, -1), (where, 1)):
            if place in self._count:
                self._count[place] += step
                if place in self._pending:
                    self._pending[place].set(self._count[place])
        queued.where = where
        if where in (_UNSCHEDULABLE, _IN_FLIGHT):
            self._tried[queued.candidate.facts.uid] = queued
        else:
            self._tried.pop(queued.candidate.facts.uid, None)
