"""Which of the operator's calls are for administrators only."""

from __future__ import annotations

from typing import Any

import pytest

from controlplane.api.operator_service import OperatorService
from controlplane.base.errors import Code, StatusError
from controlplane.pb.quarterdeck.v1 import operator_pb2
from controlplane.store.auth import User
from tests.unit.etcd.fakes import FakeContext, Replica


@pytest.mark.parametrize("enabled", [False, True])
async def test_with_authentication_on_an_anonymous_caller_gets_no_snapshot(enabled: bool) -> None:
    """Regression: without TLS, anybody could read the whole state, including password hashes."""
    replica = Replica()
    if enabled:
        replica.store.auth.load(True, 2, b"k" * 32, [User("root", "hash", 2, ("root",))], [])
    context: Any = FakeContext()
    chunks = OperatorService(replica.raft, replica.store, replica.clock).Snapshot(
        operator_pb2.SnapshotRequest(), context
    )
    if not enabled:
        assert b"".join([chunk.data async for chunk in chunks])
        return
    with pytest.raises(StatusError, match="needs an administrator's certificate") as refused:
        await anext(aiter(chunks))
    assert refused.value.code is Code.PERMISSION_DENIED
