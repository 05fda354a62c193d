"""Parses the heads and the chunked bodies of backends' answers with httptools. This module does no I/O.

Invariant: only :class:`AnswerHead` decides where a body ends, and the client's headers are made from the same object.
httptools' own verdict can differ, for example if a tab follows ``chunked``. So the parser of a head never sees the
body, and the parser of a chunked body never sees the backend's head.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from typing import Final

import httptools
from multidict import CIMultiDict, MultiMapping

from controlplane.transport.ports.http_forwarding import options_of

__all__ = ["HEAD_BYTES_MAX", "AnswerHead", "BadAnswerError", "ChunkParser", "HeadParser", "has_clear_framing"]

#: The maximum size of all headers of an answer, and of its trailers.
HEAD_BYTES_MAX: Final = 128 * 1024

#: httptools also accepts RTSP, other versions, and statuses below 100.
_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] [1-9]")
_CONTROL: Final = re.compile(rb"[\x00-\x08\x0a-\x1f\x7f]")
_LENGTH: Final = re.compile(r"[0-9]{1,18}")
#: With ``close``, httptools reports bytes after the body as an error, and does not parse them as a further answer.
_CHUNKED_HEAD: Final = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"


class BadAnswerError(OSError):
    """An endpoint has sent an invalid or incomplete answer."""


@dataclass(frozen=True, slots=True)
class AnswerHead:
    """The status and headers of an answer. Bytes that are not UTF-8 are kept as surrogates.

    Attributes:
        length: the value of Content-Length. None: the body is chunked, or ends with the connection.
        keeps_alive: the endpoint accepts another request on this connection, and the end of the body is not ambiguous.
    """

    status: int
    reason: str
    headers: CIMultiDict[str]
    length: int | None
    is_chunked: bool
    keeps_alive: bool


class HeadParser:
    """Parses the head of one answer, line by line."""

    def __init__(self) -> None:
        self._found = _Found()
        self._parser = httptools.HttpResponseParser(self._found)
        # Accept folded headers, a length beside ``chunked``, and lines without CR. The client gets none of these.
        self._parser.set_dangerous_leniencies(
            lenient_headers=True, lenient_chunked_length=True, lenient_optional_cr_before_lf=True
        )
        self._lines = 0
        self._size = 0

    def feed(self, line: bytes) -> AnswerHead | None:
        """Parse a line with its line break. Return the head after its last line. Raises BadAnswerError."""
        self._lines += 1
        if self._lines == 1 and not _STATUS_LINE.match(line):
            raise BadAnswerError("the answer does not begin with a status line of HTTP/1")
        if self._lines == 2 and line.startswith(b" "):  # httptools would skip the space, and might end the head
            raise BadAnswerError("the first header begins with a space")
        if _CONTROL.search(line.removesuffix(b"\n").removesuffix(b"\r")):  # httptools may take a CR as a line break
            raise BadAnswerError("the head of the answer has a control character")
        self._size += len(line)
        if self._size > HEAD_BYTES_MAX:
            raise BadAnswerError(f"the headers have more than {HEAD_BYTES_MAX} bytes")
        try:
            self._parser.feed_data(line)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            if not self._found.has_head:  # otherwise httptools only announces a switch of protocols
                raise BadAnswerError(f"the head of the answer is invalid: {error}") from error
        return self._head() if self._found.has_head else None

    def _head(self) -> AnswerHead:
        headers = _headers_of(self._found.fields)
        if not has_clear_framing(headers):
            raise BadAnswerError("the answer has an invalid Content-Length or Transfer-Encoding")
        is_chunked = "Transfer-Encoding" in headers
        has_length = "Content-Length" in headers
        length = int(headers["Content-Length"]) if has_length and not is_chunked else None
        closes = self._parser.get_http_version() == "1.0" or "close" in options_of(headers, "Connection")
        keeps_alive = not closes and not (is_chunked and has_length)
        status = self._parser.get_status_code()
        return AnswerHead(status, _text_of(self._found.reason), headers, length, is_chunked, keeps_alive)


class ChunkParser:
    """Parses one chunked body.

    Attributes:
        trailers: None until the body has ended.
        has_surplus: further bytes have followed the end of the body.
    """

    def __init__(self) -> None:
        self.trailers: CIMultiDict[str] | None = None
        self.has_surplus = False
        self._found = _Found()
        self._parser = httptools.HttpResponseParser(self._found)
        # Lines need their CR here. Otherwise httptools would drop an LF at the start of a chunk's content.
        self._parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)
        self._parser.feed_data(_CHUNKED_HEAD)
        self._found.fields.clear()
        self._found.field_bytes = 0
        self._bytes_without_content = 0

    def feed(self, data: bytes) -> bytes:
        """Parse the next bytes, and return the content of their chunks. Raises BadAnswerError."""
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            if not self._found.has_ended:
                raise BadAnswerError(f"the chunked body is invalid: {error}") from error
            self.has_surplus = True
        content = b"".join(self._found.body)
        self._found.body.clear()
        self._bytes_without_content = 0 if content else self._bytes_without_content + len(data)
        if max(self._found.field_bytes, self._bytes_without_content) > HEAD_BYTES_MAX:
            raise BadAnswerError(f"the trailers or the extensions of a chunk have more than {HEAD_BYTES_MAX} bytes")
        if self._found.has_ended:
            self.trailers = _headers_of(self._found.fields)
        return content


def has_clear_framing(headers: MultiMapping[str]) -> bool:
    """Return whether the body is chunked and has no other coding, or has at most one length, which is valid."""
    if codings := headers.getall("Transfer-Encoding", ()):
        return all(one.isascii() and one.lower() == "chunked" for one in codings)
    lengths = set(headers.getall("Content-Length", ()))
    return len(lengths) <= 1 and all(map(_LENGTH.fullmatch, lengths))


@dataclass(slots=True)
class _Found:
    """Collects the parts of an answer. httptools calls the methods."""

    reason: bytes = b""
    fields: list[tuple[bytes, bytes]] = field(default_factory=list)
    field_bytes: int = 0
    body: list[bytes] = field(default_factory=list)
    has_head: bool = False
    has_ended: bool = False

    def on_status(self, part: bytes) -> None:
        self.reason += part

    def on_header(self, name: bytes, value: bytes) -> None:
        self.fields.append((name, value))
        self.field_bytes += len(name) + len(value)

    def on_headers_complete(self) -> None:
        self.has_head = True

    def on_body(self, part: bytes) -> None:
        self.body.append(part)

    def on_message_complete(self) -> None:
        self.has_ended = True


def _headers_of(fields: list[tuple[bytes, bytes]]) -> CIMultiDict[str]:
    if any(b" " in name for name, _ in fields):
        raise BadAnswerError("the name of a header has a space")
    return CIMultiDict((_text_of(name), _text_of(value).strip(" \t")) for name, value in fields)


def _text_of(data: bytes) -> str:
    return data.decode(errors="surrogateescape")
