"""The list of the tests that ``make test`` leaves to ``make test-all`` because of their measured time.

``python -m tests.slow [PATH ...]`` runs the quick tests, and adds the slow ones among them to ``slow.txt``. Run it on
an idle machine. A line names a test function or a whole file. Removing a line makes that test quick again.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from xml.etree import ElementTree as ET

LIST = Path(__file__).with_name("slow.txt")
ROOT = LIST.parent.parent
#: A function is slow if all its cases together take this long. Many tiny cases are worth their time, and stay quick.
_FUNCTION_S, _CASE_S = 0.1, 0.03


@cache
def listed() -> frozenset[str]:
    return frozenset(LIST.read_text().split())


def is_listed(node_id: str) -> bool:
    """Report whether the list has the function or the file of a test."""
    return not listed().isdisjoint((node_id.partition("[")[0], node_id.partition("::")[0]))


def slow_functions(report: Path) -> Iterator[str]:
    """Yield the slow test functions of a JUnit report."""
    times = defaultdict(list)
    for case in ET.parse(report).iter("testcase"):
        function = case.attrib["name"].partition("@")[0].partition("[")[0]  # xdist appends the group
        times[f"{case.attrib['classname'].replace('.', '/')}.py::{function}"].append(float(case.attrib["time"]))
    yield from (name for name, cases in times.items() if sum(cases) >= max(_FUNCTION_S, _CASE_S * len(cases)))


def add(names: Iterable[str]) -> None:
    """Add names to the list, and drop those of tests that are gone."""
    LIST.write_text("".join(f"{name}\n" for name in sorted({*listed(), *names}) if _exists(name)))


def _exists(name: str) -> bool:
    file, _, function = name.partition("::")
    return (ROOT / file).is_file() and (not function or f"def {function}(" in (ROOT / file).read_text())


def main(paths: list[str]) -> int:
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder) / "report.xml"
        options = ("-q", "-m", "not slow and not long and not quick", f"--junitxml={report}")
        if code := subprocess.call([sys.executable, "-m", "pytest", *options, *paths], cwd=ROOT):
            return code
        add(slow_functions(report))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
