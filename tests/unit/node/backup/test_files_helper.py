"""After a restore, the helper repairs the links whose targets are not UTF-8."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from node.backup import files_helper

LIST = ".quarterdeck-link-targets"
DAMAGED, ORIGINAL = "caf\ufffd", b"caf\xe9"


def write_list(path: Path, *names: str) -> None:
    path.write_text(json.dumps({name.encode().hex(): ORIGINAL.hex() for name in names}))


def repair(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["files_helper.py", "links", str(volume)])
    files_helper.main()


def test_only_listed_damaged_links_inside_the_volume_are_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    volume = tmp_path / "volume"
    volume.mkdir()
    for link in (volume / "damaged", volume / "unlisted", tmp_path / "outside"):
        link.symlink_to(DAMAGED)
    (volume / "parent").symlink_to(tmp_path)
    (volume / "file").write_text("data")
    write_list(volume / LIST, "damaged", "file", "parent", "parent/outside", "../outside")
    repair(volume, monkeypatch)
    assert os.readlink(bytes(volume / "damaged")) == ORIGINAL
    assert os.readlink(volume / "unlisted") == os.readlink(tmp_path / "outside") == DAMAGED
    assert ((volume / "parent").readlink(), (volume / "file").read_text()) == (tmp_path, "data")
    assert not (volume / LIST).exists()
    assert capfd.readouterr().out == "'unlisted'\n"


def test_a_list_that_is_a_link_is_neither_read_nor_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    volume = tmp_path / "volume"
    volume.mkdir()
    (volume / "damaged").symlink_to(DAMAGED)
    write_list(tmp_path / "outside", "damaged")
    (volume / LIST).symlink_to(tmp_path / "outside")
    repair(volume, monkeypatch)
    assert os.readlink(volume / "damaged") == DAMAGED
    assert (volume / LIST).exists()
