"""Protobuf's variable-length integers, compared with the library's."""

from __future__ import annotations

import pytest

from controlplane.base.formats.encoding import LENGTH_BITS, read_varint, varint
from controlplane.pb.etcd import rpc_pb2 as e

EDGES = (1, 127, 128, 16_383, 16_384, 2_097_151, 2_097_152, 0xFFF_FFFF, 0x1000_0000, 2**31, 2**63 - 1)


@pytest.mark.parametrize("number", [0, *EDGES])
def test_a_number_is_written_as_the_library_does_and_read_back(number: int) -> None:
    written = varint(number)
    assert b"\x18" + written == (e.ResponseHeader(revision=number).SerializeToString() or b"\x18\x00")
    assert read_varint(b"\x18" + written + b"\xff", 1) == (1 + len(written), number)


def test_a_negative_number_takes_ten_bytes() -> None:
    assert b"\x18" + varint(-2) == e.ResponseHeader(revision=-2).SerializeToString()


def test_a_number_that_is_cut_short_or_too_long_is_refused() -> None:
    with pytest.raises(IndexError):
        read_varint(b"\x80\x80", 0)
    with pytest.raises(OverflowError):
        read_varint(b"\x80" * 5 + b"\x01", 0, LENGTH_BITS)
