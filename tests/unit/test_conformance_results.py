"""The recorded results of the conformance tests, and their tables."""

from __future__ import annotations

from pathlib import Path

from tests.conformance.page import behaviour_tables
from tests.conformance.results import FAILED, NOT_RUN, PASSED, read_results, record_results


def test_a_run_replaces_only_the_results_of_its_behaviours_and_its_runtime(tmp_path: Path) -> None:
    path = tmp_path / "results.tsv"
    path.write_text("cri\tprocess\tbehaviour\npassed\tpassed\tone\nfailed\tnot run\ttwo\n")
    record_results("process", {"one": FAILED}, path)
    assert read_results(path) == {"one": {"cri": PASSED, "process": FAILED}, "two": {"cri": FAILED, "process": NOT_RUN}}


def test_a_behaviour_that_was_not_run_does_not_count_as_passed() -> None:
    results = {
        "[sig-apps] one": {"cri": PASSED, "process": NOT_RUN},
        "[sig-node] two": {"cri": PASSED, "process": FAILED},
    }
    lines = behaviour_tables(results).splitlines()
    assert {"| all | 2 | 2 | 0 |", "| one | passed | not run |", "| two | passed | failed |"} <= set(lines)


def test_only_behaviours_that_did_not_pass_are_named() -> None:
    assert "one" not in behaviour_tables({"[sig-apps] one": {"cri": PASSED, "process": PASSED}}).split()
