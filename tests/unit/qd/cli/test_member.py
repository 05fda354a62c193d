"""`qd member` with the answers of a fake cluster."""

from __future__ import annotations

import pytest

from controlplane.client.members_client import MembersClient
from controlplane.pb.etcd import rpc_pb2
from controlplane.qd.cli.member import _find
from controlplane.qd.cli_common.common import CommandError
from tests.unit.client.members_client_support import Impatient

R1, NEW, STARTED = rpc_pb2.Member(ID=1, name="r1"), rpc_pb2.Member(ID=4), rpc_pb2.Member(ID=4, name="r4")


class Asked(MembersClient):
    """A client that returns these member lists in turn, and then repeats the last one."""

    def __init__(self, *lists: list[rpc_pb2.Member]) -> None:
        super().__init__([])
        self.lists = list(lists)

    async def members(self) -> list[rpc_pb2.Member]:
        return self.lists.pop(0) if len(self.lists) > 1 else self.lists[0]


async def test_a_member_whose_replica_starts_just_now_is_waited_for() -> None:
    """Regression: `qd member promote r4 --wait 2m` failed with "no member" while r4 was starting."""
    assert await _find(Asked([R1, NEW], [R1, NEW], [R1, STARTED]), "r4", within_s=60, clock=Impatient()) == STARTED


async def test_one_that_there_is_not_is_told_at_once_and_one_that_never_starts_in_the_end() -> None:
    clock = Impatient()
    with pytest.raises(CommandError, match="no member 'r9'; there are: r1, r4"):
        await _find(Asked([R1, STARTED]), "r9", within_s=60, clock=clock)
    assert clock.monotonic() == Impatient().monotonic()
    with pytest.raises(CommandError, match="4 has no name, because its replica has never started"):
        await _find(Asked([R1, NEW]), "r4", within_s=60, clock=clock)
