"""The cases and the scores of ``make calibrate``."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from tests.calibration.cases import DEFECTS, case_of, manifests_of
from tests.calibration.images import SERVERS
from tests.calibration.scores import UNSUPPORTED, score, summary

CASES = [case_of(seed) for seed in range(100)]


def test_a_hundred_seeds_have_every_server_and_every_defect_with_its_twin() -> None:
    assert {case.server for case in CASES} == SERVERS.keys()
    assert len({(case.defect, case.is_planted) for case in CASES}) == 2 * len(DEFECTS)
    assert (sum(case.is_busy for case in CASES), sum(case.is_planted for case in CASES)) == (50, 60)


def test_twins_differ_only_in_manifests_that_do_not_name_the_defect() -> None:
    for case in CASES:
        twin = replace(case, is_planted=not case.is_planted)
        assert twin.options() == case.options()
        assert manifests_of(twin) != manifests_of(case)
        assert case.defect not in json.dumps(manifests_of(case))


@pytest.mark.parametrize(
    ("is_planted", "verdict", "allowed"),
    [(True, "PASS", 0), (False, "FAIL", 2), (False, "INCONCLUSIVE", 10), (True, "FAIL", 6), (False, "", 0)],
)
def test_one_wrong_run_more_than_the_limit_fails(is_planted: bool, verdict: str, allowed: int) -> None:
    right = {case: score(case, "FAIL" if case.is_planted else "PASS", [case.defect]) for case in CASES}
    wrong = [(case, score(case, verdict, ["unknown"])) for case in CASES if case.is_planted == is_planted]
    assert [summary((right | dict(wrong[:count])).items())[1] for count in (allowed, allowed + 1)] == [True, False]


def test_cases_that_a_release_cannot_run_prove_nothing() -> None:
    text, is_within = summary([(CASES[0], UNSUPPORTED)])
    assert (text.startswith("0 runs"), is_within) == (True, False)
