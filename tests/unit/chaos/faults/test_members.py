"""Faults that change the members."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from chaos.cluster.selectors import ObservedCluster, TargetError
from chaos.faults import members
from controlplane.base.rand import SeededRand
from controlplane.pb.etcd.rpc_pb2 import Member


def test_member_remove_refuses_a_replica_without_a_member_id():
    """Regression: the runner crashed with a KeyError."""
    cluster = Mock(seen=ObservedCluster(("r1", "r4"), (), member_ids={"r1": 1}))
    cluster.driver.spec.store = ()
    with pytest.raises(TargetError, match="r4 is not a member of the cluster"):
        members.MemberRemove().plan(cluster, ["r4"], {}, SeededRand(1))


async def test_a_learner_is_promoted_only_after_the_member_list_shows_its_name(monkeypatch):
    """Regression: the next fault chose the member, and could not find it by its name."""
    states = [Member(ID=4, isLearner=True), Member(ID=4, isLearner=True, name="r4"), Member(ID=4, name="r4")]
    monkeypatch.setattr(members, "_find", AsyncMock(side_effect=states))
    client = AsyncMock()
    await members._promoted(Mock(clock=SimpleNamespace(monotonic=float)), client, "r4")
    client.promote.assert_awaited_once_with(4)
