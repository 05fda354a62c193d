"""The real restic uses the gateway on a node, and judges the repository that the gateway writes."""

from __future__ import annotations

import asyncio
import json
import random
import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.limits import MIB
from controlplane.base.rand import SystemRand
from controlplane.controllers.backups.gateway import GatewayProcess
from controlplane.kube.backups import BackupSettings, moment_text
from controlplane.pb.quarterdeck.v1.backup_pb2 import ForgetBackups, ReadBackups, SavedVolume, VolumeJob
from controlplane.recovery.gateway.lock import SharedLock
from controlplane.recovery.gateway.repository import VolumeRepository
from controlplane.recovery.gateway.view import RepositoryView
from controlplane.recovery.place import BackupPlace
from tests.unit.recovery.gateway.support import (
    InProcessGateway,
    agent_of,
    files_in,
    new_place,
    restic_alone,
    running_agent,
)

pytestmark = [pytest.mark.slow, pytest.mark.needs("restic", "restic")]

GOLDEN = Path(__file__).parents[3] / "golden"
FILES = {"a/b/random": random.Random(1).randbytes(3 * MIB), "a/text": b"monday\n" * 1_000, "empty": b""}


@pytest.mark.parametrize("kind", ["directory", "bucket"])
async def test_backups_come_back_on_a_node_and_with_restic_alone(kind: str, tmp_path: Path, request) -> None:
    if kind == "bucket":
        keys = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "test"}
        settings = new_place(f"s3://backups/gateway?endpoint_url={request.getfixturevalue('s3')}", keys)
    else:
        settings = new_place(str(tmp_path / "place"))
    async with agent_of(settings, tmp_path) as agent:
        agent.write("data", FILES)
        agent.write("log", {"wal": b"one"})
        first = await agent.save("data", "log")
        assert not first.error
        place = BackupPlace(settings)
        emptied = max(place.volume_packs().values(), key=lambda pack: pack.size).name
        with place.writing(f"volumes/data/{emptied[:2]}/{emptied}"):
            pass
        first = await agent.save("data", "log", parent=first.saved.volumes[0].snapshot)
        agent.write("log", {"wal": b"two"})
        second = await agent.save("data", "log", parent=first.saved.volumes[0].snapshot)
        assert not second.error
        assert second.saved.added_bytes < 10_000
        assert not (await agent.restore(second.saved.volumes[0], "copy")).error
        assert files_in(agent.volumes.path("copy")) == FILES
    await restic_alone(settings, "check", "--read-data")
    await restic_alone(settings, "restore", "latest", "--tag", "claim=shop/log", "--target", str(tmp_path / "files"))
    assert files_in(tmp_path / "files/data") == FILES
    assert files_in(tmp_path / "files/log") == {"wal": b"two"}


async def test_the_gateway_s_process_saves_tests_and_prunes(tmp_path: Path) -> None:
    settings = new_place(str(tmp_path / "place"), version=1)
    async with running_agent(tmp_path / "node") as agent:
        with closing(GatewayProcess((), settings)) as agent.jobs.gateway:
            agent.write("data", {"old": FILES["a/b/random"]})
            (expired,) = (await agent.save("data")).saved.volumes
            agent.write("data", {"old": b"short"})
            kept = (await agent.save("data", parent=expired.snapshot)).saved.volumes
            (tmp_path / "place/volumes/snapshots" / expired.snapshot).unlink()
            assert not (await agent.run(VolumeJob(id="prune", forget=ForgetBackups(prune=True)))).error
            assert sum(map(len, files_in(tmp_path / "place").values())) < MIB
            trial = await agent.run(VolumeJob(id="trial", read=ReadBackups(volumes=kept)))
            assert trial.progress == "read 5 B of 1 volume, and checked the repository"
            assert not (await agent.restore(kept[0], "copy")).error
    assert files_in(agent.volumes.path("copy")) == {"old": b"short"}


@pytest.mark.parametrize("version", sorted(path.parent.name for path in GOLDEN.glob("*/place.key")))
async def test_a_volume_of_an_earlier_release_is_restored(version: str, tmp_path: Path) -> None:
    shutil.copytree(GOLDEN / version / "place", tmp_path / "place")
    settings = BackupSettings(place=str(tmp_path / "place"), key=(GOLDEN / version / "place.key").read_text().strip())
    settings = replace(settings, place_id=BackupPlace(settings).stored_id())
    keys = {name: json.loads(data) for name, data in files_in(tmp_path / "place/volumes/keys").items()}
    settings = replace(settings, node_key_id=next(name for name, key in keys.items() if key["username"] == "agents"))
    repository = VolumeRepository(settings, SystemRand())
    snapshot = repository.names("snapshots")[0]
    handle = Path(repository.read_document("snapshots", snapshot)["paths"][0]).name
    async with agent_of(settings, tmp_path) as agent:
        assert not (await agent.restore(SavedVolume(snapshot=snapshot[:8], handle=handle), "copy")).error
    assert files_in(agent.volumes.path("copy")) == {"starts": b"started\n"}


async def test_a_restore_continues_with_the_gateway_of_the_next_manager(tmp_path: Path, monkeypatch) -> None:
    settings = new_place(str(tmp_path / "place"))
    read = RepositoryView.read
    loop = asyncio.get_running_loop()
    is_reading = asyncio.Event()

    def read_without_answering(view, path, offset, length):
        if length < MIB:
            return read(view, path, offset, length)
        loop.call_soon_threadsafe(is_reading.set)
        asyncio.run_coroutine_threadsafe(asyncio.wait({replaced}), loop).result()
        return None

    async def replace_gateway():
        await is_reading.wait()
        monkeypatch.undo()
        await agent.jobs.gateway.stop()
        agent.jobs.gateway = InProcessGateway(settings)

    async with agent_of(settings, tmp_path) as agent:
        agent.write("data", FILES)
        (saved,) = (await agent.save("data")).saved.volumes
        monkeypatch.setattr(RepositoryView, "read", read_without_answering)
        replaced = asyncio.create_task(replace_gateway())
        assert not (await agent.restore(saved, "copy")).error
        assert replaced.done()
    assert files_in(agent.volumes.path("copy")) == FILES


async def test_a_backup_succeeds_after_its_parent_was_damaged(tmp_path: Path) -> None:
    settings = new_place(str(tmp_path / "place"))
    async with agent_of(settings, tmp_path) as agent:
        agent.write("data", FILES)
        (parent,) = (await agent.save("data")).saved.volumes
        name, trees = min(files_in(tmp_path / "place/volumes/data").items(), key=lambda pack: len(pack[1]))
        (tmp_path / "place/volumes/data" / name).write_bytes(bytes(len(trees)))
        assert "is damaged" in (await agent.restore(parent, "copy")).error
        (saved,) = (await agent.save("data", parent=parent.snapshot)).saved.volumes
        assert not (await agent.restore(saved, "copy")).error
    assert files_in(agent.volumes.path("copy")) == FILES
    assert sum(map(len, files_in(tmp_path / "place").values())) < 4 * MIB


async def test_a_backup_and_a_prune_exclude_each_other(tmp_path: Path) -> None:
    settings = new_place(str(tmp_path / "place"))
    repository = VolumeRepository(settings, SystemRand())
    lock = SharedLock(repository, SystemClock())
    lock.create()
    with pytest.raises(AssertionError, match="already locked"):
        await restic_alone(settings, "prune")
    lock.close()
    async with agent_of(settings, tmp_path) as agent:
        agent.write("data", {"file": b"x"})
        for age_s, error in ((0, "already locked by restic on lost"), (700, "")):
            time = moment_text(SystemClock().wall_ms() - 1000 * age_s)
            name = repository.write_document("locks", {"time": time, "exclusive": True, "hostname": "lost", "pid": 1})
            status = await agent.save("data")
            assert error in status.error
            assert bool(error) == bool(status.error)
            repository.remove_lock(name)
