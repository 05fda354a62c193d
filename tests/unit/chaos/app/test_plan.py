"""The trials of an application, and their order within a time budget."""

from __future__ import annotations

import math

import pytest

from chaos.app.plan import FAULTS, Conditions, PlannedTrial, Schedule, aimed, experiment_of, plan_steps
from chaos.cluster.observe import ObservedPod
from controlplane.base.errors import ConfigError
from tests.unit.chaos.app.shop import app, workload

SHOP = app(workload("web"), workload("db", "StatefulSet"), workload("cart"))
NODES = ("m1", "m2", "m3")
TOOK_S = {"kill": 5, "drain": 8, "unplug": 20, "rollout": 8, "restore": 25}


def steps(*only: str) -> list[PlannedTrial]:
    return plan_steps(SHOP, NODES, only, has_restic=True)[0]


def played_within(left_s: float) -> list[str]:
    schedule, played = Schedule(steps()), []
    while (step := schedule.next(left_s)) is not None:
        schedule.played(step, TOOK_S[step.fault])
        left_s -= TOOK_S[step.fault]
        played.append(step.fault)
    assert left_s >= 0
    return played


def test_without_a_budget_all_trials_are_played_and_the_restore_is_last() -> None:
    assert played_within(math.inf) == [fault for fault in FAULTS[:-1] for _ in range(3)] + ["restore"]


@pytest.mark.parametrize("budget_s", range(70, 200, 7))
def test_a_budget_covers_every_kind_of_fault_before_it_repeats_one(budget_s: int) -> None:
    played = played_within(budget_s)
    assert (played[:4], played[-1]) == (list(FAULTS[:-1]), "restore")


def test_a_short_budget_plays_the_trials_that_fit() -> None:
    assert played_within(25) == ["kill", "drain", "rollout"]


@pytest.mark.parametrize("name", ["db", "statefulset/db", "shop/db", "shop/StatefulSet/db"])
def test_only_takes_short_names_of_workloads(name: str) -> None:
    assert steps("unplug:m2", f"kill:{name}") == [
        PlannedTrial("kill", "shop/statefulset/db"),
        PlannedTrial("unplug", "m2"),
    ]


@pytest.mark.parametrize(("choice", "said"), [("reboot", "one of kill, drain"), ("drain:m9", "one of m1, m2, m3")])
def test_only_refuses_unknown_names_and_lists_the_known_ones(choice: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        steps(choice)


def test_impossible_trials_are_left_out_with_their_reason() -> None:
    found = app(workload("db", "StatefulSet", updateStrategy={"type": "OnDelete"}))
    planned, notes = plan_steps(found, NODES, (), has_restic=False)
    assert {step.fault for step in planned} == {"kill", "drain", "unplug"}
    assert ["OnDelete" in notes[0], "restic is not installed" in notes[1]] == [True, True]
    with pytest.raises(ConfigError, match="no chosen trial is possible"):
        plan_steps(found, NODES, ["restore"], has_restic=False)


def test_graceful_faults_may_fail_no_request_and_every_trial_ends_with_the_check() -> None:
    for step in steps():
        experiment = experiment_of(step, Conditions(check="true"))
        assert (experiment.settings.budgets["urls_failed"] == 0) == (step.fault in ("drain", "rollout"))
        assert experiment.settings.app == {"fault": step.fault, "subject": step.subject, "checked": "yes"}
        assert experiment.method[-1].arguments["environment"]["QD_FAULT"] == step.fault


@pytest.mark.parametrize("slack", [1, 3])
def test_an_unplugged_node_stays_away_longer_than_requests_may_fail(slack: int) -> None:
    experiment = experiment_of(PlannedTrial("unplug", "node-1"), Conditions(on_machines=False, slack=slack))
    fault, wait, *_ = experiment.method
    assert fault.func == "node_death"
    assert wait.arguments["at_least_s"] > experiment.settings.budgets["urls_failing_s"] == 4 * slack


@pytest.mark.parametrize(("fault", "subject"), [("kill", "shop/deployment/web"), ("unplug", "m1")])
def test_a_fault_that_leaves_no_pod_may_cause_no_outage(fault: str, subject: str) -> None:
    """Regression: a single replica that started quickly survived an unplug with three seconds of downtime."""
    experiment = experiment_of(PlannedTrial(fault, subject), Conditions(leaves_no_pod=True, slack=3))
    assert experiment.settings.budgets["urls_downtime_s"] == 0


def test_a_kill_takes_the_primary_and_a_service_with_another_pod_is_not_left_empty() -> None:
    standby, primary = (ObservedPod(n, f"db-{n}", f"m{n}", 0, True, False, workload="a/cluster/db") for n in "12")
    backends = {"a/any": [standby, primary], "a/writes": [primary]}
    assert aimed(PlannedTrial("kill", "a/cluster/db"), Conditions(), backends, ()).victim == "db-2"
    unplugged = (aimed(PlannedTrial("unplug", "m2"), Conditions(), backends, [name]) for name in backends)
    assert [one.leaves_no_pod for one in unplugged] == [False, True]
