"""A connection between replicas delivers frames or closes, and does the same however the bytes arrive."""

from __future__ import annotations

from controlplane.base.formats.encoding import record_of
from controlplane.pb.quarterdeck.internal.v1.raft_pb2 import Frame
from controlplane.transport.peer_connection import PeerConnection
from tests.fuzz.support import CUT, NullTransport, on_loop

_MESSAGES = (
    {"append_entries": {"prev_index": 5, "prev_term": 2, "entries": [{"index": 6, "term": 3}]}},
    {"forward": {"proposals": [record_of(b"id", 7, b"payload")]}},
    {"snapshot_chunk": {"index": 5, "total_bytes": 10, "offset": 2, "data": b"abc"}},
    {"next_index": {"next_index": 1}},
)
SEEDS = [Frame(raft={"term": 3, **one}).SerializeToString() + CUT for one in _MESSAGES]


def _read(data: bytes, size: int) -> tuple[list[bytes], bool]:
    found = []
    connection = PeerConnection(lambda _, frame: found.append(frame.SerializeToString()), lambda _: None)
    connection.connection_made(NullTransport())
    for at in range(0, len(data), size):
        connection.data_received(data[at : at + size])
    return found, connection.closing


@on_loop
async def check(data: bytes) -> None:
    *bodies, unframed = data.split(CUT)
    sent = b"".join(len(body).to_bytes(4) + body for body in bodies) + unframed
    assert _read(sent, len(sent) + 1) == _read(sent, 13)
