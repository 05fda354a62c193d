"""The recorded durations of tests, which choose the files of ``make test``.

A line of ``durations.txt`` has a file, the number of its cases that CI runs, and their seconds. ``make durations``
renews the lines from the JUnit reports in ``reports/ci``.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET

RECORD = "tests/durations.txt"
ROOT = Path(__file__).resolve().parents[1]
_QUICK_FOLDERS = ("tests/unit/", "tests/tidy/", "tests/sim/")
#: The highest mean duration of the cases in a quick file. The parts that keep acknowledged writes get more time.
_CASE_S, _CORE_CASE_S = 0.02, 0.1
_CORE = ("tests/unit/raft/", "tests/unit/store/")
_SAMPLE_TESTS = 2
#: A file's cases are spread over these reports, so they count only together.
_FILE_REPORTS = ("test.xml", "test-unit.xml", "test-sim.xml", "test-clusters.xml")
#: The record is stale with this many new files, or if the quick files' share of the time has grown by this factor.
_STALE_FILES, _STALE_GROWTH = 20, 1.5
_MARKED_FILE = re.compile(r"^pytestmark = (?:.|\n )*mark\.(slow|long)", re.MULTILINE)
_UNMARKED_TEST = re.compile(r"\n\n(?:@(?!pytest\.mark\.(?:slow|long)).*\n)*(?:async )?def (test_\w+)")


class Duration(NamedTuple):
    cases: int
    seconds: float


Record = Mapping[str, Duration]


def file_of(name: str) -> str:
    return name.partition("::")[0]


def read(root: Path) -> Record:
    lines = (line.rsplit(" ", 2) for line in (root / RECORD).read_text().splitlines())
    return {name: Duration(int(cases), float(seconds)) for name, cases, seconds in lines}


def unmarked_tests(root: Path, file: str) -> list[str]:
    """Return the IDs of a file's functions that are marked neither slow nor long."""
    text = (root / file).read_text()
    return [] if _MARKED_FILE.search(text) else [f"{file}::{name}" for name in _UNMARKED_TEST.findall(text)]


class Tiers:
    """Decides what ``make test`` runs: new files, files with short cases, and a sample for each package."""

    def __init__(self, root: Path) -> None:
        self._root, self.record = root, read(root)
        self._sample_of = cache(self._find_sample)

    def is_quick(self, name: str) -> bool:
        """Whether a test is quick, or a file has quick tests."""
        file = file_of(name)
        if not file.startswith(_QUICK_FOLDERS):
            return False
        cases, seconds = self.record.get(file, (0, 0))
        limit_s = _CORE_CASE_S if file.startswith(_CORE) else _CASE_S
        if seconds <= cases * limit_s:
            return True
        return file.startswith("tests/unit/") and name.partition("[")[0] in self._sample_of(file.rpartition("/")[0])

    def _find_sample(self, folder: str) -> set[str]:
        """Return the folder's shortest file that has unmarked tests, and the first of these tests."""
        files = self.record.keys() & {f"{folder}/{path.name}" for path in (self._root / folder).glob("test_*.py")}
        for file in sorted(files, key=lambda file: (self.record[file].seconds, file)):
            if tests := unmarked_tests(self._root, file):
                return {file, *tests[:_SAMPLE_TESTS]}
        return set()


def _passed(report: Path) -> Iterator[tuple[str, float]]:
    """Yield the ID and the seconds of each passed test of a JUnit report."""
    for case in ET.parse(report).iter("testcase"):
        if "name" in case.attrib and {"failure", "error", "skipped"}.isdisjoint(child.tag for child in case):
            module, *classes = re.split(r"\.(?=Test)", case.attrib["classname"])
            parts = (f"{module.replace('.', '/')}.py", *classes, case.attrib["name"])
            yield "::".join(parts), float(case.attrib["time"])


def measured(reports: Path) -> Record:
    found: dict[str, Duration] = {}
    if all((reports / name).exists() for name in _FILE_REPORTS):
        for test, seconds in (case for name in _FILE_REPORTS for case in _passed(reports / name)):
            cases, before_s = found.get(file_of(test), (0, 0))
            found[file_of(test)] = Duration(cases + 1, before_s + seconds)
    return found


def renew(root: Path, new: Record) -> None:
    (root / RECORD).write_text("".join(f"{file} {one.cases} {one.seconds:.2f}\n" for file, one in sorted(new.items())))


def staleness(tiers: Tiers, new: Record) -> Iterator[str]:
    """Yield the reasons to renew the record. A machine that is slower at everything gives none."""
    if (count := len(new.keys() - tiers.record.keys())) >= _STALE_FILES:
        yield f"{count} test files have no recorded duration"
    files = [name for name in new if name in tiers.record]

    def quick_share(record: Record) -> float:
        total_s = sum(record[file].seconds for file in files)
        return total_s and sum(record[file].seconds for file in files if tiers.is_quick(file)) / total_s

    if quick_share(new) > _STALE_GROWTH * quick_share(tiers.record):
        yield "the files of `make test` have become slower"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="only remark if the record is stale")
    new = measured(ROOT / "reports" / "ci")
    if parser.parse_args().check:
        for reason in staleness(Tiers(ROOT), new):
            print(f"REMARK: {reason}; run `make durations`, and commit {RECORD}")  # noqa: T201
    elif new:
        renew(ROOT, new)
    else:
        parser.error("reports/ci has no reports of a whole run; first run .ci/run")


if __name__ == "__main__":
    main()
