"""Recorded durations choose the files of ``make test``, which still covers every package."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests import durations
from tests.durations import Duration, Tiers
from tests.tidy.sources import ROOT, modules

pytestmark = pytest.mark.quick

A, B, C = (f"tests/unit/test_{name}.py" for name in "abc")


def tiers_of(root: Path, record: str) -> Tiers:
    (root / "tests/unit").mkdir(parents=True)
    for file in (A, B, C):
        (root / file).write_text("".join(f"\n\ndef test_{name}(): pass\n" for name in "xyz"))
    (root / durations.RECORD).write_text(record)
    return Tiers(root)


def write_report(path: Path, *cases: tuple[str, float, str]) -> None:
    case = '<testcase classname="tests.unit.test_a" name="{}" time="{}">{}</testcase>'
    path.write_text(f"<testsuite>{''.join(case.format(*one) for one in cases)}</testsuite>")


def test_every_folder_of_unit_tests_has_a_quick_test() -> None:
    files = [name for name in modules("tests/unit") if Path(name).name.startswith("test_")]
    is_quick = Tiers(ROOT).is_quick
    quick = [name for name in files if any(map(is_quick, durations.unmarked_tests(ROOT, name)))]
    assert {Path(name).parent for name in files} == {Path(name).parent for name in quick}


def test_new_files_short_cases_and_a_sample_of_each_folder_are_quick(tmp_path: Path) -> None:
    tiers = tiers_of(tmp_path, f"{A} 1 1\n{B} 1 2\n{C} 300 3\n")
    new = "tests/unit/test_new.py"
    assert list(filter(tiers.is_quick, [A, B, C, new, "tests/e2e/test_new.py"])) == [A, C, new]
    assert [tiers.is_quick(f"{A}::test_{name}[1]") for name in "xyz"] == [True, True, False]


def test_a_renewal_takes_passed_tests_of_whole_runs_and_drops_removed_tests(tmp_path: Path) -> None:
    tiers_of(tmp_path, f"{A} 1 1\n{B} 1 2\ntests/test_gone.py 1 1\n")
    for name in ("test", "test-unit", "test-sim", "test-clusters"):
        assert durations.measured(tmp_path) == {}
        write_report(tmp_path / f"{name}.xml", ("test_x", 2, ""), ("test_y", 1, "<failure/>"))
    durations.renew(tmp_path, durations.measured(tmp_path))
    assert durations.read(tmp_path) == {A: (4, 8)}


@pytest.mark.parametrize(
    ("seconds", "reasons"),
    [({}, 0), ({A: 3, B: 30}, 0), ({A: 3, B: 10}, 1), ({f"tests/test_{n}.py": 1 for n in range(20)}, 1)],
)
def test_changed_tests_make_the_record_stale_but_a_slow_machine_does_not(tmp_path: Path, seconds, reasons) -> None:
    new = {file: Duration(1, time_s) for file, time_s in seconds.items()}
    assert len(list(durations.staleness(tiers_of(tmp_path, f"{A} 1 1\n{B} 1 10\n"), new))) == reasons
