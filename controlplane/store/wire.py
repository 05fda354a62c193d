"""Hand-written encoding and decoding of the store's most frequent protobuf messages. Within the store, only this module
does this.

Every write makes these messages on every replica, and the protobuf library is slow if a message contains another
message. Microseconds of processor time, by hand (compiled by ``make native``, and not compiled) and with the library:

===================  ========  ============  =======
operation            compiled  not compiled  library
===================  ========  ============  =======
a version's frame         1.5           2.2      4.5
the reply to a Put        0.4           1.2      4.5
reading a plain Put       0.5           4.5      2.7
===================  ========  ============  =======

The answer to a range is made by joining stored bytes. The library handles all other messages.

The bytes are exactly those that the library produces (tests/unit/store/test_wire.py). Replies and versions are hashed,
so replicas of different releases must produce the same bytes.

A *frame* is a version's mvccpb.KeyValue as protobuf field 2 (tag, length, bytes). RangeResponse.kvs,
PutResponse.prev_kv and Event.kv all have this field number and type, so a stored frame can be copied into every answer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from controlplane.base.formats.encoding import LENGTH_BITS, read_varint, varint
from controlplane.pb.etcd.kv_pb2 import KeyValue

_VARINT_BYTES_MAX: Final = 10
#: Tags of create_revision, mod_revision and version.
_NUMBERS: Final = b"\x10\x18\x20"


# -- versions


def version_frame(key: bytes, value: bytes, mod: int, create: int, version: int, lease: int) -> bytes:
    """Encode a version's KeyValue as protobuf field 2. A tombstone has ``create`` and ``version`` 0, and no value."""
    mod_bytes = varint(mod)
    if create:
        create_bytes = mod_bytes if create == mod else varint(create)
        head = b"\x0a%b%b\x10%b\x18%b\x20%b" % (varint(len(key)), key, create_bytes, mod_bytes, varint(version))
    else:
        head = b"\x0a%b%b\x18%b" % (varint(len(key)), key, mod_bytes)
    if value:
        head += b"\x2a" + varint(len(value))
    tail = b"\x30" + varint(lease) if lease else b""
    return b"".join((b"\x12", varint(len(head) + len(value) + len(tail)), head, value, tail))


def frame_kv(kv: bytes) -> bytes:
    """Wrap a serialized KeyValue as protobuf field 2."""
    return b"".join((b"\x12", varint(len(kv)), kv))


def kv_bytes(frame: bytes) -> bytes:
    """The serialized KeyValue inside a frame."""
    start = 1
    while frame[start] & 0x80:
        start += 1
    return frame[start + 1 :]


def key_of(frame: bytes) -> bytes:
    """The key of the KeyValue inside a frame."""
    return KeyValue.FromString(kv_bytes(frame)).key


def value_of(frame: bytes) -> bytes:
    """The value of the KeyValue inside a frame."""
    return KeyValue.FromString(kv_bytes(frame)).value


def without_value(frame: bytes) -> bytes:
    """Remove the value from the KeyValue in a version's frame."""
    at = 1
    while frame[at] & 0x80:
        at += 1
    at += 2  # the length's last byte, and the tag of the key
    fields_at, size = read_varint(frame, at)
    fields_at += size
    key_and_numbers = fields_at
    end = len(frame)
    while key_and_numbers < end and frame[key_and_numbers] in _NUMBERS:
        key_and_numbers, _ = read_varint(frame, key_and_numbers + 1)
    value_end = key_and_numbers
    if value_end < end and frame[value_end] == 0x2A:
        value_end, size = read_varint(frame, value_end + 1)
        value_end += size
    head = frame[at - 1 : key_and_numbers]
    tail = frame[value_end:]
    return b"".join((b"\x12", varint(len(head) + len(tail)), head, tail))


# -- writes


def plain_put(command: bytes) -> tuple[bytes, bytes] | None:
    """Decode a Command that only puts a key and a value, without options and without a user. Most commands are of this
    kind. Returns the key and the value, or None if the command is of another kind or is encoded differently. In that
    case, the library must decode the command."""
    try:
        if command[0] != 0x08:  # proposed_at_ms
            return None
        at = 1
        while command[at] > 0x7F:
            at += 1
        if at > _VARINT_BYTES_MAX:
            return None
        at += 1
        if command[at] == 0x20:  # auth_revision
            at, _ = read_varint(command, at + 1)
        if command[at] != 0x52:  # put
            return None
        at, size = read_varint(command, at + 1, LENGTH_BITS)
        end = at + size
        if end != len(command) or command[at] != 0x0A:
            return None
        key_at, size = read_varint(command, at + 1, LENGTH_BITS)
        at = key_at + size
        key = command[key_at:at]
        if not key or command[at] != 0x12:
            return None
        at, size = read_varint(command, at + 1, LENGTH_BITS)
    except IndexError, OverflowError:
        return None
    return (key, command[at:]) if at + size == end else None


def put_reply(revision: int, previous: bytes = b"") -> bytes:
    """Encode Reply(put=PutResponse(header=ResponseHeader(revision=revision))). ``previous`` is the frame of the version
    for ``prev_kv``."""
    number = varint(revision)
    size = len(number)
    if not previous:
        return b"\x52%c\x0a%c\x18%b" % (size + 3, size + 1, number)
    header = b"\x0a%c\x18%b" % (size + 1, number)
    return b"".join((b"\x52", varint(len(header) + len(previous)), header, previous))


def put_in_txn(revision: int, previous: bytes) -> bytes:
    """Encode one item of a TxnResponse's ``responses``, with the PutResponse of :func:`put_reply`."""
    operation = b"\x12" + put_reply(revision, previous)[1:]
    return b"".join((b"\x1a", varint(len(operation)), operation))


def previous_kvs(frames: Iterable[bytes]) -> bytes:
    """Encode the ``prev_kvs`` of a DeleteRangeResponse."""
    return b"".join([b"\x1a" + frame[1:] for frame in frames])


def delete_reply(pieces: list[bytes]) -> bytes:
    """Encode Reply(delete_range=...) from the pieces of the serialized response."""
    return b"".join([b"\x5a", varint(sum(map(len, pieces))), *pieces])


# -- answers to ranges and watches


def range_header(revision: int) -> bytes:
    """Encode RangeResponse(header=ResponseHeader(revision=revision))."""
    header = b"\x18" + varint(revision)
    return b"".join((b"\x0a", varint(len(header)), header))


def range_kvs(frames: Iterable[bytes], *, keys_only: bool) -> bytes:
    """Encode the ``kvs`` of a RangeResponse."""
    return b"".join([without_value(frame) for frame in frames] if keys_only else frames)


def range_totals(count: int, *, more: bool) -> bytes:
    """Encode the ``more`` and ``count`` of a RangeResponse."""
    return (b"\x18\x01" if more else b"") + (b"\x20" + varint(count) if count else b"")


def watch_events(events: Iterable[bytes]) -> bytes:
    """Encode the ``events`` of a WatchResponse."""
    return b"".join([b"\x5a%b%b" % (varint(len(one)), one) for one in events])


def event(frame: bytes, previous: bytes, *, is_delete: bool) -> bytes:
    """Encode a mvccpb.Event. ``previous`` is the frame of ``prev_kv``, or empty."""
    kind = b"\x08\x01" if is_delete else b""
    return kind + frame + (b"\x1a" + previous[1:] if previous else b"")
