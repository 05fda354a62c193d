"""The search on test machines: its experiments, its rules, and the shrinking of a failure."""

from __future__ import annotations

from itertools import combinations

import pytest
import yaml

from chaos.experiment.file import parse, read
from chaos.experiment.generated import DrawnStep, draw_steps, experiment_of
from chaos.history import Mark, Op
from chaos.judge.budgets import TrialBudgets
from chaos.judge.fleet import FLEET, ROWS, fleet_findings
from chaos.run.actions import catalogue
from chaos.run.search import shrink

BUDGETS = TrialBudgets(served_s=3, served_hung_s=8, diagnosed_s=15)
SECOND = 10**9


def mark(at_s, name, **detail):
    return Mark(at_ns=at_s * SECOND, act="trial", n=1, name=name, detail=detail)


def violations(fault, *more, fails=lambda _: False, client="Ingress", victims=("m1",), **params):
    ops = [
        Op(n, "client", "http", "", client, n, n + 1, "fail" if fails(n / SECOND) else "ok", part=FLEET)
        for n in range(0, 30 * SECOND, SECOND // 10)
    ]  # fmt: skip
    marks = [mark(0, "fault", id=1, fault=fault, victims=victims, params=params), mark(20, "healing", id=1), *more]
    return [text for finding in fleet_findings(ops, marks, 30 * SECOND, BUDGETS, []) for text in finding.violations]


@pytest.mark.parametrize(("fault", "goal_s"), [("bad-link", 3), ("pull-plug", 3), ("bad-disk", 8), ("bad-process", 8)])
def test_an_outage_may_last_until_the_goal_of_its_fault(fault, goal_s):
    assert not violations(fault, fails=lambda at_s: at_s < goal_s - 0.2)
    assert violations(fault, fails=lambda at_s: at_s < goal_s + 0.2)
    assert violations(fault, fails=lambda at_s: at_s == 12)


def test_a_single_pod_must_be_served_if_a_healthy_machine_reaches_it():
    outage = {"fails": lambda at_s: at_s < 20, "client": ROWS}
    assert not violations("bad-link", **outage)
    assert violations("bad-link", victims=("m1", "m2"), peer="next", **outage)
    assert violations("bad-link", victims=("m2",), **outage)


@pytest.mark.parametrize(
    ("problems", "answered_s", "is_right"),
    [
        (["Node m1: the disk has failed"], 12, True),
        (["Node m1: the disk has failed"], 16, False),
        (["Node m1: the agent sends no heartbeats"], 12, False),
        (["Node m1: the disk has failed", "Node m2: NotReady"], 12, False),
        (["Node m10: the disk has failed"], 12, False),
        ([], 12, False),
    ],
)
def test_status_must_name_the_victim_and_the_cause_in_time_and_nothing_else(problems, answered_s, is_right):
    status = mark(answered_s, "status", asked_ns=10 * SECOND, problems=problems)
    assert (not violations("bad-disk", status)) == is_right


def test_a_lost_row_fails_the_trial():
    assert violations("pull-plug", mark(25, "rows", acknowledged=50, lost=2)) == ["2 rows are missing"]


def test_every_choice_of_drawn_steps_is_a_valid_experiment():
    known = catalogue()
    for seed in range(100):
        steps = draw_steps(seed)
        assert steps == draw_steps(seed)
        for some in (some for size in range(len(steps)) for some in combinations(steps, size + 1)):
            assert len(parse(experiment_of(some, seed), "name", "file", known).method) >= len(some)


def test_a_saved_experiment_is_read_like_any_other(tmp_path):
    (path := tmp_path / "seed-4.yaml").write_text(yaml.safe_dump(raw := experiment_of(draw_steps(4), 4)))
    assert read(str(path), catalogue()).raw == raw


@pytest.mark.parametrize("needed", ["b", "ac", "abc"])
async def test_a_failure_shrinks_to_the_steps_that_it_needs(needed):
    async def fails(steps):
        return set(needed) <= {step.action for step in steps}

    assert "".join(map(str, await shrink([DrawnStep(name, {}) for name in "abc"], fails))) == needed


@pytest.mark.quick
@pytest.mark.parametrize(("outcome", "is_speed"), [("ok", True), ("fail", False)])
def test_a_hung_request_fails_speed_and_a_failed_one_fails_safety(outcome, is_speed):
    spans = [(0, 1, "ok"), (5, 15, outcome)]
    ops = [Op(1, "client", "http", "", "Ingress", a * SECOND, b * SECOND, end, part=FLEET) for a, b, end in spans]
    (finding,) = fleet_findings(ops, [mark(0, "fault", id=1, fault="pull-plug")], 30 * SECOND, BUDGETS, [])
    assert (len(finding.violations), finding.is_speed) == (1, is_speed)
