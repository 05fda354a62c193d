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
#: The version's line in ``pyproject.toml``. A check takes days, and only its last commit may name the release.
_VERSION_LINE: Final = '^expression = "build_version'
#: The steps that install a build or compare versions. They must pass with the version that is released.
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
        ignored = [f"--ignore-matching-lines={_VERSION_LINE}"] if step and step not in _VERSIONED_STEPS else []
        new_files = self._git("ls-files", "--others", "--exclude-standard", *_SOURCE).stdout
        changes = self._git("diff", "--quiet", *ignored, commit or "HEAD", *_SOURCE)
        return bool(commit) and not new_files and changes.returncode == 0

    def _git(self, *words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(("git", *words), cwd=self._root, capture_output=True, text=True, check=False)  # noqa: S607
