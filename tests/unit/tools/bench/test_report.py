"""The benchmark page and its file of results."""

from __future__ import annotations

from pathlib import Path

from tools.bench.report import PAGE, load, raw_file, write

COMMITTED = Path(__file__).parents[4] / PAGE


def test_the_committed_page_shows_the_committed_results(tmp_path: Path) -> None:
    write(load(COMMITTED), tmp_path / PAGE.name)
    assert (tmp_path / PAGE.name).read_text() == COMMITTED.read_text()
    assert raw_file(tmp_path / PAGE.name).read_text() == raw_file(COMMITTED).read_text()
