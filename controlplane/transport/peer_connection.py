"""A TCP connection between two replicas, which encodes and decodes frames. A frame is a four-byte length followed by a
``Frame`` message.

- At first, it accepts only small frames for the handshake. The owner then raises the limit.
- The content of each frame is validated before it is used. Invalid data closes the connection.
- Sending never blocks, and the queue is limited. If a frame does not fit into the queue, it is dropped and the caller
  is informed.

The metrics have the same names as in etcd. ``To`` and ``From`` are member ids in hexadecimal, as in etcd.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
import struct
from collections.abc import Callable
from typing import cast

from google.protobuf.message import DecodeError
from prometheus_client import Counter, Histogram

from controlplane.base.errors import QuarterdeckError
from controlplane.base.formats.encoding import check_record, varint
from controlplane.base.limits import FRAME_BYTES_MAX, PEER_QUEUE_BYTES_MAX
from controlplane.base.security.identity import Identity, IdentityError, IdentityKind
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import AppendEntries, Entry, Frame, RaftMessage
from controlplane.transport.tls import identity_of

SENT_BYTES = Counter("etcd_network_peer_sent_bytes", "Bytes sent to peers.", ["To"])
RECEIVED_BYTES = Counter("etcd_network_peer_received_bytes", "Bytes received from peers.", ["From"])
SENT_FAILURES = Counter(
    "etcd_network_peer_sent_failures_total", "Frames not sent: no link, or its queue is full.", ["To"]
)
ROUND_TRIP_SECONDS = Histogram(
    "etcd_network_peer_round_trip_time_seconds",
    "Round trip of a ping on a peer link, seconds.",
    ["To"],
    buckets=tuple(0.0001 * 2**n for n in range(16)),
)
REFUSED = Counter(
    "quarterdeck_peer_connections_refused_total", "Connections to the peer port that were refused.", ["reason"]
)


#: The protocol version. Peers with another version are refused in the handshake.
PROTOCOL_VERSION = 1
#: The protocol revision, see Hello.revision. Messages that a peer with a lower revision does
#: not know are not sent to it.
PROTOCOL_REVISION = 3

_HEADER = struct.Struct(">I")
HEADER_BYTES = _HEADER.size
#: The protobuf tag of the field Frame.raft.
_RAFT_TAG = bytes((Frame.RAFT_FIELD_NUMBER << 3 | 2,))


class FrameError(QuarterdeckError):
    """The data is not a frame that a member of this cluster would send. Only the link is closed."""


def encode(frame: Frame) -> bytes:
    """Encode a frame with its length.

    Raises:
        FrameError: the frame is larger than FRAME_BYTES_MAX.
    """
    body = frame.SerializeToString()
    if len(body) > FRAME_BYTES_MAX:
        raise FrameError(f"frame of {len(body)} bytes exceeds FRAME_BYTES_MAX ({FRAME_BYTES_MAX})")
    return _HEADER.pack(len(body)) + body


def encode_raft(message: RaftMessage) -> bytes:
    """Encode a frame that contains ``message``. The result is the same as with :func:`encode`, but the message is not
    copied into a frame first.

    Raises:
        FrameError: the frame is larger than FRAME_BYTES_MAX.
    """
    body = message.SerializeToString()
    head = _RAFT_TAG + varint(len(body))
    length = len(head) + len(body)
    if length > FRAME_BYTES_MAX:
        raise FrameError(f"frame of {length} bytes exceeds FRAME_BYTES_MAX ({FRAME_BYTES_MAX})")
    return b"".join((_HEADER.pack(length), head, body))


def frame_length(header: bytes | memoryview, limit: int = FRAME_BYTES_MAX) -> int:
    """The length of the frame after ``header``. It is validated before any data of the frame is stored.

    Raises:
        FrameError: the length is zero or greater than ``limit``.
    """
    (length,) = _HEADER.unpack(header)
    if not 0 < length <= limit:
        raise FrameError(f"frame length {length} bytes: want 1 to {limit}")
    return int(length)


def decode(body: bytes | memoryview) -> Frame:
    """Decode and validate a frame.

    Raises:
        FrameError: the data is not a frame, its kind is unknown, or no member would send such content.
    """
    try:
        frame = Frame.FromString(body)  # type: ignore[arg-type] # takes any buffer
    except DecodeError as error:
        raise FrameError(f"not a frame: {error}") from error
    kind = frame.WhichOneof("kind")
    if kind is None:
        raise FrameError("frame of unknown kind")
    if kind == "raft":
        check_raft(frame.raft)
    return frame


def check_raft(message: RaftMessage) -> None:
    """Refuse messages that no correct member can send, before they reach the Raft engine.

    Raises:
        FrameError: the message is invalid. The text names the field.
    """
    body = message.WhichOneof("body")
    if body is None:
        raise FrameError("raft message of unknown kind")
    if body == "append_entries":
        _check_append(message.term, message.append_entries)
    elif body == "next_index" and message.next_index.next_index < 1:
        raise FrameError("next_index: want at least 1")
    elif body == "forward":
        try:
            for record in message.forward.proposals:
                check_record(record)
        except ValueError as error:
            raise FrameError(f"forward: {error}") from error
    elif body == "snapshot_chunk":
        chunk = message.snapshot_chunk
        if chunk.index < 1 or chunk.offset + len(chunk.data) > chunk.total_bytes:
            raise FrameError(f"snapshot chunk at {chunk.offset} exceeds its total of {chunk.total_bytes} bytes")


def _check_append(term: int, append: AppendEntries) -> None:
    if append.prev_index < 1:
        raise FrameError("append_entries: prev_index must be at least 1")
    index, last_term = append.prev_index, append.prev_term
    for entry in append.entries:
        index += 1
        if entry.index != index:
            raise FrameError(f"append_entries: entry {entry.index} where {index} belongs")
        if not last_term <= entry.term <= term:
            raise FrameError(f"append_entries: entry {index} has term {entry.term}, want {last_term} to {term}")
        if entry.kind not in (Entry.COMMAND, Entry.NO_OP, Entry.CONFIG):
            raise FrameError(f"append_entries: entry {index} is of unknown kind {entry.kind}")
        last_term = entry.term


_log = logging.getLogger("quarterdeck.peer")

#: Maximum size of a frame before the handshake is complete.
_HELLO_BYTES_MAX = 4 * 1024


class PeerConnection:
    """An incoming or outgoing connection. It has all methods of asyncio.Protocol but does not inherit from it, so that
    it can be compiled.

    Args:
        on_frame: called for each received frame. If it raises FrameError, the connection is closed.
        on_open: called when the connection is established and TLS has verified the certificate.
    """

    def __init__(
        self, on_frame: Callable[[PeerConnection, Frame], None], on_open: Callable[[PeerConnection], None]
    ) -> None:
        self.peer_id = 0
        self.epoch = b""
        self.frame_bytes_max = _HELLO_BYTES_MAX
        self.heard_at = 0.0
        self.lost: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        #: Count the bytes of frames, once the handshake has named the peer.
        self.sent_bytes: Counter | None = None
        self.received_bytes: Counter | None = None
        #: Size of the frame that is being processed.
        self.frame_bytes = 0
        #: The name in the certificate that the peer presented, or an empty string without TLS.
        self.certified = ""
        self._on_frame = on_frame
        self._on_open = on_open
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None

    def tls(self) -> ssl.SSLObject | None:
        ssl_object: ssl.SSLObject | None = self._transport.get_extra_info("ssl_object") if self._transport else None
        return ssl_object

    def holder(self) -> Identity:
        """The identity in the certificate of the peer. Raises IdentityError if there is no certificate or it does not
        belong to a member."""
        ssl_object = self.tls()
        certificate = ssl_object.getpeercert(binary_form=True) if ssl_object is not None else None
        if certificate is None:
            raise IdentityError("the peer sent no certificate")
        identity = identity_of(certificate)
        if identity.kind is not IdentityKind.MEMBER:
            raise IdentityError(f"the certificate of {identity} does not belong to a member")
        return identity

    @property
    def remote(self) -> str:
        name = self._transport.get_extra_info("peername") if self._transport is not None else None
        return f"{name[0]}:{name[1]}" if name else "?"

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # Transports of uvloop do not inherit from asyncio.Transport, but have the same methods.
        self._transport = cast(asyncio.Transport, transport)
        # The transport must never pause writing, because this class limits the queue itself by dropping frames.
        self._transport.set_write_buffer_limits(high=2 * PEER_QUEUE_BYTES_MAX)
        self._on_open(self)

    def data_received(self, data: bytes) -> None:
        if self.received_bytes is not None:
            self.received_bytes.inc(len(data))
        buffer = self._buffer
        if buffer:
            buffer += data
        source = buffer or data
        start, available = 0, len(source)
        with memoryview(source) as view:
            try:
                while available - start >= HEADER_BYTES and not self.closing:
                    at = start + HEADER_BYTES
                    end = at + frame_length(view[start:at], self.frame_bytes_max)
                    if available < end:
                        break
                    with view[at:end] as body:
                        frame = decode(body)
                    self.frame_bytes = end - at
                    start = end
                    self._on_frame(self, frame)
            except FrameError as error:
                REFUSED.labels("bad_frame").inc()
                _log.warning("frame refused remote=%s peer=%x error=%r", self.remote, self.peer_id, str(error))
                self.close()
        if source is data:
            buffer += data[start:]
        elif start:
            del buffer[:start]

    def connection_lost(self, exc: Exception | None) -> None:
        self._buffer = bytearray()
        if not self.lost.done():
            self.lost.set_result(None)

    def eof_received(self) -> bool:
        """Close the connection, because the peer has finished sending."""
        return False

    def pause_writing(self) -> None:
        """Unused, because the limits in :meth:`connection_made` prevent this call."""

    def resume_writing(self) -> None:
        """Unused, like :meth:`pause_writing`."""

    @property
    def closing(self) -> bool:
        return self._transport is None or self._transport.is_closing()

    def send(self, frame: Frame | RaftMessage) -> int:
        """Queue a frame or a Raft message. Returns its size in bytes, or 0 if it was dropped."""
        if self._transport is None or self._transport.is_closing():
            return 0
        data = encode(frame) if isinstance(frame, Frame) else encode_raft(frame)
        if self._transport.get_write_buffer_size() + len(data) > PEER_QUEUE_BYTES_MAX:
            return 0
        self._transport.write(data)
        if self.sent_bytes is not None:
            self.sent_bytes.inc(len(data))
        return len(data)

    def close(self) -> None:
        """Close the connection after the queued data has been written, because a refusal must reach the peer."""
        if self._transport is not None:
            self._transport.close()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()
