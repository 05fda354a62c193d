"""The member from which a watch requests progress notifications."""

from __future__ import annotations

import asyncio

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.pb.etcd import rpc_pb2 as e
from tests.unit.external_etcd.members import connected, member


async def test_a_member_that_says_its_version_late_is_asked_all_the_same(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: after one late answer, a watch got no bookmarks for the rest of its stream."""
    async with member() as only, connected(only.endpoint, progress_every_s=0.01) as kv:
        status, late = kv.status, [StatusError(Code.DEADLINE_EXCEEDED, "not answered in time")]

        async def late_once(endpoint: str) -> e.StatusResponse:
            if late:
                raise late.pop()
            return await status(endpoint)

        monkeypatch.setattr(kv, "status", late_once)
        only.streams = [[e.WatchResponse(header=e.ResponseHeader(revision=3), created=True)]]
        request = e.WatchCreateRequest(key=b"k", start_revision=4, progress_notify=True)
        async with asyncio.timeout(60), kv.watch(request) as responses:
            assert (await anext(responses)).header.revision == 50
    assert late == []
