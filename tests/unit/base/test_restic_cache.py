"""restic's cache after a power cut."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.base.restic import Restic


@pytest.mark.needs("restic", "restic")
async def test_an_empty_version_file_is_removed_before_restic_starts(tmp_path: Path) -> None:
    """Regression: after a power cut, backups failed with `unable to open cache: readVersion`."""
    for repository, version in (("cut", ""), ("whole", "1")):
        (tmp_path / repository).mkdir()
        (tmp_path / repository / "version").write_text(version)
    await Restic(str(tmp_path / "place"), "secret", cache=tmp_path).run("version")
    assert not (tmp_path / "cut/version").exists()
    assert (tmp_path / "whole/version").exists()
