"""The cache of header fields saves decoding, and never changes its result."""

import hpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from controlplane.transport.h2 import headers
from controlplane.transport.h2.headers import FieldMemory, HeaderReader

TOKEN = (b"authorization", b"Bearer " + b"eyJhbGciOi" * 100)


def request(path: bytes) -> list[tuple[bytes, bytes]]:
    return [(b":method", b"GET"), (b":path", path), TOKEN]


def test_a_token_is_decoded_once_for_all_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    decoded, decode = [], hpack.hpack.decode_huffman
    monkeypatch.setattr(hpack.hpack, "decode_huffman", lambda data: decoded.append(decode(data)) or decoded[-1])
    memory = FieldMemory()
    for _ in range(3):
        encoder, reader = hpack.Encoder(), HeaderReader(memory)
        assert reader.read(encoder.encode(request(b"/first"))) == request(b"/first")
        reader.table_is_zero()
        encoder.header_table_size = 0
        for path in (b"/second", b"/third"):
            assert reader.read(encoder.encode(request(path))) == request(path)
        assert reader.stateless
    assert decoded.count(TOKEN[1]) == 1


def test_the_cache_of_fields_has_a_limit_in_bytes() -> None:
    memory = FieldMemory()
    for number in range(2_500):
        memory.decode(headers.literal(b"authorization", b"%4000d" % number))
    assert 0 < sum(len(span) + len(value) for span, (_, value) in memory.fields.items()) <= headers._MEMORY_BYTES_MAX


FIELD = st.sampled_from([(b":method", b"GET"), (b"a", b"1"), (b"a", b"2"), (b"b", b"x" * 3_000), TOKEN])
STEPS = st.lists(st.one_of(st.lists(FIELD, max_size=10), st.just("acknowledge"), st.just("comply")), max_size=8)


@given(STEPS)
def test_blocks_are_decoded_before_and_after_the_peer_empties_its_table(steps: list) -> None:
    encoder, reader = hpack.Encoder(), HeaderReader(FieldMemory())
    for step in steps:
        if step == "acknowledge":
            reader.table_is_zero()
        elif step == "comply":
            if encoder.header_table_size:
                encoder.header_table_size = 0
        else:
            assert reader.read(encoder.encode(step)) == step
