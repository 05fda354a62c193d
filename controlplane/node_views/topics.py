"""A topic is a set of entries that a publisher keeps equal on its followers. This module does no I/O.

Invariant: every update carries the checksum of the whole topic, and a follower applies only an update that leads to
this checksum. So it notices a missed change, and also a store that was restored to another history.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from hashlib import blake2b
from typing import Final, NamedTuple

from controlplane.base.errors import QuarterdeckError
from controlplane.pb.quarterdeck.internal.v1.views_pb2 import HeldTopic, TopicEntry, TopicUpdate, ViewUpdate

__all__ = ["Subscription", "Topic", "TopicMismatchError"]

#: Smaller entries are sent whole.
_DIFFERENCE_BYTES_MIN: Final = 256
#: A follower with more unsent changes than this must follow again, and then gets only the newest state.
_UNSENT_BYTES_MAX: Final = 16 * 1024 * 1024


class TopicMismatchError(QuarterdeckError):
    """An update does not fit the entries of the follower."""


class _Entry(NamedTuple):
    version: int
    data: bytes
    digest: int


def _entry(key: str, version: int, data: bytes) -> _Entry:
    return _Entry(version, data, int.from_bytes(blake2b(b"%b\0%b" % (key.encode(), data), digest_size=8).digest()))


class Topic:
    """The entries of a topic. A publisher calls :meth:`put` and :meth:`publish`, and a follower :meth:`apply`.

    Args:
        sends_differences: whether a change is compressed. That blocks the loop for large entries, and the size of the
            result tells something about their content.
    """

    def __init__(self, name: str, *, sends_differences: bool = True) -> None:
        self.name = name
        self._sends_differences = sends_differences
        self.entries: dict[str, _Entry] = {}
        self.subscriptions: set[Subscription] = set()
        self._checksum = 0
        #: The changes that are not published yet. None removes an entry.
        self._pending: dict[str, _Entry | None] = {}
        self._differences: dict[str, bytes] = {}
        #: The results of :meth:`catch_up` by version. After a fail-over, most followers ask for the same one.
        self._catch_ups: dict[int, bytes] = {}

    def put(self, key: str, data: bytes | None, version: int = 0) -> None:
        """Prepare a change for the next :meth:`publish`. None removes the entry. Equal data change nothing."""
        old = self.entries.get(key)
        self._differences.pop(key, None)
        if data == (old and old.data):
            self._pending.pop(key, None)
            return
        self._pending[key] = None if data is None else _entry(key, version, data)
        if self._sends_differences and data and old and len(old.data) >= _DIFFERENCE_BYTES_MIN:
            packer = zlib.compressobj(zdict=old.data)
            self._differences[key] = packer.compress(data) + packer.flush()

    def publish(self) -> bool:
        """Apply the prepared changes, and queue them for all subscriptions. Return whether there were any."""
        changes, differences, self._pending, self._differences = self._pending, self._differences, {}, {}
        if not changes:
            return False
        self._store(changes, self._checksum_after(changes))
        if self.subscriptions:
            update = TopicUpdate(name=self.name, checksum=self._checksum)
            for key, new in changes.items():
                if new is None:
                    update.removed.append(key)
                else:
                    data = differences.get(key, new.data)
                    update.entries.add(key=key, version=new.version, data=data, is_difference=key in differences)
            piece = _encoded(update)
            for subscription in self.subscriptions:
                subscription.queue(piece, is_change=True)
        return True

    def catch_up(self, held: HeldTopic | None = None) -> bytes:
        """Return an encoded ViewUpdate that brings a follower from the state ``held`` to the published one."""
        if held is not None and held.checksum == self._checksum:
            return _encoded(TopicUpdate(name=self.name, checksum=self._checksum))
        since = held.version if held is not None else 0
        if since not in self._catch_ups:
            if len(self._catch_ups) >= 8:
                self._catch_ups.clear()
            update = TopicUpdate(name=self.name, checksum=self._checksum, is_whole=True)
            update.kept.extend(key for key, one in self.entries.items() if one.version < since)
            for key, one in self.entries.items():
                if one.version >= since:
                    update.entries.add(key=key, version=one.version, data=one.data)
            self._catch_ups[since] = _encoded(update)
        return self._catch_ups[since]

    def held(self) -> HeldTopic:
        """Describe the state for the :meth:`catch_up` of another publisher."""
        return HeldTopic(
            checksum=self._checksum, version=max((one.version for one in self.entries.values()), default=0)
        )

    def apply(self, update: TopicUpdate) -> list[str]:
        """Apply an update, and return the keys whose data have changed.

        Raises:
            TopicMismatchError: the update was made for other entries. Nothing has changed.
        """
        removed = self.entries.keys() - set(update.kept) if update.is_whole else update.removed
        changes: dict[str, _Entry | None] = dict.fromkeys(removed)
        changes.update((one.key, _entry(one.key, one.version, self._data_of(one))) for one in update.entries)
        if self._checksum_after(changes) != update.checksum:
            raise TopicMismatchError(f"the checksum of {self.name} differs from that of the replica")
        changed = [key for key, new in changes.items() if _digest(new) != _digest(self.entries.get(key))]
        self._store(changes, update.checksum)
        return changed

    def _data_of(self, entry: TopicEntry) -> bytes:
        if not entry.is_difference:
            return entry.data
        try:
            return zlib.decompressobj(zdict=self.entries[entry.key].data).decompress(entry.data)
        except (KeyError, zlib.error) as error:
            raise TopicMismatchError(f"a change of {self.name} {entry.key} needs another previous state") from error

    def _checksum_after(self, changes: dict[str, _Entry | None]) -> int:
        checksum = self._checksum
        for key, new in changes.items():
            checksum ^= _digest(self.entries.get(key)) ^ _digest(new)
        return checksum

    def _store(self, changes: dict[str, _Entry | None], checksum: int) -> None:
        for key, new in changes.items():
            if new is None:
                self.entries.pop(key, None)
            else:
                self.entries[key] = new
        self._checksum = checksum
        self._catch_ups.clear()


def _digest(entry: _Entry | None) -> int:
    return 0 if entry is None else entry.digest


def _encoded(update: TopicUpdate) -> bytes:
    return ViewUpdate(topics=[update]).SerializeToString()


class Subscription:
    """The topics of one follower, and their unsent updates. ``wake`` is called when the first of these is queued.

    Args:
        held: the topics that the follower has from an earlier subscription.
    """

    def __init__(self, held: dict[str, HeldTopic], wake: Callable[[], None]) -> None:
        self._held = held
        self._wake = wake
        self._topics: set[Topic] = set()
        self._unsent: list[bytes] = []
        self._changed_bytes = 0
        #: The first update may have any size, because it has the whole view.
        self._is_first = True
        #: Whether updates were dropped, because the follower is too slow.
        self.has_overflowed = False

    def add(self, topic: Topic) -> None:
        """Send a topic and its changes from now on."""
        self._topics.add(topic)
        topic.subscriptions.add(self)
        self.queue(topic.catch_up(self._held.pop(topic.name, None)))

    def drop(self, topic: Topic) -> None:
        """Let the follower forget a topic."""
        self._topics.remove(topic)
        topic.subscriptions.remove(self)
        self.queue(_encoded(TopicUpdate(name=topic.name, is_dropped=True)))

    def queue(self, piece: bytes, *, is_change: bool = False) -> None:
        """Queue an encoded ViewUpdate."""
        if self._changed_bytes > _UNSENT_BYTES_MAX:
            self._unsent, self.has_overflowed = [], True
            return
        if not self._unsent:
            self._wake()
        self._unsent.append(piece)
        self._changed_bytes += len(piece) if is_change or not self._is_first else 0

    def take(self) -> list[bytes]:
        """Remove and return the unsent updates. The follower must apply them together."""
        unsent, self._unsent, self._changed_bytes = self._unsent, [], 0
        self._is_first = False
        self._held = {}  # the follower drops the topics that its first update does not name
        return unsent

    def close(self) -> None:
        for topic in self._topics:
            topic.subscriptions.remove(self)
        self._topics.clear()
