"""SPDY frames, compared with bytes that were written by hand from the specification (draft 3)."""

from __future__ import annotations

import struct
import zlib

import pytest

from controlplane.rest.spdy import (
    _DICTIONARY,
    FrameReader,
    FrameWriter,
    GoAway,
    PingFrame,
    RstStream,
    SpdyError,
    StreamData,
    SynStream,
)
from tests.unit.rest.spdy_support import ZLIB, stored, syn_stream

#: Two uncompressed headers: their number, and then each name and value with its length.
HEADERS = b"\0\0\0\2\0\0\0\4port\0\0\0\x0280\0\0\0\nstreamtype\0\0\0\5error"


def test_a_stream_is_opened_with_headers_that_are_one_compressed_stream() -> None:
    reader = FrameReader()
    opened = {"port": "80", "streamtype": "error"}
    assert reader.feed(syn_stream(1, ZLIB + stored(HEADERS), flags=1)) == [SynStream(1, opened, fin=True)]
    assert reader.feed(syn_stream(3, stored(HEADERS))) == [SynStream(3, opened, fin=False)]


def test_frames_are_found_however_they_are_cut() -> None:
    sent = (
        syn_stream(1, ZLIB + stored(HEADERS))
        + bytes.fromhex("00000001 00000003") + b"abc"
        + bytes.fromhex("00000001 01000000")
        + bytes.fromhex("80030006 00000004 00000007")
        + bytes.fromhex("80030009 00000008 00000001 00010000")  # WINDOW_UPDATE
        + bytes.fromhex("80030003 00000008 00000001 00000005")
        + bytes.fromhex("80030007 00000008 00000001 00000000")
    )  # fmt: skip
    whole = FrameReader().feed(sent)
    assert whole[1:] == [
        StreamData(1, b"abc", fin=False),
        StreamData(1, b"", fin=True),
        PingFrame(7),
        RstStream(1),
        GoAway(),
    ]
    reader = FrameReader()
    bytewise = [frame for at in range(len(sent)) for frame in reader.feed(sent[at : at + 1])]
    assert bytewise[1:] == [
        StreamData(1, b"a", fin=False), StreamData(1, b"b", fin=False), StreamData(1, b"c", fin=False), *whole[2:],
    ]  # fmt: skip


def test_only_the_last_piece_of_a_long_frame_ends_the_stream() -> None:
    reader = FrameReader()
    assert reader.feed(bytes.fromhex("00000001 01000004") + b"ab") == [StreamData(1, b"ab", fin=False)]
    assert reader.feed(b"cd") == [StreamData(1, b"cd", fin=True)]


BOMB = zlib.compressobj(zdict=_DICTIONARY)


@pytest.mark.parametrize(
    ("sent", "why"),
    [
        (bytes.fromhex("80020001 0000000a"), "not a frame of SPDY/3"),
        (bytes.fromhex("80030001 00ffffff"), "a control frame of 16777215 bytes"),
        (bytes.fromhex("80030001 00000002 0000"), "too short"),
        (syn_stream(2, b""), "odd numbers"),
        (syn_stream(1, b"no zlib"), "cannot be unpacked"),
        (syn_stream(1, ZLIB + stored(HEADERS[:-1])), "end within a header"),
        (syn_stream(1, ZLIB + stored(b"\xff\xff\xff\xff")), "too short"),
        (syn_stream(1, BOMB.compress(bytes(1 << 20)) + BOMB.flush(zlib.Z_SYNC_FLUSH)), "headers of more than 16384"),
    ],
)
def test_what_is_no_spdy_or_too_large_ends_the_connection(sent: bytes, why: str) -> None:
    with pytest.raises(SpdyError, match=why):
        FrameReader().feed(sent)


def test_text_is_data_of_a_stream_that_nobody_opened() -> None:
    """The first bit of text is 0, as in data frames."""
    (frame,) = FrameReader().feed(b"GET / HTTP/1.1\r\n" + bytes(8))
    assert isinstance(frame, StreamData)


def test_what_is_sent_is_what_the_specification_says() -> None:
    writer = FrameWriter()
    assert writer.data(1, b"abc") == bytes.fromhex("00000001 00000003") + b"abc"
    assert writer.data(1, b"", fin=True) == bytes.fromhex("00000001 01000000")
    assert writer.ping(PingFrame(7)) == bytes.fromhex("80030006 00000004 00000007")
    assert writer.refuse(5) == bytes.fromhex("80030003 00000008 00000005 00000003")
    inflate = zlib.decompressobj(zdict=_DICTIONARY)
    for stream in (1, 3):
        frame = writer.reply(stream)
        head, length, replied = struct.unpack_from(">III", frame)
        assert (head, length, replied) == (0x80030002, len(frame) - 8, stream)
        assert inflate.decompress(frame[12:]) == bytes(4)  # no headers
