"""The encodings of a write's record and of a log entry equal those of the protobuf library byte for byte."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from controlplane.base.formats.encoding import BATCH_FORMAT_VERSION, batch_of, check_record, record_of, request_id_of
from controlplane.pb.quarterdeck.internal.v1.command_pb2 import Batch, Proposal

WRITES = st.tuples(st.binary(min_size=1, max_size=64), st.integers(0, 2**63 - 1), st.binary(min_size=1, max_size=300))


@settings(deadline=None)
@given(st.lists(WRITES, max_size=5))
def test_records_and_entries_are_the_librarys(writes: list[tuple[bytes, int, bytes]]) -> None:
    messages = [Proposal(request_id=key, born_index=born, payload=payload) for key, born, payload in writes]
    records = [record_of(*write) for write in writes]
    assert records == [message.SerializeToString() for message in messages]
    assert [request_id_of(record) for record in records] == [key for key, _, _ in writes]
    batch = Batch(format_version=BATCH_FORMAT_VERSION, proposals=messages)
    assert batch_of(records) == batch.SerializeToString()
    for record in records:
        check_record(record)


@pytest.mark.parametrize(
    "record",
    [
        b"",
        b"\x0a",
        b"\x0a\x05abc",
        record_of(b"x" * 65, 0, b"p"),
        Proposal(payload=b"p").SerializeToString(),
        b"\x10\x01" + record_of(b"id", 0, b"p"),
        record_of(b"id", 1, b"payload")[:-1],
        # Nested unknown groups, at the depth that the library accepts only in a message that is not nested itself.
        record_of(b"id", 1, b"payload") + b"\x7b" * 100 + b"\x7c" * 100,
    ],
)
def test_what_no_replica_could_apply_is_refused(record: bytes) -> None:
    """Regression: a forwarded write that was nested too deeply was committed, and stopped every replica after each
    start."""
    with pytest.raises(ValueError, match=r"write|request id"):
        check_record(record)
