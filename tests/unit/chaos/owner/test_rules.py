"""Each rule fails for a record with its fault, and passes for a similar one without it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from chaos.judge.findings import Verdict
from chaos.owner.advice import JOIN
from chaos.owner.rules import (
    BINDING,
    CERTIFICATE,
    JOIN_TOKEN,
    MACHINE_CERTIFICATE,
    POD_TOKEN,
    OwnerRecord,
    TypedCommand,
    operations_finding,
    owner_findings,
)
from chaos.owner.steps import SET_UP


def typed(line: str, code: int | None = 0, output: str = "", **facts: Any) -> TypedCommand:
    return TypedCommand("m2", line, code, output, **facts)


def broken(*commands: TypedCommand, **seen: Any) -> str:
    record = OwnerRecord(list(commands) or [typed("token create")], before_repair=len(commands), rows=9, **seen)
    return "; ".join(one.rule for one in owner_findings(record) if one.verdict is not Verdict.PASS)


def test_a_deletion_must_name_the_claim_and_its_backup() -> None:
    assert "naming its claim" in broken(warnings=[("rows-m2", "1 persistent volumes")])
    assert "naming its claim" in broken(warnings=[("rows-m2", "everything in backups/\ndefault/rows-m2")])
    assert not broken(warnings=[("rows-m2", "default/rows-m2, which has no backup")])


def test_an_empty_disk_may_replace_a_machine_only_with_a_new_token_or_after_its_removal() -> None:
    again = typed(SET_UP, mishap="unmounted")
    assert "owner's word" in broken(again)
    assert not broken(replace(again, code=1))
    assert not broken(typed("member remove m2"), again, revoked={"m2"})
    assert not broken(typed(JOIN, mishap="unmounted"), revoked={"m2"})


def test_uninstalling_a_copy_must_not_revoke_the_original() -> None:
    assert "owner's word" in broken(TypedCommand("m5", "uninstall --yes", 0), revoked={"m2"})
    assert not broken(typed("uninstall --yes"), revoked={"m2"})


def test_a_removed_machine_must_stop_its_pods_unless_it_has_joined_again() -> None:
    assert OwnerRecord([typed("member remove m2")], revoked={"m2"}).must_stop("m2")
    assert not OwnerRecord([typed("member remove m2"), typed(JOIN)], revoked={"m2"}).must_stop("m2")
    assert "pods then stopped" in broken(still_running=["m2"])


@pytest.mark.parametrize(
    ("line", "ended"),
    [
        ("certs revoke USER", {CERTIFICATE}),
        ("token revoke OLD-TOKEN", {JOIN_TOKEN}),
        ("certs rotate", {CERTIFICATE, JOIN_TOKEN}),
        ("certs rotate --revoke-tokens", {CERTIFICATE, JOIN_TOKEN, POD_TOKEN}),
    ],
)
def test_a_successful_revocation_ends_its_credentials(line: str, ended: set[str]) -> None:
    every = {CERTIFICATE, JOIN_TOKEN, POD_TOKEN}
    assert {one for one in every if "stayed revoked" in broken(typed(line), accepted={one})} == ended
    assert not broken(typed(line, 1), accepted=every)


def test_a_killed_rotation_that_has_begun_must_be_shown_and_must_remember_its_options() -> None:
    killed = typed("certs rotate --revoke-tokens", -9, changed_ca=True)
    assert "unfinished work" in broken(killed, between_cas=["m1"])
    assert "stayed revoked" in broken(killed, typed("certs rotate"), accepted={POD_TOKEN})
    assert not broken(replace(killed, changed_ca=False), typed("certs rotate"), accepted={POD_TOKEN})


def test_a_restore_must_list_the_binding_that_it_brings_back() -> None:
    assert "stayed revoked" in broken(typed("snapshot restore FIRST-FILE", revived_binding=True))
    assert not broken(typed("snapshot restore FIRST-FILE", 0, f"RoleBinding default/{BINDING}", revived_binding=True))


def test_the_set_up_line_of_a_member_must_succeed_and_leave_its_pods() -> None:
    assert "set-up lines" in broken(typed(SET_UP, 2))
    assert "set-up lines" in broken(typed(SET_UP, ended_pods=True))
    assert "set-up lines" in broken(typed("uninstall --dry-run"), typed(SET_UP, 2))
    assert not broken(typed(SET_UP), typed(SET_UP, -9))
    assert not broken(typed("certs revoke m2"), typed(SET_UP, 1))


def test_an_operation_must_not_succeed_between_two_steps_of_another() -> None:
    outer = typed("certs rotate", 0, "step 1\nstep 2\nstep 3\n")
    inner = typed("upgrade", inside=outer, outer_lines=1)
    assert "one operation" in broken(outer, inner)
    assert "one operation" in broken(outer, replace(inner, code=-9, output="m2: save a snapshot"))
    assert not broken(outer, replace(inner, code=1))
    assert not broken(outer, replace(inner, outer_lines=3))


def test_defects_hangs_tracebacks_and_lost_rows_fail() -> None:
    assert "whole cluster" in broken(defects=["m2 is not ready"])
    assert "whole cluster" in broken(typed("upgrade", None))
    assert "traceback" in broken(typed("upgrade", 1, "Traceback (most recent call last):\nKeyError"))
    assert "row was lost" in broken(lost_rows={"rows-m2": 1})
    assert not broken(lost_rows={"rows-m2": 0})


def test_a_later_or_refused_removal_and_force_against_another_machine_excuse_nothing() -> None:
    again = typed(SET_UP, mishap="unmounted")
    assert "owner's word" in broken(again, typed("member remove m2"))
    assert "owner's word" in broken(typed("member remove m2", 1), again)
    assert "owner's word" in broken(typed("certs rotate --force", absent="m1"), revoked={"m2"})
    assert not broken(typed("certs rotate --force", absent="m2"), revoked={"m2"})


def test_a_removed_machines_certificate_and_a_token_that_works_just_after_a_restore_fail() -> None:
    assert "stayed revoked" in broken(typed("member remove m2"), victim="m2", accepted={MACHINE_CERTIFICATE})
    assert "stayed revoked" in broken(typed("snapshot restore LAST-FILE", revived={POD_TOKEN}))


def test_a_run_does_not_pass_if_an_undisturbed_operation_never_succeeds() -> None:
    refused = OwnerRecord([typed("upgrade", 1)])
    assert operations_finding([refused]).verdict is Verdict.INCONCLUSIVE
    assert operations_finding([refused, OwnerRecord([typed("upgrade")])]).verdict is Verdict.PASS
    assert operations_finding([OwnerRecord([typed("upgrade", 1, absent="m1")])]).verdict is Verdict.PASS
