"""Helpers that ``test_spdy`` shares with other test files."""

from __future__ import annotations

import struct

#: The start of a zlib stream (RFC 1950). It names a dictionary by its checksum, here that of the specification's
#: dictionary.
ZLIB = bytes.fromhex("78bb e3c6a7c2")


def stored(content: bytes) -> bytes:
    """A stored deflate block that is not the last (RFC 1951, 3.2.4), and the empty block that flushes it."""
    size = len(content)
    return b"\0" + struct.pack("<HH", size, size ^ 0xFFFF) + content + bytes.fromhex("00 0000 ffff")


def syn_stream(stream: int, block: bytes, flags: int = 0) -> bytes:
    body = struct.pack(">IIBB", stream, 0, 0, 0) + block
    return bytes.fromhex("8003 0001") + struct.pack(">I", flags << 24 | len(body)) + body
