"""The identity of a replica: from its data directory, from the running cluster, or from its settings."""

from __future__ import annotations

import socket
import struct
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.base.clock import ManualClock, SystemClock
from controlplane.base.errors import ConfigError, CorruptStateError
from controlplane.base.processes.options import split_address
from controlplane.base.rand import SeededRand
from controlplane.pb.etcd import rpc_pb2
from controlplane.raft.config import MemberConfig
from controlplane.raft.disk import RealDisk
from controlplane.raft.membership import (
    FORMAT_VERSION,
    Founding,
    Membership,
    peek_founding,
    read_founding,
    write_founding,
)
from controlplane.raft.types import Member, MemberChange, RaftStatus, UpdateMember
from controlplane.replica.backend import EmbeddedBackend
from controlplane.replica.config import ReplicaConfig, parse_initial_cluster
from controlplane.replica.member import _founding_of, find_founding, is_here, keep_published
from controlplane.testing.replicas import _free_host

ME = MemberConfig("r4", "10.0.0.4:1", "10.0.0.4:2", "10.0.0.4:3")
FOUNDING = Founding(7, 4, Membership((Member(1, "r1", "10.0.0.1:1", ""), Member(4, "r4", ME.peer, ME.client))))


def config(data_dir: Path, **changes: object) -> ReplicaConfig:
    return replace(ReplicaConfig("r4", data_dir, (ME,)), **changes)  # type: ignore[arg-type]


def answer(*members: rpc_pb2.Member) -> rpc_pb2.MemberListResponse:
    return rpc_pb2.MemberListResponse(header=rpc_pb2.ResponseHeader(cluster_id=7), members=members)


R1 = rpc_pb2.Member(ID=1, name="r1", peerURLs=["http://10.0.0.1:1"], clientURLs=["http://10.0.0.1:2"])


def written(data_dir: Path) -> None:
    disk = RealDisk(data_dir, create=True)
    write_founding(disk, FOUNDING)
    assert read_founding(disk) == FOUNDING
    disk.close()


async def test_a_replica_that_has_lived_is_who_its_data_directory_says(tmp_path: Path) -> None:
    written(tmp_path / "d")
    assert await find_founding(config(tmp_path / "d"), clock=ManualClock()) == FOUNDING
    with pytest.raises(ConfigError, match="belongs to member r4, but this replica is named r5"):
        await find_founding(
            config(tmp_path / "d", name="r5", initial_cluster=(replace(ME, name="r5"),)), clock=ManualClock()
        )


async def test_a_founder_without_data_follows_its_settings(tmp_path: Path) -> None:
    assert await find_founding(config(tmp_path / "d"), clock=ManualClock()) is None


def test_a_damaged_founding_file_is_refused(tmp_path: Path) -> None:
    written(tmp_path / "d")
    path = tmp_path / "d" / "founding"
    path.write_bytes(path.read_bytes()[:-1] + b"x")
    with pytest.raises(CorruptStateError, match="Replace this member"):
        peek_founding(tmp_path / "d")


def test_a_founding_file_from_before_it_had_a_version_is_read(tmp_path: Path) -> None:
    written(tmp_path / "d")
    path = tmp_path / "d" / "founding"
    path.write_bytes(path.read_bytes()[len(b"QDFOUND\n") + 4 :])
    assert peek_founding(tmp_path / "d") == FOUNDING


def test_a_founding_file_of_a_newer_version_is_refused_and_not_called_damaged(tmp_path: Path) -> None:
    written(tmp_path / "d")
    path = tmp_path / "d" / "founding"
    path.write_bytes(b"QDFOUND\n" + struct.pack("<I", FORMAT_VERSION + 1) + b"whatever it is")
    with pytest.raises(ConfigError, match=r"founding has format 3, this version reads up to 2; start the newer"):
        peek_founding(tmp_path / "d")


def test_a_new_member_finds_itself_by_its_peer_address() -> None:
    new = rpc_pb2.Member(ID=4, peerURLs=["http://10.0.0.4:1"], isLearner=True)
    founding = _founding_of(answer(R1, new), ME, "10.0.0.1:2")
    assert (founding.cluster_id, founding.member_id) == (7, 4)
    assert founding.membership.get(4) == Member(4, "r4", ME.peer, "", learner=True)
    assert founding.membership.voters == {1}


def test_a_replica_that_was_not_added_is_told_how() -> None:
    with pytest.raises(ConfigError, match=r"add it first: qd member add r4 --peer 10\.0\.0\.4:1"):
        _founding_of(answer(R1), ME, "10.0.0.1:2")


def test_a_member_that_has_started_before_does_not_come_back_on_an_empty_disk() -> None:
    old = rpc_pb2.Member(ID=4, name="r4", peerURLs=["http://10.0.0.4:1"], clientURLs=["http://10.0.0.4:2"])
    with pytest.raises(ConfigError, match="remove the member and add a new one"):
        _founding_of(answer(R1, old), ME, "10.0.0.1:2")
    other = rpc_pb2.Member(ID=4, name="r9", peerURLs=["http://10.0.0.4:1"])
    with pytest.raises(ConfigError, match="is named r9"):
        _founding_of(answer(R1, other), ME, "10.0.0.1:2")


def test_an_address_of_another_machine_is_not_here() -> None:
    assert is_here("127.0.0.9:1")
    assert not is_here("192.0.2.1:1")  # nobody uses this address (RFC 5737)
    assert is_here("no such name:1")  # binding this address later gives the exact error


class Publishing:
    """A replica that the cluster knows as ``known``."""

    def __init__(self, known: Member) -> None:
        self.known = known
        self.changes: list[MemberChange] = []

    def status(self) -> RaftStatus:
        return RaftStatus("r4", 4, 7, "follower", "r1", 1, 1, 1, 1, 0, (self.known,), True, 0)

    async def read_barrier(self, *, timeout_ms: int) -> int:
        return 1

    async def change_members(self, change: MemberChange, *, timeout_ms: int) -> tuple[Member, ...]:
        assert isinstance(change, UpdateMember)
        self.changes.append(change)
        self.known = replace(self.known, name=ME.name, client_endpoint=ME.client, metrics_endpoint=ME.metrics)
        if change.peer_address is not None:
            self.known = replace(self.known, peer_address=change.peer_address)
        return (self.known,)


async def test_a_replica_that_has_moved_says_so_once() -> None:
    known = Member(4, "r4", "10.9.9.9:1", ME.client, ME.metrics)
    raft = Publishing(known)
    await keep_published(raft, ME, ManualClock())
    assert raft.changes == []  # the operator's address takes precedence
    await keep_published(raft, ME, ManualClock(), moves=True)
    assert raft.known == replace(known, peer_address=ME.peer)
    assert len(raft.changes) == 1


async def test_a_replica_whose_old_address_is_taken_is_where_the_members_list_says(tmp_path: Path) -> None:
    """Regression: after `qd member update` on one machine, a replica with unchanged settings did not start any more."""
    host = _free_host()  # on 127.0.0.1, another program could take the port while this replica does not use it
    old, new = f"{host}:7400", f"{host}:7401"
    members = parse_initial_cluster(f"r1={old}@127.0.0.1:2@127.0.0.1:3")
    settings = ReplicaConfig("r1", tmp_path / "r1", members)

    async def started() -> EmbeddedBackend:
        founding, clock = await find_founding(settings, clock=SystemClock()), SystemClock()
        made = EmbeddedBackend(settings, had_data=False, founding=founding, clock=clock, rand=SeededRand(1))
        await made.start()
        await made.raft.read_barrier(timeout_ms=60_000)
        # Until the replica has published its address, the settings count.
        await next(task for task in made._work if task.get_name() == "publish")
        return made

    replica = await started()
    change = UpdateMember(replica.raft.status().member_id, peer_address=new)
    await replica.raft.change_members(change, timeout_ms=60_000)
    await replica.stop()
    await replica.close()
    with socket.create_server(split_address(old)):
        replica = await started()
        assert replica.raft.status().members[0].peer_address == new
        await replica.stop()
        await replica.close()
