"""SPDY/3.1 frames, limited to the features that ``kubectl`` and container runtimes use. This module only converts
between bytes and frames, and does no I/O.

Integers are big-endian. A frame has a header of 8 bytes, and its first bit distinguishes the two kinds::

    data      0, stream (31 bits)               flags (8), length (24), the data
    control   1, version 3 (15), type (16)      flags (8), length (24), what the type has

The flow control of SPDY is not implemented. kubectl neither sends nor obeys WINDOW_UPDATE, so a sender that waited for
it would wait forever. Instead, the flow control of the underlying connection slows senders down.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

__all__ = [
    "FrameReader",
    "FrameWriter",
    "GoAway",
    "PingFrame",
    "RstStream",
    "SpdyError",
    "SpdyFrame",
    "StreamData",
    "SynReply",
    "SynStream",
]

_VERSION: Final = 3
_HEAD: Final = struct.Struct(">II")
_FIN: Final = 0x01
_REFUSED_STREAM: Final = 3
_LENGTH_MAX: Final = (1 << 24) - 1
#: Maximum size of a control frame, and of its headers after decompression. The headers for a port have 60 bytes.
_CONTROL_BYTES_MAX: Final = 16 * 1024

#: The initial compression dictionary for headers, which the protocol defines. It has names with their lengths, and then
#: frequent values.
_NAMES: Final = (
    "options,head,post,put,delete,trace,accept,accept-charset,accept-encoding,accept-language,accept-ranges,age,allow,"
    "authorization,cache-control,connection,content-base,content-encoding,content-language,content-length,"
    "content-location,content-md5,content-range,content-type,date,etag,expect,expires,from,host,if-match,"
    "if-modified-since,if-none-match,if-range,if-unmodified-since,last-modified,location,max-forwards,pragma,"
    "proxy-authenticate,proxy-authorization,range,referer,retry-after,server,te,trailer,transfer-encoding,upgrade,"
    "user-agent,vary,via,warning,www-authenticate,method,get,status,200 OK,version,HTTP/1.1,url,public,set-cookie,"
    "keep-alive,origin"
)
_VALUES: Final = (
    "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505"
    "203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized403 Forbidden"
    "404 Not Found500 Internal Server Error501 Not Implemented503 Service Unavailable"
    "Jan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMT"
    "chunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,text/javascript,"
    "publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0."
)
_DICTIONARY: Final = (
    b"".join(struct.pack(">I", len(name)) + name.encode() for name in _NAMES.split(",")) + _VALUES.encode()
)


class SpdyError(Exception):
    """The peer violated the protocol, so the connection must be closed."""


class _Type(IntEnum):
    SYN_STREAM = 1
    SYN_REPLY = 2
    RST_STREAM = 3
    PING = 6
    GOAWAY = 7


@dataclass(frozen=True, slots=True)
class SynStream:
    """The peer opens a stream. ``fin`` means that the peer will send no data on it."""

    stream: int
    headers: Mapping[str, str]
    fin: bool


@dataclass(frozen=True, slots=True)
class SynReply:
    """The peer has accepted a stream that this side opened."""

    stream: int


@dataclass(frozen=True, slots=True)
class StreamData:
    """Data of a stream, in order. A long frame is split into several of these objects. ``fin`` marks the last data of
    the stream."""

    stream: int
    data: bytes
    fin: bool


@dataclass(frozen=True, slots=True)
class RstStream:
    """The peer has aborted a stream."""

    stream: int


@dataclass(frozen=True, slots=True)
class PingFrame:
    """A ping. The receiver sends it back unchanged."""

    id: int


@dataclass(frozen=True, slots=True)
class GoAway:
    """The peer will open no more streams."""


SpdyFrame = SynStream | SynReply | StreamData | RstStream | PingFrame | GoAway


class FrameReader:
    """Parse the frames that a client sends on one connection."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._inflate = zlib.decompressobj(zdict=_DICTIONARY)
        #: The data frame that is being received: its stream, its fin flag, and the number of missing bytes.
        self._stream, self._fin, self._left = 0, False, 0

    def feed(self, received: bytes) -> list[SpdyFrame]:
        """Parse received bytes and return the frames that are complete. Frame types that port-forward does not need are
        ignored.

        Raises:
            SpdyError: the data is invalid, or a frame is too large.
        """
        self._buffer += received
        frames: list[SpdyFrame] = []
        while True:
            if self._left:
                if not self._buffer:
                    return frames
                frames.append(self._piece())
                continue
            if len(self._buffer) < _HEAD.size:
                return frames
            word, rest = _HEAD.unpack_from(self._buffer)
            flags, length = rest >> 24, rest & _LENGTH_MAX
            if not word >> 31:
                del self._buffer[: _HEAD.size]
                self._stream, self._fin, self._left = word, bool(flags & _FIN), length
                if not length:
                    frames.append(self._piece())
                continue
            if word >> 16 != 0x8000 | _VERSION:
                raise SpdyError(f"not a frame of SPDY/3: it begins with {word:#010x}")
            if length > _CONTROL_BYTES_MAX:
                raise SpdyError(f"a control frame of {length} bytes; at most {_CONTROL_BYTES_MAX} are accepted")
            if len(self._buffer) < _HEAD.size + length:
                return frames
            body = bytes(self._buffer[_HEAD.size : _HEAD.size + length])
            del self._buffer[: _HEAD.size + length]
            try:
                frame = self._control(word & 0xFFFF, flags, body)
            except struct.error as error:
                raise SpdyError(f"a control frame is too short: {error}") from error
            if frame is not None:
                frames.append(frame)

    def _piece(self) -> StreamData:
        piece = bytes(self._buffer[: self._left])
        del self._buffer[: len(piece)]
        self._left -= len(piece)
        return StreamData(self._stream, piece, self._fin and not self._left)

    def _control(self, kind: int, flags: int, body: bytes) -> SpdyFrame | None:
        match kind:
            case _Type.SYN_STREAM:
                stream = int(struct.unpack_from(">I", body)[0]) & 0x7FFFFFFF
                # Stream ids should also increase, but kubectl opens several streams at once, and these may arrive in
                # any order.
                if stream % 2 == 0:
                    raise SpdyError(f"stream {stream}: the streams of a client must have odd numbers")
                # The bytes in between are an associated stream, a priority and a slot. port-forward does not use them.
                return SynStream(stream, self._headers(body[10:]), bool(flags & _FIN))
            case _Type.SYN_REPLY:  # its headers are not decompressed, because no peer sends any
                return SynReply(struct.unpack_from(">I", body)[0])
            case _Type.RST_STREAM:
                return RstStream(struct.unpack_from(">II", body)[0])
            case _Type.PING:
                return PingFrame(struct.unpack_from(">I", body)[0])
            case _Type.GOAWAY:
                return GoAway()
        return None

    def _headers(self, block: bytes) -> dict[str, str]:
        """Decompress and parse the headers of a frame. The headers of all frames form a single compressed stream, so
        every block must be read, in order."""
        try:
            plain = self._inflate.decompress(block, _CONTROL_BYTES_MAX)
        except zlib.error as error:
            raise SpdyError(f"headers cannot be unpacked: {error}") from error
        if self._inflate.unconsumed_tail:
            raise SpdyError(f"headers of more than {_CONTROL_BYTES_MAX} bytes")
        texts: list[str] = []
        count, at = struct.unpack_from(">I", plain)[0], 4
        for _ in range(min(2 * count, len(plain))):
            (length,) = struct.unpack_from(">I", plain, at)
            at += 4 + length
            if at > len(plain):
                raise SpdyError("headers end within a header")
            texts.append(plain[at - length : at].decode("latin-1"))
        return dict(zip(texts[::2], texts[1::2], strict=True))


class FrameWriter:
    """Serialize the frames that one side sends on one connection."""

    def __init__(self) -> None:
        # Use the smallest window, because a server sends no headers here, and a client sends only a few.
        self._deflate = zlib.compressobj(level=0, wbits=11, memLevel=1, zdict=_DICTIONARY)

    def open(self, stream: int, headers: Mapping[str, str]) -> bytes:
        """Open a stream as a client. The stream id must be odd and higher than all earlier ones."""
        texts = [text.encode("latin-1") for header in headers.items() for text in header]
        block = struct.pack(">I", len(headers)) + b"".join(struct.pack(">I", len(text)) + text for text in texts)
        packed = self._deflate.compress(block) + self._deflate.flush(zlib.Z_SYNC_FLUSH)
        return _control(_Type.SYN_STREAM, struct.pack(">IIH", stream, 0, 0) + packed)

    def reply(self, stream: int) -> bytes:
        """Accept a stream that the peer opened. The peer sends data only after this."""
        block = self._deflate.compress(struct.pack(">I", 0)) + self._deflate.flush(zlib.Z_SYNC_FLUSH)
        return _control(_Type.SYN_REPLY, struct.pack(">I", stream) + block)

    def data(self, stream: int, content: bytes, *, fin: bool = False) -> bytes:
        """Send data on a stream. The data must be smaller than 16 MiB. ``fin`` marks the last data."""
        return _HEAD.pack(stream, (_FIN if fin else 0) << 24 | len(content)) + content

    def refuse(self, stream: int) -> bytes:
        """Refuse a stream that the peer opened."""
        return _control(_Type.RST_STREAM, struct.pack(">II", stream, _REFUSED_STREAM))

    def ping(self, ping: PingFrame) -> bytes:
        """Answer a ping."""
        return _control(_Type.PING, struct.pack(">I", ping.id))


def _control(kind: _Type, body: bytes) -> bytes:
    return _HEAD.pack((0x8000 | _VERSION) << 16 | kind, len(body)) + body
