"""Turns the arguments of the command or of the pytest fixture into the options of a sweep."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from controlplane.base.errors import ConfigError
from controlplane.testing.operators.faults import FaultPoint, OperatorFault, fault_named
from controlplane.testing.operators.installation import plan_installation
from controlplane.testing.operators.manifests import read_manifests
from controlplane.testing.operators.records import OperatorSetup
from controlplane.testing.operators.samples import custom_resources, usual_scenarios
from controlplane.testing.operators.scenario import Manifest, ScenarioCondition, read_scenario
from controlplane.testing.operators.sweep import SweepOptions

__all__ = ["BUDGET_S", "PATIENCE_S", "QUIET_S", "sweep_options"]

BUDGET_S: Final = 600.0
QUIET_S: Final = 5.0
#: kopf repeats a failed handler after 60 seconds.
PATIENCE_S: Final = 65.0


def sweep_options(
    command: Sequence[str],
    *,
    apply: Sequence[Path] = (),
    scenarios: Sequence[Path] = (),
    samples: Sequence[Path] = (),
    faults: Sequence[str] = (),
    ignore: Sequence[str] = (),
    checks: Sequence[str] = (),
    check: Callable[[list[Manifest]], object] | None = None,
    budget_s: float = BUDGET_S,
    quiet_s: float = QUIET_S,
    patience_s: float = PATIENCE_S,
    jobs: int | None = None,
    replay: str = "",
    fail_fast: bool = False,
    seed: int = 0,
    deployment: str = "",
    tell: Callable[[str], None] = lambda note: None,
) -> SweepOptions:
    """Read the files and check the arguments. ``tell`` gets notes on how the operator starts. Raises ConfigError."""
    if min(budget_s, quiet_s, patience_s) <= 0:
        raise ConfigError("the budget, the quiet time and the patience must be longer than zero")
    manifests = [one for path in apply for one in read_manifests(path)]
    sample = [one for path in samples for one in read_manifests(path)]
    definitions = [one for one in sample if one["kind"] == "CustomResourceDefinition"]
    manifests, sample = manifests + definitions, [one for one in sample if one not in definitions]
    if not sample and not scenarios:
        sample = custom_resources(manifests, manifests)
        manifests = [one for one in manifests if one not in sample]
    if not sample and not scenarios:
        raise ConfigError("there is nothing to test with; pass a custom resource with --sample, or a --scenario")
    found = [*(usual_scenarios(sample, manifests) if sample else ()), *map(read_scenario, scenarios)]
    names = [one.name for one in found]
    if repeated := next((name for name in names if names.count(name) > 1), None):
        raise ConfigError(f"two scenarios are named {repeated}; rename a file")
    plan = plan_installation(command, manifests, deployment)
    for note in plan.notes:
        tell(note)
    commands = tuple(ScenarioCondition(command=one) for one in checks)
    return SweepOptions(
        OperatorSetup(list(command), plan.manifests, patience_s, dataclasses.asdict(plan.pod)),
        [dataclasses.replace(one, ignore=(*one.ignore, *ignore), checks=one.checks + commands) for one in found],
        quiet_s=quiet_s,
        made_up=bool(sample),
        faults=[fault_named(name.strip()) for names in faults for name in names.split(",")] or list(OperatorFault),
        budget_s=budget_s,
        jobs=jobs,
        replay=FaultPoint.parse(replay) if replay else None,
        fail_fast=fail_fast,
        seed=seed,
        check=check,
    )
