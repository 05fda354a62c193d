"""Data about the applied log: the replies to recent request ids, and a hash of everything applied.

Both depend only on the log, so they are equal on all replicas. Both are part of snapshots.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from hashlib import blake2b, sha256
from itertools import islice
from struct import Struct
from typing import Final

from controlplane.base.event_loop.cooperative import in_steps, steps_of
from controlplane.base.limits import DEDUP_BYTES_MAX, DEDUP_ENTRIES_MAX

#: Memory that an entry needs in addition to its reply.
_ENTRY_BYTES: Final = 64
#: Number of recent revisions, and of recent log indexes, whose hashes are kept, to compare them with a replica that is
#: slightly behind. Between this number and twice as many are kept.
_RECENT_MIN: Final = 1024
_LENGTHS: Final = Struct(">II")
_DIGEST_BYTES: Final = 16
#: A longer reply is hashed in pieces of this size.
_PIECE_BYTES: Final = 8_192


class Dedup:
    """Maps recent request ids to (log index, reply), so that a write that is sent twice is applied once.

    The oldest entries are forgotten first, when a limit of entries or bytes is exceeded. The limits determine which
    requests are refused, and must be the same on every replica. So changing them needs a new format version of the log.
    ``floor`` is the log index of the newest forgotten entry. A request that was first tried before it may be a
    forgotten one. It is refused with an unknown outcome, because otherwise it might be applied twice.
    """

    def __init__(self, entries_max: int = DEDUP_ENTRIES_MAX, bytes_max: int = DEDUP_BYTES_MAX) -> None:
        self.floor = 0
        self.size_bytes = 0
        self._entries_max = entries_max
        self._bytes_max = bytes_max
        self._entries: dict[bytes, tuple[int, bytes]] = {}
        # The order is kept separately. If the oldest entry of a dictionary is removed again and again, finding the next
        # one must skip all entries that were removed since the dictionary last grew, which are some ten thousand here.
        self._oldest_first: deque[bytes] = deque()

    def __len__(self) -> int:
        return len(self._entries)

    def reply(self, request_id: bytes) -> bytes | None:
        """The reply to this request, or None if it is not remembered."""
        entry = self._entries.get(request_id)
        return None if entry is None else entry[1]

    def may_be_forgotten(self, first_attempt_index: int) -> bool:
        """Whether an unknown request may have been applied and forgotten. ``first_attempt_index`` is a log index from
        before the request was first sent."""
        return first_attempt_index < self.floor

    def remember(self, request_id: bytes, index: int, reply: bytes) -> None:
        """Store the reply to a request that is not remembered yet, and forget the oldest entries beyond the limits."""
        self._entries[request_id] = (index, reply)
        self._oldest_first.append(request_id)
        self.size_bytes += _ENTRY_BYTES + len(reply)
        while len(self._entries) > self._entries_max or (self.size_bytes > self._bytes_max and len(self._entries) > 1):
            gone_index, gone_reply = self._entries.pop(self._oldest_first.popleft())
            self.size_bytes -= _ENTRY_BYTES + len(gone_reply)
            self.floor = gone_index

    def entries(self) -> dict[bytes, tuple[int, bytes]]:
        """Request id -> (index, reply), oldest first. This is a copy, so that a snapshot can be cut while writes go on.
        (A list of pairs would take ten times as long, because the garbage collector has to examine each pair.)"""
        return self._entries.copy()


class StateHash:
    """A rolling hash of everything applied, which replicas compare continuously.

    Each log entry extends the chain: ``chain = H(chain, and for each write: request id, reply, versions written)``. In
    entries of format 1, each write extends it separately. Two replicas have the same chain exactly if they applied the
    same log prefix with the same effects. Once two chains differ, they stay different.

    The hash is kept in two forms. The hash by log index includes every change at once, and is the one that replicas
    compare (``etcd.integrity``). The published hash is the one at the time when the current revision was made. Changes
    that make no revision (leases, checkpoints, rejections) appear in it only with the next revision.
    """

    def __init__(self, chain: bytes = b"\0" * 16, revision: int = 1, published: bytes = b"\0" * 16) -> None:
        self.chain = chain
        self.published = published
        self.revision = revision
        self._recent = {revision: published}
        self._marks: dict[int, bytes] = {}
        #: Data that were applied since the chain was last extended.
        self._loose: list[bytes | memoryview] = []

    def add(self, request_id: bytes, reply: bytes, frames: Sequence[bytes]) -> None:
        """Add one applied proposal, and the frames of the versions that it wrote, to the next link of the chain."""
        loose = self._loose
        loose.append(_LENGTHS.pack(len(request_id), len(reply)))
        loose.append(request_id)
        if len(reply) <= _PIECE_BYTES:
            loose.append(reply)
        else:
            view = memoryview(reply)
            loose.extend([view[at : at + _PIECE_BYTES] for at in in_steps(range(0, len(reply), _PIECE_BYTES))])
        loose.extend(frames)

    def link(self, revision: int, *, alone: bool) -> None:
        """Extend the chain with the added data. ``revision`` is the state's revision after them. ``alone`` means that
        they are one write of an entry of format 1."""
        if not self._loose:
            return
        # One SHA-256 over many writes takes a third of the time of a BLAKE2 for each write.
        digest = blake2b(self.chain, digest_size=_DIGEST_BYTES) if alone else sha256(self.chain)
        for step in steps_of(self._loose):
            digest.update(b"".join(step))
        self._loose.clear()
        self.chain = digest.digest()[:_DIGEST_BYTES]
        if revision != self.revision:
            self.revision = revision
            self.published = self._recent[revision] = self.chain
            if len(self._recent) > 2 * _RECENT_MIN:
                _forget_oldest(self._recent)

    def mark(self, index: int) -> None:
        """Record the present chain as the hash of the state after the log entry at ``index``."""
        self._marks[index] = self.chain
        if len(self._marks) > 2 * _RECENT_MIN:
            _forget_oldest(self._marks)

    def at_index(self, index: int) -> bytes | None:
        """The hash after a recent log entry. None if the entry is too old, is not reached yet, or is from before a
        restore."""
        return self._marks.get(index)

    def at(self, revision: int) -> bytes | None:
        """The hash of a recent revision. None if the revision is too old, is not reached yet, or is from before a
        restore."""
        return self._recent.get(revision)


def _forget_oldest(known: dict[int, bytes]) -> None:
    """Remove the oldest entries in bulk, because removing each one separately would cost as much as computing a
    hash."""
    for key in tuple(islice(known, _RECENT_MIN)):
        del known[key]
