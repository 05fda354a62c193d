"""Scenario files, made-up scenarios, and the points of faults in them."""

from __future__ import annotations

import dataclasses
import json
import re
from pathlib import Path

import pytest

from controlplane.base.errors import ConfigError
from controlplane.testing.operators.compare import RightOutcome
from controlplane.testing.operators.faults import FaultPoint, OperatorFault
from controlplane.testing.operators.options import sweep_options
from controlplane.testing.operators.plan import in_order, points_of
from controlplane.testing.operators.records import StoredChange
from controlplane.testing.operators.samples import finishing_scenario, usual_scenarios
from controlplane.testing.operators.scenario import Scenario, ScenarioStep, read_scenario
from tests.unit.testing.operators.support import EXAMPLES, PAGE, call, run, small_operator, state

MANUAL = (EXAMPLES.parents[1] / "docs/reference/operators.md").read_text()


def scenario_in(folder: Path, text: str) -> Scenario:
    (folder / "page.yaml").write_text(PAGE.read_text())
    (folder / "steps.yaml").write_text(text)
    return read_scenario(folder / "steps.yaml")


def test_the_scenario_of_the_manual_is_valid_and_survives_json(tmp_path: Path) -> None:
    scenario = scenario_in(tmp_path, re.findall(r"```yaml\n(.*?)```", MANUAL, re.DOTALL)[0])
    assert [step.action for step in scenario.steps] == ["pods", "apply", "patch", "pods", "advance", "delete"]
    assert scenario.steps[1].waits[0].has == {"status": {"readyReplicas": 2}}
    assert Scenario.from_json(json.loads(json.dumps(dataclasses.asdict(scenario)))) == scenario


def test_the_manual_describes_every_fault() -> None:
    assert re.findall(r"^\| `([a-z][a-z-]+)` \|", MANUAL, re.MULTILINE) == list(OperatorFault)


@pytest.mark.parametrize(
    ("step", "message"),
    [
        ("aply: page.yaml", "did you mean 'apply'"),
        ("apply: nothing.yaml", "nothing.yaml"),
        ("apply: {kind: Page}", "needs apiVersion, kind and metadata.name"),
        ("delete: hello", "want Kind/name"),
        ("patch: Page/hello", "with is missing"),
        ("{pods: a=b, do: explode}", "want one of succeed"),
        ("{pods: a=b, do: fail, exit_code: 300}", "want 0 to 255"),
        ("wait: soon", "not a duration"),
        ("{wait: Page/hello, until: ready}", "want 'gone'"),
    ],
)
def test_an_invalid_step_is_reported_with_its_line(tmp_path: Path, step: str, message: str) -> None:
    with pytest.raises(ConfigError, match=f"steps.yaml, line 3: .*{message}"):
        scenario_in(tmp_path, f"steps:\n  - apply: page.yaml\n  - {step}\n")


def test_a_sample_among_the_applied_files_gives_the_usual_scenarios() -> None:
    options = sweep_options(small_operator(), apply=[PAGE])
    assert [one["kind"] for one in options.setup.manifests] == ["CustomResourceDefinition"]
    assert [one.name for one in options.scenarios] == ["create", "change-replicas", "change-text", "delete", "recreate"]
    assert [step.values["patch"]["spec"]["replicas"] for step in options.scenarios[1].steps[1:]] == [3, 2]


def test_kopfs_peering_is_not_mistaken_for_the_sample() -> None:
    options = sweep_options(small_operator(), apply=[EXAMPLES / "faults" / "peering.yaml", PAGE])
    assert options.scenarios[0].steps[0].target == "Page/hello"


def test_storage_grows_and_references_stay() -> None:
    spec = {"secretName": "tls", "port": 80, "disk": {"storage": "10Gi"}}
    sample = {"apiVersion": "example.com/v1", "kind": "Queue", "metadata": {"name": "a"}, "spec": spec}
    (change,) = [one for one in usual_scenarios([sample], []) if one.is_guess]
    assert change.steps[1].values["patch"] == {"spec": {"disk": {"storage": "20Gi"}}}


@pytest.mark.parametrize(("policy", "finishes"), [("Never", True), ("Always", False)])
def test_only_pods_that_are_meant_to_end_get_a_scenario_that_ends_them(policy: str, finishes: bool) -> None:
    pod = {"kind": "Pod", "spec": {"restartPolicy": policy}, "status": {"phase": "Running"}}
    assert (finishing_scenario(Scenario("create", ()), [pod]) is not None) is finishes


def planned(*, may_be_stale: bool, has_lock: bool, first_new_step: int = 0) -> list[FaultPoint]:
    calls = [
        call("list", "Page", 0, may_be_stale=may_be_stale),
        call("watch", "Page", 0),
        call("update", "Page/a"),
        call("update", "Page/a"),
        call("update", "Secret/unchanged", changed=False),
        call("create", "Event/a", is_noise=True),
        call("delete", "Pod/a", 2),
        call("update", "Page/a", 2),
    ]
    changes = [StoredChange(1, 1, "Page", "created"), StoredChange(2, 2, "Page", "deleted")]
    record = run(state({}), state({}), calls=calls, changes=changes, has_lock=has_lock)
    scenario = Scenario(
        "s", (ScenarioStep("apply", "Page/a"), ScenarioStep("delete", "Page/a")), first_new_step=first_new_step
    )
    return in_order(points_of(scenario, RightOutcome([record, record])), list(OperatorFault))


def test_each_write_that_changes_something_is_a_point_and_a_deletion_comes_first() -> None:
    crashes = [str(one) for one in planned(may_be_stale=False, has_lock=False) if one.fault == "crash"]
    assert crashes[0] == "s:2:crash:delete/Pod/a"
    assert set(crashes[1:]) == {"s:1:crash:update/Page/a", "s:1:crash:update/Page/a#2", "s:2:crash:update/Page/a"}


def test_a_new_target_is_tried_before_a_known_one_in_another_step() -> None:
    points = [(1.0, FaultPoint("s", step, "silent-watch", kind)) for step in (1, 2, 3) for kind in ("Page", "Pod")]
    assert [one.target for one in in_order(points, ["silent-watch"])[:2]] == ["Page", "Pod"]


def test_a_seed_gives_its_own_order_of_the_same_points() -> None:
    points = [(1.0, FaultPoint("s", 1, "crash", f"create/Pod/{number}")) for number in range(20)]
    orders = [tuple(in_order(points, ["crash"], seed)) for seed in (0, 1, 2, 2)]
    assert len(set(orders)) == 3
    assert len(set(map(frozenset, orders))) == 1


def test_stale_lists_and_two_leaders_are_planned_only_where_kubernetes_allows_them() -> None:
    assert {one.fault for one in planned(may_be_stale=True, has_lock=True)} == set(OperatorFault)
    left_out = set(OperatorFault) - {one.fault for one in planned(may_be_stale=False, has_lock=False)}
    assert left_out == {"stale-list", "two-leaders"}


def test_steps_that_another_scenario_covers_get_no_faults() -> None:
    assert {one.last_step for one in planned(may_be_stale=True, has_lock=True, first_new_step=2)} == {2}


def test_every_point_can_be_replayed_by_its_name() -> None:
    points = [*planned(may_be_stale=True, has_lock=True), FaultPoint("s", 1, "crash", "create/Role/system:a-*", 2)]
    assert [FaultPoint.parse(str(one)) for one in points] == points


@pytest.mark.parametrize("name", ["crash", "s:1:crush:Page", "s:1:refused=200:Page", "s:1:stale-list:Page"])
def test_an_invalid_name_of_a_trial_is_refused(name: str) -> None:
    with pytest.raises(ConfigError):
        FaultPoint.parse(name)


@pytest.mark.parametrize(
    ("path", "old", "new"),
    [("data", "/+8=", "/+8y"), ("data", "////", "////Mg=="), ("spec", "aGV5", "aGV5Mg=="), ("spec", "info", "info2")],
)
def test_a_changed_base64_value_is_valid_base64(path: str, old: str, new: str) -> None:
    sample = {"apiVersion": "example.com/v1", "kind": "Queue", "metadata": {"name": "a"}, path: {"key": old}}
    assert usual_scenarios([sample], [])[1].steps[1].values["patch"] == {path: {"key": new}}


@pytest.mark.parametrize(("given", "kept"), [("default", ""), ("other", "other")])
def test_a_sample_in_default_may_move_to_the_watched_namespace(tmp_path: Path, given: str, kept: str) -> None:
    (tmp_path / "page.yaml").write_text(PAGE.read_text().replace("name: hello", f"name: hello\n  namespace: {given}"))
    create, delete, _ = sweep_options(small_operator(), apply=[tmp_path]).scenarios[-1].steps
    assert create.values["manifests"][0]["metadata"].get("namespace", "") == delete.namespace == kept
