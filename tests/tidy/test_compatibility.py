"""The names that a release has promised to keep still exist. docs/reference/releases.md has the promise."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos import releases
from tests.golden.public_names import FOLDER, missing


@pytest.mark.parametrize("frozen", sorted(FOLDER.glob("*.txt")), ids=lambda path: path.stem)
def test_every_name_of_a_release_still_exists(frozen: Path) -> None:
    assert missing(frozen.read_text().splitlines()) == [], "keep the old name as an alias; never edit the list"


def test_the_newest_release_has_a_list_with_every_kind_of_name() -> None:
    frozen = FOLDER / f"{releases.newest()}.txt"
    assert frozen.exists(), f"run python -m tests.golden.public_names {releases.newest()}"
    kinds = {line.split()[0] for line in frozen.read_text().splitlines()}
    assert kinds == {"command", "experiment", "file", "fixture", "import", "make", "metric", "python", "route"}


def test_a_removed_name_or_a_moved_argument_is_reported() -> None:
    gone = [
        "command qd status --gone",
        "file examples/gone.yaml",
        "import controlplane.gone Client",
        "import quarterdeck Gone",
        "make GONE=",
        "python quarterdeck.GrpcClient.__init__(endpoints) at 2",
    ]
    assert missing([*gone, "command qd status", "python quarterdeck.GrpcClient.__init__(endpoints) at 1"]) == gone
