"""Applies mutations to a copy of the source, and finds the tests that catch them.

A test catches a mutation only if it fails with the mutation and passes without it. Errors in imports, collection or
fixtures do not count, and neither do timeouts.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.mutations import SIMULATOR, Mutation, MutationError, folder_of, outcomes

__all__ = ["Catch", "SourceCopy", "Verdict", "judge", "places_to_search"]

#: The number of seeds that ``make test`` runs.
_SEEDS = 20
_TEST_S, _RUN_S = 120, 3_600
#: The simulator runs the code of these packages.
_SIMULATED = ("pysyncobj", *(f"controlplane.{name}" for name in ("base", "etcd", "raft", "store", "transport")))
#: These tests look at deliberate faults, so a mutation may make them fail although they notice no wrong behaviour.
_IGNORED = ("tests/unit/test_mutations.py", "tests/unit/test_broken_builds.py", "tests/sim/test_broken_builds.py")
_MISTAKE = re.compile(r"^(ImportError|ModuleNotFoundError|NameError|UnboundLocalError|SyntaxError)\b", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Catch:
    """A failed test or seed, and its error."""

    test: str
    error: str
    seed: int | None = None


@dataclass(slots=True)
class Verdict:
    """The tests that caught a mutation, and remarks on those that did not count."""

    catches: list[Catch] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


class SourceCopy:
    """A folder with a copy of the source, in which tests run. The checkout is never changed."""

    def __init__(self, folder: Path, root: Path, files: Sequence[Path]) -> None:
        self.folder = folder.resolve()
        for path in files:
            target = self.folder / path.relative_to(root)
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, target)
        self._outcomes = self.folder / "outcomes.jsonl"
        # PYTHONPATH comes before the editable install, also in the processes that tests start.
        self._environment = os.environ | {
            "PYTHONPATH": str(self.folder),
            "PYTHONHASHSEED": "0",
            "PYTEST_ADDOPTS": "",
            "QD_NATIVE": "off",
            outcomes.VARIABLE: str(self._outcomes),
        }
        # Without bytecode in the copy, each run would compile the source again.
        for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX"):
            self._environment.pop(name, None)
        self._passes: dict[str, bool] = {}

    @contextlib.contextmanager
    def mutated(self, mutation: Mutation) -> Iterator[None]:
        """Apply the mutation within the block. Raises MutationError if new processes would not import it."""
        package = self.folder / mutation.top_package
        if not package.exists():
            shutil.copytree(folder_of(mutation.top_package), package, ignore=shutil.ignore_patterns("__pycache__"))
        path = mutation.locate(package)
        original = path.read_text()
        _rewrite(path, original.replace(mutation.old, mutation.new))
        try:
            self._check_import(path)
            yield
        finally:
            _rewrite(path, original)

    def _check_import(self, path: Path) -> None:
        module = ".".join(path.relative_to(self.folder).with_suffix("").parts).removesuffix(".__init__")
        # -P keeps the working directory out of the path, as for a process that a test starts in another directory.
        code, output = self._python("-P", "-c", f"import {module} as module; print(module.__file__)")
        if code != 0 or str(path) not in output.splitlines():
            raise MutationError(f"a new process does not import {module} from {path}: {output.strip()}")

    def first_failure(self, place: str, without: Sequence[str], notes: list[str]) -> Catch | None:
        """Run the simulator's seeds or pytest, up to the first real failure. Add other problems to ``notes``."""
        if place == SIMULATOR:
            return self._first_failed_seed(notes)
        skipped = list(without)
        while True:
            code, results = self._pytest(place, *(f"--deselect={test}" for test in skipped))
            problem = next((result for result in results if result[1] != outcomes.PASSED), None)
            if problem is None:
                if code != 0:
                    notes.append(f"{place} did not run properly: pytest's exit code is {code}")
                return None
            test, outcome, error = problem
            if outcome == outcomes.FAILED:
                return Catch(test, error)
            notes.append(f"{test} does not count: {error}")
            if test in skipped:
                return None
            skipped.append(test)

    def _first_failed_seed(self, notes: list[str]) -> Catch | None:
        code, output = self._python("-m", "tests.sim", f"--seeds={_SEEDS}", "--jobs=1")
        failed = re.search(r"^FAILED seed=(\d+)", output, re.MULTILINE)
        if failed is None or _MISTAKE.search(output):
            if code != 0:
                notes.append(f"the simulator did not run properly: its exit code is {code}")
            return None
        errors = re.findall(r"^[\w.]+Error\b.*", output[: failed.start()], re.MULTILINE)
        return Catch(f"python -m tests.sim --seed {failed[1]}", errors[-1] if errors else "", int(failed[1]))

    def prove_passing(self, mutations: Iterable[Mutation]) -> None:
        """Run the test functions that these mutations name in one process, so that :meth:`passes` need not.

        Call this while no mutation is applied. If the run fails, it proves nothing, and each test gets its own run.
        """
        tests = sorted({test for mutation in mutations for test in mutation.caught_by if "::" in test})
        if not tests:
            return
        code, results = self._pytest(*tests)
        if code == 0:
            self._passes |= {test: outcome == outcomes.PASSED for test, outcome, _ in results}

    def passes(self, catch: Catch) -> bool:
        """Whether the test passes. Call this while no mutation is applied."""
        if catch.test not in self._passes:
            if catch.seed is not None:
                self._passes[catch.test] = self._python("-m", "tests.sim", f"--seed={catch.seed}")[0] == 0
            else:
                code, results = self._pytest(catch.test)
                self._passes[catch.test] = code == 0 and [catch.test, outcomes.PASSED, ""] in results
        return self._passes[catch.test]

    def _pytest(self, *arguments: str) -> tuple[int | None, list[list[str]]]:
        self._outcomes.write_text("")
        # Hypothesis would replay the examples that failed with an earlier mutation.
        shutil.rmtree(self.folder / ".hypothesis" / "examples", ignore_errors=True)
        # In its usual folder, pytest also removes the files of earlier runs, and fails if one has left a mount.
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
            code, _ = self._python(
                *("-m", "pytest", "-x", "--tb=no", "-m", "not long", f"--timeout={_TEST_S}", "--hypothesis-seed=0"),
                *("-p", outcomes.__name__, "-p", "no:randomly", "-p", "no:cacheprovider"),
                f"--basetemp={scratch}/pytest",
                *(f"--deselect={path}" for path in _IGNORED),
                *arguments,
            )
        return code, [json.loads(line) for line in self._outcomes.read_text().splitlines()]

    def _python(self, *arguments: str) -> tuple[int | None, str]:
        """Run Python in the copy. Return its exit code, or None after a timeout, and its output."""
        with subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        ) as process:
            try:
                output, _ = process.communicate(timeout=_RUN_S)
            except subprocess.TimeoutExpired:
                return None, ""
            finally:
                if process.returncode is None:
                    os.killpg(process.pid, signal.SIGKILL)
            return process.returncode, output


def _rewrite(path: Path, text: str) -> None:
    path.write_text(text)
    # Python would take the old bytecode for a file with the same size that changed in the same second.
    for bytecode in path.parent.glob(f"__pycache__/{path.stem}.*.pyc"):
        bytecode.unlink()


def places_to_search(package: str, root: Path, *, everywhere: bool = False) -> list[str]:
    """Return the unit tests and simulations that may catch a mutation of this package, the nearest first."""
    parts = ["raft"] if package == "pysyncobj" else package.removeprefix("controlplane.").split(".")
    folders = ["/".join(("tests/unit", *parts[:length])) for length in range(len(parts), 0, -1)]
    places = [folder for folder in folders if (root / folder).is_dir()]
    if package.startswith(_SIMULATED):
        places += [SIMULATOR, "tests/unit/etcd", "tests/sim"]
    elif "backup" in package:
        places.append("tests/sim/volumes")
    if everywhere or not places:
        places += [SIMULATOR, "tests/sim", "tests/unit"]
    return list(dict.fromkeys(places))


def judge(mutation: Mutation, copy: SourceCopy, places: Sequence[str]) -> Verdict:
    """Run all expected tests. If none catches the mutation, search ``places``. Raises MutationError."""
    verdict = Verdict()
    for place in mutation.caught_by:
        if not _search(mutation, copy, place, verdict):
            verdict.notes.append(f"expected, but did not catch it: {place}")
    for place in places:
        if not verdict.catches and place not in mutation.caught_by:
            _search(mutation, copy, place, verdict)
    return verdict


def _search(mutation: Mutation, copy: SourceCopy, place: str, verdict: Verdict) -> bool:
    always_failing: list[str] = []
    while True:
        with copy.mutated(mutation):
            catch = copy.first_failure(place, always_failing, verdict.notes)
        if catch is None or catch.test in always_failing:
            return False
        if copy.passes(catch):
            verdict.catches.append(catch)
            return True
        verdict.notes.append(f"{catch.test} does not count: it also fails without the mutation")
        always_failing.append(catch.test)
