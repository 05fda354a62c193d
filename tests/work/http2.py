"""A minimal HTTP/2 client, because kubelets and etcd's clients use this protocol. It ignores flow control, except
that it opens its own windows fully."""

from __future__ import annotations

import asyncio
import ssl
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from hpack import Decoder, Encoder

__all__ = ["Answer", "Http2Client"]

_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_INITIAL_WINDOW_SIZE: Final = 4
_WINDOW_BYTES: Final = 2**30
_HEADER: Final = struct.Struct(">3sBBI")


@dataclass
class Answer:
    """The received part of an answer. ``headers`` includes the trailers."""

    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class Http2Client:
    """A connection to a server. Create it with :meth:`connect`."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writer = writer
        self._encoder = Encoder()
        self._answers: dict[int, Answer] = {}
        settings = _frame(_SETTINGS, 0, 0, struct.pack(">HI", _INITIAL_WINDOW_SIZE, _WINDOW_BYTES))
        window = _frame(_WINDOW_UPDATE, 0, 0, struct.pack(">I", _WINDOW_BYTES))
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + window)
        self._reading = asyncio.create_task(self._read(reader))

    @classmethod
    async def connect(cls, host: str, port: int, tls: ssl.SSLContext) -> Http2Client:
        return cls(*await asyncio.open_connection(host, port, ssl=tls))

    def send(self, method: str, path: str, headers: Mapping[str, str], body: bytes = b"") -> Answer:
        """Send a request of at most 16 KiB, without waiting for the answer."""
        stream = 2 * len(self._answers) + 1
        self._answers[stream] = Answer()
        head = {":method": method, ":scheme": "https", ":path": path, ":authority": "localhost", **headers}
        frames = _frame(
            _HEADERS, _END_HEADERS | (0 if body else _END_STREAM), stream, self._encoder.encode(head.items())
        )
        self._writer.write(frames + (_frame(_DATA, _END_STREAM, stream, body) if body else b""))
        return self._answers[stream]

    async def request(self, method: str, path: str, headers: Mapping[str, str], body: bytes = b"") -> bytes:
        """Return the body of the answer. Raises RuntimeError unless the request succeeds."""
        answer = self.send(method, path, headers, body)
        async with asyncio.timeout(10):
            await answer.ended.wait()
        if answer.headers.get(":status") not in ("200", "201") or answer.headers.get("grpc-status", "0") != "0":
            raise RuntimeError(f"{method} {path} failed: {answer.headers} {answer.body!r}")
        return answer.body

    async def close(self) -> None:
        self._reading.cancel()
        self._writer.transport.abort()
        await asyncio.wait({self._reading})

    async def _read(self, reader: asyncio.StreamReader) -> None:
        decoder = Decoder()
        while True:
            size, kind, flags, stream = _HEADER.unpack(await reader.readexactly(_HEADER.size))
            payload = await reader.readexactly(int.from_bytes(size))
            if kind == _DATA:
                self._answers[stream].body += payload
            elif kind == _HEADERS:
                self._answers[stream].headers.update((str(name), str(value)) for name, value in decoder.decode(payload))
            elif kind in (_SETTINGS, _PING) and not flags & _ACK:
                self._writer.write(_frame(kind, _ACK, 0, payload if kind == _PING else b""))
            if kind == _RESET or (kind in (_DATA, _HEADERS) and flags & _END_STREAM):
                self._answers[stream].ended.set()


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return _HEADER.pack(len(payload).to_bytes(3), kind, flags, stream) + payload
