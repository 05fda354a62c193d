"""The steps of an upgrade on a machine, the cases in which it is refused, and the choice of the next machine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from controlplane.qd.machine.upgrade import MachineState, UpgradeStep, describe_missing, plan, successor, to_do

OLD, NEW = "1.9.0+aaaaaaaaaa", "1.10.0+bbbbbbbbbb"
M1 = MachineState("m1", OLD, OLD, leads=True, applied=9)
M2 = MachineState("m2", OLD, OLD, applied=9)
M3 = MachineState("m3", OLD, None, applied=8)
N4 = MachineState("n4", None, OLD, votes=False)
CLUSTER = (M1, M2, M3, N4)


def new(part: MachineState) -> MachineState:
    return replace(part, replica=part.replica and NEW, agent=part.agent and NEW)


def test_a_snapshot_comes_before_anything_that_changes_and_the_leader_hands_over_first() -> None:
    follower, leader = plan("m2", NEW, CLUSTER, ()), plan("m1", NEW, CLUSTER, ())
    assert follower.steps == (UpgradeStep.TRY, UpgradeStep.SNAPSHOT, UpgradeStep.REPLACE, UpgradeStep.WAIT)
    assert leader.steps == (
        UpgradeStep.TRY,
        UpgradeStep.SNAPSHOT,
        UpgradeStep.HAND_OVER,
        UpgradeStep.REPLACE,
        UpgradeStep.WAIT,
    )
    assert follower.refusals == leader.refusals == follower.warnings == ()


@pytest.mark.parametrize(
    ("parts", "problems", "said"),
    [
        ((M1, M2, replace(M3, replica="", serves=False)), (), "replica m3 does not answer"),
        ((M1, M2, replace(M3, serves=False)), (), "replica m3 does not serve yet"),
        ((M1, replace(M2, serves=False), M3), (), "replica m2 does not serve yet"),
        ((M1, M2, M3), ("the clock of m3 is 9 s behind",), "the clock of m3 is 9 s behind"),
        ((replace(new(M1), ready=False), M2, M3), (), f"node m1 runs {NEW}, but is not Ready"),
        ((M1, replace(M2, replica="1.11.0+cccccccccc"), M3), (), "cannot read its files"),
        ((M1, M2, replace(M3, replica="0.8.0+cccccccccc")), (), "m3 runs 0.8.0, but"),
        ((M1, M2, M3, replace(N4, agent="0.8.0+cccccccccc")), (), "n4 runs 0.8.0, but"),
        ((M1, M3), (), "no control-plane replica at m2 answers"),
    ],
)
def test_it_is_refused_while_anything_is_wrong(
    parts: tuple[MachineState, ...], problems: tuple[str, ...], said: str
) -> None:
    (refusal,) = plan("m2", NEW, parts, problems).refusals
    assert said in refusal


def test_a_node_that_was_not_ready_before_any_upgrade_does_not_forbid_one() -> None:
    assert not plan("m2", NEW, (*CLUSTER[:3], replace(N4, ready=False)), ()).refusals


@pytest.mark.parametrize(
    "own", [replace(new(M2), serves=False), replace(M2, replica=NEW), replace(new(M2), ready=False)]
)
def test_what_was_cut_short_goes_on_where_it_stopped_even_if_others_are_unwell(own: MachineState) -> None:
    found = plan("m2", NEW, (M1, own, replace(M3, serves=False)), ())
    assert (found.steps, found.refusals) == ((UpgradeStep.WAIT,), ())


def test_a_machine_that_has_the_release_is_left_alone() -> None:
    assert not plan("m2", NEW, (M1, new(M2), M3), ()).steps
    assert plan("m2", NEW, (M1, new(M2), M3), (), ["default/web-1"]).steps == (UpgradeStep.WAIT,)


@pytest.mark.parametrize(("parts", "warned"), [((M1,), 1), ((M1, M2), 1), ((M1, M2, replace(M3, votes=False)), 1)])
def test_who_has_no_replica_to_spare_is_told_that_writes_wait(parts: tuple[MachineState, ...], warned: int) -> None:
    found = plan("m1", NEW, parts, ())
    assert len(found.warnings) == warned
    assert not found.refusals
    assert (UpgradeStep.HAND_OVER in found.steps) == (len(parts) > 1)


def test_a_machine_is_whole_when_all_of_it_is_new_and_ready() -> None:
    assert "replica runs" in describe_missing(M2, NEW, (), ())
    assert "does not answer" in describe_missing(replace(M2, replica=""), NEW, (), ())
    assert "does not serve yet" in describe_missing(replace(new(M2), serves=False), NEW, (), ())
    assert "agent runs" in describe_missing(replace(M2, replica=NEW), NEW, (), ())
    assert "not Ready" in describe_missing(replace(new(M2), ready=False), NEW, (), ())
    assert "default/a" in describe_missing(new(M2), NEW, (), ["default/a"])
    assert describe_missing(new(M2), NEW, ["m2 is catching up"], ()) == "m2 is catching up"
    assert describe_missing(new(M3), NEW, (), ()) == ""


def test_an_old_replica_leads_as_long_as_there_is_one() -> None:
    assert successor("m1", NEW, CLUSTER) == "m2"
    assert successor("m1", NEW, (M1, new(M2), M3)) == "m3"
    assert successor("m1", NEW, (M1, new(M2), new(M3))) == "m2"
    assert successor("m1", NEW, (M1, replace(M2, votes=False), replace(M3, serves=False), N4)) is None


def test_the_leader_is_the_last_replica_and_nodes_without_one_follow() -> None:
    assert to_do(NEW, (N4, M1, M2, M3)) == ["m2", "m3", "m1", "n4"]
    assert to_do(NEW, (N4, M1, new(M2), M3)) == ["m3", "m1", "n4"]
    assert to_do(NEW, [new(part) for part in CLUSTER]) == []
