"""Compressed frames: those of earlier releases can be read, and damaged ones are refused before they use memory."""

from __future__ import annotations

import pytest

from controlplane.base.formats.compression import ZstdError, compress, content_bytes, decompress

#: 40 times "quarterdeck ", compressed by the library zstandard 0.25 at level 1, as in snapshots of release 0.2.0.
OLD_FRAME = bytes.fromhex("28b52ffd60e0009d000060717561727465726465636b200100d1574b12")


def test_a_frame_of_an_earlier_release_opens() -> None:
    assert content_bytes(OLD_FRAME) == 480
    assert decompress(OLD_FRAME) == b"quarterdeck " * 40


@pytest.mark.parametrize("data", [b"", b"a", bytes(300_000)], ids=["nothing", "one", "many"])
def test_what_goes_in_comes_out(data: bytes) -> None:
    frame = compress(data, 1)
    assert content_bytes(frame) == len(data)
    assert decompress(frame) == data


def test_a_damaged_frame_is_refused() -> None:
    for damaged in (b"", b"no frame", OLD_FRAME[:-1], OLD_FRAME[:6]):
        with pytest.raises(ZstdError):
            decompress(damaged)
    # this frame claims a size of 300 bytes, which is stored in two bytes with an offset of 256
    with pytest.raises(ZstdError):
        decompress(OLD_FRAME[:5] + (300 - 256).to_bytes(2, "little") + OLD_FRAME[7:])
