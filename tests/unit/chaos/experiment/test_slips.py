"""A slip in an experiment is refused with its place, or is harmless. It never gives a traceback, and never a value that
a step cannot use."""

from __future__ import annotations

import copy
import inspect
import math
import random
from collections.abc import Iterator
from dataclasses import astuple, fields
from pathlib import Path
from typing import Any

import pytest
import yaml

from chaos.experiment.file import FOLDER, Experiment, names, parse
from chaos.experiment.schedule import ScheduledFault
from chaos.experiment.slack import eased
from chaos.judge.budgets import TrialBudgets
from chaos.run.actions import ACTIONS, catalogue
from chaos.run.describe import describe_experiment
from chaos.run.probes import PROBES
from controlplane.base.errors import ConfigError
from tests.unit.chaos.run.own_support import experiment, fault, planned, probe

KNOWN = catalogue()
#: No number, and no word or name that an experiment could mean.
NONSENSE = ("50%", "5 s", "1,5", math.nan, math.inf, -1e308, 10**400, [[1]], {"a": {}})
SLIPS = (*NONSENSE, -1, 0, 0.5, 1e308, None, True, False, "", "7", "${unset}", [], [1], ["a"], {})

Place = tuple[str | int, ...]


def places(value: Any, place: Place = ()) -> Iterator[tuple[Place, Any]]:
    children = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    for step, child in children:
        yield (*place, step), child
        yield from places(child, (*place, step))


def changed(raw: Any, place: Place, value: Any, key: str | None = None) -> Any:
    """Return a copy with this value at the place, under another key if one is given."""
    result = copy.copy(raw)
    if len(place) > 1:
        result[place[0]] = changed(raw[place[0]], place[1:], value, key)
    elif key is None:
        result[place[0]] = value
    else:
        del result[place[0]]
        result[key] = value
    return result


def read(raw: Any) -> Experiment | None:
    """Return the experiment after checking that a run can use its values, or None if it is refused."""
    try:
        found = parse(raw, "mine", "mine.yaml", KNOWN, allow_commands=True)
    except ConfigError as error:
        message = str(error)
    else:
        describe_experiment(found)
        assert all(math.isfinite(one or 0) for one in astuple(TrialBudgets.of(eased(found, 100).settings.budgets)))
        for step in (*found.hypothesis, *found.method, *found.rollbacks):
            if step.func in PROBES:
                inspect.signature(PROBES[step.func].ask).bind(None, **step.arguments)
            elif step.func in ACTIONS:
                inspect.signature(ACTIONS[step.func].do).bind(None, **step.arguments)
        return found
    assert message.startswith("mine.yaml: ")
    return None


def kind_of(raw: Any, place: Place) -> tuple[Any, ...]:
    """Return what the places have in common that the same code reads."""
    is_activity = place[0] in ("method", "rollbacks") and "arguments" in place
    return raw[place[0]][place[1]]["provider"]["func"] if is_activity else "", *(s for s in place if isinstance(s, str))


def test_every_value_of_the_included_experiments_survives_a_slip() -> None:
    """Each value gets a seeded slip, and the first value of each kind gets several."""
    rand, seen = random.Random(1), set[tuple[Any, ...]]()
    for name in names():
        raw = yaml.load((FOLDER / f"{name}.yaml").read_text(), yaml.CSafeLoader)
        for place, value in places(raw):
            is_new = (kind := kind_of(raw, place)) not in seen
            seen.add(kind)
            for slip in rand.sample(SLIPS, 6 if is_new else 1):
                found = read(changed(raw, place, slip))
                is_nonsense = any(slip is one for one in NONSENSE)
                if is_nonsense and isinstance(value, int | float):
                    assert found is None, (name, place, slip)
            if is_new and isinstance(place[-1], str) and "labels" not in place and "configuration" not in place:
                assert read(changed(raw, place, value, key=f"{place[-1]}x")) is None, (name, place)


@pytest.mark.parametrize("module", ["actions", "probes"])
async def test_every_argument_is_refused_or_usable(module: str, tmp_path: Path) -> None:
    required = {"url": "http://a/", "query": "up", "command": ":", "service": "a", "callers": ["a"], "namespace": "a"}
    for func, parameters in getattr(KNOWN, module).items():
        base = {name: required[name] for name, one in parameters.items() if one.is_required}
        for name, slip in ((name, slip) for name in parameters for slip in SLIPS):
            step = fault(func, **base | {name: slip})
            step["provider"]["module"] = f"chaos.ctk.{module}"
            found = read(experiment(step, probes=[]))
            if name.endswith(("_s", "_ms")) and any(slip is one for one in NONSENSE):
                assert found is None, (func, name, slip)
            if found is not None and module == "actions":
                await planned(found, tmp_path)


@pytest.mark.parametrize(
    ("top", "message"),
    [
        ({"method": [fault(mode="fixed-percent", value="50%")]}, r"value: '50%': must be a whole .*, without a unit"),
        ({"method": [fault(mode="fixed-percent", value=150)]}, "value: 150: must be a whole number from 1 to 100"),
        ({"method": [fault(mode="fixed")]}, "value: must be the number of victims"),
        ({"method": [fault(value=2)]}, "value: needs the mode fixed"),
        ({"method": [fault("heal", fault="kil")]}, "fault: 'kil': must be one of kill, "),
        ({"method": [fault("pod_add", name="My Pod")]}, "must be the name of a pod"),
        ({"method": [fault("new_leader")]}, "module: new_leader is in chaos.ctk.probes"),
        ({"method": [fault("heal") | {"tolerance": True}]}, "has no answer to check"),
        ({"method": [fault("random_faults", duration_s=9, every_s=0, faults=[{"fault": "kill"}])]}, "every_s: 0"),
        ({"method": [fault("random_faults", duration_s=9, faults=[])]}, "needs a fault with a weight"),
        ({"method": [fault("random_faults", duration_s=9, faults=[{"fault": "kill", "mode": "few"}])]}, "mode: 'few'"),
        ({"method": [fault(allow_quorum_loss=True)]}, r"belongs in `extensions: \[{name: quarterdeck, allow-quorum"),
        ({"allow-quorum-loss": True}, r"belongs in `extensions: \[{name: quarterdeck, allow-quorum-loss"),
        ({"extensions": [{"name": "qd", "budgets": {"write_gap_s": 0.1}}]}, "with `name: quarterdeck`"),
        ({"extensions": [{"name": "quarterdeck", "provokes": [".*"]}]}, "matches every text"),
        ({"steady-state-hypothesis": {"title": "it serves"}}, "has no probes"),
        ({"steady-state-hypothesis": {"probes": [probe(tolerance=None)]}}, "tolerance: is missing"),
        ({"runtime": {"hypothesis": {"strategy": "continuously"}}}, "has no probes to ask"),
        ({"extensions": [{"name": "quarterdeck", "budgets": {"steady_gap_s": 1}}]}, "nothing would check the budget"),
    ],
)
def test_a_slip_is_refused_with_its_remedy(top: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse(experiment(fault(), probes=[]) | top, "mine", "mine.yaml", KNOWN, allow_commands=True)


def test_a_random_fault_keeps_a_parameter_of_zero() -> None:
    choice = {"fault": "latency", "params": {"jitter_ms": "0"}}
    found = read(experiment(fault("random_faults", duration_s=9, faults=[choice])))
    assert found is not None
    assert found.schedule is not None
    arguments = ScheduledFault(1, 0, 2, found.schedule.faults[0]).arguments
    assert arguments == {"target": "leader", "jitter_ms": 0, "for_s": 2}


def test_every_budget_can_be_set() -> None:
    budgets = {one.name: None for one in fields(TrialBudgets)} | {"downtime": False}
    assert read(experiment(fault(), extensions=[{"name": "quarterdeck", "budgets": budgets}])) is not None
