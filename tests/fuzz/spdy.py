"""The SPDY reader raises only SpdyError, and its result does not depend on how the bytes arrive."""

from __future__ import annotations

from controlplane.rest.spdy import FrameReader, FrameWriter, PingFrame, SpdyError, StreamData

_WRITER = FrameWriter()
SEEDS = [
    _WRITER.open(1, {"port": "80"}) + _WRITER.open(3, {"streamtype": "data"}) + _WRITER.data(3, b"abc", fin=True),
    _WRITER.reply(1) + _WRITER.ping(PingFrame(1)) + _WRITER.refuse(1),
]


def _read(data: bytes, size: int) -> list[object] | None:
    reader, found = FrameReader(), []
    try:
        frames = [frame for at in range(0, len(data), size) for frame in reader.feed(data[at : at + size])]
    except SpdyError:
        return None
    for frame in frames:
        if isinstance(frame, StreamData):
            found += [(frame.stream, one) for one in (*frame.data, *["end"] * frame.fin)]
        else:
            found.append(frame)
    return found


def check(data: bytes) -> None:
    assert _read(data, len(data) + 1) == _read(data, 7)
