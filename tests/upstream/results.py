"""The latest whole run of each kind, which ``results.json`` records for the manual."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from tests.manual.markdown import table
from tests.upstream.selection import FEATURES, LEFT_OUT, reason_of_failure

__all__ = ["RecordedRun", "read_runs", "record_run", "result_tables"]

RESULTS: Final = Path(__file__).with_name("results.json")
#: This share of the judged tests must pass, even if every failure has a reason.
_PASSED_MIN: Final = 0.97


@dataclass(frozen=True, slots=True)
class RecordedRun:
    """``skipped`` counts the tests that skipped themselves. ``problems`` are failures outside the tests.
    ``not_judged`` maps those of the failed tests that this host cannot pass to the reason. ``causes`` is written by
    hand, for failures of this run that are not known ones. It excuses none of them."""

    command: str
    commit: str
    selected: int
    passed: int
    skipped: int
    failed: list[str]
    faults: str
    problems: list[str]
    not_judged: dict[str, str] = field(default_factory=dict)
    causes: dict[str, str] = field(default_factory=dict)

    @property
    def not_run(self) -> int:
        return max(self.selected - self.passed - self.skipped - len(self.failed), 0)

    @property
    def has_passed(self) -> bool:
        ours = [test for test in self.failed if test not in self.not_judged]
        is_enough = self.passed >= max(_PASSED_MIN * (self.passed + len(ours)), 1)
        return is_enough and not self.not_run and not self.problems and all(map(reason_of_failure, ours))

    def reason(self, test: str) -> str | None:
        return self.not_judged.get(test) or self.causes.get(test) or reason_of_failure(test)


def read_runs(path: Path = RESULTS) -> list[RecordedRun]:
    return [RecordedRun(**one) for one in json.loads(path.read_text())]


def record_run(run: RecordedRun, path: Path = RESULTS) -> None:
    """Replace the run with the same command, whatever the two results are."""
    runs = {one.command: asdict(one) for one in (*read_runs(path), run)}
    path.write_text(json.dumps([runs[command] for command in sorted(runs)], indent=1) + "\n")


def _row(run: RecordedRun) -> tuple[str, ...]:
    meanwhile = "; ".join(filter(None, [run.faults, *run.problems]))
    counts = [f"{run.passed} of {run.selected - run.skipped}"]
    if run.not_judged:
        counts.append(f"{len(run.not_judged)} failed because of the host")
    if run.skipped:
        counts.append(f"{run.skipped} more skipped themselves")
    return f"`{run.command}`", run.commit, "; ".join(counts), meanwhile


def _failures(run: RecordedRun) -> Iterator[tuple[str, ...]]:
    """Yield a row for each reason, and for each test without one."""
    reasons = Counter(run.reason(test) or f"Not explained: {test}" for test in run.failed)
    return ((f"`{run.command}`", str(count), reason) for reason, count in reasons.most_common())


def result_tables(runs: list[RecordedRun]) -> Iterator[str]:
    """Yield the blocks of the manual."""
    yield table(("command", "commit", "passed", "meanwhile"), map(_row, runs)) if runs else "No whole run is recorded."
    if failures := [row for run in runs for row in _failures(run)]:
        yield "### Failed tests"
        yield (
            "`tests/upstream/results.json` has their names. Those that fail because of the host do not count towards "
            f"the {_PASSED_MIN * 100:g} % that a run must pass; a sample of them fails in the same way with kubelets."
        )
        yield table(("run", "tests", "reason"), failures)
    yield "### Tests that `TESTS=other` leaves out"
    features = f"Tests with an alpha gate, or with a label `Feature:` other than {', '.join(FEATURES)}."
    yield "\n".join(f"- {reason}" for reason in (*LEFT_OUT, features))
