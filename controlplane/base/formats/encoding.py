"""Encodes writes by hand, with exactly the same bytes as the protobuf library.

The library copies a nested message by serializing and parsing it, and every write is nested in two messages. To avoid
this cost, the replica that receives a write encodes it once as a *record*, a serialized Proposal (``command.proto``).
The record is then passed on unchanged. Decoding uses the library.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from google.protobuf.message import DecodeError

from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch

#: The encodings of all varints of one and two bytes, by value, and the first two bytes of longer varints, by their
#: lowest 14 bits.
_SHORT: Final = tuple(bytes((n,)) if n < 0x80 else bytes((n & 0x7F | 0x80, n >> 7)) for n in range(0x4000))
_FIRST: Final = tuple(bytes((n & 0x7F | 0x80, n >> 7 | 0x80)) for n in range(0x4000))
_U64: Final = 0xFFFF_FFFF_FFFF_FFFF
#: The protobuf library reads only lengths of up to five bytes.
LENGTH_BITS: Final = 35


def varint(number: int) -> bytes:
    """Encode a protobuf varint. A negative int64 takes ten bytes."""
    if 0 <= number < 0x4000:
        return _SHORT[number]
    if 0 <= number < 0x1000_0000:
        return _FIRST[number & 0x3FFF] + _SHORT[number >> 14]
    number &= _U64
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def read_varint(data: bytes, at: int, bits: int = 63) -> tuple[int, int]:
    """Decode a varint in untrusted data. Return the position after it, and its value.

    Raises:
        IndexError: the data ends within the varint.
        OverflowError: the varint is longer than a number with this many bits can be.
    """
    number = shift = 0
    while shift < bits:
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return at, number
        shift += 7
    raise OverflowError("varint")


#: The newest batch format that this version reads. See Batch.
BATCH_FORMAT_VERSION: Final = 3
#: From this format on, the whole log entry is included in the state's hash.
HASHED_WHOLE_FORMAT: Final = 2
#: Like HASHED_WHOLE_FORMAT, but objects are stored under the keys that Kubernetes uses. Older releases would not find
#: the objects there, so they refuse this format.
KUBERNETES_PLACES_FORMAT: Final = 3
_REQUEST_ID_BYTES_MAX: Final = 64


def record_of(request_id: bytes, first_attempt_index: int, payload: bytes) -> bytes:
    """Encode a Proposal. The request id must have 1 to 64 bytes."""
    born = b"\x10" + varint(first_attempt_index) if first_attempt_index else b""
    return b"".join((b"\x0a", varint(len(request_id)), request_id, born, b"\x1a", varint(len(payload)), payload))


def check_record(record: bytes) -> None:
    """Check that replicas can apply a record.

    Raises:
        ValueError: the record is not a Proposal, or does not begin with a request id of 1 to 64 bytes.
    """
    try:
        # Parse the record inside a batch, as it will be applied. The library limits the nesting depth, and the batch
        # adds a level.
        request_id = Batch.FromString(batch_of((record,))).proposals[0].request_id
    except DecodeError as error:
        raise ValueError(f"not a write: {error}") from error
    if not 1 <= len(request_id) <= _REQUEST_ID_BYTES_MAX or request_id_of(record) != request_id:
        raise ValueError(
            f"request id of {len(request_id)} bytes: want 1 to {_REQUEST_ID_BYTES_MAX}, as the first field"
        )


def request_id_of(record: bytes) -> bytes:
    """Return the request id of a record that was encoded or checked by this module."""
    return record[2 : 2 + record[1]]


def batch_of(records: Iterable[bytes], format_version: int = BATCH_FORMAT_VERSION) -> bytes:
    """Encode a Batch, which is the content of one log entry."""
    pieces = [b"\x08", varint(format_version)]
    for record in records:
        pieces += (b"\x12", varint(len(record)), record)
    return b"".join(pieces)
