"""Decode header blocks (HPACK, RFC 7541) to gRPC requests, and encode gRPC responses and statuses as header blocks.

The server announces a dynamic table of zero bytes. Once a peer complies, equal blocks have the same meaning at any time
and on every connection. So a repeated block needs only one lookup, and a new block costs only the decoding of its new
fields. Until the peer confirms that it does not use the table, the hpack library decodes its blocks. The first blocks
may need the table, and some clients never comply (grpc-go before 1.8, and so the clients of etcd 3.3). The very first
block finds an empty table, so the cache can usually decode it too. This keeps a storm of new connections cheap.

The cache always returns the same result as decoding.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from hpack import Decoder
from hpack.exceptions import HPACKError, OversizedHeaderListError

from controlplane.transport.h2.frames import ErrorCode, H2Error

#: Maximum total size of the names and values of a request, plus 32 bytes for each field (as
#: SETTINGS_MAX_HEADER_LIST_SIZE counts). Label selectors with many values make long URLs.
LIST_BYTES_MAX: Final = 192 * 1024
#: Maximum size of a decoded block, and of an encoded block with all its frames. It is larger than the limit above, so
#: that a block between both limits is fully decoded and only its request is refused. If decoding stopped early, the
#: HPACK table would be incomplete and the connection would have to end.
BLOCK_BYTES_MAX: Final = 256 * 1024
#: Maximum size of all cached fields. A field counts with its encoded size, its decoded size and this overhead.
_MEMORY_BYTES_MAX: Final = 8 * 1024 * 1024
_OBJECT_OVERHEAD_BYTES: Final = 256
#: Maximum encoded size of a cached field. A bearer token must fit: decoding one takes about as long as the rest of a
#: small request.
_FIELD_BYTES_MAX: Final = 4_096
#: Maximum size of a block that a connection with a table tries in the cache, because it may have to keep the block.
_KEPT_BLOCK_BYTES_MAX: Final = 4_096
_STATIC_FIELDS: Final = 61
_TABLE_SIZE_ZERO: Final = b"\x20"
_ENTRY_OVERHEAD_BYTES: Final = 32

Field = tuple[bytes, bytes]


class OversizedError(H2Error):
    """The headers of a request are too large. The block was decoded completely, so the connection can continue."""

    def __init__(self) -> None:
        super().__init__(ErrorCode.ENHANCE_YOUR_CALM, f"header list of more than {LIST_BYTES_MAX} bytes")


class FieldMemory:
    """A cache of encoded fields, which all connections of a server share. It is cleared when it is full."""

    def __init__(self) -> None:
        self.fields: dict[bytes, Field] = {}
        self._bytes = 0
        self._decoder = Decoder(LIST_BYTES_MAX)
        self._decoder.max_allowed_table_size = 0
        self._decoder.header_table_size = 0

    def decode(self, block: bytes) -> list[Field]:
        """Decode a block from a peer that does not use the dynamic table.

        Raises:
            H2Error: COMPRESSION_ERROR if the block is invalid or uses the dynamic table.
            OversizedError: the headers are too large.
        """
        fields: list[Field] = []
        known = self.fields
        at, end, size_bytes = 0, len(block), 0
        while at < end:
            begin, at = at, _field_end(block, at, end)
            # A table size update is allowed only before the first field, and only with size 0.
            if block[begin] & 0xE0 == 0x20:
                if block[begin:at] != _TABLE_SIZE_ZERO or fields:
                    raise _broken("dynamic table size update")
                continue
            span = block[begin:at]
            field = known.get(span)
            if field is None:
                field = self._learn(span)
            size_bytes += len(field[0]) + len(field[1]) + _ENTRY_OVERHEAD_BYTES
            fields.append(field)
        if size_bytes > LIST_BYTES_MAX:
            raise OversizedError
        return fields

    def _learn(self, span: bytes) -> Field:
        try:
            ((name, value),) = self._decoder.decode(span, raw=True)
        except OversizedHeaderListError as error:
            raise OversizedError from error
        except (HPACKError, ValueError, IndexError) as error:
            raise _broken(str(error)) from error
        field = (bytes(name), bytes(value))
        if len(span) <= _FIELD_BYTES_MAX:
            size_bytes = len(span) + len(name) + len(value) + _OBJECT_OVERHEAD_BYTES
            if self._bytes + size_bytes > _MEMORY_BYTES_MAX:
                self.fields.clear()
                self._bytes = 0
            self._bytes += size_bytes
            self.fields[span] = field
        return field


class HeaderReader:
    """The header decoder of a connection."""

    __slots__ = ("_acknowledged", "_decoder", "_first", "_memory", "stateless")

    def __init__(self, memory: FieldMemory) -> None:
        self._memory = memory
        #: The decoder with the peer's dynamic table. It is created when a block needs it.
        self._decoder: Decoder | None = None
        #: The first block, if the cache has decoded it. Its fields are not in a table yet.
        self._first = b""
        self._acknowledged = False
        #: Whether equal blocks have equal meanings from now on.
        self.stateless = False

    def table_is_zero(self) -> None:
        """Note that the peer acknowledged our SETTINGS. It must stop using the dynamic table, and indicates this in its
        next block."""
        self._acknowledged = True

    def read(self, block: bytes) -> list[Field]:
        """Decode a block to its fields, in order.

        Raises:
            H2Error: COMPRESSION_ERROR if the block cannot be decoded, or ENHANCE_YOUR_CALM if it is extremely large.
            OversizedError: the headers are too large.
        """
        if self.stateless:
            return self._memory.decode(block)
        empties_table = self._acknowledged and block[:1] == _TABLE_SIZE_ZERO
        is_first = self._decoder is None and not self._first
        if not (empties_table or is_first) or len(block) > _KEPT_BLOCK_BYTES_MAX:
            return self._read_with_table(block)
        try:
            fields = self._memory.decode(block)
        except H2Error:  # the block is invalid or too large, or it uses the table after all
            return self._read_with_table(block)
        if empties_table:
            self._forget_table()
        else:
            self._first = block
        return fields

    def _read_with_table(self, block: bytes) -> list[Field]:
        decoder = self._decoder
        try:
            if decoder is None:
                decoder = self._decoder = Decoder(BLOCK_BYTES_MAX)
                decoder.decode(self._first, raw=True)
                self._first = b""
            fields = [(bytes(name), bytes(value)) for name, value in decoder.decode(block, raw=True)]
        except OversizedHeaderListError as error:
            raise H2Error(ErrorCode.ENHANCE_YOUR_CALM, f"header list of more than {BLOCK_BYTES_MAX} bytes") from error
        except (HPACKError, ValueError, IndexError) as error:
            raise _broken(str(error)) from error
        if self._acknowledged and decoder.header_table_size == 0:
            self._forget_table()
        if sum(len(name) + len(value) + _ENTRY_OVERHEAD_BYTES for name, value in fields) > LIST_BYTES_MAX:
            raise OversizedError
        return fields

    def _forget_table(self) -> None:
        self._decoder, self._first, self.stateless = None, b"", True


def _field_end(block: bytes, at: int, end: int) -> int:
    """Find the end of the field that starts at ``at``. The content of the field is validated when it is decoded."""
    first = block[at]
    at += 1
    if first & 0x80:
        if not 1 <= first & 0x7F <= _STATIC_FIELDS:
            raise _broken("index outside the static table")
        return at
    if first & 0xE0 == 0x20:
        return at
    if first & 0x40:
        name_index = first & 0x3F
    else:
        name_index = first & 0x0F
        if name_index == 0x0F:
            name_index, at = _integer(block, at, end, 0x0F)
    if name_index > _STATIC_FIELDS:
        raise _broken("index outside the static table")
    for _ in range(1 if name_index else 2):
        if at >= end:
            raise _broken("truncated field")
        length = block[at] & 0x7F
        at += 1
        if length == 0x7F:
            length, at = _integer(block, at, end, 0x7F)
        at += length
        if at > end:
            raise _broken("truncated string")
    return at


def _integer(block: bytes, at: int, end: int, value: int) -> tuple[int, int]:
    """Decode the remaining bytes of an integer whose prefix bits are all set (RFC 7541, section 5.1). At most four more
    bytes are allowed."""
    for shift in (0, 7, 14, 21):
        if at >= end:
            break
        byte = block[at]
        at += 1
        value += (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise _broken("integer")


def _broken(what: str) -> H2Error:
    return H2Error(ErrorCode.COMPRESSION_ERROR, f"header block: {what}")


# -- encoding --------------------------------------------------------------------------------------------------------


def literal(name: bytes, value: bytes) -> bytes:
    """Encode a field without indexing and compression, so that the peer needs no state for it."""
    return b"\x00" + _string(name) + _string(value)


def status_field(status: int) -> bytes:
    """Encode the ``:status`` pseudo-header."""
    return b"\x88" if status == 200 else b"\x08" + _string(str(status).encode())


def _string(text: bytes) -> bytes:
    length = len(text)
    if length < 0x7F:
        return bytes((length,)) + text
    encoded, rest = bytearray((0x7F,)), length - 0x7F
    while rest >= 0x80:
        encoded.append(rest & 0x7F | 0x80)
        rest >>= 7
    encoded.append(rest)
    return bytes(encoded) + text


Metadata = Sequence[tuple[str, str | bytes]]

_UNIT_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
_TIMEOUT: Final = re.compile(rb"([0-9]{1,8})([HMSmun])")
_VISIBLE: Final = re.compile(rb"[^\x00-\x20\x7f]*")
_NAME: Final = re.compile(rb"[!#$%&'*+\-.^_`|~0-9a-z]+")
_PSEUDO: Final = frozenset((b":method", b":scheme", b":path", b":authority"))
_FORBIDDEN: Final = frozenset((b"connection", b"proxy-connection", b"keep-alive", b"transfer-encoding", b"upgrade"))
#: Headers for the transport layer, which are not passed on to handlers.
_HIDDEN: Final = frozenset((b"te", b"content-type", b"content-length", b"host", b"grpc-timeout", b"grpc-encoding"))
_HIDDEN_MORE: Final = frozenset((b"grpc-accept-encoding", b"grpc-message-type", b"accept-encoding"))
_IDENTITY: Final = b"identity"

#: The header block of a response without metadata.
RESPONSE_BLOCK: Final = status_field(200) + literal(b"content-type", b"application/grpc")
#: The trailers of a successful call.
STATUS_OK_BLOCK: Final = literal(b"grpc-status", b"0")


@dataclass(frozen=True, slots=True)
class RequestHeaders:
    """The headers of a request.

    Attributes:
        method: ``/package.Service/Method``.
        metadata: the metadata in the form of grpc.aio.
        timeout_s: seconds until the caller's deadline, or None.
        encoding: the compression of its messages, or an empty string for identity.
        http_status: not 0 if this is not a gRPC request. Servers that support only gRPC answer with this HTTP status.
        fields: all header fields, if this is not a gRPC request.
    """

    method: str
    metadata: tuple[tuple[str, str | bytes], ...]
    timeout_s: float | None = None
    encoding: str = ""
    http_status: int = 0
    fields: tuple[Field, ...] = ()


def read_request(fields: list[Field], stream_id: int) -> RequestHeaders:
    """Validate and parse the headers of a request.

    Raises:
        H2Error: the request is malformed (RFC 9113, section 8). The error affects only the stream.
    """
    pseudo: dict[bytes, bytes] = {}
    plain: dict[bytes, bytes] = {}
    metadata: list[tuple[str, str | bytes]] = []
    binary: list[Field] = []
    for name, value in fields:
        if name[:1] == b":":
            if name not in _PSEUDO or name in pseudo or plain or metadata or binary:
                raise _malformed(f"pseudo-header {name[:32]!r}", stream_id)
            pseudo[name] = value
        elif name in _FORBIDDEN or not _NAME.fullmatch(name) or b"\0" in value or b"\n" in value or b"\r" in value:
            raise _malformed(f"field {name[:32]!r}", stream_id)
        elif name in _HIDDEN or name in _HIDDEN_MORE:
            plain[name] = value
        elif name.endswith(b"-bin"):
            binary.append((name, value))
        else:
            metadata.append((name.decode("ascii"), value.decode("utf-8", "replace")))
    path = pseudo.get(b":path", b"")
    if not path or b":scheme" not in pseudo or b":method" not in pseudo:
        raise _malformed("a request needs :method, :scheme and :path", stream_id)
    if plain.get(b"te", b"trailers") != b"trailers":
        raise _malformed("te: want trailers", stream_id)
    if not plain.get(b"content-type", b"").startswith(b"application/grpc"):
        if not all(map(_VISIBLE.fullmatch, pseudo.values())):
            raise _malformed("a pseudo-header with a space or a control character", stream_id)
        http_status = 415 if pseudo[b":method"] == b"POST" else 405
        return RequestHeaders(path.decode("utf-8", "replace"), (), http_status=http_status, fields=tuple(fields))
    http_status = 0 if pseudo[b":method"] == b"POST" else 405
    for name, value in binary:
        metadata += _binary(name, value, stream_id)
    encoding = plain.get(b"grpc-encoding", _IDENTITY)
    return RequestHeaders(
        path.decode("utf-8", "replace"),
        tuple(metadata),
        _timeout(plain.get(b"grpc-timeout"), stream_id),
        "" if encoding == _IDENTITY else encoding.decode("ascii", "replace")[:32],
        http_status,
    )


def _binary(name: bytes, value: bytes, stream_id: int) -> Iterable[tuple[str, str | bytes]]:
    key = name.decode("ascii")
    try:
        # Several values with the same name may be joined, and the padding may be missing.
        return [(key, base64.b64decode(part + b"=" * (-len(part) % 4), validate=True)) for part in value.split(b",")]
    except binascii.Error as error:
        raise _malformed(f"metadata {key[:32]!r} is not base64", stream_id) from error


def _timeout(text: bytes | None, stream_id: int) -> float | None:
    if text is None:
        return None
    match = _TIMEOUT.fullmatch(text)
    if match is None:
        raise _malformed(f"grpc-timeout {text[:32]!r}", stream_id)
    return int(match[1]) * _UNIT_S[match[2].decode()]


def _malformed(what: str, stream_id: int) -> H2Error:
    return H2Error(ErrorCode.PROTOCOL_ERROR, f"malformed request: {what}", stream_id)


# -- responses -------------------------------------------------------------------------------------------------------


def metadata_block(metadata: Metadata) -> bytes:
    """Encode the metadata of a handler."""
    parts = []
    for name, value in metadata:
        key = name.lower().encode("ascii")
        if key.endswith(b"-bin"):
            raw = value if isinstance(value, bytes) else value.encode()
            parts.append(literal(key, base64.b64encode(raw).rstrip(b"=")))
        else:
            parts.append(literal(key, value if isinstance(value, bytes) else value.encode()))
    return b"".join(parts)


def response_block(metadata: Metadata) -> bytes:
    """Encode the headers of a response."""
    return RESPONSE_BLOCK + metadata_block(metadata) if metadata else RESPONSE_BLOCK


def status_block(code: int, details: str, metadata: Metadata) -> bytes:
    """Encode the trailers: status code, details and metadata."""
    if code == 0 and not details and not metadata:
        return STATUS_OK_BLOCK
    block = literal(b"grpc-status", str(code).encode())
    if details:
        block += literal(b"grpc-message", _percent_encoded(details))
    return block + metadata_block(metadata)


def trailers_only(code: int, details: str, metadata: Metadata = ()) -> bytes:
    """Encode a response that consists only of a status."""
    return RESPONSE_BLOCK + status_block(code, details, metadata)


def http_error(status: int) -> bytes:
    """Encode the response to a request that is not gRPC."""
    return status_field(status) + literal(b"content-type", b"text/plain")


def _percent_encoded(text: str) -> bytes:
    return b"".join(
        bytes((byte,)) if 0x20 <= byte <= 0x7E and byte != 0x25 else b"%%%02X" % byte
        for byte in text.encode("utf-8", "replace")
    )
