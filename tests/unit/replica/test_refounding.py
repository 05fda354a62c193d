"""A replica without data founds no cluster where one has served."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import grpc
import pytest

from controlplane.base.clock import ManualClock
from controlplane.base.errors import ConfigError
from controlplane.raft.config import MemberConfig
from controlplane.recovery.config import BackupConfig
from controlplane.replica import member
from controlplane.replica.config import ReplicaConfig
from controlplane.replica.member import find_founding
from controlplane.replica.refounding import flags_id, note_served
from controlplane.transport.tls import TlsFiles

MEMBERS = tuple(MemberConfig(f"r{n}", f"127.0.0.1:{n}1", f"127.0.0.1:{n}2", f"127.0.0.1:{n}3") for n in (1, 2, 3))


def has_served(config, sign, folder):
    """Return the settings of a replica, after its cluster has left this sign."""
    if sign == "certificate":
        config = replace(config, tls=TlsFiles(folder / "ca.crt", folder / "r1.crt", folder / "r1.key"))
        note_served(config)
        return config
    (folder / "archive" / f"{flags_id(config):016x}" / "snapshots").mkdir(parents=True)
    return replace(config, backup=BackupConfig(str(folder / "archive")))


@pytest.mark.parametrize("sign", ["certificate", "archive"])
async def test_the_only_replica_founds_a_second_cluster_only_with_another_token(tmp_path, sign):
    config = has_served(ReplicaConfig("r1", tmp_path / "data", MEMBERS[:1]), sign, tmp_path)
    with pytest.raises(ConfigError, match=r"no empty cluster was founded.*qd snapshot restore"):
        await find_founding(config, clock=ManualClock())
    assert not config.data_dir.exists()
    assert await find_founding(replace(config, cluster_token="another"), clock=ManualClock()) is None


@pytest.mark.parametrize("answers_after", [5, None])
async def test_an_empty_replica_takes_part_only_once_the_others_have_a_leader(tmp_path, monkeypatch, answers_after):
    config = has_served(ReplicaConfig("r1", tmp_path / "data", MEMBERS), "archive", tmp_path)
    clock = ManualClock()
    began_s = clock.monotonic()

    async def ask(endpoint, credentials):
        clock.advance(1)
        if answers_after is None or clock.monotonic() - began_s < answers_after:
            raise grpc.aio.AioRpcError(grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata())

    monkeypatch.setattr(member, "_ask", ask)
    monkeypatch.setattr(clock, "sleep", lambda _: asyncio.sleep(0))
    if answers_after is None:
        with pytest.raises(ConfigError, match="no empty cluster was founded"):
            await find_founding(config, clock=clock)
    else:
        assert await find_founding(config, clock=clock) is None
        assert clock.monotonic() - began_s >= answers_after


async def test_an_archive_that_cannot_be_read_is_not_taken_for_an_empty_one(tmp_path):
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    config = ReplicaConfig("r1", tmp_path / "data", MEMBERS[:1], backup=BackupConfig(str(tmp_path / "loop")))
    with pytest.raises(ConfigError, match="unknown whether one has served"):
        await find_founding(config, clock=ManualClock())
