"""Adapts an experiment to a busy machine, for ``--slack``."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from chaos.experiment.file import Activity, Experiment
from chaos.judge.budgets import with_slack

__all__ = ["eased"]

#: The actions that overload a cluster, each with its arguments that are sizes.
_SIZES: Final = {"tenant": ("pods", "keys"), "flood": ("clients",), "dns_flood": ("clients",), "crowd": ("clients",)}
#: The probes that give a budget its time. Their limits grow with the budgets.
_WAITS: Final = frozenset({
    "connections_ended", "one_address_holder", "urls_answer", "check_passes", "pods_wait_for_nodes", "latency_recovers",
    "first_size_again",
})  # fmt: skip
#: A fight needs two clients.
_SIZE_MIN: Final = 2


def eased(experiment: Experiment, slack: float) -> Experiment:
    """Return the experiment with time limits that are ``slack`` times as long. Its description, and so its report,
    says so.

    A busy machine is overloaded already. So floods shrink by the same factor, and their elections, lost sessions and
    failures of bystanders are not judged: these follow from the cluster's own timeouts, which cannot be multiplied.
    """
    budgets = with_slack(experiment.settings.budgets, slack)
    told = f"Used --slack {slack:g}: budgets and client timeouts were multiplied by this number."
    if budgets.get("service_failed"):  # this number grows with the time that a node needs to notice a silent machine
        budgets["service_failed"] = math.ceil(slack * budgets["service_failed"])
    if any(activity.func in _SIZES for activity in experiment.method):
        budgets |= {"elections": None, "sessions_lost": None, "api_failed": None}
        told += " Floods were divided by it. Elections, lost sessions and failures of bystanders were not judged."
    return replace(
        experiment,
        method=tuple(_patient(_shrunk(activity, slack), slack) for activity in experiment.method),
        settings=replace(experiment.settings, budgets=budgets),
        raw={**experiment.raw, "description": f"{experiment.description.rstrip()} {told}"},
    )


def _patient(activity: Activity, slack: float) -> Activity:
    if activity.func not in _WAITS:
        return activity
    longer = {name: slack * value for name, value in activity.arguments.items() if name in {"within_s", "latency_s"}}
    return replace(activity, arguments={**activity.arguments, **longer})


def _shrunk(activity: Activity, slack: float) -> Activity:
    sizes = {
        name: max(min(size, _SIZE_MIN), math.ceil(size / slack))
        for name, size in activity.arguments.items()
        if name in _SIZES.get(activity.func, ()) and isinstance(size, int)
    }
    return replace(activity, arguments={**activity.arguments, **sizes})
