"""The tested behaviours, and the latest result of each with and without containers."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest

__all__ = ["FAILED", "NOT_RUN", "PASSED", "RUNTIMES", "behaviour_of", "read_results", "record_results"]

RESULTS: Final = Path(__file__).with_name("results.tsv")
#: The values of ``qd local up --runtime``, in the order of the file's columns.
RUNTIMES: Final = ("cri", "process")
PASSED: Final = "passed"
FAILED: Final = "failed"
NOT_RUN: Final = "not run"


def behaviour_of(test: pytest.Function) -> str:
    """Return the name of the behaviour that a test checks."""
    if hasattr(test, "callspec"):
        return test.callspec.id
    return " ".join(test.function.__doc__.split("\n\n")[0].split())


def read_results(path: Path = RESULTS) -> dict[str, dict[str, str]]:
    """Map each behaviour to its result with each runtime."""
    _, *rows = (line.split("\t") for line in path.read_text().splitlines())
    return {name: dict(zip(RUNTIMES, outcomes, strict=True)) for *outcomes, name in rows}


def record_results(runtime: str, outcomes: Mapping[str, str], path: Path = RESULTS) -> None:
    """Replace the results of these behaviours with this runtime, and keep all others."""
    results = read_results(path)
    for name, outcome in outcomes.items():
        results[name][runtime] = outcome
    rows = [(*RUNTIMES, "behaviour"), *((*row.values(), name) for name, row in results.items())]
    path.write_text("".join("\t".join(row) + "\n" for row in rows))
