"""The folder of the temporary cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.app.cluster import own_folder
from chaos.faults.namespaces import DISPOSABLE
from controlplane.base.errors import ConfigError


def test_a_folder_with_the_users_files_is_refused_and_unchanged(tmp_path: Path) -> None:
    """``qd --folder . chaos app app/`` deleted the manifests in ``app/``."""
    (tmp_path / "web.yaml").touch()
    with pytest.raises(ConfigError, match=r"it contains web\.yaml"), own_folder(tmp_path, print):
        pass
    assert [one.name for one in tmp_path.iterdir()] == ["web.yaml"]


def test_the_files_of_a_killed_run_are_removed_and_its_reports_stay(tmp_path: Path) -> None:
    (tmp_path / DISPOSABLE).touch()
    for name in ("images", "chaos"):
        (tmp_path / name).mkdir()
    with own_folder(tmp_path, print):
        assert not (tmp_path / "images").exists()
    assert sorted(one.name for one in tmp_path.iterdir()) == ["chaos", "lock"]


def test_a_second_run_is_refused_and_removes_nothing(tmp_path: Path) -> None:
    with own_folder(tmp_path, print):
        (tmp_path / "images").mkdir()
        with pytest.raises(ConfigError, match="another chaos run"), own_folder(tmp_path, print):
            pass
        assert (tmp_path / "images").exists()
