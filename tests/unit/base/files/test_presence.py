"""A file counts as missing only if the kernel says so."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.agent_state.duplicates import check_not_duplicate
from controlplane.base.agent_state.lineage import agent_trace
from controlplane.base.files.presence import exists, glob, is_dir, is_file
from controlplane.local.pki import Pki
from controlplane.qd.local_cluster.cluster import LocalCluster
from controlplane.qd.machine.removed import is_removed
from controlplane.qd.machine.settings import has_authority_key


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    (tmp_path / "a" / "b").mkdir(parents=True)
    for name in ("top.key", "a/.hidden.key", "a/b/deep.key"):
        (tmp_path / name).touch()
    for name, target in {"link": "a", "dangling": "nothing", "loop": "loop"}.items():
        (tmp_path / name).symlink_to(target)
    return tmp_path


@pytest.mark.parametrize("name", ["a", "top.key", "top.key/below", "link", "dangling", "loop", "nothing"])
def test_readable_paths_get_the_answers_of_pathlib(tree: Path, name: str) -> None:
    path = tree / name
    assert (exists(path), is_file(path), is_dir(path)) == (path.exists(), path.is_file(), path.is_dir())


@pytest.mark.parametrize("pattern", ["*", "*/*", "a/b", "*/b/*.key", "a/[!.]*", "**/*", "**/*.key", "nothing/*"])
def test_patterns_match_as_in_pathlib(tree: Path, pattern: str) -> None:
    assert sorted(glob(tree, pattern)) == sorted(tree.glob(pattern))


@pytest.mark.parametrize(
    "look",
    [agent_trace, check_not_duplicate, has_authority_key, is_removed, LocalCluster.exists, lambda at: Pki(at).exists],
)
def test_a_folder_that_cannot_be_examined_does_not_count_as_empty(tmp_path: Path, look) -> None:
    with pytest.raises(OSError, match="File name too long"):  # even root gets this error
        look(tmp_path / ("x" * 300))
