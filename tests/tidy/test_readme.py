"""The figures in the README are those of the pages that report the measurements."""

from __future__ import annotations

import re
from decimal import Decimal

from tests.manual.pages import page, rows
from tests.tidy.sources import ROOT
from tests.upstream.results import read_runs

#: A row of the README → the results on the benchmark page. The first one has our figure, and each has a competitor's.
RESULTS = {
    "downtime when a machine loses power": (
        "gap, beside keepalived with its defaults",
        "gap, beside keepalived with adverts every 100 ms",
    ),
    "write pause when the leader is killed": ("longest write gap, kill -9 of the leader",),
    "writes of 500 clients": ("writes, 500 clients: throughput",),
    "writes of one client": ("writes, 1 client: throughput",),
    "restart with 20,000 keys": ("20,000 keys of 1 KB: restart of a member",),
}


def figures(text: str) -> list[tuple[Decimal, str]]:
    """The times and rates in a text, with their units."""
    found = re.findall(r"(\d[\d,.]*) (m?s|/s)\b", text)
    return [(Decimal(number.replace(",", "")), unit) for number, unit in found]


def table() -> dict[str, str]:
    return {name: " ".join(cells) for name, *cells in rows((ROOT / "README.md").read_text(), "")}


def test_the_readme_has_at_most_800_words() -> None:
    assert len((ROOT / "README.md").read_text().split()) <= 800


def test_every_row_of_figures_is_checked() -> None:
    assert list(table()) == list(RESULTS)


def test_the_figures_are_the_rounded_medians_of_the_benchmark_page() -> None:
    results = {name: cells for name, *cells in reversed(rows(page("benchmarks"), "result"))}  # the first counts
    for row, names in RESULTS.items():
        shown = figures(table()[row])
        measured = figures(" ".join((results[names[0]][0], *(results[name][1] for name in names))))
        rounded = [(value.quantize(like), unit) for (value, unit), (like, _) in zip(measured, shown, strict=True)]
        assert shown == rounded, f"copy the figures for '{row}' from docs/reference/benchmarks.md into README.md"


def test_the_readme_shows_the_recorded_e2e_results() -> None:
    shown = dict(row[1:] for row in rows((ROOT / "README.md").read_text(), "Kubernetes 1.37's own tests"))
    recorded = {f"`{run.command}`": f"{run.passed} of {run.selected - run.skipped}" for run in read_runs()}
    assert shown, "README.md has lost its table of the suite's results"
    assert shown.items() <= recorded.items(), "copy the results from docs/reference/conformance.md into README.md"
