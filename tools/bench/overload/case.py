"""The case ``overload`` of `make bench`: both control planes meet the same triggers, each under its own quota."""

from __future__ import annotations

import os
from collections.abc import Sequence
from functools import partial

from tools.bench.context import BenchContext
from tools.bench.overload.planes import limited_plane
from tools.bench.overload.trials import NoVerdictError, OverloadPlan, experiment
from tools.bench.overload.verdict import CALM_S, OverloadTrial, Trigger, Trouble, describe
from tools.bench.stock import control_planes

__all__ = ["overload"]


async def overload(context: BenchContext) -> None:
    """Apply each trigger several times to one filled cluster of each side."""
    if os.geteuid() != 0:
        context.skipped = "control groups need root"
        return
    for kind in control_planes(context):
        context.step(f"filling the cluster, and searching for its quota: {kind}")
        done: list[OverloadTrial] = []
        try:
            await _measure(context, kind, done)
        except NoVerdictError as error:
            context.cautions[f"**The side {kind} has only {len(done)} trials**, because then {error}."] = None
        _note(context, kind, done)


async def _measure(context: BenchContext, kind: str, done: list[OverloadTrial]) -> None:
    nodes = context.settings.overload_nodes
    plan = OverloadPlan(nodes, pods=10 * nodes, changed_pods=3 * nodes, timeout_s=context.settings.overload_s)
    async with (
        context.store(kind, tls=True) as store,
        limited_plane(store, plan.nodes, context.kube_apiserver) as plane,
        experiment(plane, plan, context.say) as trials,
    ):
        context.note(store, "use of the busiest machine at rest", 100 * trials.rest_cores, "% of a core")
        context.note(store, "quota of each machine", 100 * trials.cores, "% of a core")
        for trigger in list(Trigger) * context.settings.trials:
            context.step(f"{trigger}: {kind}")
            done.append(await trials.trial(trigger))
            context.say(describe(done[-1]))


def _note(context: BenchContext, kind: str, trials: Sequence[OverloadTrial]) -> None:
    note = partial(context.note_side, kind)
    for trigger in Trigger:
        if not (own := [trial for trial in trials if trial.trigger == trigger]):
            continue
        in_time = sum(not trial.is_slow for trial in own)
        note(
            f"{trigger}: trials that were calm within {CALM_S:g} s", 100 * in_time / len(own), "%", more_is_better=True
        )
        note(f"{trigger}: trials that were never calm", 100 * sum(one.calm_s is None for one in own) / len(own), "%")
        for trial in own:
            if trial.lasted_s is not None:
                note(f"{trigger}: duration", trial.lasted_s, "s")
            if trial.calm_s is not None:
                note(f"{trigger}: time from its end until calm", trial.calm_s, "s")
    if trials:
        note("needless elections", sum(trial.needless_elections for trial in trials), "in all")
        for trouble in (Trouble.NODE, Trouble.LOST_POD, Trouble.EXIT):
            note(trouble.value, sum(trial.troubles[trouble] for trial in trials), "in all")
