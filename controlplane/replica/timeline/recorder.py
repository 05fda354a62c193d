"""Adds what one replica sees to the timeline, and serves the replica's copy."""

from __future__ import annotations

import asyncio
import copy
import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from controlplane.api.request import CONTROL_PLANE, Request
from controlplane.base.clock import Clock, run_until_first, until_tick_s, wait_event
from controlplane.base.errors import StatusError
from controlplane.client.informer import version_of
from controlplane.client.shared import SharedInformers
from controlplane.diagnosis.finding import encodable
from controlplane.diagnosis.timeline import FILE, KIND_ENTRIES_MAX, ClusterTimeline, load_copy
from controlplane.kube.backups import span_text
from controlplane.pb.k8s.core_v1_pb2 import Event, Node, Service
from controlplane.pb.k8s.discovery_v1_pb2 import EndpointSlice
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2 import TimelineCopy, TimelineEntry, TimelineRequest
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2_grpc import TimelinesServicer
from controlplane.pb.quarterdeck.v1.operator_pb2 import StatusResponse
from controlplane.replica.backend import Backend
from controlplane.replica.timeline.copies import TimelineCopies
from controlplane.replica.timeline.outages import Outages

__all__ = ["TimelineRecorder"]

log = logging.getLogger("quarterdeck.timeline")

_PERIOD_S: Final = 5.0
#: Changes within this time are written together. A shorter outage may get no entry.
_GATHER_S: Final = 0.5
#: Each change copies the whole timeline, so a long one is written less often.
_REST_S_PER_ENTRY: Final = 0.001
#: A problem of this replica gets an entry if it lasts longer than an election.
_PROBLEM_MS: Final = 3_000
_VOLUME_REASONS: Final = ("VolumeFailover", "VolumeRestored", "VolumeRestoreFailed", "VolumeRestoreCancelled")
_ADDRESS_CAUSES: Final = ("api_address_missing", "address_missing")


class TimelineRecorder(TimelinesServicer):
    """The timeline of the replica ``name``. Keep :meth:`run` running, and call :meth:`close` afterwards."""

    def __init__(self, name: str, folder: Path | None, backend: Backend, caches: SharedInformers, clock: Clock) -> None:
        self._name = name
        self._backend = backend
        self._clock = clock
        saved = TimelineCopy() if folder is None else load_copy(folder / FILE)
        self._timeline = ClusterTimeline(saved.entries)
        self._copies = TimelineCopies(self._timeline, backend.kv, folder)
        self._news: list[TimelineEntry] = []
        self._wake = asyncio.Event()
        self._outages = Outages(caches, self._wake.set, clock)
        self._nodes = caches.of(Node)
        self._synced = (self._nodes.synced, caches.of(Service).synced, caches.of(EndpointSlice).synced)
        self._leads = self._has_run = False
        #: When each present problem of this replica was first seen.
        self._seen_ms: dict[str, int] = {}
        #: For each kind, the subjects of the conditions at the last look.
        self._begun: dict[str, set[str]] = {}
        #: The steps that failed at their last attempt.
        self._failing: set[str] = set()
        if saved.is_running and folder is not None:
            written_s = max(path.lstat().st_mtime for path in (folder, *folder.glob("wal/*")))
            pause = span_text(clock.wall_ms() - int(1000 * written_s))
            self._note_replica(f"started after a crash or a power cut, {pause} after its last write")
        elif saved.entries:
            self._note_replica("started")

    async def Read(self, request: TimelineRequest, context: Any) -> TimelineCopy:  # noqa: N802 - gRPC's name
        self._merge_news()
        return TimelineCopy(entries=self._timeline.entries.values())

    def note(self, kind: str, text: str, about: str = "") -> None:
        """Add an entry with the present time."""
        self._add(TimelineEntry(time_ms=self._clock.wall_ms(), kind=kind, about=about, text=encodable(text)))

    def on_leadership(self, term: int, leading: bool) -> None:
        self._leads, self._begun = leading, {}
        if leading:
            self.note("election", f"{self._name} became the leader of term {term}: {self._backend.election_reason()}")

    def on_system_event(self, _old: Event | None, event: Event | None) -> None:
        """Handle an Event in kube-system. An agent must name itself as the host, so it cannot report maintenance."""
        if event is None:
            return
        meta, host = event.metadata, event.source.host
        created_s = meta.creationTimestamp.seconds
        time_s = event.firstTimestamp.seconds if 0 < event.firstTimestamp.seconds < created_s else created_s
        fields: dict[str, Any] = {"time_ms": 1000 * time_s, "text": event.message, "revision": version_of(event)}
        if event.reason == "Maintenance" and not host:
            self._add(TimelineEntry(kind="maintenance", **fields))
        elif event.reason == "AddressMoved":
            self._add(TimelineEntry(kind="address", about=f"node/{host}", **fields))

    def on_event_created(self, request: Request, event: Event) -> None:
        """Handle an Event that this replica has stored. Watching all namespaces would cost much more."""
        if request.caller is CONTROL_PLANE and event.reason in _VOLUME_REASONS:
            name = f"{event.involvedObject.namespace}/{event.involvedObject.name}".lstrip("/")
            self.note("failover", f"volume {name}: {event.message}", f"volume/{name}")

    def on_node_deleted(self, request: Request, node: Node) -> None:
        self.note("maintenance", f"{request.caller_name or 'a controller'} deleted Node {node.metadata.name}", "nodes")

    async def run(self) -> None:
        """Record until cancelled. Entries wait in memory while the disk or the store fails."""
        self._has_run = True
        try:
            await run_until_first(self._keep_recording(), self._keep_watching())
        except Exception:  # catches defects too: all replicas read the same entries, and would stop together
            log.exception("event=timeline_failed")
            await asyncio.Event().wait()

    async def _keep_watching(self) -> None:
        while True:
            with self._logging_failure("watch"):
                await self._copies.watch(self._wake.set)
            await self._clock.sleep(_PERIOD_S)

    async def _keep_recording(self) -> None:
        while True:
            if await wait_event(self._wake, self._clock, until_tick_s(self._clock, _PERIOD_S)):
                await self._clock.sleep(_GATHER_S)
            self._wake.clear()
            version = self._timeline.version
            with self._logging_failure("pull"):
                await self._copies.pull()
            status = self._backend.status()
            self._follow_problems(status)
            if all(one.is_set() for one in self._synced):
                self._follow_outages(status)
            self._merge_news()
            with self._logging_failure("save"):
                await self._copies.save()
            with self._logging_failure("push"):
                if status.leader and await self._copies.push():
                    self._wake.set()
            if self._timeline.version != version:
                await self._clock.sleep(_REST_S_PER_ENTRY * len(self._timeline.entries))

    async def close(self) -> None:
        """Record an orderly stop in the file."""
        if self._has_run:
            failed = self._backend.failed
            self._note_replica(f"stopped: {failed.result()}" if failed.done() and not failed.cancelled() else "stopped")
            self._merge_news()
            with self._logging_failure("save"):
                await self._copies.save(is_running=False)

    def _follow_problems(self, status: StatusResponse) -> None:
        now_ms, own = self._clock.wall_ms(), f"replica/{self._name}/"
        found = {own + one.cause: f"{self._name} reported: {one.what}" for one in status.findings if one.critical}
        if not status.leader:
            found[own + "no_leader"] = f"{self._name} knew no leader"
        self._seen_ms = {about: self._seen_ms.get(about, now_ms) for about in found}
        found = {about: text for about, text in found.items() if now_ms - self._seen_ms[about] >= _PROBLEM_MS}
        # The leader also ends the problems of removed replicas.
        others = tuple(f"replica/{one.name}/" for one in status.members if one.name != self._name)
        lasting = [one for one in self._timeline.lasting("problem") if not one.about.startswith(others)]
        self._settle("problem", [one for one in lasting if self._leads or one.about.startswith(own)], found)

    def _follow_outages(self, status: StatusResponse) -> None:
        """Only the leader records outages, because its caches are current. It continues those of its predecessor."""
        machines, services = self._timeline.lasting("machine"), self._timeline.lasting("service")
        found = self._outages.find({one.about: one.time_ms for one in (*machines, *services)})
        if not self._leads:
            return
        down = {about: found.pop(about) for about in list(found) if about.startswith("service/")}
        self._settle("service", services, down)
        for name, why in self._backend.lost_replicas().items():
            found[f"replica/{name}"] = f"replica {name} was lost: {why}"
        self._settle("machine", machines, found)
        for about in {one.about for one in machines} - found.keys():
            kind, _, name = about.partition("/")
            exists = self._nodes.get(name) if kind == "node" else any(one.name == name for one in status.members)
            self.note("machine", f"{kind} {name} {'returned' if exists else 'was removed'}", about)
        missing = {one.cause: one.what for one in status.findings if one.cause in _ADDRESS_CAUSES}
        self._settle("address", self._timeline.lasting("address"), missing)

    def _settle(self, kind: str, lasting: list[TimelineEntry], found: Mapping[str, str]) -> None:
        """End the lasting conditions that were not found, and begin the new ones. ``found`` has texts by subject."""
        now_ms = self._clock.wall_ms()
        for ended in (copy.copy(one) for one in lasting if one.about not in found):
            ended.end_ms = max(now_ms, ended.time_ms)
            self._news.append(ended)
        recorded = {one.about for one in lasting}
        # A condition begins only once. If there are more than the limit, they would otherwise displace each other.
        for about in found.keys() - recorded - self._begun.get(kind, set()):
            time_ms = self._seen_ms.get(about, now_ms)
            self._news.append(TimelineEntry(time_ms=time_ms, kind=kind, about=about, text=found[about], end_ms=0))
        self._begun[kind] = set(found)

    def _note_replica(self, text: str) -> None:
        self.note("machine", f"replica {self._name} {text}", f"replica/{self._name}")

    def _add(self, entry: TimelineEntry) -> None:
        self._news.append(entry)
        self._wake.set()
        if len(self._news) > KIND_ENTRIES_MAX:
            self._merge_news()

    def _merge_news(self) -> None:
        self._timeline.merge(self._news)
        self._news.clear()

    @contextmanager
    def _logging_failure(self, step: str) -> Iterator[None]:
        try:
            yield
        except (StatusError, OSError) as error:
            if step not in self._failing:
                self._failing.add(step)
                log.info("event=timeline_not_copied step=%s reason=%r", step, str(error))
        else:
            self._failing.discard(step)
