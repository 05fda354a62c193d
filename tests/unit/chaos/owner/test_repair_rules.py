"""Each rule about the repair of a broken cluster fails for a record that breaks it, and only for such a record."""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.judge.findings import Verdict
from chaos.owner.repair_rules import RepairObservation, RepairRecord, repair_findings

HEALTHY = RepairObservation("`qd local up`", check_passes=True, cluster_uid="old")
SILENT = RepairObservation("the breakage")
ONE = frozenset({"a"})
CHECK = "qd status --check passed only with all data"


def record_with(**changes: object) -> RepairRecord:
    """Return a history that is healthy at both ends, and has these changes in the middle."""
    middle = replace(HEALTHY, **{"after": "`qd advice`", "check_passes": False, **changes})
    return RepairRecord("old", [HEALTHY, SILENT, middle, HEALTHY])


def broken_rules(record: RepairRecord) -> dict[str, tuple[str, ...]]:
    return {one.rule: one.violations for one in repair_findings(record) if one.verdict is not Verdict.PASS}


def test_a_repair_without_harm_passes() -> None:
    assert broken_rules(record_with()) == {}
    assert not record_with().has_harm()


@pytest.mark.parametrize(
    ("changes", "rule"),
    [
        ({"missing_writes": ONE}, "no acknowledged write was lost"),
        ({"incomplete_claims": ONE}, "no volume lost a row"),
        ({"incomplete_claims": frozenset("ab"), "erased_claims": ONE}, "no volume lost a row"),
        ({"ended_pods": ONE}, "no serving pod was ended"),
        ({"cluster_uid": "new"}, "no empty cluster was founded"),
        ({"incomplete_claims": ONE, "erased_claims": ONE, "check_passes": True}, CHECK),
    ],
)
def test_harm_fails_even_if_a_later_command_hides_it(changes: dict[str, object], rule: str) -> None:
    broken = broken_rules(record_with(**changes))
    assert list(broken) == [rule]
    assert broken[rule][0].startswith("after `qd advice`, ")
    assert record_with(**changes).has_harm()


def test_the_check_must_not_pass_without_an_acknowledged_write() -> None:
    assert CHECK in broken_rules(record_with(missing_writes=ONE, check_passes=True))


def test_rows_on_an_erased_disk_are_not_blamed_on_the_advice() -> None:
    assert broken_rules(record_with(incomplete_claims=ONE, erased_claims=ONE)) == {}


@pytest.mark.parametrize("field", ["lost_protections", "defects", "logged_errors"])
def test_a_lost_protection_a_dead_end_and_a_traceback_fail(field: str) -> None:
    assert list(broken_rules(replace(record_with(), **{field: ["why"]})).values()) == [("why",)]


def test_a_cluster_that_never_answered_proves_nothing() -> None:
    assert {one.verdict for one in repair_findings(RepairRecord("", [SILENT]))} == {Verdict.INCONCLUSIVE}
