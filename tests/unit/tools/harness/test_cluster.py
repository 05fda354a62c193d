"""The interface to a cluster finds the leader that a majority names, and limits its waits."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from controlplane.local.processes import ProcessError
from controlplane.pb.etcd import rpc_pb2
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from tools.harness.cluster import ClusterUnderTest
from tools.harness.waiting import HarnessError


class ScriptedEtcd(ClusterUnderTest):
    """Three members with the ids 1 to 3. ``leaders`` has the leader's id for each member that answers."""

    patience_s = 0.0

    def __init__(self, folder: Path, leaders: Mapping[int, int]) -> None:
        spec = plan(replicas=1, nodes=0, port_base=30_900, store="etcd", tls=False)
        super().__init__(LocalCluster(folder, spec), is_etcd=True)
        self._leaders = leaders

    async def _call(self, name: str, method: str, message: bytes = b"") -> bytes | None:
        member_id = list(self.endpoints).index(name) + 1
        if member_id not in self._leaders:
            return None
        header = rpc_pb2.ResponseHeader(member_id=member_id)
        return rpc_pb2.StatusResponse(header=header, leader=self._leaders[member_id], raftTerm=2).SerializeToString()


async def test_the_leader_is_the_member_that_a_majority_names(tmp_path: Path) -> None:
    assert await ScriptedEtcd(tmp_path, {1: 1, 2: 3, 3: 3}).leader() == "etcd-3"


@pytest.mark.parametrize("leaders", [{1: 1}, {1: 3, 2: 3}, {1: 0, 2: 0, 3: 0}], ids=["minority", "dead", "election"])
async def test_the_leader_must_answer_and_be_named_by_a_majority(tmp_path: Path, leaders: Mapping[int, int]) -> None:
    with pytest.raises(HarnessError, match="agree on a leader"):
        await ScriptedEtcd(tmp_path, leaders).leader()


async def test_waiting_for_a_write_fails_with_the_log_of_the_member(tmp_path: Path) -> None:
    cluster = ScriptedEtcd(tmp_path, {})
    (tmp_path / "logs").mkdir()
    cluster.cluster.processes.log_path("etcd-2").write_text("the disk is full\n")
    with pytest.raises(ProcessError, match=r"(?s)etcd-2 ended.*the disk is full"):
        await cluster.serving(via="etcd-2")
    with pytest.raises(HarnessError, match=r"(?s)until etcd-2 serves.*the disk is full"):
        await cluster.serving(via="etcd-2", must_run=False)
