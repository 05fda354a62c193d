"""The timeline of a cluster: its entries and limits, and how programs read it. ``replica.timeline`` records it."""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import grpc
from google.protobuf.message import DecodeError

from controlplane.base.errors import Code
from controlplane.base.event_loop.cancellation import keep_cancellation
from controlplane.base.files.atomic_files import replace_file
from controlplane.client import ApiError
from controlplane.client.endpoints import CLIENT_CHANNEL_OPTIONS
from controlplane.client.status import to_api_error
from controlplane.diagnosis.finding import encodable
from controlplane.kube.backups import span_text
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2 import TimelineCopy, TimelineEntry, TimelineRequest
from controlplane.pb.quarterdeck.internal.v1.timeline_pb2_grpc import TimelinesStub
from controlplane.transport.channel import ChannelCache, Credentials

__all__ = [
    "FILE",
    "KIND_ENTRIES_MAX",
    "SHOWN_S",
    "STORE_PREFIX",
    "ClusterTimeline",
    "duration_of",
    "key_of",
    "load_copy",
    "note_offline",
    "read_copies",
]

log = logging.getLogger("quarterdeck.timeline")

#: A replica's copy in its data directory.
FILE: Final = "timeline.v1"
#: Each entry has a key with this prefix. Every transaction also writes the prefix itself, whose revision therefore
#: shows whether any entry has changed. Replicas with other limits would undo each other's writes, so new limits or
#: kinds need a new prefix.
STORE_PREFIX: Final = b"/quarterdeck/timeline/"
SHOWN_S: Final = 30 * 86_400
KINDS: Final = ("maintenance", "election", "machine", "address", "failover", "service", "problem")
#: Entries of one kind, and entries of one kind about one thing. So a flapping Service displaces only its own entries.
KIND_ENTRIES_MAX: Final = 500
SUBJECT_ENTRIES_MAX: Final = 100
TEXT_BYTES_MAX: Final = 400
_TIMEOUT_S: Final = 3.0
_DENIED: Final = "the timeline covers all namespaces, so reading it needs the role quarterdeck:on-call"


class ClusterTimeline:
    """A limited set of entries. Copies become equal when they are merged, in any order.

    Only newer entries of the same kind displace an entry. Age does not, so a wrong clock cannot erase the timeline.

    Attributes:
        entries: by :func:`key_of`, the oldest first. The entries must not be modified.
        version: increases with each change.
    """

    def __init__(self, entries: Iterable[TimelineEntry] = ()) -> None:
        self.entries: dict[bytes, TimelineEntry] = {}
        self.version = 0
        self.merge(entries)

    def merge(self, entries: Iterable[TimelineEntry]) -> None:
        """Add entries. An entry with an end replaces the same entry without one."""
        news: dict[bytes, TimelineEntry] = {}
        for entry in entries:
            entry.about, entry.text = _cut(entry.about), _cut(entry.text)
            known = news.get(key := key_of(entry)) or self.entries.get(key)
            is_new = known is None or (entry.end_ms, entry.revision) > (known.end_ms, known.revision)
            if is_new and entry.kind in KINDS:
                news[key] = entry
        if news:
            self.entries = _newest(self.entries | news)
            self.version += 1

    def lasting(self, kind: str) -> list[TimelineEntry]:
        """Return the conditions of a kind that have not ended."""
        return [one for one in self.entries.values() if one.kind == kind and _lasts(one)]

    def since(self, time_ms: int) -> list[TimelineEntry]:
        """Return the entries from this time on, including the conditions that had not ended by then."""
        return [one for one in self.entries.values() if max(one.time_ms, one.end_ms) >= time_ms or _lasts(one)]


def key_of(entry: TimelineEntry) -> bytes:
    """Return the name that an entry has in all copies."""
    digest = hashlib.blake2b(f"{entry.kind}\0{entry.about}\0{entry.text}".encode(), digest_size=8)
    return f"{entry.time_ms}-{digest.hexdigest()}".encode()


def duration_of(entry: TimelineEntry) -> str:
    """Say how long a condition has lasted. Empty for a single moment."""
    if _lasts(entry):
        return "ongoing"
    return span_text(entry.end_ms - entry.time_ms) if entry.end_ms else ""


def load_copy(path: Path) -> TimelineCopy:
    """Read a replica's file. A missing or damaged file counts as empty, because there are other copies."""
    try:
        return TimelineCopy.FromString(path.read_bytes() if path.exists() else b"")
    except (OSError, DecodeError) as error:
        log.warning("event=timeline_not_loaded path=%s reason=%r", path, str(error))
        return TimelineCopy()


def note_offline(data_dir: Path, text: str, time_ms: int, earlier: Iterable[TimelineEntry] = ()) -> None:
    """Add maintenance to the copy of a replica that does not run. A failure is only logged."""
    copy = load_copy(data_dir / FILE)
    copy.entries.extend(earlier)
    copy.entries.add(time_ms=time_ms, kind="maintenance", text=encodable(text))
    try:
        replace_file(data_dir / FILE, copy.SerializeToString())
    except OSError as error:
        log.warning("event=timeline_not_saved path=%s reason=%r", data_dir / FILE, str(error))


async def read_copies(
    endpoints: Iterable[str], credentials: Credentials | None
) -> tuple[ClusterTimeline, dict[str, ApiError]]:
    """Merge the copies of these replicas. Also return the errors, by endpoint."""
    timeline, errors, channels = ClusterTimeline(), {}, ChannelCache(CLIENT_CHANNEL_OPTIONS, credentials)

    async def read(endpoint: str) -> None:
        try:
            answer = await TimelinesStub(channels.to(endpoint)).Read(TimelineRequest(), timeout=_TIMEOUT_S)
            timeline.merge(answer.entries)
        except grpc.aio.AioRpcError as failure:
            error = to_api_error(failure, write=False)
            errors[endpoint] = ApiError(error.code, _DENIED) if error.code == Code.PERMISSION_DENIED else error

    try:
        await asyncio.gather(*map(read, endpoints))
    finally:
        with keep_cancellation():
            await channels.close()
    return timeline, errors


def _lasts(entry: TimelineEntry) -> bool:
    return entry.HasField("end_ms") and not entry.end_ms


def _cut(text: str) -> str:
    return text.encode()[:TEXT_BYTES_MAX].decode(errors="ignore")


def _newest(entries: Mapping[bytes, TimelineEntry]) -> dict[bytes, TimelineEntry]:
    counts: Counter[str | tuple[str, str]] = Counter()
    kept = []
    for *_, key, entry in sorted(((one.time_ms, one.revision, key, one) for key, one in entries.items()), reverse=True):
        subject = entry.kind, entry.about
        if counts[entry.kind] < KIND_ENTRIES_MAX and (not entry.about or counts[subject] < SUBJECT_ENTRIES_MAX):
            counts[entry.kind] += 1
            counts[subject] += 1
            kept.append((key, entry))
    return dict(reversed(kept))
