"""Turns the arguments of the command or of the pytest fixture into the options of a sweep."""

from __future__ import annotations

import dataclasses
import shutil
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from controlplane.base.errors import ConfigError
from controlplane.kube.encoding.values import at, items_at
from controlplane.testing.operators.faults import FaultPoint, OperatorFault, fault_named
from controlplane.testing.operators.records import OperatorSetup
from controlplane.testing.operators.samples import custom_resources, usual_scenarios
from controlplane.testing.operators.scenario import Manifest, ScenarioCondition, read_manifests, read_scenario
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
) -> SweepOptions:
    """Read the files and check the arguments. Raises ConfigError."""
    if not command:
        raise ConfigError("the operator's command is missing; put it after --")
    if shutil.which(command[0]) is None:
        raise ConfigError(f"cannot start the operator: {command[0]} does not exist or is not executable")
    if min(budget_s, quiet_s, patience_s) <= 0:
        raise ConfigError("the budget, the quiet time and the patience must be longer than zero")
    manifests = [one for path in apply for one in read_manifests(path) if not _calls_a_service(one)]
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
    commands = tuple(ScenarioCondition(command=one) for one in checks)
    return SweepOptions(
        OperatorSetup(list(command), [_slim(one) for one in manifests], patience_s),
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


def _calls_a_service(manifest: Manifest) -> bool:
    """Whether this configures a webhook behind a Service. Simulated pods cannot answer, so every write would fail."""
    is_webhook = manifest["kind"].endswith("WebhookConfiguration")
    return is_webhook and any(at(one, "clientConfig", "service") for one in items_at(manifest, "webhooks"))


def _slim(manifest: Manifest) -> Manifest:
    """Remove the descriptions from a definition. They are most of its size, and every trial would pay for them."""

    def strip(value: Any) -> Any:
        if isinstance(value, dict):
            is_schema = isinstance(value.get("type"), str)
            return {
                name: inner if is_schema and name in ("default", "enum", "example") else strip(inner)
                for name, inner in value.items()
                if not (name == "description" and isinstance(inner, str))
            }
        return [strip(one) for one in value] if isinstance(value, list) else value

    return dict(strip(manifest)) if manifest["kind"] == "CustomResourceDefinition" else manifest
