"""The results of the blocking set and of the rotation, each with its commit and its time."""

from __future__ import annotations

import json
import subprocess
import time
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import Final

__all__ = ["RECORD", "Attempt", "Outcome", "ReleaseRecord"]

#: It is committed, so that a check can continue on another machine.
RECORD: Final = Path("tests", "release-check.jsonl")
#: The source and the tests, without the files that steps and ``make durations`` write.
_CODE: Final = (
    "--", ".", ":!docs", ":!*.md", f":!{RECORD}", ":!tests/durations.txt", ":!tests/*/results.*",
)  # fmt: skip
_SOURCE: Final = (*_CODE, ":!tests")
#: A change of the tests voids the result of this step, and of no other.
_CI_STEP: Final = "ci"
#: Only the last commit before a release names it. So most steps ignore the version's line.
_VERSION_FILE: Final = "pyproject.toml"
_VERSION_LINE: Final = '^expression = "build_version'
#: These steps check the version of a build, so they must pass with the version that is released.
_VERSIONED_STEPS: Final = ("install-wheel", "install-git", "upgrade")
#: An interrupted step is assumed to need this many times as long as it has run.
_UNFINISHED_FACTOR: Final = 1.5


class Outcome(StrEnum):
    """The result of a step. A step is ``SLOW`` if it has passed all checks of safety, but has missed a speed goal."""

    PASSED = "passed"
    SLOW = "slow"
    FAILED = "FAILED"
    NO_VERDICT = "no verdict"
    INTERRUPTED = "interrupted"

    @property
    def is_safe(self) -> bool:
        return self in (Outcome.PASSED, Outcome.SLOW)


@dataclass(frozen=True, slots=True)
class Attempt:
    """One run of a step.

    Attributes:
        commit: empty if the source had uncommitted changes.
        ended_s: the Unix time of its end.
        seed: the seed of its random choices, if it makes any.
        excuse: why the step's earlier failure was no fault of the code.
    """

    step: str
    outcome: Outcome
    seconds: int
    commit: str = ""
    ended_s: int = 0
    detail: str = ""
    seed: int | None = None
    excuse: str = ""


class ReleaseRecord:
    """The record of the clone in ``root``. It has a line for every attempt, so a pass does not erase a failure."""

    def __init__(self, root: Path) -> None:
        self._root, self._file = root, root / RECORD
        self.commit = self._git("rev-parse", "--short=8", "HEAD").stdout.strip()
        self._attempts: dict[str, list[Attempt]] = {}
        for line in filter(str.strip, self._file.read_text().splitlines() if self._file.exists() else ()):
            fields = json.loads(line)
            attempt = Attempt(**fields | {"outcome": Outcome(fields["outcome"])})
            self._attempts.setdefault(attempt.step, []).append(attempt)
        for attempts in self._attempts.values():
            attempts.sort(key=lambda attempt: attempt.ended_s)  # a merge appends the lines of another clone

    @property
    def steps(self) -> list[str]:
        """The steps that have an attempt."""
        return list(self._attempts)

    def is_committed(self) -> bool:
        """Whether the source is that of the commit with which this run began."""
        return self._has_source_of(self.commit)

    def add(self, attempt: Attempt) -> None:
        """Record an attempt that has just ended. With uncommitted source, it counts for no commit."""
        attempt = replace(
            attempt,
            commit=self.commit if self.is_committed() else "",
            ended_s=int(time.time()),
            detail=attempt.detail.replace(f"{self._root}/", ""),  # a committed file names no folder of this machine
        )
        self._attempts.setdefault(attempt.step, []).append(attempt)
        self._file.parent.mkdir(exist_ok=True)
        with self._file.open("a") as file:
            print(
                json.dumps({key: value for key, value in asdict(attempt).items() if value not in ("", None)}), file=file
            )

    def last(self, step: str) -> Attempt | None:
        """Return the last attempt that was not interrupted."""
        ended = (one for one in reversed(self._attempts.get(step, ())) if one.outcome is not Outcome.INTERRUPTED)
        return next(ended, None)

    def expected_s(self, step: str) -> float:
        """Return how long a step will take, or 0 if that is unknown."""
        expected_s = 0.0
        for one in self._attempts.get(step, ()):
            is_unfinished = one.outcome is Outcome.INTERRUPTED and one.seconds >= expected_s
            if is_unfinished or one.outcome.is_safe:
                expected_s = one.seconds * (_UNFINISHED_FACTOR if is_unfinished else 1)
        return expected_s

    def has_passed(self, step: str) -> bool:
        """Whether the step has passed with the present source, and has no open failure."""
        passes = (one for one in self._attempts.get(step, ()) if one.outcome.is_safe)
        return not self.open_failure(step) and any(self._has_source_of(one.commit, step) for one in passes)

    def open_failure(self, step: str) -> Attempt | None:
        """Return the step's failure that still blocks a release.

        A rare fault passes most repetitions. So a pass closes a failure only if it has the same seed, and if the source
        or the tests have changed since, or the pass has an excuse.
        """
        failures: list[Attempt] = []
        for one in (one for one in self._attempts.get(step, ()) if one.commit):
            if one.outcome is Outcome.FAILED:
                failures.append(one)
            elif one.outcome.is_safe:
                failures = [failure for failure in failures if not self._closes(one, failure)]
        return failures[0] if failures else None

    def _closes(self, passed: Attempt, failure: Attempt) -> bool:
        # git exits with 128 if this clone lacks one of the commits.
        has_changed = self._git("diff", "--quiet", failure.commit, passed.commit, *_CODE).returncode == 1
        return failure.seed in (None, passed.seed) and (has_changed or bool(passed.excuse))

    def _has_source_of(self, commit: str, step: str = "") -> bool:
        paths = _CODE if step == _CI_STEP else _SOURCE
        if not commit or self._git("ls-files", "--others", "--exclude-standard", *paths).stdout:
            return False
        # With this option, git overlooks renamed and empty files. So it applies only to the file with the version.
        ignored = [f"--ignore-matching-lines={_VERSION_LINE}"] if step and step not in _VERSIONED_STEPS else []
        diffs = ((commit, *paths, f":!{_VERSION_FILE}"), (*ignored, commit, "--", _VERSION_FILE))
        return all(self._git("diff", "--quiet", *words).returncode == 0 for words in diffs)

    def _git(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(("git", *words), cwd=self._root, capture_output=True, text=True, check=False)  # noqa: S607
