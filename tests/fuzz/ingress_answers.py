"""The Ingress refuses an answer, or reads the same from it however the bytes arrive, without control characters."""

from __future__ import annotations

import io
import re
from contextlib import closing

from node.ingress.answers import BadAnswerError
from node.ingress.connections import BackendConnection
from tests.fuzz.support import on_loop

SEEDS = [
    b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nok",
    b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2;a=b\r\nok\r\n0\r\nSum: 1\r\n\r\n",
    b"HTTP/1.0 200 OK\nA: 1\n 2\n\nok",
]


class _Connection(BackendConnection):
    def __init__(self, data: bytes, size: int) -> None:
        super().__init__(("127.0.0.1", 1))
        self._data, self._size = io.BytesIO(data), size

    async def _read_socket(self, size_max: int) -> bytes:
        return self._data.read(min(size_max, self._size))


async def _read(data: bytes, size: int) -> object:
    with closing(_Connection(data, size)) as connection:
        try:
            head = await connection.read_head()
            body = b"".join([piece async for piece in connection.read_body(head)])
        except BadAnswerError:
            return None
    fields = (*head.headers.items(), *connection.trailers.items())
    assert not re.search(r"[\x00-\x08\x0a-\x1f\x7f]", head.reason + "".join(map("".join, fields)))
    assert head.length in (None, len(body))
    return head, body, fields


@on_loop
async def check(data: bytes) -> None:
    assert await _read(data, len(data)) == await _read(data, 7)
