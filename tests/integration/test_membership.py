"""Membership changes with real processes: a learner joins and is promoted, and the leader is removed. No acknowledged
write is lost."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

from controlplane.client.etcd_client import Acknowledged, Outcome, Unknown
from controlplane.pb.etcd import rpc_pb2
from tests.integration.membership_support import PATIENCE_S, Member, answered
from tools.harness.writer import TimedWriter

pytestmark = pytest.mark.slow


class RoundRobin:
    """A client that sends each write once, to the next one of ``members``."""

    def __init__(self, members: list[Member]) -> None:
        self.members = members
        self._count = 0

    async def put(self, key: bytes, value: bytes) -> Outcome[rpc_pb2.PutResponse]:
        self._count += 1
        member = self.members[self._count % len(self.members)]
        try:
            response = await member.kv.Put(rpc_pb2.PutRequest(key=key, value=value), timeout=3)
        except grpc.aio.AioRpcError as error:
            return Unknown(str(error.details()))
        return Acknowledged(response.header.revision, response)

    async def close(self) -> None:
        """The members own the connections."""


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[list[Member]]:
    members = [Member(f"r{n}", tmp_path) for n in (1, 2, 3, 4)]
    try:
        yield members
    finally:
        for member in members:
            await member.close()


async def _leading(founders: list[Member], newcomer: Member) -> tuple[Member, int]:
    """Return the founding member that leads, and its ID. If the new member was elected meanwhile, make it transfer the
    leadership."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            status = await founders[0].status()
            ids = {(await member.status()).header.member_id: member for member in founders}
            if status.leader in ids:
                return ids[status.leader], status.leader
            with contextlib.suppress(grpc.aio.AioRpcError):  # the new member may not lead either, or not any more
                move = rpc_pb2.MoveLeaderRequest(targetID=next(iter(ids)))
                await newcomer.maintenance.MoveLeader(move, timeout=PATIENCE_S)
            await asyncio.sleep(0.1)


async def _promoted(through: Member, member_id: int) -> bool:
    request = rpc_pb2.MemberPromoteRequest(ID=member_id)
    try:
        await through.cluster.MemberPromote(request, timeout=PATIENCE_S, wait_for_ready=True)
    except grpc.aio.AioRpcError as error:
        # As in etcd, a voter that was slow for a moment makes the cluster unhealthy. Operators repeat the request then.
        if "in sync" in str(error.details()) or error.code() is grpc.StatusCode.UNAVAILABLE:
            return False
        raise
    return True


async def test_a_learner_joins_and_is_promoted_and_the_leader_is_removed_while_writes_go_on(
    fleet: list[Member],
) -> None:
    founders, r4 = fleet[:3], fleet[3]
    cluster = ",".join(m.spec for m in founders)
    for member in founders:
        await member.start(cluster)
    client = RoundRobin(list(founders))
    async with TimedWriter([client], b"k", pause_s=0.005) as writer:
        await writer.more(30)

        add = rpc_pb2.MemberAddRequest(peerURLs=[f"http://{r4.peer}"], isLearner=True)
        made = await answered(lambda: founders[1].cluster.MemberAdd(add, timeout=PATIENCE_S, wait_for_ready=True))
        added = made.member.ID
        await r4.start(r4.spec, "--initial-cluster-state", "existing", "--join", ",".join(m.client for m in founders))
        async with asyncio.timeout(PATIENCE_S):
            while not await _promoted(founders[1], added):  # noqa: ASYNC110 - until another process is in sync
                await asyncio.sleep(0.1)
        await writer.more(30)

        leader, leader_id = await _leading(founders, r4)
        other = next(member for member in founders if member is not leader)
        remove = rpc_pb2.MemberRemoveRequest(ID=leader_id)
        await answered(lambda: other.cluster.MemberRemove(remove, timeout=PATIENCE_S, wait_for_ready=True))
        assert await leader.exit_code() == 1
        assert f"member {leader.name} " in leader.log
        assert "was removed from the cluster at index" in leader.log
        client.members = [m for m in fleet if m is not leader]
        await writer.more(30)

        # The replica reads its identity and the other members from its data directory. Its settings name only itself.
        assert r4.process is not None
        r4.process.kill()
        await r4.process.wait()
        await r4.start(r4.spec)
        await writer.more(30)

    assert sorted(m.name for m in await r4.members()) == sorted(m.name for m in fleet if m is not leader)
    assert {write.key for write in writer.acknowledged} <= await r4.keys()


async def test_a_lone_replica_takes_in_a_voter_that_starts_late_and_serves_all_the_while(fleet: list[Member]) -> None:
    """Regression: `etcdctl member add` cost a cluster of one its quorum for good, and the new member could not join."""
    r1, r2 = fleet[:2]
    await r1.start(r1.spec)
    client = RoundRobin([r1])
    async with TimedWriter([client], b"k", pause_s=0.005) as writer:
        await writer.more(30)

        add = rpc_pb2.MemberAddRequest(peerURLs=[f"http://{r2.peer}"])
        answer = await answered(lambda: r1.cluster.MemberAdd(add, timeout=PATIENCE_S, wait_for_ready=True))
        assert list(answer.member.peerURLs) == [f"http://{r2.peer}"]
        await writer.more(30)
        assert r1.process is not None
        r1.process.kill()
        await r1.process.wait()
        await r1.start(r1.spec)
        await writer.more(30)

        await r2.start(r2.spec, "--initial-cluster-state", "existing", "--join", r1.client)
        async with asyncio.timeout(PATIENCE_S):
            while sorted((m.name, m.isLearner) for m in await r1.members()) != [  # noqa: ASYNC110 - until r2 votes
                ("r1", False),
                ("r2", False),
            ]:
                await asyncio.sleep(0.05)
        client.members = [r1, r2]
        await writer.more(30)
    assert {write.key for write in writer.acknowledged} <= await r2.keys()
