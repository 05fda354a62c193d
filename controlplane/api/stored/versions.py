"""One record for each version of an object. Writes, gets, lists and watches share it, so a replica checks a value at
most once, and converts it once to each format.

The cache holds the newest version of each object, and a few recent ones for watches that are behind. A record is used
only if kind, key, revision and stored value are all equal. So it is never outdated, even if a restore gives a revision
to another value. A custom kind is a new ``Kind`` after each change of its definition, and gets new records.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

from controlplane.api.registry import Kind
from controlplane.api.stored import storage
from controlplane.base.byte_limited_cache import CACHES_BYTES_MAX, HITS, MISSES, ByteLimitedCache
from controlplane.base.limits import MIB
from controlplane.pb.etcd.kv_pb2 import KeyValue

__all__ = ["Encoder", "Stored", "announce", "read", "retire", "written"]

#: Converts the message of an object to a format. It may change the message.
Encoder = Callable[[Kind, Any], bytes]

_RECENT_BYTES_MAX: Final = 16 * MIB
#: By the id of the kind, and the key. Each record holds its kind, so that Python cannot reuse the id.
_NEWEST: Final = ByteLimitedCache["Stored"](CACHES_BYTES_MAX, "versions")
#: By the id of the kind, the key, and the revision, which is 0 for a write that is not committed yet.
_RECENT: Final = ByteLimitedCache["Stored"](_RECENT_BYTES_MAX, "recent_versions")
#: Memory that a record needs in addition to its bytes.
_RECORD_BYTES: Final = 600
_NEWEST_HITS, _NEWEST_MISSES = HITS.labels("versions"), MISSES.labels("versions")
_RECENT_HITS: Final = HITS.labels("recent_versions")
_ENCODING_HITS, _ENCODING_MISSES = HITS.labels("encodings"), MISSES.labels("encodings")


@dataclass(slots=True, eq=False)
class Stored:
    """One version of an object. Many requests share it, so they must not change it.

    Attributes:
        content: the bytes of :attr:`raw`, or their position in ``value``.
        mod_revision: the resource version. 0 if the object has none, as after a dry run.
        value: the value in the store, which can have another API version than ``raw``. Empty if it is unknown.
        encodings: the results of :meth:`encoding`.
        read_revision, create_revision: the revision of the store at the time of the read, and that of the object's
            creation. Only ``ObjectStore.get`` sets them.
    """

    kind: Kind
    key: bytes
    content: bytes | range
    mod_revision: int
    value: bytes = b""
    encodings: dict[Encoder, bytes] = field(default_factory=dict)
    read_revision: int = 0
    create_revision: int = 0

    @classmethod
    def of(cls, kind: Kind, obj: Any) -> Stored:
        """A record of a message that is not in the store. This removes the resource version from ``obj``."""
        revision = int(obj.metadata.resourceVersion or 0)
        obj.metadata.ClearField("resourceVersion")
        return cls(kind, b"", obj.SerializeToString(deterministic=True), revision)

    @property
    def raw(self) -> bytes:
        """The canonical bytes of the message, without a resource version."""
        content = self.content
        return content if isinstance(content, bytes) else self.value[content.start : content.stop]

    @property
    def size_bytes(self) -> int:
        """The length of :attr:`raw`."""
        return len(self.content)

    def message(self) -> Any:
        """Decode the object into a new message with its resource version. The caller may change it."""
        obj = storage.decode(self.kind, self.raw, self.mod_revision)
        if not self.mod_revision:
            obj.metadata.ClearField("resourceVersion")
        return obj

    def encoding(self, encoder: Encoder) -> bytes:
        """The object in a format. The encoder runs only for the first caller."""
        if (known := self.encodings.get(encoder)) is not None:
            _ENCODING_HITS.inc()
            return known
        _ENCODING_MISSES.inc()
        encoded = self.encodings[encoder] = encoder(self.kind, self.message())
        place = id(self.kind), self.key  # the cache must count the added bytes
        if (kept := _NEWEST.peek(place)) is not None and kept.encodings is self.encodings:
            _keep(kept, is_newest=True)
        elif (kept := _RECENT.peek((*place, self.mod_revision))) is not None and kept.encodings is self.encodings:
            _keep(kept, is_newest=False)
        return encoded

    def SerializeToString(self) -> bytes:  # noqa: N802 - the name of protobuf's method
        """The object as an encoded ``Object``. It is not remembered if it is only a copy of the bytes."""
        if (self.kind.is_json and self.kind.is_typed) or not self.mod_revision:
            return self.encoding(_wrapped)
        return storage.object_bytes(self.kind, self.raw, self.mod_revision)


def read(kind: Kind, kv: KeyValue, *, is_newest: bool = True) -> Stored:
    """The record of a stored value. Without ``is_newest``, the caller knows that the object has changed since.

    Raises:
        UnreadableError: see ``storage.read``.
    """
    key, revision, value = kv.key, kv.mod_revision, kv.value
    newest = _NEWEST.peek((id(kind), key))
    if newest is not None and newest.mod_revision == revision and newest.value == value != b"":
        _NEWEST_HITS.inc()
        return newest
    recent = _RECENT.peek((id(kind), key, revision))
    if recent is not None and recent.value == value != b"":
        _RECENT_HITS.inc()
        return recent
    announced = _RECENT.peek((id(kind), key, 0))
    if announced is not None and announced.value == value:
        _RECENT_HITS.inc()
        return _replace(newest, Stored(kind, key, announced.content, revision, announced.value))
    _NEWEST_MISSES.inc()
    raw = storage.read(kind, kv)
    stored = Stored(kind, key, _content(value, raw), revision, value)
    if newest is not None and newest.mod_revision == revision and newest.raw == raw:  # it is the answer to the write
        stored.encodings = newest.encodings
        return _keep(stored, is_newest=True)
    return _replace(newest, stored) if is_newest else _keep(stored, is_newest=False)


def announce(kind: Kind, key: bytes, value: bytes, raw: bytes) -> Stored:
    """Make the record of a result of ``storage.encode`` before its commit, because a watch may get the event before the
    writer continues. Readers do not check this value, unless reading converts or prunes objects of the kind."""
    if kind.is_custom or kind.stored_kind or kind.to_stored or kind.from_stored:
        return Stored(kind, key, raw, 0)
    return _keep(Stored(kind, key, _content(value, raw), 0, value), is_newest=False)


def written(announced: Stored, revision: int) -> Stored:
    """The record of an announced write that was committed at ``revision``."""
    kind, key = announced.kind, announced.key
    if _RECENT.peek((id(kind), key, 0)) is announced:
        _RECENT.pop((id(kind), key, 0))
    newest = _NEWEST.peek((id(kind), key))
    if newest is not None and newest.mod_revision == revision and newest.raw == announced.raw:
        return newest
    return _replace(newest, Stored(kind, key, announced.content, revision, announced.value))


def retire(kind: Kind, key: bytes) -> None:
    """Let the cache evict a removed object soon."""
    if (stored := _NEWEST.pop((id(kind), key))) is not None:
        _keep(stored, is_newest=False)


def _wrapped(kind: Kind, obj: Any) -> bytes:
    return kind.wrap(obj).SerializeToString(deterministic=True)


def _content(value: bytes, raw: bytes) -> bytes | range:
    """The position of a message in its envelope, which saves a copy. The message itself if the value lacks it."""
    end = len(value) - len(storage.ENVELOPE_TAIL)
    return range(end - len(raw), end) if value.endswith(raw, 0, end) else raw


def _replace(older: Stored | None, stored: Stored) -> Stored:
    if older is not None:
        _keep(older, is_newest=False)
    return _keep(stored, is_newest=True)


def _keep(stored: Stored, *, is_newest: bool) -> Stored:
    size = _RECORD_BYTES + len(stored.value) + sum(map(len, stored.encodings.values()))
    if isinstance(stored.content, bytes):
        size += len(stored.content)
    if is_newest:
        return _NEWEST.keep((id(stored.kind), stored.key), stored, size)
    return _RECENT.keep((id(stored.kind), stored.key, stored.mod_revision), stored, size)
