"""Real replicas are killed without warning while they archive. The archive always restores a complete state that they
had.

First, leaders are killed at random moments under load. Then all replicas die at once, and their disks are lost.
"""

from __future__ import annotations

import asyncio
import logging
import random
import shutil
from pathlib import Path

import pytest

from controlplane.base.errors import NotCoveredError
from controlplane.client.etcd_client import Acknowledged
from controlplane.pb.etcd.rpc_pb2 import RangeRequest
from controlplane.raft.snapshots import read_snapshot_file
from controlplane.recovery.backup_check import audit
from controlplane.recovery.object_store import open_objects
from controlplane.recovery.point_in_time import RestoredState, materialize
from controlplane.recovery.repository import Repository, clusters
from controlplane.store.store import Store
from tests.integration.rolling_upgrade_support import running
from tools.harness.writer import TimedWrite, TimedWriter

log = logging.getLogger(__name__)

pytestmark = pytest.mark.slow

#: A limit that only detects hangs, because the machine may be busy. The tests in tests/unit/recovery check the
#: guarantee of one interval on a fake clock.
_PATIENCE_S = 60.0
_KILLS = 2


def keys_of(found: RestoredState) -> dict[bytes, tuple[bytes, int]]:
    _, chunks = read_snapshot_file(found.path)
    store = Store()
    store.restore(chunks)
    rows = store.range(RangeRequest(key=b"w/", range_end=b"w0")).kvs
    return {kv.key: (kv.value, kv.mod_revision) for kv in rows}


def check(found: RestoredState, acknowledged: list[TimedWrite]) -> None:
    """Check that the restored state contains every acknowledged write up to its revision, at the right revision, and
    nothing later."""
    rows = keys_of(found)
    for write in acknowledged:
        assert rows.get(write.key) == ((write.key, write.revision) if write.revision <= found.revision else None), write
    assert all(value == key and revision <= found.revision for key, (value, revision) in rows.items())


async def archived(archive: Path, revision: int) -> None:
    """Return when the archive has reached this revision."""
    objects = open_objects(str(archive))
    async with asyncio.timeout(_PATIENCE_S):
        while True:
            segments = [segment for cluster in clusters(objects) for segment in Repository(objects, cluster).segments()]
            if any(segment.revision >= revision for segment in segments):
                return
            await asyncio.sleep(0.1)


async def test_the_loss_of_all_disks_costs_only_writes_that_the_archive_had_no_time_for(tmp_path: Path) -> None:
    seed = random.randrange(1 << 30)
    chance = random.Random(seed)
    archive = tmp_path / "archive"
    async with running(tmp_path, None, "--archive", str(archive), "--archive-snapshot-every", "5s") as fleet:
        clients = [fleet.client(first) for first in fleet.clients]
        async with TimedWriter(clients, b"w/", retry_s=0.05) as writers:
            await writers.more(20)
            for _ in range(_KILLS):
                await asyncio.sleep(chance.random())
                await fleet.restart(await fleet.kill_leader())
            await writers.more(100)
            kept = max(write.revision for write in writers.acknowledged)
            await archived(archive, kept)  # the writers continue meanwhile
            await asyncio.sleep(chance.random())
            killed_at = await fleet.lose_everything()
            writers.abandon()
    acknowledged = writers.acknowledged
    found = await asyncio.to_thread(materialize, str(archive), scratch=tmp_path / "found")
    lost = [write for write in acknowledged if write.revision > found.revision]
    oldest_s = max((killed_at - write.ended_s for write in lost), default=0.0)
    text = "seed %d: %d writes acknowledged, %d lost, the oldest acknowledged %.2f s before the end"
    log.info(text, seed, len(acknowledged), len(lost), oldest_s)
    assert found.revision >= kept, f"seed {seed}"
    assert not found.notes, f"seed {seed}"
    check(found, acknowledged)
    objects = open_objects(str(archive))
    (cluster,) = clusters(objects)
    repository = Repository(objects, cluster)
    assert audit(repository, tmp_path).problems == [], f"seed {seed}"
    first = min(name.revision for name in repository.snapshots())
    # A snapshot just before the kill may be ahead of the log. The revisions between the two are in no file.
    last = min(found.revision, max(name.revision for name in repository.segments()))
    between = [write.revision for write in acknowledged if first <= write.revision <= last]
    for revision in chance.sample(between, 3):
        earlier = materialize(str(archive), to_revision=revision, scratch=tmp_path / "found")
        assert earlier.revision == revision
        check(earlier, acknowledged)


@pytest.mark.long
async def test_a_cluster_founded_again_does_not_go_on_in_the_archive_of_the_lost_one(tmp_path: Path) -> None:
    """Regression: if the new cluster had the same names and token, a restore returned the state of the previous one."""
    archive = tmp_path / "archive"
    for life, writes in ((b"first", 200), (b"second", 5)):
        options = ("--archive", str(archive), "--cluster-token", "the-same")
        if archive.exists():  # it is not mounted yet, or the replica would refuse to found the cluster
            archive.rename(tmp_path / "unmounted")
        async with running(tmp_path / life.decode(), None, *options) as fleet:
            for folder in tmp_path.glob("unmounted/*"):  # noqa: ASYNC240
                shutil.copytree(folder, archive / folder.name)
            client = fleet.client()
            for count in range(writes):
                assert isinstance(await client.put(b"w/%d" % count, life), Acknowledged)
            await client.close()
            async with asyncio.timeout(_PATIENCE_S):
                while await asyncio.to_thread(_archived, archive, tmp_path / "found") != [life] * writes:  # noqa: ASYNC110
                    await asyncio.sleep(0.2)


def _archived(archive: Path, scratch: Path) -> list[bytes]:
    """The values that the newest archived state contains."""
    try:
        return [value for value, _ in keys_of(materialize(str(archive), scratch=scratch)).values()]
    except NotCoveredError:
        return []
