"""Zstandard compression. Each piece of data is one frame, whose header contains the size of the data."""

from __future__ import annotations

from compression.zstd import ZstdDecompressor, ZstdError, compress, get_frame_info
from typing import Final

__all__ = ["ZstdError", "compress", "content_bytes", "decompress", "decompress_exactly_one"]

_MAGIC: Final = b"\x28\xb5\x2f\xfd"


def content_bytes(frame: bytes) -> int:
    """Return the size of the data, according to the frame's header. Raises ZstdError."""
    size = get_frame_info(frame).decompressed_size
    if size is None:
        raise ZstdError("the frame does not state the length of its content")
    return size


def decompress(frame: bytes) -> bytes:
    """Decompress a frame. This allocates as much memory as the frame's header says, so check :func:`content_bytes`
    first. Raises ZstdError."""
    size = content_bytes(frame)
    decompressor = ZstdDecompressor()
    content = decompressor.decompress(frame, max_length=size + 1)
    if not decompressor.eof or len(content) != size:
        raise ZstdError("the frame is incomplete, or its content is longer than stated")
    return content


def decompress_exactly_one(frame: bytes, bytes_max: int) -> bytes:
    """Decompress another program's frame, which need not state its size. Refuse obsolete formats and further frames,
    on which decoders disagree. Raises ZstdError."""
    decompressor = ZstdDecompressor()
    content = decompressor.decompress(frame, max_length=bytes_max + 1)
    if not (frame.startswith(_MAGIC) and decompressor.eof) or decompressor.unused_data or len(content) > bytes_max:
        raise ZstdError(f"the data is not one complete frame of at most {bytes_max} bytes")
    return content
