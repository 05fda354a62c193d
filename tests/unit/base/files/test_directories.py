"""Directory operations of privileged programs: another program that writes to the directory cannot redirect them
elsewhere."""

from __future__ import annotations

import os
import subprocess
import sys
import tracemalloc
from contextlib import chdir
from pathlib import Path, PurePath
from types import SimpleNamespace
from typing import Any

import pytest

from controlplane.base.files.directories import disk_bytes, make_directory, put_link, remove_tree
from tests.unit.base.files.directories_support import deep_tree

REMOVE = "import sys; from controlplane.base.files.directories import remove_tree; remove_tree(sys.argv[1])"


def test_directories_and_links_are_made_below_the_root(tmp_path: Path) -> None:
    make_directory(tmp_path, PurePath("a/b"), 0o777)
    put_link(tmp_path, PurePath("a/c/link"), Path("/old"))
    put_link(tmp_path, PurePath("a/c/link"), Path("/new"))
    assert [(tmp_path / one).stat().st_mode & 0o777 for one in ("a", "a/b", "a/c")] == [0o777, 0o777, 0o755]
    assert (tmp_path / "a/c/link").readlink() == Path("/new")


@pytest.mark.quick
def test_links_are_not_followed(tmp_path: Path) -> None:
    root, foreign = tmp_path / "root", tmp_path / "foreign"
    for directory in (root, foreign):
        directory.mkdir()
    (foreign / "link").symlink_to("stays")
    (root / "out").symlink_to(foreign)
    with pytest.raises(OSError, match="a symbolic link or a file is in the way"):
        make_directory(root, PurePath("out/new"))
    with pytest.raises(OSError, match="a symbolic link or a file is in the way"):
        put_link(root, PurePath("out/link"), Path("/x"))
    remove_tree(root)
    assert (os.listdir(foreign), (foreign / "link").readlink()) == (["link"], Path("stays"))


@pytest.mark.provokes("a file system is mounted there")
def test_what_is_mounted_in_a_tree_is_not_removed_with_it(tmp_path: Path) -> None:
    """The test uses a mount namespace of its own, which ends with its process."""
    tree, foreign = tmp_path / "a tree", tmp_path / "foreign"
    for directory in (tree / "mounted here", foreign / "precious"):
        directory.mkdir(parents=True)
    script = 'mount --bind "$1" "$2/mounted here" && exec "$3" -c "$4" "$2"'
    unshare = ["unshare", "--mount", *([] if os.geteuid() == 0 else ["--user", "--map-root-user"])]
    done = subprocess.run(
        [*unshare, "sh", "-c", script, "sh", str(foreign), str(tree), sys.executable, REMOVE],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert "a file system is mounted there; unmount it first" in done.stderr
    assert (foreign / "precious").exists()
    remove_tree(tree)
    assert not tree.exists()


def test_directories_that_are_closed_are_removed_too(tmp_path: Path) -> None:
    closed, foreign = tmp_path / "tree" / "mod" / "closed", tmp_path / "foreign"
    closed.mkdir(parents=True)
    foreign.mkdir(mode=0o555)
    (closed / "file").touch()
    (closed / "link").symlink_to(foreign)
    closed.chmod(0o555)
    closed.parent.chmod(0o555)
    as_others = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
    subprocess.run([*as_others, sys.executable, "-c", REMOVE, str(tmp_path / "tree")], timeout=60, check=True)
    assert not (tmp_path / "tree").exists()
    assert foreign.stat().st_mode & 0o777 == 0o555


def test_what_two_remove_at_once_is_gone_in_the_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: if an evicted pod was deleted while its files were being removed, these files stayed on the disk."""
    directory = tmp_path / "pod"
    for name in ("a", "b", "c"):
        (directory / name).mkdir(parents=True)
        (directory / name / "data").touch()
    remove = os.unlink

    def after_the_other(path: Any, *args: Any, **options: Any) -> None:
        monkeypatch.setattr(os, "unlink", remove)
        remove(path, *args, **options)
        remove(path, *args, **options)

    monkeypatch.setattr(os, "unlink", after_the_other)
    remove_tree(directory)
    assert not directory.exists()
    with pytest.raises(FileNotFoundError):
        remove_tree(directory)


def test_no_tree_is_too_deep(tmp_path: Path) -> None:
    """Regression: a program that created a thousand nested directories ended the agent of its node."""
    top = tmp_path / "top"
    (top / "beside").mkdir(parents=True)
    (top / "link").symlink_to(tmp_path)
    with deep_tree(top):
        assert 10_000 <= disk_bytes(top) < 100_000
        remove_tree(top)
        assert not top.exists()
        assert tmp_path.exists()


def test_the_memory_for_a_removal_does_not_grow_with_the_lengths_of_all_paths(tmp_path: Path) -> None:
    """The paths of this tree have 25 MB in all."""
    (tmp_path / "top").mkdir()
    with chdir(tmp_path / "top"):
        for _ in range(100):
            os.mkdir("d" * 250)
            os.chdir("d" * 250)
        for number in range(1_000):
            os.mkdir(str(number))
    tracemalloc.start()
    try:
        remove_tree(tmp_path / "top")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 5_000_000
    assert not (tmp_path / "top").exists()


@pytest.mark.quick
def test_a_tree_stays_while_the_kernel_lists_a_mount_in_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    mounted = tmp_path.resolve() / "tree" / "mounted"
    mounted.mkdir(parents=True)
    mounts = [SimpleNamespace(mount_point=str(mounted))]
    monkeypatch.setattr("controlplane.base.files.directories.read_mounts", lambda: mounts)
    with pytest.raises(OSError, match="a file system is mounted there"):
        remove_tree(mounted.parent)
    assert mounted.exists()
