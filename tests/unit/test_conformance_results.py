"""The recorded results of the conformance tests."""

from __future__ import annotations

from pathlib import Path

from tests.conformance.results import FAILED, NOT_RUN, PASSED, read_results, record_results


def test_a_run_replaces_only_the_results_of_its_behaviours_and_its_runtime(tmp_path: Path) -> None:
    path = tmp_path / "results.tsv"
    path.write_text("cri\tprocess\tbehaviour\npassed\tpassed\tone\nfailed\tnot run\ttwo\n")
    record_results("process", {"one": FAILED}, path)
    assert read_results(path) == {"one": {"cri": PASSED, "process": FAILED}, "two": {"cri": FAILED, "process": NOT_RUN}}
