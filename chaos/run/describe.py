"""Describes experiments and faults for people: the steps of an experiment, and the faults that are possible on this
cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from chaos.cluster.cluster import TestCluster
from chaos.cluster.driver import ClusterDriver
from chaos.experiment.file import RANDOM_FAULTS, Activity, Experiment
from chaos.experiment.schedule import FaultChoice
from chaos.faults import REGISTRY
from chaos.faults import missing as missing_here
from controlplane.qd.cli_common.tables import table

__all__ = ["FaultHere", "describe_experiment", "faults_as_table", "faults_here"]


@dataclass(frozen=True, slots=True)
class FaultHere:
    """A fault, and whether it can be injected on this cluster.

    ``possible`` is None if there is no cluster to check. ``missing`` is the reason why the fault is impossible.
    """

    name: str
    aimed_at: str
    possible: bool | None
    missing: str
    what: str


def describe_experiment(experiment: Experiment) -> str:
    """Describe all parts of an experiment in the order in which they are played."""
    settings = experiment.settings
    parts = [experiment.title, "", experiment.description, ""]
    strategies = experiment.strategies
    moments = " and ".join(strategies.moments) or "skipped"
    parts += _listed("safeguards, which stop the run", [_activity(a) for a in experiment.safeguards])
    parts += _listed(f"steady state, {moments}", [_activity(a) for a in experiment.hypothesis])
    parts += _listed("method", [_activity(a) for a in experiment.method])
    if experiment.schedule is not None:
        schedule = experiment.schedule
        low, high = schedule.every_s
        parts += _listed(
            f"random faults for {schedule.duration_s:g} s, one every {low:g} to {high:g} s, at most "
            f"{schedule.at_most} at a time",
            [_choice(choice) for choice in schedule.faults],
        )
    parts += _listed("rollbacks", [*(_activity(a) for a in experiment.rollbacks), "undo the remaining faults"])
    parts += _listed("judged by", [f"{name}: {value}" for name, value in settings.budgets.items()] or ["the defaults"])
    alerts = [f"{one} {'may' if one.optional else 'must'} fire" for one in settings.alerts]
    parts += _listed("alerts, with --prometheus", alerts)
    parts.append(f"load: {', '.join(settings.workload)}; steady load for {settings.steady_s:g} s before and after")
    parts.append(f"may cost the majority: {'yes' if settings.allow_quorum_loss else 'no'}")
    if settings.machines:
        parts.append(f"runs on {settings.machines} temporary machines, which need root")
    if strategies.rollbacks != "default":
        parts.append(f"strategy of the rollbacks: {strategies.rollbacks}")
    return "\n".join(parts)


def _choice(choice: FaultChoice) -> str:
    target = f" of {choice.target}" if choice.target else ""
    weight = f", weight {choice.weight:g}" if choice.weight != 1 else ""
    optional = ", if possible" if choice.optional else ""
    low, high = choice.for_s
    return f"{choice.fault}{target} for {low:g} to {high:g} s{_said(choice.params)}{weight}{optional}"


def _listed(heading: str, lines: Sequence[str]) -> list[str]:
    return [f"{heading}:", *(f"  - {line}" for line in lines), ""] if lines else []


def _activity(activity: Activity) -> str:
    pauses = [
        *([f"after {activity.before_s:g} s"] if activity.before_s else []),
        *([f"then {activity.after_s:g} s"] if activity.after_s else []),
        *([f"every {activity.every_s:g} s"] if activity.every_s else []),
        *(["in the background"] if activity.background else []),
    ]
    wants = f" = {activity.tolerance!r}" if activity.tolerance is not None else ""
    more = f" [{', '.join(pauses)}]" if pauses else ""
    # The arguments of random faults are listed separately.
    arguments = {} if activity.func == RANDOM_FAULTS else activity.arguments
    does = activity.call.says if activity.call else f"{activity.func}{_said(arguments)}"
    return f"{activity.name}: {does}{wants}{more}"


def _said(values: Mapping[str, Any]) -> str:
    return f" ({', '.join(f'{key}: {value}' for key, value in values.items())})" if values else ""


async def faults_here(driver: ClusterDriver | None) -> list[FaultHere]:
    """Return all faults. If there is a cluster, check for each whether it can be injected there."""
    if driver is None:
        return [FaultHere(f.name, f.target, None, "", f.doc) for f in REGISTRY.values()]
    async with TestCluster.open(driver, say=lambda _: None, broken=True) as cluster:
        missing = [(f, missing_here(cluster, f)) for f in REGISTRY.values()]
    return [FaultHere(f.name, f.target, why is None, why or "", f.doc) for f, why in missing]


def faults_as_table(faults: Sequence[FaultHere]) -> str:
    """Return a table with one line for each fault."""
    rows = [[f.name, f.aimed_at or "-", f.missing or ("?" if f.possible is None else "yes"), f.what] for f in faults]
    return table(["FAULT", "AIMED AT", "POSSIBLE HERE", "DESCRIPTION"], rows)
