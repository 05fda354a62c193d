"""A replica that its cluster refuses does not prevent the others from serving: it joins as a new member."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Self

import pytest

from controlplane.base.errors import Code, StatusError
from controlplane.local.processes import ProcessError
from controlplane.pb.etcd.rpc_pb2 import Member
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.local_cluster.spec import plan
from controlplane.qd.procedures import rejoin
from controlplane.qd.procedures.waiting import Waiter
from tests.unit.local.support import script
from tests.unit.qd.cli.commands import PORT_BASE
from tests.waiting import wait_until

#: As r2, the program prints the message in a file and exits, but only once. As any other replica, it sleeps.
PROGRAM = (
    """case "$*" in *"--name r2 "*) if mv refusal told 2>/dev/null; then cat told; exit 1; fi;; esac; exec sleep 60"""
)


class Members:
    """The member list of r1. There is no leader at first, because the election takes a moment."""

    def __init__(self, peers: list[str]) -> None:
        self.peers = peers
        self.electing = True

    def __call__(self, endpoints: list[str], **_: object) -> Members:
        assert endpoints == [f"127.0.0.1:{PORT_BASE + 10}"]
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        pass

    async def members(self) -> list[Member]:
        if self.electing:
            self.electing = False
            raise StatusError(Code.UNAVAILABLE, "etcdserver: no leader")
        return [Member(ID=number, peerURLs=[f"http://{peer}"]) for number, peer in enumerate(self.peers)]

    async def remove(self, member_id: int) -> None:
        del self.peers[member_id]

    async def add(self, peer: str, *, learner: bool) -> None:
        assert not learner
        self.peers.append(peer)


@pytest.fixture
def pair(root: Path, program: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """Two running replicas, which count as ready as soon as they run."""
    script(program, PROGRAM)
    cluster = LocalCluster.create(root, plan(replicas=2, nodes=0, port_base=PORT_BASE))
    (cluster.replica_dir("r2")).mkdir()
    (cluster.replica_dir("r2") / "wal").write_text("old")

    async def wait_replicas(cluster: LocalCluster, waiter: Waiter) -> None:
        waiter.show("replicas ready", len(cluster.running()), 2)

    monkeypatch.setattr(rejoin, "wait_replicas", wait_replicas)
    monkeypatch.setattr(rejoin, "_RETRY_S", 0.0)
    yield cluster
    cluster.down()


def start(cluster: LocalCluster, refusal: str) -> None:
    (cluster.root / "refusal").write_text(refusal)
    for name in cluster.names:
        cluster.start(name)
    wait_until(lambda: cluster.processes.pid("r2") is None)


@pytest.mark.parametrize(
    ("refusal", "is_member"),
    [
        ("replica r2 stopped: member r2 (2) was removed from the cluster at index 14; its data are", False),
        ("replica r2 stopped: replicas/r2 is superseded: the cluster continued from r1", False),
        ("replica r2 stopped: member r2 (2) has lived before, as r1 remembers, and its data directory is new", True),
    ],
)
async def test_a_refused_replica_joins_as_a_new_member_and_keeps_its_old_data(
    pair: LocalCluster, refusal: str, is_member: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: after ``qd recover`` from one survivor, ``qd local up`` stopped the survivor again because the other
    replicas ended."""
    r1, r2 = (replica.peer for replica in pair.spec.replicas)
    members = Members([r1, r2] if is_member else [r1])
    monkeypatch.setattr(rejoin, "MembersClient", members)
    start(pair, refusal)
    with Waiter(pair, 60.0) as waiter:
        await rejoin.wait_members(pair, waiter)
    assert pair.running() == ["r1", "r2"]
    assert members.peers == [r1, r2]
    assert LocalCluster.open(pair.root).spec.joined == ("r2",)
    assert (pair.root / "replicas" / "r2-old-1" / "wal").read_text() == "old"


async def test_a_replica_that_ends_for_another_reason_is_an_error(pair: LocalCluster) -> None:
    start(pair, "the disk is full")
    with Waiter(pair, 60.0) as waiter, pytest.raises(ProcessError, match="the disk is full"):
        await rejoin.wait_members(pair, waiter)
