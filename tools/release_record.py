"""The results of ``make release-check``, each with its commit, so that a later run can resume."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path
from typing import Final

__all__ = ["RECORD", "ReleaseRecord"]

#: It is committed, so that a check can continue on another machine.
RECORD: Final = Path("tests", "release-check.jsonl")
#: Steps write their figures into the manual and the tests, so these do not count as source.
_SOURCE: Final = ("--", ".", ":!docs", ":!tests", ":!*.md")
#: A check may span days, and only its last commit should name the release. So most steps ignore the version's line.
_VERSION_FILE: Final = "pyproject.toml"
_VERSION_LINE: Final = '^expression = "build_version'
#: These steps check the version of a build, so they must pass with the version that is released.
_VERSIONED_STEPS: Final = ("install-wheel", "install-git", "upgrade")


class ReleaseRecord:
    """The record of the clone in ``root``. It has a line for every attempt, so a pass does not erase a failure."""

    def __init__(self, root: Path) -> None:
        self._root, self._file = root, root / RECORD
        self._commit = self._git("rev-parse", "--short", "HEAD").stdout.strip()

    def is_committed(self) -> bool:
        """Whether the source is that of the commit with which this run began."""
        return self._has_source_of(self._commit)

    def add(self, step: str, result: str) -> None:
        """Record an attempt. With uncommitted source, it counts for no commit."""
        self._file.parent.mkdir(exist_ok=True)
        commit = self._commit if self.is_committed() else ""
        result = result.replace(f"{self._root}/", "")  # the record is committed, so it names no folder of this machine
        with self._file.open("a") as file:
            print(json.dumps({"step": step, "commit": commit, "result": result}), file=file)

    def result_of(self, step: str) -> str:
        """Return the last result of a step with the present source, or an empty string."""
        lines = map(json.loads, self._file.read_text().splitlines() if self._file.exists() else ())
        attempts = [one for one in lines if one["step"] == step and self._has_source_of(one["commit"], step)]
        if not attempts:
            return ""
        failures = sum(one["result"].startswith("FAILED") for one in attempts[:-1])
        return "{result}, on {commit}".format_map(attempts[-1]) + f"; earlier failures: {failures}" * bool(failures)

    def _has_source_of(self, commit: str, step: str = "") -> bool:
        if not commit or self._git("ls-files", "--others", "--exclude-standard", *_SOURCE).stdout:
            return False
        # With this option, git overlooks renamed and empty files. So it applies only to the file with the version.
        ignored = [f"--ignore-matching-lines={_VERSION_LINE}"] if step and step not in _VERSIONED_STEPS else []
        diffs = ((commit, *_SOURCE, f":!{_VERSION_FILE}"), (*ignored, commit, "--", _VERSION_FILE))
        return all(self._git("diff", "--quiet", *words).returncode == 0 for words in diffs)

    def _git(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(("git", *words), cwd=self._root, capture_output=True, text=True, check=False)  # noqa: S607
