"""The load generator's HTTP/1.1 client, with responses that arrive in arbitrary pieces."""

from __future__ import annotations

from typing import Any

import pytest

from chaos.flood.http1 import Http1Client


class Wire:
    """A transport that records the sent bytes."""

    sent = b""

    def write(self, data: bytes) -> None:
        self.sent += data


def connected() -> tuple[Http1Client, Any]:
    client, wire = Http1Client(b"Host: here\r\n"), Wire()
    client.connection_made(wire)  # type: ignore[arg-type]
    return client, wire


LONG = b'HTTP/1.1 200 OK\r\nContent-Length: 13\r\n\r\n{"kind":"a"}\n'
CHUNKED = b'HTTP/1.1 201 Created\r\nTransfer-Encoding: chunked\r\n\r\n6\r\n{"a":0\r\n1\r\n}\r\n0\r\n\r\n'


@pytest.mark.parametrize(("answer", "status"), [(LONG, 200), (CHUNKED, 201)])
@pytest.mark.parametrize("piece", [1, 3, 7, 1_000])
def test_an_answer_is_told_once_when_it_is_complete(answer: bytes, status: int, piece: int) -> None:
    client, wire = connected()
    told: list[int] = []
    client.request("GET", "/x", b"", lambda status, _bytes: told.append(status))
    assert wire.sent == b"GET /x HTTP/1.1\r\nContent-Length: 0\r\nHost: here\r\n\r\n"
    for start in range(0, len(answer), piece):
        assert not told
        client.data_received(answer[start : start + piece])
    assert told == [status]


def test_a_connection_that_breaks_fails_its_request_and_the_next_one() -> None:
    client, _ = connected()
    told: list[int] = []
    client.request("GET", "/x", b"", lambda status, _bytes: told.append(status))
    client.data_received(LONG[:-1])
    client.connection_lost(None)
    client.request("GET", "/x", b"", lambda status, _bytes: told.append(status))
    assert told == [0, 0]


def test_the_events_of_a_watch_are_counted_and_its_end_is_told() -> None:
    client, _ = connected()
    opened: list[int] = []
    events: list[int] = []
    client.watch("/x?watch=1", lambda status, _bytes: opened.append(status), events.append)
    client.data_received(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
    assert (opened, events) == ([200], [])
    client.data_received(b'10\r\n{"type":"ADDED"}\n\r\n10\r\n{"type":"ADDED"}\n\r\n')
    client.data_received(b'10\r\n{"type":')
    client.data_received(b'"ADDED"}\n\r\n')
    assert sum(events) == 3
    client.connection_lost(None)
    assert opened == [200, 0]
