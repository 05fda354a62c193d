"""The log's reserve, on a small file system that another program keeps full."""

from __future__ import annotations

import contextlib
import errno
import os
import random
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from controlplane.base.errors import StorageError
from controlplane.base.files.directories import disk_bytes
from controlplane.raft import reserve as reserve_module
from controlplane.raft.disk import RealDisk
from controlplane.raft.log import LogOwner, Wal
from controlplane.raft.reserve import LogReserve

KIB, MIB = 1 << 10, 1 << 20
OWNER = LogOwner(1, 1)


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    if os.geteuid() != 0:
        pytest.skip("mounts a small disk: needs root")
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m,nr_inodes=100", "tmpfs", str(tmp_path)], check=True)
    yield tmp_path
    subprocess.run(["umount", "--lazy", str(tmp_path)], check=True)


def fill(folder: Path) -> None:
    """Take all free blocks and inodes."""
    with contextlib.suppress(OSError), (folder / "hog").open("ab") as hog:
        disk = os.statvfs(folder)
        os.posix_fallocate(hog.fileno(), hog.tell(), disk.f_bavail * disk.f_frsize)
    with contextlib.suppress(OSError):
        for number in range(1000):
            (folder / f"hog-{number}").touch()


class Log:
    """A log with segments of 256 KiB, and a reserve of 1 MiB."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.written: list[bytes] = []
        self._open()

    def _open(self) -> None:
        self.disk, self.reserve = RealDisk(self._folder, create=True), LogReserve(self._folder, MIB)
        self.reserve.open()
        if Wal.exists(self.disk):
            self.wal, found = Wal.open(self.disk, OWNER, segment_bytes=256 * KIB, reserve=self.reserve)
            assert [command for command, _, _ in found.entries] == self.written
        else:
            self.wal = Wal.create(self.disk, OWNER, segment_bytes=256 * KIB, reserve=self.reserve)
        self.reserve.refill()

    def write(self, size: int) -> None:
        command = os.urandom(size)
        self.wal.append_entry(command, len(self.written) + 1, 1)
        self.wal.flush()
        self.written.append(command)

    def close(self) -> None:
        self.reserve.close()
        self.wal.close()
        self.disk.close()

    def restart(self) -> None:
        self.close()
        self._open()


@pytest.mark.parametrize("seed", range(8))
def test_the_log_writes_half_of_its_reserve_whenever_the_disk_becomes_full(small: Path, seed: int) -> None:
    rand, log = random.Random(seed), Log(small / "data")
    for _ in range(rand.randrange(80)):
        log.write(rand.randrange(1, 16 * KIB))
        log.reserve.refill()
    written = 0
    while written < 490 * KIB:
        fill(small)
        log.reserve.refill()
        log.write(size := rand.randrange(1, 16 * KIB))
        written += size
    with pytest.raises(StorageError) as raised:
        log.write(MIB)
    assert raised.value.errno == errno.ENOSPC
    for hog in small.glob("hog*"):
        hog.unlink()
    log.restart()
    assert log.reserve.spare_bytes == 512 * KIB
    log.close()


def test_a_replica_can_restart_on_a_full_disk(small: Path) -> None:
    log = Log(small / "data")
    log.write(100 * KIB)
    fill(small)
    log.restart()
    fill(small)
    log.write(300 * KIB)
    log.close()


def test_the_reserve_takes_only_a_small_part_of_a_nearly_full_disk(small: Path) -> None:
    reserve = LogReserve(small, 64 * MIB)
    reserve.open()
    assert reserve.spare_bytes == 24 * MIB // 16


def test_full_segments_keep_no_reserved_blocks(small: Path) -> None:
    log = Log(small / "data")
    for _ in range(4):
        log.write(100 * KIB)
    log.close()
    first, _ = sorted((small / "data/wal").iterdir())
    assert first.stat().st_blocks * 512 < first.stat().st_size + 8 * KIB


def test_data_that_a_crash_left_in_the_spare_do_not_get_into_the_log(tmp_path: Path) -> None:
    log = Log(tmp_path)
    log.write(10)
    log.close()
    (tmp_path / "reserve").write_bytes(b"the start of a segment that was never published")
    log.restart()
    log.restart()
    log.close()


def test_the_log_works_on_a_file_system_without_preallocation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_path: Path, _size: int) -> None:
        raise OSError(errno.EOPNOTSUPP, "Operation not supported")

    monkeypatch.setattr(reserve_module, "preallocate", refuse)
    log = Log(tmp_path)
    for _ in range(4):
        log.write(100 * KIB)
    log.restart()
    log.close()
    assert len(list((tmp_path / "wal").iterdir())) == 2


@pytest.mark.parametrize("has_plenty", [True, False])
def test_a_stopped_replica_keeps_its_reserve_only_on_a_nearly_full_disk(
    small: Path, monkeypatch: pytest.MonkeyPatch, has_plenty: bool
) -> None:
    """The last segment of each stopped replica kept half of the reserve."""
    monkeypatch.setattr(reserve_module, "_PLENTY_BYTES", MIB if has_plenty else 100 * MIB)
    log = Log(small / "data")
    log.write(10 * KIB)
    log.close()
    assert disk_bytes(small) // (100 * KIB) == (0 if has_plenty else 10)
    log.restart()
    log.close()


def test_a_spare_with_data_is_not_adopted(tmp_path: Path) -> None:
    """A crash can undo the renaming of a spare. Its old records must not appear in the next segment."""
    spare = tmp_path / "reserve"
    spare.write_bytes(b"old records")
    reserve = LogReserve(tmp_path, MIB)
    reserve.open()
    try:
        assert not spare.exists() or spare.read_bytes() == b""
    finally:
        reserve.close()
