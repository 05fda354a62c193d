"""Keeps a replica's timeline in its data directory and in the store.

The store carries entries to the other replicas and into backups. The file needs no majority and outlives a restore, so
a replica writes back the entries that the store lacks. Nothing is written while the copies are equal.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.api.stored.objects import delete_op, mod_compare, put_op
from controlplane.base.files.atomic_files import replace_file
from controlplane.diagnosis.timeline import FILE, STORE_PREFIX, ClusterTimeline
from controlplane.pb.etcd.rpc_pb2 import RangeRequest, TxnRequest, WatchCreateRequest
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2 import TimelineCopy, TimelineEntry
from controlplane.store.kv import KVStore

__all__ = ["TimelineCopies"]

_READ_REVISION: Final = RangeRequest(key=STORE_PREFIX, serializable=True)
_READ_ALL: Final = RangeRequest(key=STORE_PREFIX, range_end=STORE_PREFIX[:-1] + b"0", serializable=True)
_WRITES_AT_ONCE: Final = 100
_TIMEOUT_MS: Final = 2_000


class TimelineCopies:
    """The copies of one replica. ``folder`` is None for a replica on etcd that has no data directory."""

    def __init__(self, timeline: ClusterTimeline, kv: KVStore, folder: Path | None) -> None:
        self._timeline = timeline
        self._kv = kv
        self._folder = folder
        #: The values in the store, and the revision of the prefix when they were read.
        self._stored: dict[bytes, bytes] = {}
        self._revision = 0
        #: The versions of the timeline that the file and the store are known to have.
        self._saved = self._pushed = -1
        self._writing = threading.Lock()

    async def save(self, *, is_running: bool = True) -> None:
        """Update the file. Raises OSError."""
        version = self._timeline.version
        if self._folder is not None and (version != self._saved or not is_running):
            data = TimelineCopy(entries=self._timeline.entries.values(), is_running=is_running).SerializeToString()
            await asyncio.to_thread(self._write, self._folder / FILE, data)
            self._saved = version

    def _write(self, path: Path, data: bytes) -> None:
        with self._writing:  # the thread of a cancelled call may still run
            replace_file(path, data)

    async def watch(self, changed: Callable[[], None]) -> None:
        """Report changes in the store, until it ends the watch. Raises StatusError."""
        async with self._kv.watch(WatchCreateRequest(key=STORE_PREFIX)) as responses:
            async for _ in responses:
                changed()

    async def pull(self) -> None:
        """Add the entries of the store. This needs no majority. Raises StatusError."""
        found = (await self._kv.range(_READ_REVISION, timeout_ms=_TIMEOUT_MS)).kvs
        if (revision := found[0].mod_revision if found else 0) == self._revision:
            return
        found = (await self._kv.range(_READ_ALL, timeout_ms=_TIMEOUT_MS)).kvs
        stored, news = {one.key: one.value for one in found if one.key != STORE_PREFIX}, []
        for _, value in stored.items() - self._stored.items():
            with suppress(DecodeError):  # the next push replaces or deletes this key
                news.append(TimelineEntry.FromString(value))
        self._timeline.merge(news)
        self._stored, self._revision, self._pushed = stored, revision, -1

    async def push(self) -> bool:
        """Send one transaction with differences to the store. Return False if there were none. Raises StatusError.

        It fails if the store has changed since :meth:`pull`. So it deletes only entries that newer ones have displaced.
        """
        if self._pushed == self._timeline.version:
            return False
        wanted = {STORE_PREFIX + key: one.SerializeToString() for key, one in self._timeline.entries.items()}
        writes = [delete_op(key) for key in self._stored if key not in wanted]
        writes += [put_op(key, value) for key, value in wanted.items() if self._stored.get(key) != value]
        if not writes:
            self._pushed = self._timeline.version
            return False
        writes = [put_op(STORE_PREFIX, b""), *writes[:_WRITES_AT_ONCE]]
        request = TxnRequest(compare=[mod_compare(STORE_PREFIX, self._revision)], success=writes)
        await self._kv.txn(request, timeout_ms=_TIMEOUT_MS)
        return True
