"""Machines get new addresses: the replicas listen there and find each other, and the member list is updated."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from controlplane.pb.etcd import rpc_pb2
from tests.integration.etcd_rig import free_port
from tests.integration.membership_support import PATIENCE_S, Member, answered
from tests.unit.qd.cli.commands import qd

pytestmark = pytest.mark.slow


@pytest.fixture
async def fleet(tmp_path: Path) -> AsyncIterator[list[Member]]:
    members = [Member(f"r{n}", tmp_path) for n in (1, 2, 3)]
    try:
        yield members
    finally:
        for member in members:
            await member.close()


async def put(member: Member, key: bytes) -> None:
    request = rpc_pb2.PutRequest(key=key, value=key)
    await answered(lambda: member.kv.Put(request, timeout=PATIENCE_S, wait_for_ready=True))


async def peers(member: Member) -> set[str]:
    """The peer addresses in the member list, from a linearizable read."""
    return {m.peerURLs[0].removeprefix("http://") for m in await member.members()}


async def all_know(member: Member, addresses: set[str]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while await peers(member) != addresses:  # noqa: ASYNC110 - until the replicas have published their addresses
            await asyncio.sleep(0.05)


async def stop(member: Member) -> None:
    assert member.process is not None
    member.process.terminate()
    await member.exit_code()


async def test_one_machine_moves_and_then_all_at_once(fleet: list[Member]) -> None:
    """Regression: a replica whose machine had a new address could not start again, whatever its settings were."""
    spec = ",".join(m.spec for m in fleet)
    for member in fleet:
        await member.start(spec)
    await put(fleet[0], b"before")
    with ExitStack() as taken:

        def leave(member: Member) -> None:
            """Make the member's old peer address unavailable, and give it a new one."""
            taken.enter_context(socket.create_server(("127.0.0.1", int(member.peer.split(":")[1])), backlog=1))
            member.peer = f"127.0.0.1:{free_port()}"

        # The other replicas keep running with settings that contain the old address.
        await stop(fleet[0])
        leave(fleet[0])
        await fleet[0].start(",".join(m.spec for m in fleet))
        await all_know(fleet[0], {m.peer for m in fleet})

        # No quorum can form with the addresses in the member list.
        for member in fleet:
            await stop(member)
            leave(member)
        for member in fleet:
            await member.start(",".join(m.spec for m in fleet))
        await put(fleet[1], b"after")
        await all_know(fleet[2], {m.peer for m in fleet})
    before = rpc_pb2.RangeRequest(key=b"before")
    found = await answered(lambda: fleet[2].kv.Range(before, timeout=PATIENCE_S))
    assert found.count == 1

    # An address that only the operator can know, such as another name of one machine.
    told = await asyncio.to_thread(
        qd, "--endpoints", fleet[2].client, "member", "update", "r1", "--peer", "r1.example:1"
    )
    assert (told.exit_code, "r1.example:1" in told.stdout) == (0, True), told.stderr
    await put(fleet[0], b"it is still reached where it says that it is")
