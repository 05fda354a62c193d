"""Volumes in memory for agents that cannot mount."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from node.layout import Layout
from node.storage import shared_memory_volumes
from node.storage.shared_memory_volumes import make_in_shared_memory, release_shared_memory
from tests.unit.node.support import make_pod


@pytest.fixture
def shm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (made := tmp_path / "shm").mkdir()
    monkeypatch.setattr(shared_memory_volumes, "_SHM", made)
    return made


def make(layout: Layout) -> Path:
    pod = make_pod("a")
    pod.spec.volumes.add(name="v", volumeSource={"emptyDir": {"medium": "Memory"}})
    make_in_shared_memory(layout, pod)
    return layout.volume("uid-a", "v")


def test_a_volume_is_private_keeps_its_files_and_ends_with_its_pod(layout: Layout, shm: Path) -> None:
    (make(layout) / "file").touch()
    assert (make(layout) / "file").exists()
    assert [one.stat().st_mode & 0o777 for one in shm.iterdir()] == [0o700]
    release_shared_memory(layout, "uid-a")
    assert list(shm.iterdir()) == []
    assert list(make(layout).iterdir()) == []


def test_a_directory_of_another_user_is_neither_used_nor_removed(
    layout: Layout, shm: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    theirs = make(layout).readlink()
    other = os.geteuid() + 1
    monkeypatch.setattr(os, "geteuid", lambda: other)
    release_shared_memory(layout, "uid-a")
    assert make(layout).readlink() != theirs
    assert theirs.exists()


def test_the_volume_of_a_claim_is_never_removed(layout: Layout, shm: Path) -> None:
    (data := shm / "of-the-owner" / "data").mkdir(parents=True)
    make(layout).with_name("claim").symlink_to(data)
    release_shared_memory(layout, "uid-a")
    assert data.exists()
