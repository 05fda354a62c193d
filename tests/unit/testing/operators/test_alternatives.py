"""The steps that an operator may have seen because of a fault."""

from __future__ import annotations

import pytest

from controlplane.testing.operators.alternatives import alternative_to
from controlplane.testing.operators.faults import FaultPoint
from controlplane.testing.operators.scenario import Scenario, ScenarioStep, apply_step
from tests.unit.testing.operators.support import run, state

SECRET = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}}
DELETE = ScenarioStep("delete", "Page/a")


def page(**spec):
    return {"apiVersion": "example.com/v1", "kind": "Page", "metadata": {"name": "a"}, "spec": spec}


def apply(*manifests):
    return apply_step(list(manifests))


def patch(target="Page/a", **spec):
    return ScenarioStep("patch", target, values={"patch": {"spec": spec}})


CREATE = apply(page(size=1))


@pytest.mark.parametrize(
    ("point", "steps", "expected"),
    [
        ("1:missed-state=two-steps:Page", [CREATE, patch(size=2), DELETE], [apply(page(size=2)), DELETE]),
        ("1:missed-state=two-steps:Pod", [CREATE, patch("pages/a", size=2)], [apply(page(size=2))]),
        ("1:missed-state=two-steps:Page", [CREATE, patch("pg/a", size=2)], [apply(page(size=2))]),
        ("1:missed-state=two-steps:Page", [CREATE, patch("cm/a", size=2)], [patch("cm/a", size=2), CREATE]),
        ("1:refused=500:create/Pod/a", [CREATE, apply(page(size=2))], [apply(page(size=2))]),
        ("2:missed-state=two-steps:Page", [CREATE, patch(size=2), patch(a=None)], [CREATE, patch(size=2, a=None)]),
        ("1:missed-state=two-steps:Page", [apply(SECRET, page()), DELETE], [apply(SECRET)]),
        ("2:missed-state=two-steps:Page", [CREATE, apply(page()), DELETE], [CREATE, DELETE]),
        ("1:missed-state=two-steps:Secret", [apply(SECRET), CREATE], [CREATE, apply(SECRET)]),
        ("1:lagging-watch:Secret", [apply(SECRET, page())], [apply(page()), apply(SECRET)]),
        (
            "2:stale-list=end-of-1:Page",
            [CREATE, patch(size=2, a=1)],
            [CREATE, patch(size=2, a=1), patch(size=1, a=None), patch(size=2, a=1)],
        ),
        ("2:missed-state=two-steps:Page", [CREATE, DELETE, CREATE], None),
        ("3:stale-list=deletion-in-2:Page", [CREATE, DELETE, CREATE], None),
        ("1:two-leaders=two-steps:update/Pod/a", [CREATE, patch(size=2)], None),
        ("1:missed-state:Page", [CREATE, patch(size=2)], None),
        ("2:crash:create/Pod/a", [CREATE, patch(size=2)], None),
    ],
)
def test_a_fault_merges_reorders_or_repeats_steps(point, steps, expected) -> None:
    found = alternative_to(Scenario("s", tuple(steps)), FaultPoint.parse(f"s:{point}"), len(steps))
    assert (found and list(found.scenario.steps)) == expected


def test_the_states_of_an_alternative_get_the_numbers_of_the_original_steps() -> None:
    scenario = Scenario("s", (CREATE, patch(size=2), DELETE))
    merged, deleted = state({"Page/a": {}}), state({})
    alternative = alternative_to(scenario, FaultPoint.parse("s:1:missed-state=two-steps:Page"), 2)
    assert alternative.aligned(run(merged, deleted)).states == [None, None, merged, deleted]
