"""Each mutation in tests/mutations still applies to the source, and the runner reports only real catches."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from tests.mutations import ROOT, SIMULATOR, Mutation, MutationError, folder_of, load, outcomes
from tests.mutations.runner import SourceCopy, judge, places_to_search

_MUTATIONS = load()
_TOY = Mutation("toy", "The answer is 42.", "toy", "return 42", "return 43")
_TOY_TESTS = """
import toy

def test_always_fails():
    assert False

def test_imports_a_missing_module():
    if toy.answer() != 42:
        import missing

def test_answer():
    assert toy.answer() == 42
"""


@pytest.mark.parametrize("name", _MUTATIONS)
def test_a_mutation_matches_the_source_once_and_names_existing_tests(name: str) -> None:
    mutation = _MUTATIONS[name]
    mutation.locate(folder_of(mutation.top_package))
    for test in set(mutation.caught_by) - {SIMULATOR}:
        path, _, function = test.partition("::")
        assert (ROOT / path).exists()
        assert not function or f"def {function.partition('[')[0]}(" in (ROOT / path).read_text()


@pytest.mark.parametrize(
    ("source", "message"),
    [("x = 1", "occurs 0 times"), ("# return 42, return 42", "occurs 2 times"), ("return 42", "not valid Python")],
)
def test_a_mutation_that_cannot_be_applied_is_refused(source: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "module.py").write_text(source)
    with pytest.raises(MutationError, match=message):
        _TOY.locate(tmp_path)


def test_a_mutation_with_a_missing_key_is_refused_with_its_file(tmp_path: Path) -> None:
    (tmp_path / "new.toml").write_text('[short]\nrule = "A rule."\n')
    with pytest.raises(MutationError, match=r"new\.toml.*'package'"):
        load(tmp_path)


@pytest.mark.parametrize(
    ("error", "phase", "outcome"),
    [
        (AssertionError(), "call", outcomes.FAILED),
        (pytest.fail.Exception("DID NOT RAISE"), "call", outcomes.FAILED),
        (AssertionError(), "setup", outcomes.INVALID),
        (NameError(), "call", outcomes.INVALID),
        (pytest.fail.Exception("Timeout (>120.0s) from pytest-timeout."), "call", outcomes.INVALID),
    ],
)
def test_only_a_failure_of_the_test_itself_counts(error: BaseException, phase: str, outcome: str) -> None:
    assert outcomes.judge(error, phase) == outcome


def test_the_search_begins_with_the_nearest_unit_tests() -> None:
    assert places_to_search("controlplane.api.stored", ROOT) == ["tests/unit/api/stored", "tests/unit/api"]
    assert places_to_search("pysyncobj", ROOT)[:2] == ["tests/unit/raft", SIMULATOR]


@pytest.mark.long
def test_the_runner_counts_only_a_test_that_passes_without_the_mutation(tmp_path: Path) -> None:
    copy = SourceCopy(tmp_path, ROOT, [ROOT / "tests/__init__.py", *(ROOT / "tests/mutations").glob("*.py")])
    (tmp_path / "toy").mkdir()
    (tmp_path / "toy/__init__.py").write_text("def answer():\n    return 42\n")
    (tmp_path / "test_toy.py").write_text(_TOY_TESTS)
    (tmp_path / "test_broken.py").write_text("import toy\nassert toy.answer() == 42\ndef test_nothing(): pass\n")

    for name in ("test_always_fails", "test_answer"):
        copy.prove_passing([replace(_TOY, caught_by=(f"test_toy.py::{name}",))])
    verdict = judge(replace(_TOY, caught_by=("test_broken.py",)), copy, ["test_toy.py"])
    assert [catch.test for catch in verdict.catches] == ["test_toy.py::test_answer"]
    notes = "\n".join(verdict.notes)
    assert "test_broken.py did not run properly" in notes
    assert "test_always_fails does not count: it also fails without the mutation" in notes
    assert "test_imports_a_missing_module does not count: ModuleNotFoundError" in notes

    assert judge(replace(_TOY, new="return 41 + 1"), copy, ["test_toy.py::test_answer"]).catches == []
    with pytest.raises(MutationError, match="does not import toy"):
        judge(replace(_TOY, new="return 42\nimport missing"), copy, ["test_toy.py"])
