"""Reads and writes DNS messages (RFC 1035). It supports only the parts that a resolver of Service names needs.

A query must have exactly one question, without compression. Answers from other resolvers are forwarded unchanged. Only
for the target of an alias, the addresses are read from the answer. Of EDNS (RFC 6891), only the size of datagrams is
supported, and options are ignored.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

__all__ = [
    "AAAA",
    "ANY",
    "BAD_VERSION",
    "CNAME",
    "FORMAT_ERROR",
    "NOT_IMPLEMENTED",
    "NO_ERROR",
    "NO_SUCH_NAME",
    "NS",
    "PTR",
    "SERVER_FAILURE",
    "SOA",
    "SRV",
    "TXT",
    "UDP_BYTES_MAX",
    "A",
    "DnsRecord",
    "Labels",
    "MessageError",
    "Question",
    "addresses_in",
    "answers",
    "encoded",
    "query",
    "read_question",
    "refusal",
    "reply",
]

#: The labels of a name. A label has up to 63 arbitrary bytes. They are decoded as Latin-1, and in lower case.
Labels = tuple[str, ...]

A: Final = 1
NS: Final = 2
CNAME: Final = 5
SOA: Final = 6
PTR: Final = 12
TXT: Final = 16
AAAA: Final = 28
SRV: Final = 33
ANY: Final = 255
NO_ERROR, FORMAT_ERROR, SERVER_FAILURE, NO_SUCH_NAME, NOT_IMPLEMENTED = range(5)
#: The answer to a version of EDNS other than 0.
BAD_VERSION: Final = 16
#: The size of the largest datagram without EDNS.
UDP_BYTES_MAX: Final = 512

_IN: Final = 1
_OPT: Final = 41
#: The size of the largest datagram with EDNS.
_EDNS_BYTES_MAX: Final = 4096
#: The most records that a query may have after its question. Clients send up to two, for EDNS and for a signature.
_QUERY_RECORDS_MAX: Final = 8
_HEADER: Final = struct.Struct("!6H")
_RECORD: Final = struct.Struct("!HHIH")
_ADDRESS_BYTES: Final = {A: 4, AAAA: 16}
_LABEL_MAX: Final = 63
_NAME_BYTES_MAX: Final = 255
_REPLY, _OPCODE, _AUTHORITY, _TRUNCATED, _ASKS_RECURSION, _RECURSES = 0x8000, 0x7800, 0x0400, 0x0200, 0x0100, 0x0080
_CHECKING_DISABLED, _CODE = 0x0010, 0x000F
#: A flag of EDNS, which answers must repeat (RFC 3225).
_DNSSEC_OK: Final = 0x8000
#: A compression pointer to the name in the question, which is at the same position in every message.
_POINTER_TO_QUESTION: Final = b"\xc0\x0c"


class MessageError(ValueError):
    """The data is no DNS message, or the message is not supported. ``code`` is the code for the answer; 0: do not
    answer."""

    def __init__(self, code: int, why: str) -> None:
        super().__init__(why)
        self.code = code


@dataclass(frozen=True, slots=True)
class Question:
    """The question of a query. ``wire`` contains the received bytes. The answer repeats them, with the same upper and
    lower case.

    Attributes:
        udp_bytes_max: the size of the largest datagram that the answer may have.
        edns: the version and the flags of EDNS, as one number; None: the client does not use EDNS.
    """

    id: int
    flags: int
    name: Labels
    type: int
    wire: bytes
    udp_bytes_max: int = UDP_BYTES_MAX
    edns: int | None = None

    @property
    def edns_version(self) -> int:
        return (self.edns or 0) >> 16 & 0xFF


@dataclass(frozen=True, slots=True)
class DnsRecord:
    """A DNS record. ``data`` has the encoding of the message."""

    name: Labels
    type: int
    ttl_s: int
    data: bytes


def read_question(data: bytes) -> Question:
    """Read the question of a query. Raises MessageError."""
    if len(data) < _HEADER.size:
        raise MessageError(NO_ERROR, "too short")
    number, flags, questions, *counts = _HEADER.unpack_from(data)
    if flags & _REPLY:
        raise MessageError(NO_ERROR, "the message is an answer, not a query")
    if flags & _OPCODE:
        raise MessageError(NOT_IMPLEMENTED, "not a query")
    if questions != 1:
        raise MessageError(FORMAT_ERROR, "want exactly one question")
    labels, at = [], _HEADER.size
    while True:
        length = data[at] if at < len(data) else _NAME_BYTES_MAX
        if length > _LABEL_MAX or at - _HEADER.size + length >= _NAME_BYTES_MAX:
            raise MessageError(FORMAT_ERROR, "the question contains no valid name")
        at += 1
        if length == 0:
            break
        labels.append(data[at : at + length].decode("latin-1").lower())
        at += length
    if len(data) < at + 4:
        raise MessageError(FORMAT_ERROR, "the message is truncated")
    kind, group = struct.unpack_from("!HH", data, at)
    if group != _IN:
        raise MessageError(NOT_IMPLEMENTED, "only the class IN is supported")
    wire = data[_HEADER.size : at + 4]
    if sum(counts) > _QUERY_RECORDS_MAX:
        raise MessageError(FORMAT_ERROR, "too many records for a query")
    options = [one for one in _read_records(data, at + 4, sum(counts), FORMAT_ERROR) if one.type == _OPT]
    if len(options) > 1:
        raise MessageError(FORMAT_ERROR, "want at most one OPT record")
    if not options:
        return Question(number, flags, tuple(labels), kind, wire)
    size = min(max(options[0].group, UDP_BYTES_MAX), _EDNS_BYTES_MAX)
    return Question(number, flags, tuple(labels), kind, wire, size, options[0].ttl_s)


def encoded(name: Labels) -> bytes:
    """Encode a name for a message. Raises ValueError."""
    labels = [label.encode("latin-1") for label in name]
    found = b"".join(bytes([len(label)]) + label for label in labels) + b"\0"
    if not all(0 < len(label) <= _LABEL_MAX for label in labels) or len(found) > _NAME_BYTES_MAX:
        raise ValueError(f"{'.'.join(name)[:80]!r} is not a valid DNS name")
    return found


def query(number: int, name: Labels, kind: int) -> bytes:
    """Return a query for a resolver. Raises ValueError."""
    return _HEADER.pack(number, _ASKS_RECURSION, 1, 0, 0, 0) + encoded(name) + struct.pack("!HH", kind, _IN)


def reply(
    question: Question,
    code: int,
    found: Sequence[DnsRecord] = (),
    authority: Sequence[DnsRecord] = (),
    additional: Sequence[DnsRecord] = (),
    *,
    bytes_max: int,
) -> bytes:
    """Return the answer to a question, with as many records as fit into ``bytes_max`` bytes. Clients without TCP use
    these records. The answer is marked as truncated if records are missing, except for additional ones."""
    flags = _REPLY | _RECURSES | question.flags & (_ASKS_RECURSION | _CHECKING_DISABLED) | code & _CODE
    if code in (NO_ERROR, NO_SUCH_NAME):
        flags |= _AUTHORITY
    option = b""
    if question.edns is not None:  # this record also carries the upper bits of the code
        option = b"\0" + _RECORD.pack(_OPT, _EDNS_BYTES_MAX, code >> 4 << 24 | question.edns & _DNSSEC_OK, 0)
    room = bytes_max - _HEADER.size - len(question.wire) - len(option)
    body, counts = [], [0, 0, 0]
    for section, records in enumerate((found, authority, additional)):
        for record in records:
            room -= len(data := _record(question, record))
            if room < 0:
                break
            body.append(data)
            counts[section] += 1
    if counts[:2] != [len(found), len(authority)]:
        flags |= _TRUNCATED
    header = _HEADER.pack(question.id, flags, 1, counts[0], counts[1], counts[2] + bool(option))
    return b"".join((header, question.wire, *body, option))


def _record(question: Question, record: DnsRecord) -> bytes:
    name = _POINTER_TO_QUESTION if record.name == question.name else encoded(record.name)
    return name + _RECORD.pack(record.type, _IN, record.ttl_s, len(record.data)) + record.data


def refusal(data: bytes, code: int) -> bytes:
    """Return the answer to an invalid query. It contains only a header."""
    repeated = int.from_bytes(data[2:4]) & (_OPCODE | _ASKS_RECURSION)
    return data[:2] + _HEADER.pack(0, _REPLY | repeated | code, 0, 0, 0, 0)[2:]


def answers(data: bytes, asked: bytes) -> bool:
    """Return whether a message is the answer to this query."""
    if len(data) < _HEADER.size or data[:2] != asked[:2] or not data[2] & 0x80:
        return False
    wire = read_question(asked).wire
    without_question = data[4:6] == b"\0\0"  # some resolvers leave out the question when they refuse a query
    return without_question or data[_HEADER.size :][: len(wire)].lower() == wire.lower()


def addresses_in(data: bytes, kind: int) -> tuple[int, list[tuple[int, bytes]]]:
    """Return the code of an answer, and the time to live and the data of its records of one type. Raises
    MessageError."""
    try:
        _, flags, questions, count, _, _ = _HEADER.unpack_from(data)
        at = _HEADER.size
        for _ in range(questions):
            at = _after_name(data, at) + 4
    except (struct.error, IndexError) as error:
        raise MessageError(SERVER_FAILURE, "the message is truncated") from error
    records = _read_records(data, at, count, SERVER_FAILURE)
    found = [(one.ttl_s, one.data) for one in records if one.type == kind]
    if kind in _ADDRESS_BYTES and any(len(address) != _ADDRESS_BYTES[kind] for _, address in found):
        raise MessageError(SERVER_FAILURE, "an address has the wrong size")
    return flags & _CODE, found


class _ReadRecord(NamedTuple):
    """A record without its name. An OPT record has a size in ``group``, and its version and flags in ``ttl_s``."""

    type: int
    group: int
    ttl_s: int
    data: bytes


def _read_records(data: bytes, at: int, count: int, code: int) -> Iterator[_ReadRecord]:
    """Yield the records that start at a position. Raises MessageError with this code."""
    for _ in range(count):
        try:
            at = _after_name(data, at)
            kind, group, ttl_s, length = _RECORD.unpack_from(data, at)
        except (struct.error, IndexError) as error:
            raise MessageError(code, "the message is truncated") from error
        at += _RECORD.size + length
        if len(data) < at:
            raise MessageError(code, "the message is truncated")
        yield _ReadRecord(kind, group, ttl_s, data[at - length : at])


def _after_name(data: bytes, at: int) -> int:
    while length := data[at]:
        if length > _LABEL_MAX:
            return at + 2  # a compression pointer ends the name
        at += 1 + length
    return at + 1
