"""The latest whole run of each kind, which ``results.json`` records for the manual."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from tests.manual.markdown import table
from tests.upstream.selection import FEATURES, LEFT_OUT, reason_of_failure

__all__ = ["RecordedRun", "read_runs", "record_run", "result_tables"]

RESULTS: Final = Path(__file__).with_name("results.json")
#: This share of the tests that ran must pass, even if every failure has a reason.
_PASSED_MIN: Final = 0.97


@dataclass(frozen=True, slots=True)
class RecordedRun:
    """``skipped`` counts the tests that skipped themselves. ``problems`` are failures outside the tests."""

    command: str
    commit: str
    selected: int
    passed: int
    skipped: int
    failed: list[str]
    faults: str
    problems: list[str]

    @property
    def not_run(self) -> int:
        return max(self.selected - self.passed - self.skipped - len(self.failed), 0)

    @property
    def has_passed(self) -> bool:
        is_enough = self.passed >= max(_PASSED_MIN * (self.passed + len(self.failed)), 1)
        return is_enough and not self.not_run and not self.problems and all(map(reason_of_failure, self.failed))


def read_runs(path: Path = RESULTS) -> list[RecordedRun]:
    return [RecordedRun(**one) for one in json.loads(path.read_text())]


def record_run(run: RecordedRun, path: Path = RESULTS) -> None:
    """Replace the run with the same command, whatever the two results are."""
    runs = {one.command: asdict(one) for one in (*read_runs(path), run)}
    path.write_text(json.dumps([runs[command] for command in sorted(runs)], indent=1) + "\n")


def _row(run: RecordedRun) -> tuple[str, ...]:
    meanwhile = "; ".join(filter(None, [run.faults, *run.problems]))
    passed = f"{run.passed} of {run.selected - run.skipped}" + f"; {run.skipped} more skipped themselves" * bool(
        run.skipped
    )
    return f"`{run.command}`", run.commit, passed, meanwhile


def result_tables(runs: list[RecordedRun]) -> Iterator[str]:
    """Yield the blocks of the manual."""
    yield table(("command", "commit", "passed", "meanwhile"), map(_row, runs)) if runs else "No whole run is recorded."
    failures = [
        (f"`{run.command}`", test, reason_of_failure(test) or "not explained") for run in runs for test in run.failed
    ]
    if failures:
        yield "### Failed tests"
        yield table(("run", "test", "reason"), failures)
    yield "### Tests that `TESTS=other` leaves out"
    features = f"Tests with an alpha gate, or with a label `Feature:` other than {', '.join(FEATURES)}."
    yield "\n".join(f"- {reason}" for reason in (*LEFT_OUT, features))
