"""The heads and the chunked bodies of backends' answers."""

from __future__ import annotations

import pytest

from controlplane.transport.ports.http_forwarding import READ_BYTES
from node.ingress.answers import HEAD_BYTES_MAX, BadAnswerError, ChunkParser, HeadParser


@pytest.mark.parametrize("line", [b" \r\n", b" A: 1\r\n"])
def test_the_status_line_cannot_be_folded(line: bytes) -> None:
    """Regression: a line with only a space ended the head, so the client got the headers as the body."""
    parser = HeadParser()
    parser.feed(b"HTTP/1.1 200 OK\r\n")
    with pytest.raises(BadAnswerError):
        parser.feed(line)


def test_a_lone_cr_does_not_begin_a_further_header() -> None:
    """Regression: a value that began with a CR could add a Content-Length."""
    parser = HeadParser()
    parser.feed(b"HTTP/1.1 200 OK\r\n")
    with pytest.raises(BadAnswerError):
        parser.feed(b"A: \rContent-Length: 2\r\n")


def parse(parser: ChunkParser, data: bytes, size: int = READ_BYTES) -> bytes:
    return b"".join(parser.feed(data[start : start + size]) for start in range(0, len(data), size))


@pytest.mark.parametrize("size", [1, 7, READ_BYTES])
def test_content_and_trailers_do_not_depend_on_how_the_bytes_arrive(size: int) -> None:
    parser = ChunkParser()
    assert parse(parser, b"2;a=b\r\nok\r\n3\r\n\r\n!\r\n0\r\nSum: 1\r\nEmpty:\r\n\r\n", size) == b"ok\r\n!"
    assert parser.trailers == {"Sum": "1", "Empty": ""}
    assert not parser.has_surplus


def test_the_framing_of_many_small_chunks_does_not_count_as_trailers() -> None:
    assert parse(ChunkParser(), b"1\r\na\r\n" * HEAD_BYTES_MAX) == b"a" * HEAD_BYTES_MAX


@pytest.mark.parametrize(
    "body",
    [
        pytest.param(b"no size\r\n", id="no size"),
        pytest.param(b"1" * 17 + b"\r\n", id="size beyond 64 bits"),
        pytest.param(b"1\r\nok\r\n0\r\n\r\n", id="chunk longer than its size"),
        pytest.param(b"1\n\n\r\n0\r\n\r\n", id="size without CR"),
        pytest.param(b"1;" + b"a" * HEAD_BYTES_MAX, id="endless extension"),
        pytest.param(b"0\r\nA: " + b"a" * HEAD_BYTES_MAX, id="endless trailer"),
        pytest.param(b"1\r\na\r\n0\r\nA: " + b"a" * HEAD_BYTES_MAX + b"\r\n\r\n", id="long trailer after content"),
        pytest.param(b"0\r\nA: \rB: 1\r\n\r\n", id="lone CR in a trailer"),
        pytest.param(b"0\r\nA: \x01\r\n\r\n", id="control character in a trailer"),
    ],
)
def test_an_invalid_or_oversized_body_is_refused(body: bytes) -> None:
    with pytest.raises(BadAnswerError):
        parse(ChunkParser(), body)
