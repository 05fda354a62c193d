"""Watches of every kind on the shared keys. One watches all keys during the whole run, with previous values and
progress requests. One reads slowly, and one watches a single key. Short watches start at a future revision or at the
limit of the last compaction.

The module also has the compactor, whose compactions those short watches meet.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass
from typing import Final

from chaos.history import Change, Op, Outcome, Recorder, WatchResponse
from chaos.workload.pace import Process
from chaos.workload.shared import NewestRevisions
from controlplane.base.clock import Clock
from controlplane.client import ApiError, EtcdClient, UnavailableError
from controlplane.client import etcd_client as etcd
from controlplane.client.etcd_client import WatchStream
from controlplane.pb.etcd import kv_pb2, rpc_pb2

__all__ = ["Compactor", "LongWatch", "ShortWatches", "WatchKind"]

_RESUME_PAUSE_S: Final = 0.02
_PROGRESS_EVERY_S: Final = 0.7
#: Duration of each short watch, and how many revisions ahead a watch with a future revision starts.
_BRIEF_S: Final = 2.5
_AHEAD: Final = 40
_COMPACT_EVERY_S: Final = 4.0
#: Revisions that are younger than this are not compacted, so a watch that resumes within this time is not refused.
_KEEP_S: Final = 20.0


@dataclass(frozen=True, slots=True)
class WatchKind:
    """The kind of a watch. ``slow_s`` is a delay after each response. ``single`` watches only this key and not a
    prefix."""

    name: str
    key: str
    single: bool = False
    prev_kv: bool = False
    progress: bool = False
    slow_s: float = 0.0


class LongWatch:
    """One watch during the whole run. It resumes after the last received revision if its replica fails, or at the
    oldest available revision after a compaction."""

    def __init__(self, kind: WatchKind, client: EtcdClient, recorder: Recorder, clock: Clock) -> None:
        self._watch = _Watch(kind, client, recorder, clock)
        self._clock = clock

    async def run(self, start_revision: int) -> None:
        """Watch from this revision on, until cancelled."""
        self._watch.next = start_revision
        while True:
            try:
                await self._watch.follow()
            except ApiError:
                await self._clock.sleep(_RESUME_PAUSE_S)

    @property
    def changed(self) -> int:
        """The last revision of which a change was received. A deletion is also a change."""
        return self._watch.changed

    def hurry(self) -> None:
        """Read without delay from now on, because the run ends and the watch must catch up."""
        self._watch.slow_s = 0.0

    async def reached(self, revision: int, timeout_s: float) -> bool:
        """Wait until all events up to this revision have been received. Return False on timeout."""
        deadline_s = self._clock.monotonic() + timeout_s
        while self._watch.next <= revision:
            if self._clock.monotonic() > deadline_s:
                return False
            await self._clock.sleep(_RESUME_PAUSE_S)
        return True


class ShortWatches:
    """Short watches, one after the other. They start at a revision that is not written yet, at the first revision that
    was not compacted, and at the revision before it, which must be refused."""

    def __init__(
        self, prefix: str, client: EtcdClient, newest: NewestRevisions, recorder: Recorder, clock: Clock
    ) -> None:
        self._prefix = prefix
        self._client = client
        self._newest = newest
        self._recorder = recorder
        self._clock = clock

    async def run(self) -> None:
        """Start short watches until cancelled."""
        number = 0
        while True:
            await self._clock.sleep(0.1)
            if not self._newest.revision:
                continue
            number += 1
            starts = {"future": self._newest.revision + _AHEAD}
            if self._newest.compacted:
                starts |= {"boundary": self._newest.compacted, "gone": self._newest.compacted - 1}
            names = list(starts)
            name = names[number % len(names)]
            kind = WatchKind(f"{name}-{number}", self._prefix, prev_kv=True, progress=name != "future")
            watch = _Watch(kind, self._client, self._recorder, self._clock, brief=True)
            watch.next = starts[name]
            try:
                async with asyncio.timeout(_BRIEF_S):
                    await watch.follow()
            except ApiError, TimeoutError:
                pass  # the watch ended on purpose or because of its replica; the next one follows


class _Watch:
    """A watch with all its resumptions, which records its responses."""

    def __init__(
        self, kind: WatchKind, client: EtcdClient, recorder: Recorder, clock: Clock, *, brief: bool = False
    ) -> None:
        self._kind = kind
        self._client = client
        self._recorder = recorder
        self._clock = clock
        self._brief = brief
        self._segment = 0
        self.slow_s = kind.slow_s
        #: The first revision that was not received yet.
        self.next = 0
        #: The last revision of which a change was received.
        self.changed = 0

    async def follow(self) -> None:
        """Watch until the watch is refused or its replica fails. Raises ApiError."""
        self._segment += 1
        key = self._kind.key.encode()
        end = b"" if self._kind.single else etcd.prefix_end(key)
        async with self._client.watch(
            key, range_end=end, start_revision=self.next, prev_kv=self._kind.prev_kv
        ) as stream:
            asking = asyncio.create_task(self._ask(stream)) if self._kind.progress else None
            try:
                asked = self.next
                async for response in stream:
                    self._note(response, asked)
                    if response.canceled:
                        self.next = max(self.next, response.compact_revision)
                        await self._clock.sleep(_RESUME_PAUSE_S)
                        return
                    if self.slow_s:
                        await self._clock.sleep(self.slow_s)
            finally:
                if asking is not None:
                    asking.cancel()
                    await asyncio.gather(asking, return_exceptions=True)

    async def _ask(self, stream: WatchStream) -> None:
        while True:
            await self._clock.sleep(_PROGRESS_EVERY_S)
            try:
                await stream.request_progress()
            except UnavailableError:
                return  # the reader of the stream gets the error

    def _note(self, response: rpc_pb2.WatchResponse, asked: int) -> None:
        changes = [_change(event) for event in response.events]
        # A progress response has no events. Responses about the creation or the end of a watch have none either.
        progress = not changes and not response.created and not response.canceled
        self._recorder.told(
            WatchResponse(
                self._kind.name, self._segment, self._recorder.now_ns(), response.header.revision, changes,
                created=response.created,
                prefix=self._kind.key if response.created else "",
                single=self._kind.single and response.created,
                start_revision=asked if response.created else 0,
                prev_kv=self._kind.prev_kv and response.created,
                brief=self._brief and response.created,
                progress=progress,
                canceled=response.canceled,
                compact_revision=response.compact_revision,
            )
        )  # fmt: skip
        for change in changes:
            self.next = max(self.next, change.mod_revision + 1)
            self.changed = max(self.changed, change.mod_revision)
        if progress:
            self.next = max(self.next, response.header.revision + 1)


def _change(event: kv_pb2.Event) -> Change:
    kv = event.kv
    before = event.prev_kv if event.HasField("prev_kv") else None
    return Change(
        kv.key.decode(),
        None if event.type == kv_pb2.Event.DELETE else kv.value.decode(),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        before.value.decode() if before else None,
        before.mod_revision if before else 0,
    )


class Compactor:
    """Repeatedly compacts revisions that are older than ``_KEEP_S``."""

    def __init__(self, client: EtcdClient, newest: NewestRevisions, recorder: Recorder, clock: Clock) -> None:
        self._client = client
        self._newest = newest
        self._process = Process("c1", recorder)
        self._clock = clock
        self._past: deque[tuple[float, int]] = deque()

    async def run(self) -> None:
        """Compact regularly until cancelled."""
        while True:
            await self._clock.sleep(_COMPACT_EVERY_S)
            now_s = self._clock.monotonic()
            self._past.append((now_s, self._newest.revision))
            target = 0
            while self._past and self._past[0][0] < now_s - _KEEP_S:
                target = self._past.popleft()[1]
            if target > self._newest.compacted:
                await self._compact(target)

    async def _compact(self, revision: int) -> None:
        def done(op_id: int, call_ns: int, return_ns: int, result: etcd.Outcome[rpc_pb2.CompactionResponse]) -> Op:
            outcome: Outcome = "ok"
            error, at = "", 0
            if isinstance(result, etcd.Acknowledged):
                at = result.revision
                self._newest.compacted = revision
            elif isinstance(result, etcd.Failed):
                outcome, error = "fail", f"{result.code.name}: {result.message}"
            else:
                outcome, error = "info", result.reason
            return Op(
                op_id, self._process.name, "compact", result.endpoint, "", call_ns, return_ns, outcome,
                revision=at, error=error, part="compact", asked=revision,
            )  # fmt: skip

        lost = Op(0, self._process.name, "compact", "", "", 0, 0, "info", part="compact", asked=revision)
        await self._process.run(lambda: self._client.compact(revision), done, lost)
