"""A backup directory counts as safe only if it is known to outlive the machines."""

from __future__ import annotations

import json
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from controlplane.base.host.mount_table import MountEntry
from controlplane.kube.backups import BackupSettings, BackupStatus, StorageReport
from controlplane.recovery.place_storage import StorageWatch, storage_at, storage_in

pytestmark = pytest.mark.quick


def mount(point, device, file_system="ext4", source="none", options=()):
    return MountEntry(device, "/", point, file_system, source, list(options))


@pytest.fixture
def sysfs(tmp_path):
    """The system is on sda1, the data on sdb, and the logical volume dm-0 on sda2."""
    devices = {"8:1": "sda/sda1", "8:2": "sda/sda2", "8:16": "sdb", "8:32": "sdc", "253:0": "dm-0"}
    for folder in ("dev/block", "class/block", "devices/dm-0/slaves"):
        (tmp_path / folder).mkdir(parents=True)
    for number, name in devices.items():
        device = tmp_path / "devices" / name
        device.mkdir(parents=True, exist_ok=True)
        (tmp_path / "dev/block" / number).symlink_to(device)
        (tmp_path / "class/block" / device.name).symlink_to(device)
        if "/" in name:
            (device / "partition").touch()
    (tmp_path / "devices/dm-0/slaves/sda2").symlink_to(tmp_path / "devices/sda/sda2")
    return tmp_path


SHARE = mount("/media/backups", "0:50", "nfs4", options=["addr=10.0.0.9"])


@pytest.mark.parametrize(
    ("mounts", "storage"),
    [
        pytest.param([], "own", id="not mounted"),
        pytest.param([mount("/media", "8:16")], "own", id="disk of the data"),
        pytest.param([mount("/media", "8:2")], "own", id="another partition"),
        pytest.param([mount("/media", "253:0")], "own", id="logical volume"),
        pytest.param([mount("/media", "0:40", "btrfs", "/dev/sda2")], "own", id="btrfs"),
        pytest.param([mount("/media", "0:41", "tmpfs")], "own", id="memory"),
        pytest.param([SHARE._replace(options=["addr=127.0.0.1"])], "own", id="own export"),
        pytest.param([SHARE, mount("/media", "8:2")], "own", id="hidden share"),
        pytest.param([SHARE._replace(mount_point="/media/back")], "own", id="share beside it"),
        pytest.param([mount("/media", "8:32")], "attached", id="further disk"),
        pytest.param([mount("/media", "0:42", "fuse.unknown")], "attached", id="unknown"),
        pytest.param([SHARE], "remote", id="share"),
    ],
)
def test_the_mounts_show_what_holds_a_directory(sysfs, mounts, storage):
    table = [mount("/", "8:1"), mount("/var/lib", "8:16"), *mounts]
    assert storage_in(table, Path("/media/backups"), Path("/var/lib/quarterdeck"), sysfs) == storage


def test_a_folder_beside_the_data_is_on_the_own_disk(tmp_path):
    assert storage_at(tmp_path / "backups", tmp_path / "data") == "own"


async def test_the_status_keeps_the_least_safe_finding_of_all_replicas():
    data = {}
    client = AsyncMock()
    client.patch.side_effect = lambda _kind, _name, patch, **_: data.update(patch["data"])

    async def stored_after(replica, storage, since_ms=1):
        own = StorageReport(replica=replica, since_ms=since_ms)
        await StorageWatch(BackupSettings(), own, Path(), client, lambda: BackupStatus.of(data)).report(storage)
        return json.loads(data["storage"])["storage"]

    assert await stored_after("m1", "remote") == "remote"
    assert await stored_after("m2", "own") == "own"
    assert await stored_after("m1", "remote") == "own"
    assert await stored_after("m2", "attached") == "attached"
    assert await stored_after("m1", "remote", since_ms=2) == "remote"
