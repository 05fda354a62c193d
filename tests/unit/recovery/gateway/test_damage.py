"""Backups heal after a pack was lost or damaged. The real restic judges the repository."""

from __future__ import annotations

import hashlib
import os
import random
from pathlib import Path

import pytest

from controlplane.base.clock import SystemClock
from controlplane.base.limits import MIB
from controlplane.base.rand import SystemRand
from controlplane.pb.quarterdeck.v1.backup_pb2 import ForgetBackups, ReadBackups, SavedVolume, VolumeJob
from controlplane.recovery.gateway.lock import SharedLock
from controlplane.recovery.gateway.repair import RepositoryRepair
from controlplane.recovery.gateway.repository import VolumeRepository
from tests.unit.recovery.gateway.support import AgentRig, agent_of, files_in, new_place, restic_alone

pytestmark = [pytest.mark.slow, pytest.mark.needs("restic", "restic")]

DAMAGES = {
    "lost": Path.unlink,
    "truncated": lambda path: os.truncate(path, path.stat().st_size // 2),
    "overwritten": lambda path: path.write_bytes(bytes(path.stat().st_size)),
}


def files_of(seed: int) -> dict[str, bytes]:
    return {"rows": random.Random(seed).randbytes(MIB)}


def packs_by_size(place: Path) -> list[Path]:
    """The packs of trees come first."""
    return sorted((place / "volumes/data").glob("*/*"), key=lambda path: path.stat().st_size)


async def save(agent: AgentRig, parent: SavedVolume | None = None) -> SavedVolume:
    status = await agent.save("data", parent=parent.snapshot if parent else "")
    assert not status.error
    return status.saved.volumes[0]


async def trial_of(agent: AgentRig, volume: SavedVolume) -> tuple[list[str], list[str]]:
    """Return the unreadable volumes, and the damaged snapshots."""
    status = await agent.run(VolumeJob(id="trial", read=ReadBackups(volumes=[volume])))
    assert not status.error
    return list(status.unreadable), list(status.damaged_snapshots)


async def prune(agent: AgentRig) -> None:
    assert not (await agent.run(VolumeJob(id="prune", forget=ForgetBackups(prune=True)))).error


async def test_the_next_incremental_backup_heals_itself_and_its_parent(tmp_path: Path) -> None:
    settings = new_place(str(tmp_path / "place"))
    repository = VolumeRepository(settings, SystemRand())
    repair = RepositoryRepair(repository)
    async with agent_of(settings, tmp_path) as agent:
        agent.write("data", files_of(1))
        saved = await save(agent)
        for damage, position in (("lost", -1), ("overwritten", -1), ("truncated", 0)):
            DAMAGES[damage](packs_by_size(tmp_path / "place")[position])
            saved = await save(agent, saved)
            assert not repair.find_bad_packs(sample=repository.packs()), damage
            assert not repair.survey().damaged, damage
        assert agent.jobs.found_damage
        assert not (await agent.restore(saved, "copy")).error
    assert files_in(agent.volumes.path("copy")) == files_of(1)
    await restic_alone(settings, "check", "--read-data")


async def test_trials_and_prunes_work_while_an_old_backup_stays_damaged(tmp_path: Path) -> None:
    place = tmp_path / "place"
    settings = new_place(str(place))
    async with agent_of(settings, tmp_path) as agent:
        agent.write("data", files_of(1))
        old = await save(agent)
        lost = packs_by_size(place)[-1].rename(tmp_path / "lost")
        assert await trial_of(agent, old) == (["data"], [old.snapshot])

        agent.write("data", files_of(2))
        expired = await save(agent, old)
        agent.write("data", {"rows": b"few"})
        new = await save(agent, expired)
        (place / "volumes/snapshots" / expired.snapshot).unlink()
        await prune(agent)
        assert sum(map(len, files_in(place).values())) < MIB
        assert await trial_of(agent, new) == ([], [old.snapshot])

        name = hashlib.sha256(lost.read_bytes()).hexdigest()
        lost.rename(place / "volumes/data" / name[:2] / name)
        await prune(agent)
        assert await trial_of(agent, old) == ([], [])
    await restic_alone(settings, "check", "--read-data")


async def test_a_trial_fails_if_a_backup_beside_it_withdraws_a_lost_pack(tmp_path: Path, monkeypatch) -> None:
    read_directories = VolumeRepository.read_directories

    def lose_pack_and_read(repository: VolumeRepository, *arguments):
        packs_by_size(tmp_path / "place")[-1].unlink()
        lock = SharedLock(repository, SystemClock())
        lock.create()
        repair = RepositoryRepair(repository)
        repair.withdraw(repair.find_bad_packs(), lock)
        lock.close()
        return read_directories(repository, *arguments)

    async with agent_of(new_place(str(tmp_path / "place")), tmp_path) as agent:
        agent.write("data", files_of(1))
        saved = await save(agent)
        monkeypatch.setattr(VolumeRepository, "read_directories", lose_pack_and_read)
        assert await trial_of(agent, saved) == (["data"], [saved.snapshot])


async def test_extended_attributes_with_odd_names_pass_a_trial_and_come_back(tmp_path: Path) -> None:
    odd = (b"a=b", b"\xff", b"\xfe", b"\xe2\x82", "\ufffdx".encode())
    names = {os.fsdecode(b"user." + name): name for name in odd}
    async with agent_of(new_place(str(tmp_path / "place")), tmp_path) as agent:
        agent.write("data", {"file": b"x"})
        for path in ("", "file"):
            for name, value in names.items():
                os.setxattr(agent.volumes.path("data") / path, name, value)
        saved = await save(agent)
        assert await trial_of(agent, saved) == ([], [])
        assert not (await agent.restore(saved, "copy")).error
    copy = agent.volumes.path("copy")
    assert files_in(copy) == {"file": b"x"}
    for path in (copy, copy / "file"):
        assert {name: os.getxattr(path, name) for name in os.listxattr(path)} == names
