"""The mount tables of Linux."""

import os
from pathlib import Path

from controlplane.base.host.mount_table import MountEntry, read_mounts


def test_fields_are_unescaped_and_optional_fields_are_skipped(tmp_path: Path) -> None:
    (tmp_path / "mountinfo").write_bytes(
        b"36 35 98:0 /a\\040b /mnt/\\134040\r\xff ro shared:1 master:2 - overlay c\\040d rw,upperdir=/e\\054f\n"
        b"37 35 0:5 / /run rw - tmpfs  rw\n"
    )
    assert read_mounts(tmp_path) == [
        MountEntry("98:0", "/a b", os.fsdecode(b"/mnt/\\040\r\xff"), "overlay", "c d", ["ro", "rw", "upperdir=/e,f"]),
        MountEntry("0:5", "/", "/run", "tmpfs", "", ["rw", "rw"]),
    ]
