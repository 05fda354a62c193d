"""The examples can be used from an empty folder, by the names in the docs."""

from __future__ import annotations

from pathlib import Path

import pytest

from controlplane.qd.cli_common.example_files import ExampleFile, examples_folder
from tests.unit.qd.cli.commands import qd


@pytest.fixture(autouse=True)
def empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_an_example_is_found_where_there_is_no_such_folder() -> None:
    assert ExampleFile(exists=True).convert("examples/web.yaml", None, None) == str(examples_folder() / "web.yaml")
    assert "verdict: PASS" in qd("verify", "examples/histories/good.jsonl").stdout


def test_a_file_of_ones_own_comes_first(empty: Path) -> None:
    (empty / "examples").mkdir()
    (empty / "examples" / "web.yaml").write_text("mine")
    assert ExampleFile().convert("examples/web.yaml", None, None) == "examples/web.yaml"


@pytest.mark.parametrize("path", ["examples/none.yaml", "examples/../web.yaml", "examples", "web.yaml", "-", ""])
def test_other_paths_are_as_they_were_typed(path: str) -> None:
    assert ExampleFile().convert(path, None, None) == path


def test_they_are_written_once_and_what_was_changed_is_kept(empty: Path) -> None:
    written = qd("examples").stdout.splitlines()
    assert "examples/web.yaml" in written
    changed = empty / "examples" / "web.yaml"
    changed.write_text("mine")
    again = qd("examples")
    assert again.exit_code == 0
    assert "examples/web.yaml exists" in again.stderr
    assert changed.read_text() == "mine"


def test_generated_files_of_a_checkout_are_not_written(empty: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("client.js", "node_modules/yaml/index.js", "pb/api.pb.go", "bin/client"):
        file = empty / "bin" / "checkout" / "grpc" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    monkeypatch.setattr("controlplane.qd.cli.examples.examples_folder", lambda: empty / "bin" / "checkout")
    assert qd("examples").stdout.split() == ["examples/grpc/client.js"]


def test_a_folder_that_cannot_be_made_is_named(empty: Path) -> None:
    (empty / "file").write_text("")
    refused = qd("examples", "file/below")
    assert refused.exit_code == 1
    assert "cannot write file/below" in refused.stderr
