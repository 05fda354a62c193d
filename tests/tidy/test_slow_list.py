"""``make test`` leaves out the listed tests, and still covers every package."""

from __future__ import annotations

import re
from pathlib import Path

from tests import slow
from tests.tidy.sources import ROOT, modules

_UNMARKED_TEST = re.compile(r"\n\n(?:@(?!pytest\.mark\.(?:slow|long)).*\n)*(?:async )?def (test_\w+)")


def has_quick_test(file: str) -> bool:
    text = (ROOT / file).read_text()
    if re.search(r"^pytestmark = .*mark\.(slow|long)", text, re.MULTILINE):
        return False
    return any(not slow.is_listed(f"{file}::{name}") for name in _UNMARKED_TEST.findall(text))


def test_every_folder_of_unit_tests_has_a_quick_test() -> None:
    files = [name for name in modules("tests/unit") if Path(name).name.startswith("test_")]
    assert {Path(name).parent for name in files} == {Path(name).parent for name in files if has_quick_test(name)}


def test_a_function_is_slow_by_the_sum_of_its_cases_unless_each_is_tiny(tmp_path: Path) -> None:
    cases = [("one", 0.2), ("fast", 0.05), ("two[a]@group", 0.06), ("two[b]@group", 0.06), *[("tiny[a]", 0.01)] * 50]
    report = tmp_path / "report.xml"
    lines = (f'<testcase classname="tests.test_a" name="test_{name}" time="{time_s}"/>' for name, time_s in cases)
    report.write_text(f"<testsuite>{''.join(lines)}</testsuite>")
    assert list(slow.slow_functions(report)) == ["tests/test_a.py::test_one", "tests/test_a.py::test_two"]
