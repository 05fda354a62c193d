"""Record Kubernetes Events. Recording never blocks, never raises, and uses limited memory.

Events are only information for users. If too many are waiting or the API refuses one, events are dropped and counted,
and are not retried for long. Several rules keep the number of writes low:

- A repeated message about the same object increases the count of the existing Event. This also works across replicas,
  because the name of the Event is derived from its content.
- A changed count is written after 10 s. The interval then doubles with each write, up to half an hour. Every occurrence
  is counted.
- For a persistent condition, such as a pod that fits no node, there is one Event with the latest message.
- After ten events that differ only in their message, further ones are combined into one Event, as in Kubernetes.
"""

from __future__ import annotations

import asyncio
import hashlib
import heapq
import logging
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final

from controlplane.base.clock import Clock, wait_event
from controlplane.base.event_loop.cancellation import TaskGroup
from controlplane.base.rand import Rand
from controlplane.client import metrics
from controlplane.client.interface import AlreadyExistsError, ApiClient, ApiError, NotFoundError
from controlplane.kube.kinds import info_of
from controlplane.pb.k8s.core_v1_pb2 import Event

__all__ = ["EVENTS_WAITING_MAX", "ComponentEvents", "EventRecorder"]

log = logging.getLogger("quarterdeck.events")

#: Maximum number of new events that wait to be written.
EVENTS_WAITING_MAX: Final = 5_000
#: Maximum number of events that are remembered for counting. If an older one is repeated, it gets a new
#: Event.
_REMEMBERED_MAX: Final = 20_000
_PARALLEL: Final = 8
#: Repetitions within this time are written together.
_GATHER_S: Final = 0.2
#: Initial and maximum interval between two writes of a count. An Event that is not updated for an hour is deleted.
_PAUSE_S: Final = 10.0
_PAUSE_MAX_S: Final = 1_800.0
#: If another process updated the Event within this time, its count is not increased yet.
_FRESH_S: Final = 900
#: Reasons of persistent conditions, for which only the latest message is valid.
_LASTING: Final = frozenset({"FailedScheduling"})
#: Aggregation as in Kubernetes: events are combined after this many different messages, until
#: none has arrived for this time.
_SIMILAR_MAX: Final = 10
_SIMILAR_S: Final = 600.0
_COMBINED: Final = "(combined from similar events): "
_MESSAGE_CHARS_MAX: Final = 1_024
_NAME_CHARS_MAX: Final = 253


@dataclass(frozen=True, slots=True)
class _Subject:
    """The content of an event and its object. Events with equal subjects are counted together."""

    kind: str
    api_version: str
    namespace: str
    name: str
    uid: str
    type: str
    reason: str
    #: Empty if the latest message replaces earlier ones.
    message: str


@dataclass(slots=True)
class _Series:
    """An Event object, and what was recorded since it was last written."""

    message: str
    name: str
    component: str
    count: int = 0
    first_ms: int = 0
    last_ms: int = 0
    stored: bool = False
    stored_message: str = ""
    written_s: float = 0.0
    pause_s: float = _PAUSE_S
    due_s: float | None = None


@dataclass(slots=True)
class _Similar:
    """The number of different messages with the same reason about the same object."""

    messages: int
    last_s: float


class EventRecorder:
    """Record the events of one component. They are written only while :meth:`run` is running.

    Args:
        component: the name of the component, such as ``deployment-controller``.
        host: the name of the replica or node on which it runs.
    """

    def __init__(self, client: ApiClient, component: str, *, host: str = "", clock: Clock, rand: Rand) -> None:
        self._client = client
        self._component = component
        self._host = host
        self._clock = clock
        self._rand = rand
        self._series: OrderedDict[_Subject, _Series] = OrderedDict()
        self._similar: OrderedDict[_Subject, _Similar] = OrderedDict()
        self._due: list[tuple[float, int, _Subject]] = []
        self._pushed = 0
        self._new = 0  # number of series without a stored Event object
        self._sooner = asyncio.Event()

    def event(self, regarding: Any, event_type: str, reason: str, message: str, *, component: str = "") -> None:
        """Record an event about an object. ``event_type`` is Normal or Warning, and ``reason`` is one word in
        CamelCase. ``component`` replaces that of the recorder."""
        info = info_of(type(regarding))
        meta = regarding.metadata
        message = message[:_MESSAGE_CHARS_MAX]
        subject = _Subject(
            kind=info.kind,
            api_version=info.api_version,
            namespace=meta.namespace,
            name=meta.name,
            uid=meta.uid,
            type=event_type,
            reason=reason,
            message="" if reason in _LASTING else message,
        )
        if subject not in self._series and subject.message and self._is_one_of_many(subject):
            subject = replace(subject, message=_COMBINED)
            message = _COMBINED + message[: _MESSAGE_CHARS_MAX - len(_COMBINED)]
        series = self._series.get(subject)
        if series is None:
            if self._new >= EVENTS_WAITING_MAX:
                metrics.EVENTS_DROPPED.inc()
                return
            self._new += 1
            name = self._name(subject, meta.creationTimestamp.seconds)
            series = self._series[subject] = _Series(message, name, component or self._component)
        self._series.move_to_end(subject)
        series.message = message
        series.last_ms = self._clock.wall_ms()
        series.first_ms = series.first_ms if series.count else series.last_ms
        series.count += 1
        self._plan(subject, series)

    def _is_one_of_many(self, subject: _Subject) -> bool:
        """Whether too many different messages with this reason exist already."""
        now_s = self._clock.monotonic()
        kind = replace(subject, message="")
        similar = self._similar.pop(kind, None)
        if similar is None or now_s - similar.last_s > _SIMILAR_S:
            similar = _Similar(0, now_s)
        similar.messages += 1
        similar.last_s = now_s
        self._similar[kind] = similar
        if len(self._similar) > _REMEMBERED_MAX:
            self._similar.popitem(last=False)
        return similar.messages > _SIMILAR_MAX

    def _plan(self, subject: _Subject, series: _Series) -> None:
        """Decide when to write the changes of a series."""
        due_s = self._clock.monotonic() + _GATHER_S
        if series.stored:
            pause_s = series.pause_s
            if subject.reason in _LASTING:
                pause_s = _PAUSE_S
                if series.message == series.stored_message:
                    # Vary the interval, so that conditions that began at the same time are not always written together.
                    pause_s = _PAUSE_MAX_S * (1.0 - 0.2 * self._rand.random())
            due_s = max(due_s, series.written_s + pause_s)
        if series.due_s is None or due_s < series.due_s:
            series.due_s = due_s
            self._pushed += 1
            heapq.heappush(self._due, (due_s, self._pushed, subject))
            if self._due[0][2] is subject:
                self._sooner.set()

    async def run(self) -> None:
        """Write recorded events until cancelled."""
        while True:
            self._sooner.clear()
            now_s = self._clock.monotonic()
            ripe: list[_Subject] = []
            while self._due and self._due[0][0] <= now_s:
                due_s, _, subject = heapq.heappop(self._due)
                series = self._series.get(subject)
                if series is not None and series.due_s == due_s:
                    ripe.append(subject)
            if ripe:
                await self._write_all(ripe)
            elif self._due:
                await wait_event(self._sooner, self._clock, self._due[0][0] - now_s)
            else:
                await self._sooner.wait()

    async def flush(self) -> None:
        """Write all waiting events now."""
        self._due.clear()
        await self._write_all([subject for subject, series in self._series.items() if series.due_s is not None])

    async def _write_all(self, subjects: Iterable[_Subject]) -> None:
        slots = asyncio.Semaphore(_PARALLEL)

        async def one(subject: _Subject) -> None:
            async with slots:
                await self._write(subject, self._series[subject])

        async with TaskGroup() as group:
            for subject in subjects:
                group.create_task(one(subject))
        while len(self._series) > _REMEMBERED_MAX:
            _, series = self._series.popitem(last=False)
            self._new -= not series.stored

    async def _write(self, subject: _Subject, series: _Series) -> None:
        count, message, new = series.count, series.message, not series.stored
        series.due_s = None
        now_s = self._clock.monotonic()
        try:
            if new:
                await self._create(subject, series)
            else:
                count = await self._count_up(subject, series)
                series.pause_s = min(_PAUSE_MAX_S, 2 * series.pause_s)
        except AlreadyExistsError:
            # Another process, or this one earlier, created it: update its count instead.
            series.written_s = now_s - _PAUSE_MAX_S
        except ApiError as error:
            metrics.EVENTS_DROPPED.inc()
            log.info("event=dropped reason=%s object=%s/%s error=%s", subject.reason, subject.kind, subject.name, error)
            if new:
                self._new -= 1
                del self._series[subject]
            return
        else:
            series.count -= count
            series.stored_message = message
            series.written_s = now_s
        if new:
            self._new -= 1
            series.stored = True
        if series.count:
            series.due_s = None
            self._plan(subject, series)

    async def _count_up(self, subject: _Subject, series: _Series) -> int:
        """Add the new occurrences to the stored Event. Returns how many of them were written."""
        count = series.count
        try:
            stored = await self._client.get(Event, series.name, namespace=subject.namespace or "default")
        except NotFoundError:
            await self._create(subject, series)  # the Event was deleted, so create it again
            return count
        found = subject.reason in _LASTING and not series.stored_message
        if (
            found
            and stored.message == series.message
            and series.last_ms // 1000 < stored.lastTimestamp.seconds + _FRESH_S
        ):
            return 0  # a new leader finds all persistent conditions at once and has more urgent writes
        stored.count += count
        stored.message = series.message
        stored.lastTimestamp.seconds = series.last_ms // 1000
        await self._client.update(stored)
        return count

    def _name(self, subject: _Subject, created_s: int) -> str:
        """The name of a new Event. As in client-go, it ends with the time in nanoseconds, in hexadecimal. Tools measure
        latencies with it. The digits below the precision of the time come from the subject.

        A persistent condition has the time at which its object was created, so that a new leader finds the Event. For
        pods, the name does not depend on the host, because only one node or leader reports about a pod.
        """
        speaker = (self._component, "" if subject.kind == "Pod" else self._host)
        digest = int.from_bytes(hashlib.blake2b(repr((speaker, subject)).encode(), digest_size=8).digest())
        if subject.reason in _LASTING:
            time_ns = created_s * 10**9 + digest % 10**9
        else:
            time_ns = self._clock.wall_ms() * 10**6 + digest % 10**6
        suffix = f".{time_ns:x}"
        return subject.name[: _NAME_CHARS_MAX - len(suffix)].rstrip(".-") + suffix

    async def _create(self, subject: _Subject, series: _Series) -> None:
        event = Event()
        # As in Kubernetes, events of cluster-scoped objects belong to the namespace ``default``.
        event.metadata.namespace = subject.namespace or "default"
        event.metadata.name = series.name
        involved = event.involvedObject
        involved.kind = subject.kind
        involved.apiVersion = subject.api_version
        involved.namespace = subject.namespace
        involved.name = subject.name
        involved.uid = subject.uid
        event.type = subject.type
        event.reason = subject.reason
        event.message = series.message
        event.source.component = series.component
        event.source.host = self._host
        event.reportingComponent = series.component
        event.reportingInstance = self._host
        event.count = series.count
        event.firstTimestamp.seconds = series.first_ms // 1000
        event.lastTimestamp.seconds = series.last_ms // 1000
        await self._client.create(event)


@dataclass(frozen=True, slots=True)
class ComponentEvents:
    """Records the events of a component through a recorder that it shares with others."""

    recorder: EventRecorder
    component: str

    def event(self, regarding: Any, event_type: str, reason: str, message: str) -> None:
        self.recorder.event(regarding, event_type, reason, message, component=self.component)
